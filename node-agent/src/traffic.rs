//! Measures what the clients of the node's Kong get, and reports it.
//!
//! [`Monitor`] samples beside the agent's loop, so it also reports while the agent waits for a Kong that a release has made
//! slow. The loop tells it what Kong runs. Its submodules are pure.

mod activity;
mod recorder;
mod tally;
mod workers;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join, join_all};
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::probe::Probe;
use kctl_shared::spec::{NodeSpec, NodeStatus, ReleaseRef};
use kctl_shared::time::Timestamp;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::gateway::{Pace, Traffic, TrafficSample};
use crate::reconcile::NodeObservation;
use recorder::Recorder;

/// How long Kong may take to count the probes that it has answered. It never counts those of a route without a log.
const PROBE_COUNT_LIMIT: Duration = Duration::from_secs(2);
const FIRST_READINGS: usize = 3;

#[derive(Debug, Default)]
pub struct Monitor {
    recorder: Mutex<Recorder>,
    /// Ends the pauses between samples when a change begins.
    changed: Notify,
    /// Held from taking a sample until it is recorded, so that samples keep their order.
    sampling: tokio::sync::Mutex<()>,
}

/// The pauses between two samples of the logs, and between two readings of Kong's gauges.
fn pauses(pace: Pace) -> (Duration, Duration) {
    let (logs, gauges) = match pace {
        Pace::Idle => (1_000, 1_000),
        Pace::Busy => (500, 1_000),
        Pace::Compared => (500, 500),
        Pace::ChangedIdle => (100, 1_000),
        Pace::Changed => (100, 250),
    };
    (Duration::from_millis(logs), Duration::from_millis(gauges))
}

impl Monitor {
    /// Samples, and puts each report that is due into `status`. Runs until it is dropped.
    pub async fn run(&self, gateway: &dyn Traffic, status: &watch::Sender<NodeStatus>) {
        let pace = || self.recorder.lock().pace(Timestamp::now());
        let sampling = async {
            loop {
                let _elapsed = timeout(pauses(pace()).0, self.changed.notified()).await;
                // Until the first turn, nobody knows whose errors they are.
                let has_turned = self.recorder.lock().report().is_some();
                if has_turned && self.sample(gateway).await {
                    status.send_modify(|status| self.add_to(status));
                }
            }
        };
        let reading = async {
            // A change may follow the start at once, and Kong's logs have no latency to compare it with.
            for _ in 0..FIRST_READINGS {
                gateway.read_gauges(pace()).await;
                sleep(pauses(Pace::Changed).1).await;
            }
            loop {
                gateway.read_gauges(pace()).await;
                let _elapsed = timeout(pauses(pace()).1, self.changed.notified()).await;
            }
        };
        join(sampling, reading).await;
    }

    /// Call it after each observation, before the status is published: a new proof is reported with its watch.
    pub async fn turn(
        &self,
        gateway: &dyn Traffic,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
    ) {
        let in_order = self.sampling.lock().await;
        let needs_sample = self.recorder.lock().needs_sample();
        let sample = if needs_sample {
            self.take_sample(gateway).await
        } else {
            None
        };
        self.note_outage(gateway);
        let begun = self
            .recorder
            .lock()
            .turn(spec, observed, sample, Timestamp::now());
        drop(in_order);

        if !begun.is_empty() {
            self.changed.notify_waiters();
        }
        for (plugin, probes) in begun.into_iter().filter(|(_, probes)| !probes.is_empty()) {
            self.probe(gateway, plugin, probes).await;
        }
        self.recorder.lock().update_report(Timestamp::now());
    }

    /// Kong is about to load these releases.
    pub fn reloading(&self, releases: &BTreeMap<PluginName, ReleaseRef>, spec: Option<&NodeSpec>) {
        self.recorder
            .lock()
            .reloading(releases, spec, Timestamp::now());
        self.changed.notify_waiters();
    }

    /// Adds the report. It also tells of an outage of the database, which may begin and end while the agent's loop is busy.
    pub fn add_to(&self, status: &mut NodeStatus) {
        let recorder = self.recorder.lock();
        status.traffic = recorder.report().cloned();
        status
            .conditions
            .retain(|condition| condition.code != Code::DATABASE_UNREACHABLE);
        status
            .conditions
            .extend(recorder.reported_outage().cloned());
    }

    /// Returns whether the report changed.
    async fn sample(&self, gateway: &dyn Traffic) -> bool {
        let _in_order = self.sampling.lock().await;
        let sample = self.take_sample(gateway).await;
        self.note_outage(gateway);

        let mut recorder = self.recorder.lock();
        let now = Timestamp::now();
        sample
            .into_iter()
            .for_each(|sample| recorder.record(sample, now));
        recorder.update_report(now)
    }

    /// Plugins throw errors as soon as the database is gone, and one error fails a change. So Kong is asked before any is counted.
    async fn take_sample(&self, gateway: &dyn Traffic) -> Option<TrafficSample> {
        let sample = gateway.traffic()?;
        let is_watched = self.recorder.lock().pace(Timestamp::now()) >= Pace::Compared;
        let has_own_5xx = sample.counts.server_errors > sample.counts.upstream_errors;
        if (!sample.errors.is_empty() || (is_watched && has_own_5xx))
            && gateway.database_outage().is_none()
        {
            gateway.check_database().await;
        }
        Some(sample)
    }

    fn note_outage(&self, gateway: &dyn Traffic) {
        self.recorder
            .lock()
            .note_outage(gateway.database_outage(), Timestamp::now());
    }

    async fn probe(&self, gateway: &dyn Traffic, plugin: &PluginName, probes: &[Probe]) {
        self.recorder.lock().uncounted_probes = probes.len() as u64;
        let answers = join_all(probes.iter().map(|probe| gateway.probe(probe))).await;
        let answers: Vec<_> = answers.into_iter().flatten().collect();

        // Kong runs the log phase between its answer and the line in its access log. A failed probe is reported at once.
        let deadline = Instant::now() + PROBE_COUNT_LIMIT;
        let has_failed = answers.iter().any(Result::is_err);
        if has_failed {
            gateway.check_database().await;
        }
        while !answers.is_empty() {
            sleep(pauses(Pace::Changed).0).await;
            self.sample(gateway).await;
            if self.recorder.lock().uncounted_probes == 0
                || has_failed
                || Instant::now() >= deadline
            {
                break;
            }
        }
        self.recorder.lock().probed(plugin, answers);
    }
}
