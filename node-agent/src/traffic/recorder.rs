//! Turns samples into the node's timeline, its errors and its watches, and decides when the leader gets them.
//!
//! While Kong lacks its database, errors, statuses and latency say nothing about a release. They are left out, and watches begin
//! anew afterwards. Crashes still count.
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
use crate::gateway::{Pace, Past, TrafficSample, UncaughtError};
use crate::reconcile::{DrainState, NodeObservation};

/// After so many milliseconds without a request, an error or a crash, the timeline has no news.
const QUIET_MS: u64 = 15_000;
/// An outage of the database may have begun so many milliseconds before the agent knows it.
const UNNOTICED_MS: u64 = 5_000;

#[derive(Debug, Default)]
pub struct Recorder {
    /// Probes that Kong has not counted yet. They are no traffic.
    pub uncounted_probes: u64,
    /// The parts of the next report that samples bring.
    next: TrafficReport,
    reported: Option<(Timestamp, TrafficReport)>,
    workers: Workers,
    activity: Activity,
    errors: Tally,
    logged: Tally,
    watches: BTreeMap<PluginName, ActiveWatch>,
    /// Plugins whose errors so far are all of the release that is to be watched.
    introduced: BTreeSet<PluginName>,
    /// The agent has reloaded Kong since its last turn.
    has_reloaded: bool,
    /// The leader needs the timeline at once.
    has_news: bool,
    has_operation: bool,
    is_counted: bool,
    drains: bool,
    restarts: bool,
    /// The node had traffic before it was drained. Its load balancer may take seconds to send some again.
    busy_before_drain: bool,
    /// The node had traffic before the reload. The new release may keep every request from ending.
    busy_before_reload: bool,
    lacks_database: bool,
    last_outage: Option<Failure>,
}

#[derive(Debug)]
struct ActiveWatch {
    watch: Watch,
    began: Timestamp,
    /// The node has had traffic, so it does not count as idle any more.
    expects_traffic: bool,
    /// The next turn with a database sends its probes.
    are_probes_due: bool,
    errors: Tally,
}

impl Recorder {
    pub fn pace(&self, now: Timestamp) -> Pace {
        let is_watching = self
            .watches
            .values()
            .any(|watching| now.since(watching.began) < WATCH_MS + SLICE_MS);
        let is_changed = is_watching || self.has_reloaded;
        let expects_traffic = self.busy_before_drain
            || self
                .watches
                .values()
                .any(|watching| watching.expects_traffic);
        match (self.is_active(now), self.has_operation) {
            (false, _) if is_changed && !expects_traffic => Pace::ChangedIdle,
            _ if is_changed => Pace::Changed,
            (true, true) => Pace::Compared,
            (true, false) => Pace::Busy,
            (false, _) => Pace::Idle,
        }
    }

    /// Whether the next turn needs a sample of its own: the first one, and one that reports a proof.
    pub fn needs_sample(&self) -> bool {
        self.reported.is_none() || self.has_reloaded
    }

    pub fn reloading(
        &mut self,
        releases: &BTreeMap<PluginName, ReleaseRef>,
        spec: Option<&NodeSpec>,
        now: Timestamp,
    ) {
        let coming = digests(releases);
        for (plugin, _) in spec.iter().flat_map(|spec| due(spec, releases)) {
            let release = coming.get(plugin.as_str());
            // An earlier attempt may have left errors of this release.
            if release != self.workers.running.get(plugin.as_str()) {
                self.errors
                    .retain(|error| error.release.as_ref() != release);
                self.introduced.insert(plugin.clone());
            }
        }
        (self.workers.coming, self.has_reloaded) = (Some(coming), true);
        self.busy_before_reload = self.activity.is_busy(now);
    }

    /// Takes the present outage of Kong's database. Call it before each sample and each turn.
    pub fn note_outage(&mut self, outage: Option<Failure>, now: Timestamp) {
        let lacked_database = std::mem::replace(&mut self.lacks_database, outage.is_some());
        if outage.is_none() {
            if self.reported_outage().is_none() && self.last_outage.take().is_some() {
                self.has_news = true;
            }
            return;
        }
        self.last_outage = outage;
        for watching in self.watches.values_mut() {
            watching.began = now;
            watching.watch.requests = self.is_counted.then_some(0);
        }
        if !lacked_database {
            self.has_news = true;
            let timeline = &mut self.next.timeline;
            let unnoticed = timeline
                .ending_at(timeline.until)
                .within(now.minus_ms(UNNOTICED_MS)..now)
                .count();
            timeline
                .slices
                .iter_mut()
                .rev()
                .take(unnoticed)
                .for_each(forget_answers);
        }
    }

    /// The outage, also until the probes that it has put off are answered: the leader has to wait for them.
    pub fn reported_outage(&self) -> Option<&Failure> {
        let has_put_off = self
            .watches
            .values()
            .any(|watching| watching.are_probes_due);
        if self.lacks_database || has_put_off {
            self.last_outage.as_ref()
        } else {
            None
        }
    }

    /// Takes what the agent has observed. Returns the watches that begin, with their probes.
    pub fn turn<'a>(
        &mut self,
        spec: Option<&'a NodeSpec>,
        observed: &NodeObservation,
        sample: Option<TrafficSample>,
        now: Timestamp,
    ) -> Vec<(&'a PluginName, &'a [Probe])> {
        let kong = &observed.kong;
        let is_proven = observed.proof_holds || kong.prepared_link_dir == observed.proven.link_dir;
        let running = if is_proven {
            digests(&observed.proven.listed)
        } else {
            Releases::default()
        };
        if self.reported.is_none() {
            self.workers.running = running.clone();
            self.introduced
                .extend(observed.proven.listed.keys().cloned());
        }
        sample
            .into_iter()
            .for_each(|sample| self.record(sample, now));
        (self.workers.running, self.workers.coming) = (running, None);
        self.has_news |= std::mem::take(&mut self.has_reloaded);
        self.has_operation =
            spec.is_some_and(|spec| spec.plugins.values().any(|p| !p.operation.is_empty()));
        self.drains = observed.policy.drains;

        let due = spec
            .map(|spec| due(spec, &observed.proven.listed))
            .unwrap_or_default();
        self.watches.retain(|plugin, w| {
            due.get(plugin)
                .is_some_and(|(grant, _)| *grant == w.watch.grant)
        });
        let mut begun = Vec::new();
        for (plugin, (grant, probes)) in due {
            if kong.facts.state == KongState::Running && !self.watches.contains_key(plugin) {
                self.watches
                    .insert(plugin.clone(), self.begin(plugin, grant, now));
            }
            if !self.lacks_database
                && let Some(watching) = self.watches.get_mut(plugin)
                && watching.are_probes_due
            {
                watching.are_probes_due = !probes.is_empty();
                begun.push((plugin, probes));
            }
        }
        self.introduced.clear();
        self.busy_before_reload &= begun.is_empty();

        for (plugin, watching) in &mut self.watches {
            watching.watch.configured |= kong
                .enabled_in_cluster
                .iter()
                .any(|used| used.contains(plugin.as_str()));
            if observed.traffic != DrainState::In {
                watching.began = now;
            }
        }
        if observed.traffic == DrainState::In {
            self.busy_before_drain = self.drains && self.activity.is_busy(now);
        }
        begun
    }

    fn begin(&self, plugin: &PluginName, grant: Grant, now: Timestamp) -> ActiveWatch {
        // The release has served requests while the agent proved it.
        let mut errors = self.errors.clone();
        let release = self.workers.running.get(plugin.as_str());
        errors.retain(|error| {
            self.introduced.contains(plugin)
                && release.is_some()
                && error.release.as_ref() == release
        });

        let watch = Watch {
            grant,
            requests: self.is_counted.then_some(0),
            ..Watch::default()
        };
        let expects_traffic = self.busy_before_drain || self.busy_before_reload || !self.is_counted;
        ActiveWatch {
            watch,
            began: now,
            expects_traffic,
            are_probes_due: true,
            errors,
        }
    }

    pub fn record(&mut self, sample: TrafficSample, now: Timestamp) {
        let is_reload = self.workers.observe(&sample, now);
        self.has_news |= self.next.timeline.slices.is_empty();
        sample.past.iter().for_each(|past| self.recall(past, now));

        let mut counts = self.without_probes(sample.counts);
        if counts.requests > 0 {
            self.activity.record(now);
        }
        for watching in self.watches.values_mut().filter(|_| sample.is_counted) {
            if !self.lacks_database {
                *watching.watch.requests.get_or_insert(0) += counts.requests;
            }
            watching.expects_traffic |= counts.requests > 0;
        }

        for error in &sample.errors {
            counts.lua_errors += u64::from(self.record_error(error, now));
        }
        for exit in &sample.exits {
            counts.lua_errors += 1;
            self.errors.record_exit(exit, Some(now));
            self.watches
                .entry(exit.plugin.clone())
                .and_modify(|watching| watching.errors.record_exit(exit, None));
        }
        for line in sample
            .logged
            .iter()
            .filter(|line| self.workers.serves(line.pid))
        {
            self.logged.record(
                line,
                self.workers.running.get(&line.plugin).copied(),
                Some(now),
            );
        }
        // Old workers may crash while they exit.
        for crash in sample
            .crashes
            .iter()
            .filter(|crash| self.workers.serves(crash.pid))
        {
            counts.crashes += 1;
            self.next.last_crash.clone_from(&crash.how);
        }

        let is_first_crash =
            counts.crashes > 0 && self.next.timeline.ending_at(now).last(QUIET_MS).crashes == 0;
        self.has_news |= is_reload || is_first_crash;
        let TrafficSample {
            least_in_flight,
            memory,
            ..
        } = sample;
        let has_old_workers = !sample.draining.is_empty();
        let mut slice = Slice {
            counts,
            least_in_flight,
            memory,
            is_reload,
            has_old_workers,
        };
        if self.lacks_database {
            slice.counts.ms = now.since(self.next.timeline.until);
            forget_answers(&mut slice);
        }
        self.next.timeline.push(slice, now);
        (self.next.unreadable, self.next.config_delay_ms) =
            (sample.unreadable, sample.config_delay_ms);
        (self.is_counted, self.restarts) = (sample.is_counted, sample.restarts);
    }

    /// Begins the timeline with what the logs tell, so that a change right after the start has a baseline.
    fn recall(&mut self, past: &Past, now: Timestamp) {
        let timeline = &mut self.next.timeline;
        let mut reload = past.reloaded_at;
        let mut is_reload = false;
        for (second, counts) in past.answers.iter().filter(|(second, _)| *second <= now) {
            let end = second.plus_ms(1_000).min(now).max(timeline.until);
            if let Some(at) = reload
                .take_if(|at| *at < end)
                .filter(|_| !timeline.slices.is_empty())
            {
                timeline.push(Slice::default(), at.max(timeline.until));
                is_reload = true;
            }
            if *second > timeline.until {
                timeline.push(
                    Slice {
                        is_reload: std::mem::take(&mut is_reload),
                        ..Slice::default()
                    },
                    *second,
                );
            }
            timeline.push(
                Slice {
                    counts: *counts,
                    is_reload: std::mem::take(&mut is_reload),
                    ..Slice::default()
                },
                end,
            );
            self.activity.record(end);
        }

        for (at, error) in &past.errors {
            self.record_error(error, now.min(*at));
        }
    }

    /// Returns whether it is an error of a serving worker. One of a replaced worker only adds to the count of its release.
    fn record_error(&mut self, error: &UncaughtError, at: Timestamp) -> bool {
        if self.lacks_database {
            return false;
        }
        let Some(releases) = self.workers.releases_of(error.pid) else {
            return false;
        };
        let release = releases.get(&error.plugin).copied();
        let serves = self.workers.serves(error.pid);
        self.errors.record(error, release, serves.then_some(at));

        let is_concerned = |plugin: &PluginName| {
            serves && (plugin.as_str() == error.plugin || error.plugin.is_empty())
        };
        for (_, watching) in self
            .watches
            .iter_mut()
            .filter(|(plugin, _)| is_concerned(plugin))
        {
            watching.errors.record(error, release, None);
        }
        serves
    }

    /// Nobody knows which of the answers were those to probes, so each class loses as many.
    fn without_probes(&mut self, counts: Counts) -> Counts {
        let probes = self.uncounted_probes.min(counts.requests);
        self.uncounted_probes -= probes;
        let successes = probes;
        let client_errors = probes;
        let server_errors = probes;
        let own = Counts {
            requests: probes,
            successes,
            client_errors,
            server_errors,
            ..Counts::default()
        };
        counts.zip(own, u64::saturating_sub)
    }

    pub fn probed(&mut self, plugin: &PluginName, answers: Vec<Result<(), String>>) {
        self.uncounted_probes = 0;
        let Some(watching) = self.watches.get_mut(plugin) else {
            return;
        };
        if self.lacks_database {
            return;
        }
        watching.are_probes_due = false;
        watching.watch.probes_passed = answers.iter().map(|answer| u32::from(answer.is_ok())).sum();
        watching.watch.probe_failure = answers.into_iter().find_map(Result::err);
    }

    pub fn report(&self) -> Option<&TrafficReport> {
        self.reported.as_ref().map(|(_, report)| report)
    }

    /// Returns whether the report changed.
    pub fn update_report(&mut self, now: Timestamp) -> bool {
        self.errors.expire(now);
        self.logged.expire(now);
        self.logged.retain(|line| line.ongoing.is_some());
        let busy = self.activity.is_busy(now);
        let report = TrafficReport {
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
                .map(|(plugin, w)| (plugin.clone(), w.report(busy, now)))
                .collect(),
            ..self.next.clone()
        };

        let interval = match self.pace(now) {
            Pace::Changed | Pace::ChangedIdle | Pace::Compared => SLICE_MS,
            Pace::Busy | Pace::Idle => 6 * SLICE_MS,
        };
        let is_due = self.reported.as_ref().is_none_or(|(at, last)| {
            let has_counts = self.is_active(now)
                || (&last.errors, &last.watches) != (&report.errors, &report.watches);
            self.has_news
                || (has_counts && now.0.abs_diff(at.0) >= interval)
                || without_counts(last) != without_counts(&report)
        });
        if is_due {
            (self.reported, self.has_news) = (Some((now, report)), false);
        }
        is_due
    }

    /// Whether anything has happened lately. A Kong that hangs ends no request.
    fn is_active(&self, now: Timestamp) -> bool {
        let timeline = &self.next.timeline;
        let last = timeline
            .ending_at(timeline.until)
            .since(now.minus_ms(QUIET_MS));
        last.requests + last.crashes + last.lua_errors > 0
            || 2 * last.waited_ms > last.ms
            || (self.lacks_database && self.activity.is_busy(now))
    }
}

impl ActiveWatch {
    fn report(&self, busy: bool, now: Timestamp) -> Watch {
        let watched_ms =
            (busy || self.expects_traffic).then(|| now.0.abs_diff(self.began.0).min(WATCH_MS));
        Watch {
            watched_ms,
            errors: self.errors.list(),
            ..self.watch.clone()
        }
    }
}

/// Keeps of a slice only what does not depend on Kong's database.
fn forget_answers(slice: &mut Slice) {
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
fn due<'a>(
    spec: &'a NodeSpec,
    listed: &BTreeMap<PluginName, ReleaseRef>,
) -> BTreeMap<&'a PluginName, (Grant, &'a [Probe])> {
    let proven = |(plugin, probes): (&'a PluginName, &'a Vec<Probe>)| {
        let wanted = spec.plugins.get(plugin)?;
        let runs = listed.get(plugin)?.is(wanted.enabled.as_ref()?);
        runs.then_some((plugin, (wanted.grant, probes.as_slice())))
    };
    spec.watch.iter().filter_map(proven).collect()
}

/// The part of a report whose changes the leader needs at once.
fn without_counts(report: &TrafficReport) -> TrafficReport {
    let mut report = TrafficReport {
        timeline: Default::default(),
        logged: Vec::new(),
        ..report.clone()
    };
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
        (error.count, error.ongoing) = (0, error.ongoing.map(|(first, _)| (first, first)));
    }
    report
}
