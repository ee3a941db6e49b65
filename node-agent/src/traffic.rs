//! Follows the requests and the uncaught plugin errors of the node's Kong, and reports them.
//!
//! [`Monitor`] samples between the agent's actions, never during one. So the workers that serve at that moment run the
//! proven releases, and the gateway drops the errors of all other workers. [`activity`] and [`tally`] are pure.

mod activity;
mod tally;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use kctl_shared::name::PluginName;
use kctl_shared::probe::Probe;
use kctl_shared::spec::{Grant, KongState, NodeSpec, ReleaseRef};
use kctl_shared::time::Timestamp;
use kctl_shared::traffic::{TrafficReport, WATCH_MS, WATCH_REQUESTS, Watch};
use tokio::time::Instant;

use crate::gateway::{CountPrecision, Gateway};
use crate::ledger::DrainState;
use crate::reconcile::NodeObservation;
use activity::Activity;
use tally::Tally;

const WATCH: Duration = Duration::from_millis(WATCH_MS);
/// Time between two samples during the first [`WATCH`] of a release.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// How long Kong may take to count the probes that it has answered. It never counts those of a route without a log.
const PROBE_COUNT_LIMIT: Duration = Duration::from_secs(2);
/// Counts alone cause a report at most this often: while a wave may wait for them, and otherwise.
const REPORT_INTERVAL: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(5));

#[derive(Debug, Default)]
pub struct Monitor {
    /// The releases that the serving workers run, as far as that is proven.
    running: BTreeMap<PluginName, ReleaseRef>,
    activity: Activity,
    errors: Tally,
    watches: BTreeMap<PluginName, ActiveWatch>,
    drains: bool,
    restarts: bool,
    /// The node had traffic before it was drained. Its load balancer may take seconds to send some again.
    busy_before_drain: bool,
    unreadable: Option<String>,
    reported: Option<(Instant, TrafficReport)>,
}

#[derive(Debug)]
struct ActiveWatch {
    watch: Watch,
    began: Instant,
    /// The node has had traffic, so it does not count as idle any more.
    expects_traffic: bool,
    errors: Tally,
}

impl Monitor {
    /// Call it after each observation, before the status is published: a new proof is reported with its watch.
    pub async fn turn(&mut self, gateway: &dyn Gateway, spec: Option<&NodeSpec>, observed: &NodeObservation) {
        let kong = &observed.kong;
        let is_proven = observed.proof_holds || kong.armed_generation == observed.proven.generation;
        self.running = if is_proven { observed.proven.listed.clone() } else { BTreeMap::new() };
        self.drains = observed.policy.drains;
        let due = spec.map(|spec| due(spec, observed)).unwrap_or_default();
        self.watches.retain(|plugin, w| due.get(plugin).is_some_and(|(grant, _)| *grant == w.watch.grant));

        let mut begun = Vec::new();
        for (plugin, (grant, probes)) in due {
            if kong.facts.state == KongState::Running && !self.watches.contains_key(plugin) {
                self.watches.insert(plugin.clone(), ActiveWatch::new(grant, self.busy_before_drain));
                begun.push((plugin, probes));
            }
        }
        self.sample(gateway, 0).await;
        for (plugin, probes) in begun {
            self.probe(gateway, plugin, probes).await;
        }

        for (plugin, watching) in &mut self.watches {
            watching.watch.configured |=
                kong.enabled_in_cluster.iter().any(|used| used.contains(plugin.as_str()));
            if observed.traffic != DrainState::In {
                watching.began = Instant::now();
            }
        }
        if observed.traffic == DrainState::In {
            self.busy_before_drain = self.drains && self.activity.is_busy(Timestamp::now());
        }
        self.update_report();
    }

    /// Samples often while a release is new, and returns when the report has changed. Cancel-safe.
    pub async fn changed(&mut self, gateway: &dyn Gateway) {
        while self.is_watching() {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            self.sample(gateway, 0).await;
            if self.update_report() {
                return;
            }
        }
        std::future::pending().await
    }

    pub fn report(&self) -> Option<TrafficReport> {
        self.reported.as_ref().map(|(_, report)| report.clone())
    }

    fn is_watching(&self) -> bool {
        self.watches.values().any(|watching| watching.began.elapsed() < WATCH + REPORT_INTERVAL.0)
    }

    /// `probes`: how many requests of the agent itself Kong has not counted yet. Returns how many of them remain.
    async fn sample(&mut self, gateway: &dyn Gateway, probes: u64) -> u64 {
        let counting = if self.watches.is_empty() { CountPrecision::Any } else { CountPrecision::Each };
        let Some(sample) = gateway.traffic(counting).await else { return 0 };
        let (now, requests) = (Timestamp::now(), sample.requests.map(|count| count.saturating_sub(probes)));
        (self.unreadable, self.restarts) = (sample.unreadable, sample.restarts);

        if requests.is_some_and(|count| count > 0) {
            self.activity.record(now);
        }
        self.watches.values_mut().for_each(|watching| watching.count(requests));

        for error in &sample.errors {
            let is_its = |plugin: &PluginName| plugin.as_str() == error.plugin;
            let release = self.running.iter().find(|(plugin, _)| is_its(plugin)).map(|(_, r)| r.digest);
            self.errors.record(error, release, (!sample.is_backlog).then_some(now));
            for (_, watching) in
                self.watches.iter_mut().filter(|(plugin, _)| is_its(plugin) || error.plugin.is_empty())
            {
                watching.errors.record(error, release, None);
            }
        }
        sample.requests.map_or(0, |count| probes.saturating_sub(count))
    }

    async fn probe(&mut self, gateway: &dyn Gateway, plugin: &PluginName, probes: &[Probe]) {
        let answers = join_all(probes.iter().map(|probe| gateway.probe(probe))).await;
        let answers: Vec<_> = answers.into_iter().flatten().collect();
        if answers.is_empty() {
            return;
        }

        // Kong runs the log phase between its answer and the line in its access log. A failed probe is reported at once.
        let (deadline, has_failed) = (Instant::now() + PROBE_COUNT_LIMIT, answers.iter().any(Result::is_err));
        let mut uncounted = answers.len() as u64;
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            uncounted = self.sample(gateway, uncounted).await;
            if uncounted == 0 || has_failed || Instant::now() >= deadline {
                break;
            }
        }

        if let Some(ActiveWatch { watch, .. }) = self.watches.get_mut(plugin) {
            watch.probes_passed = answers.iter().map(|answer| u32::from(answer.is_ok())).sum();
            watch.probe_failure = answers.into_iter().find_map(Result::err);
        }
    }

    /// Returns whether the report changed.
    fn update_report(&mut self) -> bool {
        let now = Timestamp::now();
        self.errors.expire(now);
        let busy = self.activity.is_busy(now);
        let report = TrafficReport {
            busy,
            interrupts: self.drains || self.restarts,
            unreadable: self.unreadable.clone(),
            errors: self.errors.list(),
            watches: self.watches.iter().map(|(plugin, w)| (plugin.clone(), w.report(busy))).collect(),
        };

        let interval = if self.is_watching() { REPORT_INTERVAL.0 } else { REPORT_INTERVAL.1 };
        let is_due = self.reported.as_ref().is_none_or(|(at, last)| {
            *last != report && (at.elapsed() >= interval || without_counts(last) != without_counts(&report))
        });
        if is_due {
            self.reported = Some((Instant::now(), report));
        }
        is_due
    }
}

impl ActiveWatch {
    fn new(grant: Grant, expects_traffic: bool) -> Self {
        let watch = Watch { grant, ..Watch::default() };
        Self { watch, began: Instant::now(), expects_traffic, errors: Tally::default() }
    }

    fn count(&mut self, requests: Option<u64>) {
        if let Some(more) = requests {
            // The first sample reaches back before the reload, so its requests do not count.
            self.watch.requests = Some(self.watch.requests.map_or(0, |count| count + more));
        }
        self.expects_traffic |= self.watch.requests != Some(0);
    }

    fn report(&self, busy: bool) -> Watch {
        let elapsed = u64::try_from(self.began.elapsed().min(WATCH).as_millis()).unwrap_or(WATCH_MS);
        let watched_ms = (busy || self.expects_traffic).then_some(elapsed);
        Watch { watched_ms, errors: self.errors.list(), ..self.watch.clone() }
    }
}

/// The plugins to watch whose new release is proven, with their grants and probes.
fn due<'a>(spec: &'a NodeSpec, observed: &NodeObservation) -> BTreeMap<&'a PluginName, (Grant, &'a [Probe])> {
    let proven = |(plugin, probes): (&'a PluginName, &'a Vec<Probe>)| {
        let wanted = spec.plugins.get(plugin)?;
        let runs = observed.proven.listed.get(plugin)?.is(wanted.enabled.as_ref()?);
        runs.then_some((plugin, (wanted.grant, probes.as_slice())))
    };
    spec.watch.iter().filter_map(proven).collect()
}

/// The part of a report whose changes the leader needs at once.
fn without_counts(report: &TrafficReport) -> TrafficReport {
    let mut report = report.clone();
    for watch in report.watches.values_mut() {
        watch.requests = watch.requests.map(|count| u64::from(count >= WATCH_REQUESTS));
        watch.watched_ms = watch.watched_ms.map(|ms| ms / WATCH_MS);
    }
    for error in report.watches.values_mut().flat_map(|watch| &mut watch.errors).chain(&mut report.errors) {
        error.words.clear();
        (error.count, error.ongoing) = (0, error.ongoing.map(|(first, _)| (first, first)));
    }
    report
}
