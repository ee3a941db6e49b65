//! Turns samples of Kong's traffic into the report for the leader. The report has four parts:
//!
//! - The *timeline* counts requests, statuses and crashes in slices of time.
//! - The *errors* are uncaught Lua errors, by plugin and release.
//! - A *watch* counts requests and errors since Kong was proven to run a new release, and has the
//!   result of its *probes* (test requests); see [`watches`].
//! - The *routes* of each change in progress have their own figures; see [`RouteRecorder`].
//!
//! This file takes the three inputs:
//!
//! - [`Recorder::record`] takes a *sample*: what Kong has logged since the last one.
//! - [`Recorder::announce_reload`] learns which releases Kong's next workers will run.
//! - [`Recorder::on_turn`] learns the spec and the running releases, on each *turn* of the agent's
//!   loop.
//!
//! [`report`] decides when the leader gets a new report.
//!
//! While Kong lacks its database, errors, statuses and latency say nothing about a release. They
//! are left out, and watches begin anew afterwards. Crashes still count.

mod report;
mod watches;

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::name::PluginName;
use kctl_shared::probe::Probe;
use kctl_shared::spec::{Failure, NodeSpec, ReleaseRef};
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{Counts, SLICE_MS, Slice};
use kctl_shared::traffic::{TrafficReport, WATCH_MS};

use super::activity::Activity;
use super::routes::RouteRecorder;
use super::tally::Tally;
use super::workers::{Releases, Workers};
use crate::gateway::{LogHistory, Pace, TrafficSample, UncaughtError};
use crate::reconcile::{DrainState, NodeObservation};
use watches::{ActiveWatch, find_due_watches};

/// A node is inactive after this long without a request, an error or a crash.
const QUIET_MS: u64 = 15_000;
/// An outage of the database may have begun so many milliseconds before the agent knows it.
const UNNOTICED_MS: u64 = 5_000;
/// After this many requests, an error that a watch has not seen hits a small share of clients.
const AMPLE_REQUESTS: u64 = 5_000;
/// Makes a [`Tally`] count an error without recording its time.
const COUNT_ONLY: Option<Timestamp> = None;

/// Everything that the agent knows about its Kong's traffic. It does no I/O.
#[derive(Debug, Default)]
pub struct Recorder {
    // What was counted.
    /// The next report, so far without its errors and watches.
    draft: TrafficReport,
    workers: Workers,
    activity: Activity,
    /// Uncaught errors, and exits of plugin servers.
    errors: Tally,
    /// Errors that plugins have logged themselves.
    logged: Tally,
    pub routes: RouteRecorder,

    // The watches, and what the next one starts with.
    watches: BTreeMap<PluginName, ActiveWatch>,
    /// Probes that are not in Kong's log yet. They will be subtracted from the traffic.
    pub uncounted_probes: u64,
    /// Plugins that have just got a new release. Their watches start with that release's errors.
    newly_loaded: BTreeSet<PluginName>,
    /// The node had traffic before it left its load balancer. It does not count as idle after its
    /// return, because the load balancer may take seconds to send requests again.
    was_busy_before_drain: bool,
    /// The node had traffic before the reload. It does not count as idle if its log is silent
    /// afterwards, because the new release may make every request hang.
    was_busy_before_reload: bool,

    // When to report.
    /// The report that the leader has, with its time and without its routes.
    last_report: Option<(Timestamp, TrafficReport)>,
    /// The leader needs the timeline at once.
    is_report_urgent: bool,
    /// The agent has reloaded Kong since its last turn.
    has_reloaded: bool,
    /// The spec has a running operation.
    has_operation: bool,

    // The node and its database.
    /// The agent can count this Kong's requests.
    can_count_requests: bool,
    /// Hooks take the node out of its load balancer for a change.
    drains_for_changes: bool,
    /// A change restarts Kong.
    restarts_for_changes: bool,
    lacks_database: bool,
    /// The latest outage of the database; see [`Self::reported_outage`].
    last_outage: Option<Failure>,
}

impl Recorder {
    /// Chooses how closely Kong has to be sampled now.
    pub fn pace(&self, now: Timestamp) -> Pace {
        let is_watching = self
            .watches
            .values()
            .any(|active| now.since(active.started_at) < WATCH_MS + SLICE_MS);
        let was_just_changed = is_watching || self.has_reloaded;
        let expects_traffic = self.was_busy_before_drain
            || self.watches.values().any(|active| active.expects_traffic);
        let is_active = self.is_active(now);
        let is_during_change = self.has_operation || self.routes.has_watches();

        if was_just_changed && (is_active || expects_traffic) {
            Pace::Changed
        } else if was_just_changed {
            Pace::ChangedIdle
        } else if (is_active && is_during_change) || self.routes.is_awaited(now) {
            // The leader may compare the traffic of changed nodes with this node's.
            Pace::Compared
        } else if is_active {
            Pace::Busy
        } else {
            Pace::Idle
        }
    }

    /// As [`Self::pace`]. Quick samples serve to catch a release's first errors, so they end early
    /// on a node with much traffic.
    pub fn pace_for_logs(&self, now: Timestamp) -> Pace {
        let has_ample_requests = self
            .watches
            .values()
            .all(|active| active.watch.requests.unwrap_or(0) >= AMPLE_REQUESTS);
        match self.pace(now) {
            // `Compared` only stands for a slower pace here.
            Pace::Changed if has_ample_requests && !self.has_reloaded => Pace::Compared,
            pace => pace,
        }
    }

    /// Whether the next turn needs a fresh sample: the first turn, and the one after a reload.
    pub fn needs_sample(&self) -> bool {
        self.is_first_turn() || self.has_reloaded
    }

    pub fn is_first_turn(&self) -> bool {
        self.last_report.is_none()
    }

    /// Notes that Kong is about to load `releases`.
    pub fn announce_reload(
        &mut self,
        releases: &BTreeMap<PluginName, ReleaseRef>,
        spec: Option<&NodeSpec>,
        now: Timestamp,
    ) {
        let next_releases = digests(releases);
        let due_watches = spec
            .map(|spec| find_due_watches(spec, releases))
            .unwrap_or_default();
        for plugin in due_watches.into_keys() {
            let release = next_releases.get(plugin.as_str());
            if release != self.workers.current_releases.get(plugin.as_str()) {
                // Forget the errors that an earlier attempt with this release may have left.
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
        match outage {
            Some(outage) => self.note_database_down(outage, now),
            None => self.note_database_up(),
        }
    }

    /// Forgets the last outage as soon as it no longer has to be reported.
    fn note_database_up(&mut self) {
        self.lacks_database = false;
        if self.last_outage.is_some() && self.reported_outage().is_none() {
            self.last_outage = None;
            self.is_report_urgent = true;
        }
    }

    fn note_database_down(&mut self, outage: Failure, now: Timestamp) {
        let is_new_outage = !self.lacks_database;
        self.lacks_database = true;
        self.last_outage = Some(outage);
        // Keep the watches at their beginning until the database is back.
        for active in self.watches.values_mut() {
            active.started_at = now;
            // `None` tells the leader that the agent cannot count requests.
            active.watch.requests = self.can_count_requests.then_some(0);
        }
        if is_new_outage {
            self.is_report_urgent = true;
            self.mark_unnoticed_outage(now);
            self.routes.begin_outage(now.minus_ms(UNNOTICED_MS), now);
        } else {
            self.routes.extend_outage(now);
        }
    }

    /// Marks the last slices as part of a new outage, which may have spoilt them before the agent
    /// noticed it.
    fn mark_unnoticed_outage(&mut self, now: Timestamp) {
        let timeline = &mut self.draft.timeline;
        let spoilt_slices = timeline
            .ending_at(timeline.until)
            .within(now.minus_ms(UNNOTICED_MS)..now)
            .count();
        for slice in timeline.slices.iter_mut().rev().take(spoilt_slices) {
            mark_as_outage(slice);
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
        self.record_and_switch_releases(observed, sample, now);

        if self.has_reloaded {
            self.has_reloaded = false;
            self.is_report_urgent = true;
        }
        self.has_operation = spec.is_some_and(|spec| {
            spec.plugins
                .values()
                .any(|plugin| !plugin.operation.is_empty())
        });
        self.drains_for_changes = observed.policy.drains;

        let new_watches = self.update_watches(spec, observed, now);
        // These notes were needed only to start the watches of the last reload.
        self.newly_loaded.clear();
        if !new_watches.is_empty() {
            self.was_busy_before_reload = false;
        }
        let is_in_load_balancer = observed.drain_state == DrainState::In;
        if is_in_load_balancer {
            self.was_busy_before_drain = self.drains_for_changes && self.activity.is_busy(now);
        }
        new_watches
    }

    /// Records the sample under the releases that ran until this turn. Later samples count for the
    /// releases that `observed` shows.
    fn record_and_switch_releases(
        &mut self,
        observed: &NodeObservation,
        sample: Option<TrafficSample>,
        now: Timestamp,
    ) {
        let running_releases = find_running_releases(observed);
        if self.is_first_turn() {
            // No earlier releases are known, so all workers and errors count for the present ones.
            self.workers.current_releases = running_releases.clone();
            self.newly_loaded
                .extend(observed.proven.listed.keys().cloned());
        }
        if let Some(sample) = sample {
            self.record(sample, now);
        }
        self.workers.current_releases = running_releases;
        self.workers.next_releases = None;
    }

    /// Adds a sample to the timeline, the errors and the watches.
    pub fn record(&mut self, sample: TrafficSample, now: Timestamp) {
        let is_reload = self.workers.update(&sample, now);
        let is_first_sample = self.draft.timeline.slices.is_empty();
        self.routes.advance(now);
        if let Some(history) = &sample.history {
            self.record_log_history(history, now);
        }

        let mut counts = self.subtract_probes(sample.counts);
        if counts.requests > 0 {
            self.activity.record(now);
            self.routes.note_request(now);
        }
        if sample.is_counted {
            self.count_watched_requests(counts.requests);
        }
        counts.lua_errors += self.record_errors(&sample, now);
        counts.crashes += self.record_crashes(&sample);

        let is_first_crash =
            counts.crashes > 0 && self.draft.timeline.ending_at(now).last(QUIET_MS).crashes == 0;
        if is_first_sample || is_reload || is_first_crash {
            self.is_report_urgent = true;
        }

        let mut slice = Slice {
            counts,
            least_in_flight: sample.least_in_flight,
            memory: sample.memory,
            is_reload,
            has_old_workers: !sample.draining.is_empty(),
        };
        if self.lacks_database {
            // `mark_as_outage` takes the length of the outage from that of the slice.
            slice.counts.ms = now.since(self.draft.timeline.until);
            mark_as_outage(&mut slice);
        }
        let slice_start = self.draft.timeline.until.min(now);
        self.draft.timeline.push(slice, now);
        if is_reload {
            // The first slice has no length, so it begins now.
            let has_earlier_slice = self.draft.timeline.slices.len() > 1;
            let reload_start = if has_earlier_slice { slice_start } else { now };
            self.routes.note_reload(reload_start, now);
        }
        self.routes.record(&sample.answers, slice_start);
        self.note_kong_setup(sample);
    }

    /// Keeps what the sample says about Kong's set-up, such as what cannot be measured there.
    fn note_kong_setup(&mut self, sample: TrafficSample) {
        self.routes.set_blind_spot(sample.blind_spots.paths.clone());

        self.draft.unreadable = sample.unreadable;
        self.draft.blind_spots = sample.blind_spots;
        self.draft.are_statuses_delayed = sample.are_statuses_delayed;
        self.draft.config_delay_ms = sample.config_delay_ms;
        self.can_count_requests = sample.is_counted;
        self.restarts_for_changes = sample.restarts;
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
                active.errors.record_exit(exit, COUNT_ONLY);
            }
        }
        for line in &sample.logged {
            // These lines are tallied, but do not count for the timeline.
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
    fn record_log_history(&mut self, history: &LogHistory, now: Timestamp) {
        let timeline = &mut self.draft.timeline;
        let mut pending_reload = history.reloaded_at;
        for (second, counts) in history.answers.iter().filter(|(second, _)| *second <= now) {
            // The slice lasts one second, but ends neither in the future nor before the last one.
            let end = second.plus_ms(1_000).min(now).max(timeline.until);

            // A reload ends a slice, and the slice after it is marked. A reload from before the
            // first slice is dropped.
            let reload = match pending_reload.take_if(|at| *at < end) {
                Some(at) if !timeline.slices.is_empty() => Some(at.max(timeline.until)),
                _ => None,
            };
            if let Some(reloaded_at) = reload {
                timeline.push(Slice::default(), reloaded_at);
                self.routes.note_reload(reloaded_at, reloaded_at);
            }

            // An empty slice fills the seconds without requests.
            let has_gap = *second > timeline.until;
            if has_gap {
                let gap = Slice {
                    is_reload: reload.is_some(),
                    ..Slice::default()
                };
                timeline.push(gap, *second);
            }
            let slice = Slice {
                counts: *counts,
                is_reload: reload.is_some() && !has_gap,
                ..Slice::default()
            };
            timeline.push(slice, end);
            self.activity.record(end);
        }

        for (at, error) in &history.errors {
            self.record_error(error, now.min(*at));
        }
    }

    /// Tallies an uncaught error, and returns whether it counts for the timeline. An error of a
    /// replaced worker does not: it only adds to the count of its release.
    fn record_error(&mut self, error: &UncaughtError, at: Timestamp) -> bool {
        if self.lacks_database {
            return false;
        }
        let Some(releases) = self.workers.releases_of(error.pid) else {
            return false;
        };
        let release = releases.get(&error.plugin).copied();
        if !self.workers.is_serving(error.pid) {
            self.errors.record(error, release, COUNT_ONLY);
            return false;
        }

        self.errors.record(error, release, Some(at));
        for (plugin, active) in &mut self.watches {
            // An error that names no plugin counts for every watch.
            if error.plugin.is_empty() || plugin.as_str() == error.plugin {
                active.errors.record(error, release, COUNT_ONLY);
            }
        }
        true
    }

    /// Whether the node has had requests, errors or crashes lately, or seems to hang.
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

/// The releases that Kong's workers run; empty if that is unknown. The agent's last verified
/// (*proven*) list counts if Kong still matches it, or if any reload would load that list again.
fn find_running_releases(observed: &NodeObservation) -> Releases {
    let is_proven_list_prepared = observed.kong.prepared_link_dir == observed.proven.link_dir;
    if observed.proof_holds || is_proven_list_prepared {
        digests(&observed.proven.listed)
    } else {
        Releases::default()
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
