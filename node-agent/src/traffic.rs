//! Measures how the node's Kong treats its clients, so that the leader can tell whether a release
//! does harm. The agent only counts; the leader judges.
//!
//! [`Monitor`] runs beside the agent's main loop, so it also reports while the agent waits for a
//! Kong that a release has made slow. It does the I/O for the pure [`TrafficRecorder`], which
//! builds the report. Three tasks ask the gateway, as often as the recorder's [`Pace`] says, for:
//!
//! - samples of Kong's logs,
//! - Kong's gauges, such as the requests in flight, which arrive with the next sample,
//! - Kong's routes, and which of them each change in progress affects.
//!
//! In each turn, the main loop tells the monitor which releases Kong runs. For a new release, the
//! monitor starts a watch, which counts the errors from then on. It also sends the release's
//! probes: test requests that the user has configured.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join_all, join3};
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::probe::Probe;
use kctl_protocol::routes::RouteWatches;
use kctl_protocol::spec::{Failure, NodeSpec, NodeStatus, ReleaseRef};
use kctl_protocol::time::Timestamp;
use kctl_reconcile::gateway::{Pace, ProbeOutcome, Traffic, TrafficSample};
use kctl_reconcile::reconcile::NodeObservation;
use kctl_reconcile::traffic::recorder::TrafficRecorder;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

/// How long to wait for answered probes to appear in Kong's access log. Those of a route without a
/// log never do.
const PROBE_LOG_TIMEOUT: Duration = Duration::from_secs(2);
/// How many readings of the gauges are taken in quick succession at the start.
const FIRST_READINGS: usize = 3;
/// How long the agent's start waits for Kong's routes. Without them, the requests from before the
/// start count towards the node's total, but towards no route.
const FIRST_ROUTES_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub struct Monitor {
    /// Shared by the three tasks, the main loop and the session.
    recorder: Mutex<TrafficRecorder>,
    /// Ends the pauses between samples when a change begins.
    change_began: Notify,
    /// Wakes the task that reads Kong's routes: after a sample, a turn or a new route watch.
    may_need_routes: Notify,
    /// Held from taking a sample until it is recorded, so that samples keep their order.
    sampling_lock: tokio::sync::Mutex<()>,
}

/// The pause between two samples of the logs. It is shortest right after a change. A node is
/// `Compared` while it is unchanged, and serves as the baseline for changed nodes.
fn sample_interval(pace: Pace) -> Duration {
    Duration::from_millis(match pace {
        Pace::Idle => 1_000,
        Pace::Serving | Pace::Compared => 500,
        Pace::ChangedIdle | Pace::Changed => 100,
    })
}

/// The pause between two readings of Kong's gauges.
fn gauge_interval(pace: Pace) -> Duration {
    Duration::from_millis(match pace {
        Pace::Idle | Pace::Serving | Pace::ChangedIdle => 1_000,
        Pace::Compared => 500,
        Pace::Changed => 250,
    })
}

impl Monitor {
    pub fn new(started_at: Timestamp) -> Self {
        Self {
            recorder: Mutex::new(TrafficRecorder::new(started_at)),
            ..Self::default()
        }
    }

    /// Samples, and puts each report that is due into `status`. Runs until it is dropped.
    pub async fn run(&self, gateway: &dyn Traffic, status: &watch::Sender<NodeStatus>) {
        join3(
            self.keep_sampling(gateway, status),
            self.keep_reading_routes(gateway, status),
            self.keep_reading_gauges(gateway),
        )
        .await;
    }

    async fn keep_sampling(&self, gateway: &dyn Traffic, status: &watch::Sender<NodeStatus>) {
        loop {
            let pace = self.recorder.lock().pace_for_logs(Timestamp::steady());
            self.pause(sample_interval(pace)).await;
            // Until the main loop's first turn, it is unknown which releases the errors belong to.
            // That turn also makes the first report.
            if self.is_before_first_turn() {
                continue;
            }
            let has_report_changed = self.record_sample(gateway).await;
            if has_report_changed {
                status.send_modify(|status| self.add_to(status));
            }
        }
    }

    async fn keep_reading_routes(&self, gateway: &dyn Traffic, status: &watch::Sender<NodeStatus>) {
        loop {
            self.may_need_routes.notified().await;
            // Reading routes needs Kong's version, which is unknown until the first turn.
            if self.is_before_first_turn() {
                continue;
            }
            let route_watches = self.recorder.lock().routes.list_wanted();
            gateway.refresh_routes(&route_watches).await;
            self.select_routes(gateway);
            let has_news = self.recorder.lock().routes.has_changed_beyond_counts();
            if has_news {
                self.recorder.lock().update_report(Timestamp::steady());
                status.send_modify(|status| self.add_to(status));
            }
        }
    }

    /// Tells the recorder which of the routes read so far each change affects.
    fn select_routes(&self, gateway: &dyn Traffic) {
        let routes = &mut self.recorder.lock().routes;
        routes.set_routes(gateway.select_routes(&routes.list_wanted()));
    }

    async fn keep_reading_gauges(&self, gateway: &dyn Traffic) {
        // Get a baseline quickly: a change may follow the agent's start at once, and Kong's logs do
        // not tell the latency before it.
        for _ in 0..FIRST_READINGS {
            gateway.read_gauges(self.pace()).await;
            sleep(gauge_interval(Pace::Changed)).await;
        }
        loop {
            gateway.read_gauges(self.pace()).await;
            self.pause(gauge_interval(self.pace())).await;
        }
    }

    fn pace(&self) -> Pace {
        self.recorder.lock().pace(Timestamp::steady())
    }

    fn is_before_first_turn(&self) -> bool {
        self.recorder.lock().is_first_turn()
    }

    /// Sleeps for `interval`, or until a change begins.
    async fn pause(&self, interval: Duration) {
        let _elapsed = timeout(interval, self.change_began.notified()).await;
    }

    /// Records which releases Kong runs, starts the watches that are due, and sends their probes.
    /// Call it before the status is published, so that the leader learns of a new release together
    /// with its watch.
    pub async fn on_turn(
        &self,
        gateway: &dyn Traffic,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
    ) {
        if self.is_before_first_turn() {
            // The first sample covers requests from before the agent's start, and needs the routes
            // to attribute them. The call only reads, so cancelling it is safe.
            let _elapsed = timeout(FIRST_ROUTES_TIMEOUT, gateway.read_routes_for_history()).await;
        }
        let sampling_guard = self.sampling_lock.lock().await;
        // A turn needs its own sample at the start, after a reload, and after Kong was down.
        let needs_sample = self.recorder.lock().needs_sample();
        let sample = if needs_sample {
            self.take_sample(gateway).await
        } else {
            None
        };
        self.note_outage(gateway);
        // A watch counts as new until its probes are answered, or for one turn if it has none.
        let new_watches = self
            .recorder
            .lock()
            .on_turn(spec, observed, sample, Timestamp::steady());
        drop(sampling_guard);

        if !new_watches.is_empty() {
            self.change_began.notify_waiters();
        }
        for (plugin, probes) in new_watches {
            if !probes.is_empty() {
                self.probe(gateway, plugin, probes).await;
            }
        }
        self.recorder.lock().update_report(Timestamp::steady());
        self.may_need_routes.notify_one();
    }

    /// Reports on the routes of these changes from now on, and on no others.
    pub fn watch_routes(&self, watches: RouteWatches) {
        self.recorder
            .lock()
            .routes
            .watch(watches, Timestamp::steady());
        self.may_need_routes.notify_one();
    }

    /// Kong is about to load these releases.
    pub fn announce_reload(
        &self,
        releases: &BTreeMap<PluginName, ReleaseRef>,
        spec: Option<&NodeSpec>,
    ) {
        self.recorder
            .lock()
            .announce_reload(releases, spec, Timestamp::steady());
        self.change_began.notify_waiters();
    }

    /// Finds a watched release that fails all its requests. `loaded_at` is the time of the last
    /// reload.
    pub fn find_total_failure(&self, spec: &NodeSpec, loaded_at: Timestamp) -> Option<Failure> {
        self.recorder
            .lock()
            .find_total_failure(spec, loaded_at, Timestamp::steady())
    }

    /// Counts the recent 5xx if the revision that `key` names fails all requests of a route.
    pub fn count_total_failure(&self, key: &str, written_at: Timestamp) -> Option<u64> {
        let recorder = self.recorder.lock();
        recorder.count_total_failure(key, written_at, Timestamp::steady())
    }

    /// Puts the traffic report into `status`. Also updates its condition about the database,
    /// because an outage may begin and end while the main loop is busy.
    pub fn add_to(&self, status: &mut NodeStatus) {
        let recorder = self.recorder.lock();
        status.traffic = recorder.report();
        let conditions = &mut status.conditions;
        conditions.retain(|condition| condition.code != Code::DATABASE_UNREACHABLE);
        conditions.extend(recorder.reported_outage().cloned());
    }

    /// Takes and records a sample. Returns whether the report changed.
    async fn record_sample(&self, gateway: &dyn Traffic) -> bool {
        let _sampling_guard = self.sampling_lock.lock().await;
        let sample = self.take_sample(gateway).await;
        self.note_outage(gateway);
        // Routes that the log cannot tell apart are counted under one shared key. The sample may be
        // the first to use such a key, so select the routes again before it is recorded.
        self.select_routes(gateway);
        self.may_need_routes.notify_one();

        let mut recorder = self.recorder.lock();
        let now = Timestamp::steady();
        if let Some(sample) = sample {
            recorder.record(sample, now);
        }
        recorder.update_report(now)
    }

    /// Takes a sample, and checks Kong's database if the sample has errors. Plugins throw errors as
    /// soon as the database is gone. Without this check, the new release would be blamed for them.
    async fn take_sample(&self, gateway: &dyn Traffic) -> Option<TrafficSample> {
        let Some(sample) = gateway.sample_traffic().await else {
            self.recorder.lock().note_missing_sample();
            return None;
        };
        if self.suggests_outage(&sample) && gateway.database_outage().is_none() {
            gateway.check_database().await;
        }
        Some(sample)
    }

    /// Whether the sample calls for a check of Kong's database. Lua errors always do. Kong's own
    /// 5xx do only during a rollout, when a change could be rolled back for them.
    fn suggests_outage(&self, sample: &TrafficSample) -> bool {
        let is_in_rollout = self.pace().is_during_change();
        let has_5xx_from_kong = sample.counts.server_errors > sample.counts.upstream_errors;
        let has_lua_errors = !sample.errors.is_empty();
        has_lua_errors || (is_in_rollout && has_5xx_from_kong)
    }

    /// Tells the recorder whether Kong's database is unreachable now.
    fn note_outage(&self, gateway: &dyn Traffic) {
        self.recorder
            .lock()
            .note_outage(gateway.database_outage(), Timestamp::steady());
    }

    /// Sends the probes of a watch, and records their outcomes.
    async fn probe(&self, gateway: &dyn Traffic, plugin: &PluginName, probes: &[Probe]) {
        // The recorder subtracts the probes from the clients' traffic, and counts this number down
        // as they appear in the log.
        self.recorder.lock().uncounted_probes = probes.len() as u64;
        let outcomes = join_all(probes.iter().map(|probe| gateway.probe(probe))).await;
        if outcomes.iter().any(|outcome| outcome.failure().is_some()) {
            // The cause may be an outage of the database rather than the release. The sample
            // records that, and Kong's errors, before the outcomes.
            gateway.check_database().await;
            self.sample_after_short_pause(gateway).await;
        } else if outcomes.contains(&ProbeOutcome::Passed) {
            self.wait_until_probes_are_logged(gateway).await;
        }
        self.recorder.lock().record_probes(plugin, &outcomes);
    }

    /// Samples until the access log has the probes. Kong writes that line after the plugins' log
    /// phase, so errors of that phase are known by then.
    async fn wait_until_probes_are_logged(&self, gateway: &dyn Traffic) {
        let deadline = Instant::now() + PROBE_LOG_TIMEOUT;
        loop {
            self.sample_after_short_pause(gateway).await;
            let are_all_logged = self.recorder.lock().uncounted_probes == 0;
            if are_all_logged || Instant::now() >= deadline {
                return;
            }
        }
    }

    async fn sample_after_short_pause(&self, gateway: &dyn Traffic) {
        sleep(sample_interval(Pace::Changed)).await;
        self.record_sample(gateway).await;
    }
}
