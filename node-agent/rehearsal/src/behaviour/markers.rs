//! Keeps random values out of the file that `kctl plugin try --save` writes. It finds the details
//! of a result (headers, fields, lines of a log) that differ between two runs of the same plugins.
//! The file gets [`VARIES`] in place of such a value, or [`OPTIONAL`] if the detail may be absent.
//!
//! A [`SavedEffect`] is one result of a request. Its details are `from_plugins` if they differ from
//! a run without the plugins, and `from_kong` otherwise. Its [`Ending`] is the status, whether the
//! request reached the upstream, and whether a plugin threw.
//!
//! A detail that varies for one request is marked for all requests with the same ending. Each
//! request has only a few results, which may be equal by chance.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;

use super::compile;
use super::effects::Ending;
use super::format::{OPTIONAL, REMOVED, SavedDetails, SavedEffect, Status, VARIES};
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

/// The name of a figure that Kong measures for logging plugins. Sizes vary too, because a message
/// may contain times with more or fewer digits.
static MEASURED_NAME: LazyLock<Regex> = LazyLock::new(|| {
    compile(r"latenc|duration|elapsed|time|_at\b|\bms\b|size|bandwidth|bytes|free|memory|pid")
});

/// The key under which results share their markers: the ending, with 200 for any status if the
/// request reached the upstream. A rare status alone has too few results to reveal a random header.
fn sharing_key(effect: &SavedEffect) -> Ending {
    let mut ending = effect.ending();
    if matches!(ending.status, Status::Code(_)) && ending.reaches_upstream && !ending.has_thrown {
        ending.status = Status::Code(200);
    }
    ending
}

#[derive(Default)]
pub(super) struct Markers {
    /// The plugins may read the time.
    reads_clock: bool,
    /// This machine's name, unless it could also be a constant.
    hostname: Option<String>,
    /// The details that vary, by [`sharing_key`].
    details: BTreeMap<Ending, Variations<String>>,
    /// The statuses that the same request gets at random, by the id of the route.
    statuses: BTreeMap<Option<String>, BTreeSet<Status>>,
    /// The kinds of output, such as UDP, that only a random share of the requests has.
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

    /// Records which statuses and details differ among the results of one request in two runs.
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

    /// Records what varies among the results of one request that was sent many times in a row.
    pub fn learn_from_repeats(&mut self, route_id: Option<&str>, repeats: &[SavedEffect]) {
        // A single switch, as in 200, 429, 429, has a cause. More of them count as random.
        if switches_often(repeats.iter().map(SavedEffect::ending)) {
            // Compares each result with the next.
            self.learn(route_id, repeats, &repeats[1..]);
        }
        for channel in Channel::ALL {
            // A result has this detail only if the plugins wrote to the channel.
            let count_detail = name_count(channel);
            let all_details = repeats.iter().map(|effect| &effect.from_plugins);
            if switches_often(all_details.map(|details| details.contains_key(&count_detail))) {
                self.sampled.insert(channel);
            }
        }
        for [one, other] in repeats.array_windows() {
            self.learn_details(one, other);
        }
    }

    fn learn_details(&mut self, one: &SavedEffect, other: &SavedEffect) {
        if one.ending() != other.ending() {
            return;
        }
        let variations = self.details.entry(sharing_key(one)).or_default();
        variations.learn(&one.from_plugins, &other.from_plugins);
        // A bypass repeats the request without the plugins that answered before the tested one.
        if let (Some(one), Some(other)) = (&one.bypass, &other.bypass) {
            self.learn_details(&one.result, &other.result);
        }
    }

    /// Records the details that `effect` has marked already.
    pub fn learn_from_markers(&mut self, effect: &SavedEffect) {
        let variations = self.details.entry(sharing_key(effect)).or_default();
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

    /// Replaces the values of `effect` that are known to vary with markers.
    pub fn mark(&self, route_id: Option<&str>, effect: &mut SavedEffect) {
        if let Some(statuses) = self.statuses.get(&route_id.map(str::to_owned))
            && statuses.contains(&effect.status)
        {
            effect.random_statuses.clone_from(statuses);
        }
        let none = Variations::default();
        let variations = self.details.get(&sharing_key(effect)).unwrap_or(&none);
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
            // `REMOVED` stands for a detail that the plugins have taken away, and is no value.
            if varies && value.as_str() != REMOVED {
                *value = VARIES.to_owned();
            }
        }
        for name in &variations.optional {
            details.insert(name.clone(), OPTIONAL.to_owned());
        }
    }

    /// Whether the value may differ on another day or machine, although two quick runs agree on it.
    /// Examples are the current hour, a duration of 0 ms, and the host name.
    fn may_vary_later(&self, name: &str, value: &str) -> bool {
        let name = name.to_lowercase();
        // A name such as `x-ratelimit-limit-minute` ends like a time, but holds a count.
        let is_time = self.reads_clock && CLOCK_NAME.is_match(&name) && !name.contains("limit");
        let is_output = find_channel(&name).is_some();
        let is_measured = is_output && !value.is_empty() && MEASURED_NAME.is_match(&name);
        let mut words =
            value.split(|sign: char| !sign.is_alphanumeric() && !matches!(sign, '-' | '.'));
        is_time || is_measured || words.any(|word| self.hostname.as_deref() == Some(word))
    }
}
