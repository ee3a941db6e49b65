//! Turns samples of Kong's traffic into the report for the leader. The report has three parts:
//!
//! - The *timeline* counts requests, statuses and crashes in slices of time.
//! - The *errors* are uncaught Lua errors, by plugin and release.
//! - A *watch* counts requests and errors since a new release was proven, and has the result of its
//!   *probes* (test requests).
//!
//! The inputs are samples ([`Recorder::record`]), the observation of each *turn* of the agent's
//! loop ([`Recorder::on_turn`]), and announced reloads. [`Recorder::update_report`] decides when
//! the leader gets a new report: at once after an important event, and otherwise at intervals.
//!
//! While Kong lacks its database, errors, statuses and latency say nothing about a release. They
//! are left out, and watches begin anew afterwards. Crashes still count.
#![deny(clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::name::PluginName;
use kctl_shared::probe::Probe;
use kctl_shared::spec::{Failure, Grant, KongState, NodeSpec, ReleaseRef};
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{Counts, SLICE_MS, Slice};
use kctl_shared::traffic::{LuaError, TrafficReport, WATCH_MS, WATCH_REQUESTS, Watch};

use super::activity::Activity;
use super::tally::Tally;
use super::workers::{Releases, Workers};
use crate::gateway::{LogHistory, Pace, TrafficSample, UncaughtError};
use crate::reconcile::{DrainState, NodeObservation};

/// A node is inactive after this long without a request, an error or a crash.
const QUIET_MS: u64 = 15_000;
/// An outage of the database may have begun so many milliseconds before the agent knows it.
const UNNOTICED_MS: u64 = 5_000;
/// The time between two reports while no operation needs them.
const SLOW_REPORT_INTERVAL_MS: u64 = 6 * SLICE_MS;

#[derive(Debug, Default)]
pub struct Recorder {
    /// Probes that Kong has not counted yet. They are no traffic.
    pub uncounted_probes: u64,
    /// The parts of the next report that samples bring.
    draft: TrafficReport,
    /// The report that the leader has, with its time.
    last_report: Option<(Timestamp, TrafficReport)>,
    workers: Workers,
    activity: Activity,
    /// Uncaught errors, and exits of plugin servers.
    errors: Tally,
    /// Errors that plugins have logged themselves.
    logged: Tally,
    watches: BTreeMap<PluginName, ActiveWatch>,
    /// Plugins whose errors so far are all of the release that is to be watched.
    newly_loaded: BTreeSet<PluginName>,
    /// The agent has reloaded Kong since its last turn.
    has_reloaded: bool,
    /// The leader needs the timeline at once.
    is_report_urgent: bool,
    /// The spec has a running operation.
    has_operation: bool,
    /// The agent can count this Kong's requests.
    is_counted: bool,
    /// Hooks take the node out of its load balancer for a change.
    drains: bool,
    /// A change restarts Kong.
    restarts: bool,
    /// The node had traffic before it was drained. Its load balancer may take seconds to send some
    /// again.
    was_busy_before_drain: bool,
    /// The node had traffic before the reload. The new release may keep every request from ending.
    was_busy_before_reload: bool,
    lacks_database: bool,
    last_outage: Option<Failure>,
}

#[derive(Debug)]
struct ActiveWatch {
    watch: Watch,
    started_at: Timestamp,
    /// The node has had traffic, so it does not count as idle any more.
    expects_traffic: bool,
    /// The next turn with a database sends its probes.
    are_probes_due: bool,
    errors: Tally,
}

impl Recorder {
    /// Chooses how closely Kong has to be sampled now.
    pub fn pace(&self, now: Timestamp) -> Pace {
        let is_watching = self
            .watches
            .values()
            .any(|active| now.since(active.started_at) < WATCH_MS + SLICE_MS);
        let is_changed = is_watching || self.has_reloaded;
        let expects_traffic = self.was_busy_before_drain
            || self.watches.values().any(|active| active.expects_traffic);
        let is_active = self.is_active(now);

        if is_changed && (is_active || expects_traffic) {
            Pace::Changed
        } else if is_changed {
            Pace::ChangedIdle
        } else if is_active && self.has_operation {
            Pace::Compared
        } else if is_active {
            Pace::Busy
        } else {
            Pace::Idle
        }
    }

    /// Whether the next turn needs a sample of its own: the first one, and one that reports a
    /// proof.
    pub fn needs_sample(&self) -> bool {
        self.last_report.is_none() || self.has_reloaded
    }

    /// Notes that Kong is about to load `releases`.
    pub fn announce_reload(
        &mut self,
        releases: &BTreeMap<PluginName, ReleaseRef>,
        spec: Option<&NodeSpec>,
        now: Timestamp,
    ) {
        let next_releases = digests(releases);
        for (plugin, _) in spec
            .iter()
            .flat_map(|spec| find_due_watches(spec, releases))
        {
            let release = next_releases.get(plugin.as_str());
            // An earlier attempt may have left errors of this release.
            if release != self.workers.current_releases.get(plugin.as_str()) {
                self.errors
                    .retain(|error| error.release.as_ref() != release);
                self.newly_loaded.insert(plugin.clone());
            }
        }
        self.workers.next_releases = Some(next_releases);
        self.has_reloaded = true;
        self.was_busy_before_reload = self.activity.is_busy(now);
    }

    /// Notes whether Kong's database is away now. Call it before each sample and each turn.
    pub fn note_outage(&mut self, outage: Option<Failure>, now: Timestamp) {
        let lacked_database = std::mem::replace(&mut self.lacks_database, outage.is_some());
        if outage.is_none() {
            if self.reported_outage().is_none() && self.last_outage.is_some() {
                self.last_outage = None;
                self.is_report_urgent = true;
            }
            return;
        }

        self.last_outage = outage;
        for active in self.watches.values_mut() {
            active.started_at = now;
            active.watch.requests = self.is_counted.then_some(0);
        }
        if !lacked_database {
            // The outage is new. It may have spoilt the last slices before the agent noticed it.
            self.is_report_urgent = true;
            let timeline = &mut self.draft.timeline;
            let spoilt_slices = timeline
                .ending_at(timeline.until)
                .within(now.minus_ms(UNNOTICED_MS)..now)
                .count();
            timeline
                .slices
                .iter_mut()
                .rev()
                .take(spoilt_slices)
                .for_each(mark_as_outage);
        }
    }

    /// The outage to report. It stays until the probes that it has delayed are answered, because
    /// the leader has to wait for them.
    pub fn reported_outage(&self) -> Option<&Failure> {
        let has_delayed_probes = self.watches.values().any(|active| active.are_probes_due);
        if self.lacks_database || has_delayed_probes {
            self.last_outage.as_ref()
        } else {
            None
        }
    }

    /// Takes what the agent has observed. Returns the watches that begin, with their probes.
    pub fn on_turn<'a>(
        &mut self,
        spec: Option<&'a NodeSpec>,
        observed: &NodeObservation,
        sample: Option<TrafficSample>,
        now: Timestamp,
    ) -> Vec<(&'a PluginName, &'a [Probe])> {
        let kong = &observed.kong;
        let is_proven = observed.proof_holds || kong.prepared_link_dir == observed.proven.link_dir;
        let current_releases = if is_proven {
            digests(&observed.proven.listed)
        } else {
            Releases::default()
        };
        // On the first turn, all workers and all errors so far belong to the proven releases.
        if self.last_report.is_none() {
            self.workers.current_releases = current_releases.clone();
            self.newly_loaded
                .extend(observed.proven.listed.keys().cloned());
        }
        // The sample is from before this turn, so record it before the releases change.
        if let Some(sample) = sample {
            self.record(sample, now);
        }
        self.workers.current_releases = current_releases;
        self.workers.next_releases = None;
        self.is_report_urgent |= std::mem::take(&mut self.has_reloaded);
        self.has_operation = spec.is_some_and(|spec| {
            spec.plugins
                .values()
                .any(|plugin| !plugin.operation.is_empty())
        });
        self.drains = observed.policy.drains;

        let new_watches = self.update_watches(spec, observed, now);
        self.newly_loaded.clear();
        if !new_watches.is_empty() {
            self.was_busy_before_reload = false;
        }
        if observed.drain_state == DrainState::In {
            self.was_busy_before_drain = self.drains && self.activity.is_busy(now);
        }
        new_watches
    }

    /// Starts and ends watches as the spec asks. Returns those whose probes are to be sent now.
    fn update_watches<'a>(
        &mut self,
        spec: Option<&'a NodeSpec>,
        observed: &NodeObservation,
        now: Timestamp,
    ) -> Vec<(&'a PluginName, &'a [Probe])> {
        let kong = &observed.kong;
        let due_watches = spec
            .map(|spec| find_due_watches(spec, &observed.proven.listed))
            .unwrap_or_default();
        self.watches.retain(|plugin, active| {
            due_watches
                .get(plugin)
                .is_some_and(|(grant, _)| *grant == active.watch.grant)
        });

        let mut new_watches = Vec::new();
        for (plugin, (grant, probes)) in due_watches {
            if kong.facts.state == KongState::Running && !self.watches.contains_key(plugin) {
                self.watches
                    .insert(plugin.clone(), self.start_watch(plugin, grant, now));
            }
            if !self.lacks_database
                && let Some(active) = self.watches.get_mut(plugin)
                && active.are_probes_due
            {
                active.are_probes_due = !probes.is_empty();
                new_watches.push((plugin, probes));
            }
        }

        for (plugin, active) in &mut self.watches {
            active.watch.configured |= kong
                .enabled_in_cluster
                .iter()
                .any(|used| used.contains(plugin.as_str()));
            // A drained node gets no requests, so the time of its watch does not run yet.
            if observed.drain_state != DrainState::In {
                active.started_at = now;
            }
        }
        new_watches
    }

    fn start_watch(&self, plugin: &PluginName, grant: Grant, now: Timestamp) -> ActiveWatch {
        // The release has served requests while the agent proved it, so keep its errors so far.
        let mut errors = self.errors.clone();
        let release = self.workers.current_releases.get(plugin.as_str());
        errors.retain(|error| {
            self.newly_loaded.contains(plugin)
                && release.is_some()
                && error.release.as_ref() == release
        });

        let watch = Watch {
            grant,
            requests: self.is_counted.then_some(0),
            ..Watch::default()
        };
        let expects_traffic =
            self.was_busy_before_drain || self.was_busy_before_reload || !self.is_counted;
        ActiveWatch {
            watch,
            started_at: now,
            expects_traffic,
            are_probes_due: true,
            errors,
        }
    }

    /// Adds a sample to the timeline, the errors and the watches.
    pub fn record(&mut self, sample: TrafficSample, now: Timestamp) {
        let is_reload = self.workers.observe(&sample, now);
        self.is_report_urgent |= self.draft.timeline.slices.is_empty();
        if let Some(past) = &sample.history {
            self.record_past(past, now);
        }

        let mut counts = self.without_probes(sample.counts);
        if counts.requests > 0 {
            self.activity.record(now);
        }
        if sample.is_counted {
            self.count_watched_requests(counts.requests);
        }
        counts.lua_errors += self.record_errors(&sample, now);
        counts.crashes += self.record_crashes(&sample);

        let is_first_crash =
            counts.crashes > 0 && self.draft.timeline.ending_at(now).last(QUIET_MS).crashes == 0;
        self.is_report_urgent |= is_reload || is_first_crash;

        let mut slice = Slice {
            counts,
            least_in_flight: sample.least_in_flight,
            memory: sample.memory,
            is_reload,
            has_old_workers: !sample.draining.is_empty(),
        };
        if self.lacks_database {
            slice.counts.ms = now.since(self.draft.timeline.until);
            mark_as_outage(&mut slice);
        }
        self.draft.timeline.push(slice, now);

        self.draft.unreadable = sample.unreadable;
        self.draft.config_delay_ms = sample.config_delay_ms;
        self.is_counted = sample.is_counted;
        self.restarts = sample.restarts;
    }

    fn count_watched_requests(&mut self, requests: u64) {
        for active in self.watches.values_mut() {
            if !self.lacks_database {
                *active.watch.requests.get_or_insert(0) += requests;
            }
            active.expects_traffic |= requests > 0;
        }
    }

    /// Tallies the sample's errors. Returns how many count for the timeline: uncaught errors of
    /// serving workers, and exits of plugin servers.
    fn record_errors(&mut self, sample: &TrafficSample, now: Timestamp) -> u64 {
        let mut count = 0;
        for error in &sample.errors {
            if self.record_error(error, now) {
                count += 1;
            }
        }
        for exit in &sample.exits {
            count += 1;
            self.errors.record_exit(exit, Some(now));
            if let Some(active) = self.watches.get_mut(&exit.plugin) {
                active.errors.record_exit(exit, None);
            }
        }
        for line in &sample.logged {
            if self.workers.is_serving(line.pid) {
                let release = self.workers.current_releases.get(&line.plugin).copied();
                self.logged.record(line, release, Some(now));
            }
        }
        count
    }

    /// Returns how many serving workers have crashed. Old workers may crash while they exit.
    fn record_crashes(&mut self, sample: &TrafficSample) -> u64 {
        let mut count = 0;
        for crash in &sample.crashes {
            if self.workers.is_serving(crash.pid) {
                count += 1;
                self.draft.last_crash.clone_from(&crash.cause);
            }
        }
        count
    }

    /// Begins the timeline with what Kong's logs have from before the agent's start, so that a
    /// change right after the start has a baseline.
    fn record_past(&mut self, past: &LogHistory, now: Timestamp) {
        let timeline = &mut self.draft.timeline;
        let mut pending_reload = past.reloaded_at;
        for (second, counts) in past.answers.iter().filter(|(second, _)| *second <= now) {
            let end = second.plus_ms(1_000).min(now).max(timeline.until);

            // A reload ends a slice, and marks the one that follows.
            let mut is_reload = false;
            if let Some(reloaded_at) = pending_reload.take_if(|at| *at < end)
                && !timeline.slices.is_empty()
            {
                timeline.push(Slice::default(), reloaded_at.max(timeline.until));
                is_reload = true;
            }
            // An empty slice fills the seconds without requests.
            if *second > timeline.until {
                let gap = Slice {
                    is_reload,
                    ..Slice::default()
                };
                timeline.push(gap, *second);
                is_reload = false;
            }
            let slice = Slice {
                counts: *counts,
                is_reload,
                ..Slice::default()
            };
            timeline.push(slice, end);
            self.activity.record(end);
        }

        for (at, error) in &past.errors {
            self.record_error(error, now.min(*at));
        }
    }

    /// Returns whether it is an error of a serving worker. One of a replaced worker only adds to
    /// the count of its release.
    fn record_error(&mut self, error: &UncaughtError, at: Timestamp) -> bool {
        if self.lacks_database {
            return false;
        }
        let Some(releases) = self.workers.releases_of(error.pid) else {
            return false;
        };
        let release = releases.get(&error.plugin).copied();
        if !self.workers.is_serving(error.pid) {
            self.errors.record(error, release, None);
            return false;
        }

        self.errors.record(error, release, Some(at));
        for (plugin, active) in &mut self.watches {
            // An error that names no plugin counts for every watch.
            if error.plugin.is_empty() || plugin.as_str() == error.plugin {
                active.errors.record(error, release, None);
            }
        }
        true
    }

    /// Subtracts the agent's own probes. It is unknown which of the answers were theirs, so their
    /// number is subtracted from each class of status.
    fn without_probes(&mut self, counts: Counts) -> Counts {
        let probes = self.uncounted_probes.min(counts.requests);
        self.uncounted_probes -= probes;
        let probe_counts = Counts {
            requests: probes,
            successes: probes,
            client_errors: probes,
            server_errors: probes,
            ..Counts::default()
        };
        counts.zip(probe_counts, u64::saturating_sub)
    }

    pub fn record_probe_answers(&mut self, plugin: &PluginName, answers: Vec<Result<(), String>>) {
        self.uncounted_probes = 0;
        let Some(active) = self.watches.get_mut(plugin) else {
            return;
        };
        // The probes stay due, and are sent again after the outage.
        if self.lacks_database {
            return;
        }
        active.are_probes_due = false;
        active.watch.probes_passed = answers.iter().map(|answer| u32::from(answer.is_ok())).sum();
        active.watch.probe_failure = answers.into_iter().find_map(Result::err);
    }

    pub fn report(&self) -> Option<&TrafficReport> {
        self.last_report.as_ref().map(|(_, report)| report)
    }

    /// Replaces the report if a new one is due. Returns whether it did.
    pub fn update_report(&mut self, now: Timestamp) -> bool {
        self.errors.expire(now);
        self.logged.expire(now);
        self.logged.retain(|line| line.ongoing.is_some());

        let report = self.build_report(now);
        let is_due = self.is_report_due(&report, now);
        if is_due {
            self.last_report = Some((now, report));
            self.is_report_urgent = false;
        }
        is_due
    }

    fn build_report(&self, now: Timestamp) -> TrafficReport {
        let busy = self.activity.is_busy(now);
        TrafficReport {
            busy,
            interrupts: self.drains || self.restarts,
            errors: self.errors.list(),
            logged: self
                .logged
                .list()
                .into_iter()
                .map(|line| LuaError {
                    words: String::new(),
                    ..line
                })
                .collect(),
            watches: self
                .watches
                .iter()
                .map(|(plugin, active)| (plugin.clone(), active.report(busy, now)))
                .collect(),
            ..self.draft.clone()
        }
    }

    /// Whether the leader needs `report` now. If only counts have changed, it waits for the
    /// interval.
    fn is_report_due(&self, report: &TrafficReport, now: Timestamp) -> bool {
        let Some((reported_at, last)) = &self.last_report else {
            return true;
        };
        let interval_ms = match self.pace(now) {
            Pace::Changed | Pace::ChangedIdle | Pace::Compared => SLICE_MS,
            Pace::Busy | Pace::Idle => SLOW_REPORT_INTERVAL_MS,
        };
        let has_interval_passed = now.0.abs_diff(reported_at.0) >= interval_ms;
        let has_new_counts =
            self.is_active(now) || last.errors != report.errors || last.watches != report.watches;
        self.is_report_urgent
            || (has_new_counts && has_interval_passed)
            || without_counts(last) != without_counts(report)
    }

    /// Whether anything has happened lately.
    fn is_active(&self, now: Timestamp) -> bool {
        let timeline = &self.draft.timeline;
        let last = timeline
            .ending_at(timeline.until)
            .since(now.minus_ms(QUIET_MS));
        let has_events = last.requests + last.crashes + last.lua_errors > 0;
        // A Kong that hangs ends no request, but keeps the agent waiting for most of the time.
        let is_hanging = 2 * last.waited_ms > last.ms;
        // During an outage of the database, the timeline has no requests.
        has_events || is_hanging || (self.lacks_database && self.activity.is_busy(now))
    }
}

impl ActiveWatch {
    fn report(&self, busy: bool, now: Timestamp) -> Watch {
        let watched_ms =
            (busy || self.expects_traffic).then(|| now.0.abs_diff(self.started_at.0).min(WATCH_MS));
        Watch {
            watched_ms,
            errors: self.errors.list(),
            ..self.watch.clone()
        }
    }
}

/// Keeps of a slice only what does not depend on Kong's database.
fn mark_as_outage(slice: &mut Slice) {
    let Counts { ms, crashes, .. } = slice.counts;
    slice.counts = Counts {
        ms,
        outage_ms: ms,
        crashes,
        ..Counts::default()
    };
    slice.least_in_flight = None;
}

fn digests(releases: &BTreeMap<PluginName, ReleaseRef>) -> Releases {
    Releases::new(
        releases
            .iter()
            .map(|(plugin, release)| (plugin.to_string(), release.digest))
            .collect(),
    )
}

/// The plugins to watch whose new release is among `listed`, with their grants and probes.
fn find_due_watches<'a>(
    spec: &'a NodeSpec,
    listed: &BTreeMap<PluginName, ReleaseRef>,
) -> BTreeMap<&'a PluginName, (Grant, &'a [Probe])> {
    spec.watch
        .iter()
        .filter_map(|(plugin, probes)| {
            let plugin_spec = spec.plugins.get(plugin)?;
            let is_listed = listed
                .get(plugin)?
                .is_same_as(plugin_spec.enabled.as_ref()?);
            is_listed.then_some((plugin, (plugin_spec.grant, probes.as_slice())))
        })
        .collect()
}

/// The part of a report whose changes the leader needs at once.
fn without_counts(report: &TrafficReport) -> TrafficReport {
    let mut report = TrafficReport {
        timeline: Default::default(),
        logged: Vec::new(),
        ..report.clone()
    };
    // Of a watch's counts, keep only whether it has seen enough requests and time.
    for watch in report.watches.values_mut() {
        watch.requests = watch
            .requests
            .map(|count| u64::from(count >= WATCH_REQUESTS));
        watch.watched_ms = watch.watched_ms.map(|ms| ms / WATCH_MS);
    }
    for error in report
        .watches
        .values_mut()
        .flat_map(|watch| &mut watch.errors)
        .chain(&mut report.errors)
    {
        error.words.clear();
        error.count = 0;
        error.ongoing = error.ongoing.map(|(first, _)| (first, first));
    }
    report
}
