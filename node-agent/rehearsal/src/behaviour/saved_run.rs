//! Turns a file of `plugin try --save` and a new run into two runs for [`crate::compare`].
//!
//! The file may come from another version of Kong, whose differences must not count against the
//! plugins. So the details (headers, fields, outputs) of each request are rebuilt:
//!
//! 1. The former run gets the details of the control, which is the new run repeated without the
//!    tried plugins. On top of them come the details that the plugins set in the file.
//! 2. The new run gets a copy of these, plus the changes that the plugins have caused since.
//! 3. Changes that Kong has caused go into neither run, but into `by_kong`.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::{PluginName, is_bundled};
use serde::Serialize;

use super::format::{Behaviour, OPTIONAL, REMOVED, SavedDetails, SavedEffect, Status, VARIES};
use super::names::{self, CLIENT_BODY};
use super::record::list_versions;
use super::requests::Expectation;
use super::stable::Stabilizer;
use super::{Recording, effects};
use crate::details::list_all;
use crate::explore;
use crate::outputs::{Channel, Outputs};
use crate::plan::PlannedRequest;
use crate::run::{Bypass, Call, ClientResponse, Exchange, Lines, ObservedPlugin, Run};

/// Secrets appear as their placeholders. `None` stands for an absent detail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ChangedValue {
    pub saved: Option<String>,
    pub now: Option<String>,
}

/// By the detail's name. If several requests change a detail, only the first is kept.
pub type ChangedValues = BTreeMap<String, ChangedValue>;

pub(super) struct RunReader<'a> {
    behaviour: &'a Behaviour,
    recording: Recording<'a>,
    /// Replaces dates, random ids and paths in the new run's details, as was done for the file.
    stabilizer: Stabilizer<'a>,
    pub by_plugins: ChangedValues,
    pub by_kong: ChangedValues,
}

impl<'a> RunReader<'a> {
    pub fn new(behaviour: &'a Behaviour, recording: &Recording<'a>) -> Self {
        Self {
            behaviour,
            recording: *recording,
            stabilizer: Stabilizer::new(recording),
            by_plugins: ChangedValues::new(),
            by_kong: ChangedValues::new(),
        }
    }

    /// Returns the saved run and the new one. `expectations` has the file's results for each
    /// request of the plan, in the same order.
    pub fn read_runs(&mut self, expectations: &[Expectation<'_>]) -> [Run; 2] {
        let Recording {
            plan, run, control, ..
        } = self.recording;
        let mut former = build_empty_run(&self.behaviour.plugins);
        let mut versions = list_versions(&self.recording);
        versions.retain(|plugin, _| self.behaviour.plugins.contains_key(plugin));
        let mut new = build_empty_run(&versions);
        new.background.clone_from(&run.background);
        new.background
            .retain(|call| !self.repeats_saved_background_error(call));
        [former.background_outputs, new.background_outputs] = self.read_background();

        for (position, expected) in expectations.iter().enumerate() {
            let request = &plan.requests[position];
            let sent = std::iter::zip(run.exchanges_of(position), control.exchanges_of(position));
            for (saved, (exchange, control)) in expand_repeats(expected.results).zip(sent) {
                let (mut before, after) = self.read_exchange(request, saved, exchange, control);
                if before.route_id.is_none() {
                    before.route_id.clone_from(&expected.route_id);
                }
                former.exchanges.entry(position).or_default().push(before);
                new.exchanges.entry(position).or_default().push(after);
            }
        }
        [former, new]
    }

    /// Returns the former exchange and the new one.
    fn read_exchange(
        &mut self,
        request: &PlannedRequest,
        saved: &SavedEffect,
        exchange: &Exchange,
        control: &Exchange,
    ) -> (Exchange, Exchange) {
        let now = effects::describe(exchange, control, &self.stabilizer);
        // The ending is the status, and whether the request reached the upstream or threw. If it
        // has changed, but not because of the plugins, compare the new result with itself.
        let saved = if self.excuse_other_ending(request, saved, &now) {
            &now
        } else {
            saved
        };
        let mut former_details = effects::list_control_details(exchange, control, &self.stabilizer);
        former_details.extend(saved.from_plugins.clone());
        // The file has `REMOVED` for a detail of the control that the plugins took away.
        former_details.retain(|_, value| value.as_str() != REMOVED);
        let mut new_details = former_details.clone();
        if saved.ending() == now.ending() {
            self.apply_changes(saved, &now, &mut new_details);
            // For a variant, a request that kctl derived from a planned one, the file keeps only
            // the details that the plugins set.
            if request.variant.is_none() {
                self.note_kongs_details(saved, &now);
            }
        }

        let mut former = build_exchange(saved, &former_details);
        former.route_id.clone_from(&exchange.route_id);
        let rebuilt = build_exchange(&now, &new_details);
        let mut new = Exchange {
            answer: rebuilt.answer,
            upstream: rebuilt.upstream,
            outputs: rebuilt.outputs,
            bypass: None,
            ..exchange.clone()
        };
        new.calls
            .retain(|call| !(call.is_timer && self.repeats_saved_background_error(call)));
        // A bypass repeats the request without the plugins that answered it early, like `key-auth`.
        if let (Some(saved), Some(bypass)) = (&saved.bypass, &exchange.bypass) {
            let control_bypass_or_self = control.bypass_or_self();
            let (former_inner, new_inner) = self.read_exchange(
                request,
                &saved.result,
                &bypass.exchange,
                control_bypass_or_self,
            );
            former.bypass = Some(Box::new(Bypass {
                skipped: saved.skipped.clone(),
                exchange: former_inner,
            }));
            new.bypass = Some(Box::new(Bypass {
                skipped: bypass.skipped.clone(),
                exchange: new_inner,
            }));
        }
        (former, new)
    }

    /// Returns the former and the new outputs outside of requests.
    fn read_background(&mut self) -> [Outputs; 2] {
        let saved = &self.behaviour.background_outputs;
        let mut details = saved.clone();
        let now = names::list_outputs(&self.recording.run.background_outputs, &self.stabilizer);
        for name in BTreeSet::from_iter(saved.keys().chain(now.keys())) {
            let new = now.get(name).map(String::as_str);
            let is_kong_message = false;
            self.apply_change(name, new, is_kong_message, &mut details);
        }
        [saved, &details].map(names::build_outputs)
    }

    /// Whether the call has thrown, and the file has an error outside of requests for the same
    /// plugin and phase. Such an error is not new, so the new run leaves it out.
    fn repeats_saved_background_error(&self, call: &Call) -> bool {
        let mut known = self.behaviour.background_errors.iter();
        call.error.is_some()
            && known.any(|error| error.plugin == call.plugin && error.phase == call.phase)
    }

    fn is_other_kong(&self) -> bool {
        self.behaviour.kong != *self.recording.kong
    }

    /// Whether the request's ending has changed by chance or because of Kong's version. The latter
    /// is recorded in `by_kong`.
    fn excuse_other_ending(
        &mut self,
        request: &PlannedRequest,
        saved: &SavedEffect,
        now: &SavedEffect,
    ) -> bool {
        if saved.ending() == now.ending() {
            return false;
        }
        if saved.random_statuses.contains(&now.status) && now.errors.is_empty() {
            return true;
        }
        // `status_without_plugins` is set only if the control ended in another way.
        let ends_like_control =
            saved.status_without_plugins.is_none() && now.status_without_plugins.is_none();
        // A later PDK accepts more of the odd values that kctl invents, such as a list as a header.
        let stopped_throwing = request.variant.is_some()
            && !saved.errors.is_empty()
            && now.errors.is_empty()
            && matches!(now.status, Status::Code(_));
        let is_caused_by_kong = self.is_other_kong() && (ends_like_control || stopped_throwing);
        if is_caused_by_kong {
            let name = format!("status of {}", explore::describe(request));
            let [saved, now] = [saved, now].map(|effect| effect.ending().to_string());
            note(&mut self.by_kong, &name, Some(&saved), Some(&now));
        }
        is_caused_by_kong
    }

    /// Gives the former `details` the values that the plugins have changed since.
    fn apply_changes(
        &mut self,
        saved: &SavedEffect,
        now: &SavedEffect,
        details: &mut SavedDetails,
    ) {
        for name in BTreeSet::from_iter(saved.from_plugins.keys().chain(now.from_plugins.keys())) {
            let is_kong_message = is_worded_by_kong(name, saved, now);
            self.apply_change(name, now.find_detail(name), is_kong_message, details);
        }
    }

    /// Writes the `new` value into `details`, unless it matches, or chance or another version of
    /// Kong explains it.
    fn apply_change(
        &mut self,
        name: &str,
        new: Option<&str>,
        is_kong_message: bool,
        details: &mut SavedDetails,
    ) {
        let former = details.get(name).map(String::as_str);
        // Only a plugin's outputs have a channel, such as the log or UDP.
        let channel = names::find_channel(name);
        if self.is_match(former, new)
            || channel.is_some_and(|channel| is_used_by_chance(channel, details))
        {
            return;
        }
        // A plugin's output, such as a log line, may quote Kong, which the control cannot show. A
        // count of sent messages, such as `udp count`, quotes nothing.
        let may_quote_kong = channel.is_some() && !names::is_count_of_sending(name);
        if self.is_other_kong()
            && (is_kong_message || may_quote_kong || self.differs_only_by_version(former, new))
        {
            return note(&mut self.by_kong, name, former, new);
        }
        note(&mut self.by_plugins, name, former, new);
        match new {
            Some(value) => details.insert(name.to_owned(), value.to_owned()),
            None => details.remove(name),
        };
    }

    /// Records in `by_kong` each changed detail that the plugins set neither then nor now.
    fn note_kongs_details(&mut self, saved: &SavedEffect, now: &SavedEffect) {
        for name in list_all(&saved.from_kong, &now.from_kong) {
            let is_of_plugins =
                saved.from_plugins.contains_key(name) || now.from_plugins.contains_key(name);
            let former = saved.find_detail(name);
            let new = now.find_detail(name);
            if !is_of_plugins && !self.is_match(former, new) {
                note(&mut self.by_kong, name, former, new);
            }
        }
    }

    fn is_match(&self, former: Option<&str>, new: Option<&str>) -> bool {
        let secrets = self.recording.secrets;
        match (former, new) {
            // In the file, `VARIES` accepts any value, and `OPTIONAL` also a missing detail.
            (Some(OPTIONAL), _) | (Some(VARIES), Some(_)) | (None, None) => true,
            (Some(former), Some(new)) if former == new => true,
            // One side may have a secret's placeholder where the other has its value.
            (Some(former), Some(new)) => secrets.fill(former).is_ok_and(|former| {
                secrets.hide(&former) == new || secrets.fill(new) == Ok(former)
            }),
            _ => false,
        }
    }

    /// Whether the values differ only in Kong's version, or in how Kong names itself in `Via` and
    /// `Server`.
    fn differs_only_by_version(&self, former: Option<&str>, new: Option<&str>) -> bool {
        let former = former.unwrap_or_default();
        let new = new.unwrap_or_default();
        let updated = former.replace(&self.behaviour.kong.version, &self.recording.kong.version);
        former != new && names::remove_product(&updated) == names::remove_product(new)
    }
}

/// Creates an empty run, with the plugins sorted by name. Kong may change the priorities of its
/// bundled plugins, so a new order of execution must not be a difference by itself.
fn build_empty_run(versions: &BTreeMap<PluginName, String>) -> Run {
    let plugins = versions.iter().map(|(name, version)| ObservedPlugin {
        name: name.to_string(),
        version: version.clone(),
        ..ObservedPlugin::default()
    });
    Run {
        plugins: plugins.collect(),
        ..Run::default()
    }
}

/// The result for each time that a request is sent. The last one repeats endlessly.
fn expand_repeats(results: &[SavedEffect]) -> impl Iterator<Item = &SavedEffect> {
    results
        .iter()
        .flat_map(|result| std::iter::repeat_n(result, usize::from(result.repeats) + 1))
        .chain(results.last().into_iter().cycle())
}

/// Whether the plugins use `channel` only by chance. The file then has just an optional count for
/// it.
fn is_used_by_chance(channel: Channel, details: &SavedDetails) -> bool {
    let on_channel = details
        .iter()
        .filter(|(name, _)| names::find_channel(name) == Some(channel));
    on_channel.map(|(_, value)| value).eq([OPTIONAL])
}

/// Whether the detail belongs to a message of Kong that the control cannot show: the tried plugins
/// have made one of Kong's plugins answer, or they pass on the error of a function.
fn is_worded_by_kong(name: &str, saved: &SavedEffect, now: &SavedEffect) -> bool {
    let is_message = name.starts_with(CLIENT_BODY) || name == "client header www-authenticate";
    let has_kongs_words = |effect: &SavedEffect| {
        effect.answered_by.as_deref().is_some_and(is_bundled)
            || (matches!(effect.status, Status::Code(500..)) && !effect.reaches_upstream)
            || effect
                .find_detail(name)
                .is_some_and(|value| value.contains(".lua: "))
    };
    is_message && has_kongs_words(saved) && has_kongs_words(now)
}

/// Records a changed detail, unless an earlier request has changed it too.
fn note(changes: &mut ChangedValues, name: &str, saved: Option<&str>, now: Option<&str>) {
    changes
        .entry(name.to_owned())
        .or_insert_with(|| ChangedValue {
            saved: saved.map(str::to_owned),
            now: now.map(str::to_owned),
        });
}

fn build_exchange(effect: &SavedEffect, details: &SavedDetails) -> Exchange {
    let errors = effect.errors.iter().map(|error| Call {
        plugin: error.plugin.clone(),
        phase: error.phase,
        error: Some(error.message.as_str().into()),
        ..Call::default()
    });
    let answers = effect.answered_by.iter().map(|plugin| Call {
        plugin: plugin.clone(),
        has_answered: true,
        ..Call::default()
    });
    Exchange {
        answer: match effect.status {
            Status::Code(status) => ClientResponse::Response {
                status,
                message: names::build_response(details),
            },
            Status::Incomplete => ClientResponse::Broken,
            Status::Timeout => ClientResponse::TimedOut,
            Status::Crash => ClientResponse::Crashed,
        },
        upstream: effect
            .reaches_upstream
            .then(|| names::build_upstream_request(details)),
        outputs: names::build_outputs(details),
        route_id: None,
        calls: errors.chain(answers).collect(),
        inputs: Vec::new(),
        lines: Lines::new(),
        log: String::new(),
        bypass: None,
    }
}
