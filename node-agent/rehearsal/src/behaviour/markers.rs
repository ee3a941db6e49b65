//! Finds the details of a result (headers, fields, lines of a log) that differ between two runs of
//! the same plugins. A saved file gets the marker [`VARIES`] or [`OPTIONAL`] in place of their
//! values.
//!
//! What varies for one request is marked for all that end alike, because the few answers to another
//! request may be equal by chance.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;

use super::compile;
use super::effects::Ending;
use super::format::{Behaviour, OPTIONAL, REMOVED, SavedDetails, SavedEffect, Status, VARIES};
use super::names::{find_channel, name_count};
use crate::details::{Variations, switches_often};
use crate::outputs::Channel;
use crate::run::Run;

/// Lua code that reads the time.
static CLOCK_CALL: LazyLock<Regex> = LazyLock::new(|| {
    compile(
        r"(?x) os\.(?:date|time|clock) | ngx\.(?:now|today|time|utctime|localtime)\b | gettime
    | (?:start|request|response|connect)_time | KONG_\w+_(?:TIME|LATENCY|START|AT)",
    )
});
/// The name of a detail that probably holds a time.
static CLOCK_NAME: LazyLock<Regex> = LazyLock::new(|| {
    compile(
        r"(?x) (?: time | timing | latency | duration | elapsed | took | [-_]ms
    | minute | hour | day | week | month | year | [-_.]date ) $",
    )
});

/// Kong measures these for the plugins that log. A size includes the digits of the times.
static MEASURED_NAME: LazyLock<Regex> = LazyLock::new(|| {
    compile(r"latenc|duration|elapsed|time|_at\b|\bms\b|size|bandwidth|bytes|free|memory|pid")
});

/// Requests that end alike share their markers. A rare status of the upstream has too few answers
/// of its own to show a header that a plugin sets by chance, so all its statuses count as one.
fn generalize(effect: &SavedEffect) -> Ending {
    let mut ending = effect.ending();
    if matches!(ending.status, Status::Code(_)) && ending.reaches_upstream && !ending.has_thrown {
        ending.status = Status::Code(200);
    }
    ending
}

#[derive(Default)]
pub(super) struct Markers {
    reads_clock: bool,
    /// This machine's name, unless it could also be a constant.
    hostname: Option<String>,
    details: BTreeMap<Ending, Variations<String>>,
    /// The statuses among which chance decides, by the id of the route.
    statuses: BTreeMap<Option<String>, BTreeSet<Status>>,
    /// The channels that the plugins use only for a random share of the requests.
    sampled: BTreeSet<Channel>,
}

impl Markers {
    pub fn new(run: &Run, hostname: Option<String>) -> Self {
        let mut files = run.sources.values().flat_map(BTreeMap::values);
        Self {
            // A plugin in Go has no sources.
            reads_clock: run.sources.is_empty()
                || files.any(|file| CLOCK_CALL.is_match(&file.text)),
            hostname,
            ..Self::default()
        }
    }

    /// Takes the results of one request in both runs.
    pub fn learn(&mut self, route_id: Option<&str>, first: &[SavedEffect], second: &[SavedEffect]) {
        for (one, other) in first.iter().zip(second) {
            if one.ending() != other.ending() {
                let route_id = route_id.map(str::to_owned);
                let statuses = self.statuses.entry(route_id).or_default();
                statuses.extend([one.status, other.status]);
            }
        }
        for one in first {
            for other in first.iter().chain(second) {
                self.learn_details(one, other);
            }
        }
    }

    /// Takes the results of one request that was sent many times in a row.
    pub fn learn_from_repeats(&mut self, route_id: Option<&str>, repeats: &[SavedEffect]) {
        if switches_often(repeats.iter().map(SavedEffect::ending)) {
            // Compares each result with the next.
            self.learn(route_id, repeats, &repeats[1..]);
        }
        for channel in Channel::ALL {
            let count = name_count(channel);
            let all_details = repeats.iter().map(|effect| &effect.from_plugins);
            if switches_often(all_details.map(|details| details.contains_key(&count))) {
                self.sampled.insert(channel);
            }
        }
        for pair in repeats.windows(2) {
            self.learn_details(&pair[0], &pair[1]);
        }
    }

    fn learn_details(&mut self, one: &SavedEffect, other: &SavedEffect) {
        if one.ending() != other.ending() {
            return;
        }
        let variations = self.details.entry(generalize(one)).or_default();
        variations.learn(&one.from_plugins, &other.from_plugins);
        if let (Some(one), Some(other)) = (&one.bypass, &other.bypass) {
            self.learn_details(&one.result, &other.result);
        }
    }

    fn learn_from_markers(&mut self, effect: &SavedEffect) {
        let variations = self.details.entry(generalize(effect)).or_default();
        for (name, value) in &effect.from_plugins {
            if value == OPTIONAL {
                variations.optional.insert(name.clone());
            } else if value == VARIES {
                variations.in_value.insert(name.clone());
            }
        }
        if let Some(bypass) = &effect.bypass {
            self.learn_from_markers(&bypass.result);
        }
    }

    pub fn mark(&self, route_id: Option<&str>, effect: &mut SavedEffect) {
        if let Some(statuses) = self.statuses.get(&route_id.map(str::to_owned))
            && statuses.contains(&effect.status)
        {
            effect.random_statuses.clone_from(statuses);
        }
        let none = Variations::default();
        let variations = self.details.get(&generalize(effect)).unwrap_or(&none);
        self.mark_details(variations, &mut effect.from_plugins);
        effect
            .from_kong
            .retain(|name, _| !variations.optional.contains(name));
        for channel in &self.sampled {
            let details = &mut effect.from_plugins;
            details.retain(|name, _| find_channel(name) != Some(*channel));
            details.insert(name_count(*channel), OPTIONAL.to_owned());
        }
        if let Some(bypass) = &mut effect.bypass {
            self.mark(route_id, &mut bypass.result);
        }
    }

    /// Joins the outputs that two runs had outside of requests.
    pub fn mark_background(&self, first: &SavedDetails, second: &SavedDetails) -> SavedDetails {
        let mut variations = Variations::default();
        variations.learn(first, second);
        let mut details = first.clone();
        self.mark_details(&variations, &mut details);
        details
    }

    fn mark_details(&self, variations: &Variations<String>, details: &mut SavedDetails) {
        for (name, value) in details.iter_mut() {
            let varies = variations.in_value.contains(name) || self.may_vary_later(name, value);
            if varies && value.as_str() != REMOVED {
                *value = VARIES.to_owned();
            }
        }
        for name in &variations.optional {
            details.insert(name.clone(), OPTIONAL.to_owned());
        }
    }

    /// Whether the value may differ on another day or machine, although two quick runs agree on it,
    /// as on an hour or a duration of 0 ms.
    fn may_vary_later(&self, name: &str, value: &str) -> bool {
        let name = name.to_lowercase();
        let is_time = self.reads_clock && CLOCK_NAME.is_match(&name) && !name.contains("limit");
        let is_measured =
            find_channel(&name).is_some() && !value.is_empty() && MEASURED_NAME.is_match(&name);
        let mut words =
            value.split(|sign: char| !sign.is_alphanumeric() && !matches!(sign, '-' | '.'));
        is_time || is_measured || words.any(|word| self.hostname.as_deref() == Some(word))
    }
}

/// Upgrades a file of version 1, which kept separate markers for each status of the upstream.
pub(super) fn spread_markers(behaviour: &mut Behaviour) {
    let mut markers = Markers::default();
    for effect in behaviour.requests().flat_map(|request| &request.results) {
        markers.learn_from_markers(effect);
    }
    for group in &mut behaviour.groups {
        for request in &mut group.requests {
            for effect in &mut request.results {
                markers.mark(None, effect);
            }
        }
    }
}
