//! Decides whether one window of time is slow, compared with the node's traffic before a change.
//!
//! A window is slow if its latency is several times the earlier one, or if Kong answers neither
//! clients nor the agent.
//!
//! The agent regularly asks Kong how many requests are in flight (`readings`). The latency that is
//! estimated from the readings has two parts:
//!
//! - The service time: the requests in flight divided by the throughput (Little's law).
//! - The worker wait: how long the agent had to wait for a worker to answer.

use kctl_protocol::timeline::Counts;

use super::chance::estimate_in_flight_by_chance;
use super::estimate::{
    estimate_long_lived_connections, has_lost_long_lived_connections, latency_ms, service_time_ms,
    worker_wait_ms,
};
use super::windows::WINDOW_MS;
use crate::traffic::verdict::change::{NodeChangeTraffic, measure_baseline, measure_just_before};

/// Fewer requests give no latency to compare with.
pub(super) const MIN_BASELINE_REQUESTS: u64 = 3;
/// With fewer readings, the baseline serves only to find a Kong that answers nothing.
const MIN_BASELINE_READINGS: u64 = 2;

/// Slow requests take at least this many times as long as before.
pub(super) const SLOWDOWN_FACTOR: f64 = 3.0;
/// A multiple of a tiny latency is still tiny, so the service time must also grow by this much.
const MIN_ADDED_SERVICE_MS: f64 = 40.0;
/// Alternatively, the wait for a worker must grow by this much.
const MIN_ADDED_WAIT_MS: f64 = 250.0;

/// The duration from which a request counts as slow, if requests took `usual_ms` before.
pub fn find_slow_limit_ms(usual_ms: f64) -> f64 {
    (SLOWDOWN_FACTOR * usual_ms).max(usual_ms + MIN_ADDED_SERVICE_MS)
}

/// The node's traffic before the change, against which a window is slow or not.
pub(super) struct Baseline {
    counts: Counts,
    pub(super) has_enough_readings: bool,
    pub(super) long_lived_connections: LongLivedConnections,
}

/// Connections such as websockets. Kong counts them as requests in flight, but they say nothing
/// about latency.
#[derive(Clone, Copy)]
pub(super) enum LongLivedConnections {
    /// The reload has shown that everything in flight was ordinary traffic.
    RuledOut,
    /// Their number, as estimated from the readings before the change.
    Estimated(f64),
}

impl LongLivedConnections {
    /// Requests that are always in flight may be websockets, or come from clients that never pause.
    /// A reload tells the two apart, because a websocket keeps its old worker alive.
    fn detect(change: NodeChangeTraffic<'_>) -> Self {
        let NodeChangeTraffic { node, at, .. } = change;
        let have_old_workers_exited = has_lost_long_lived_connections(node, at);
        let still_serves = || change.comparable_history().last(WINDOW_MS).requests > 0;
        if have_old_workers_exited && still_serves() {
            Self::RuledOut
        } else {
            Self::Estimated(estimate_long_lived_connections(node.up_to(at)))
        }
    }
}

impl Baseline {
    /// Returns `None` if the node had too few requests before the change.
    pub(super) fn measure(change: NodeChangeTraffic<'_>) -> Option<Self> {
        let NodeChangeTraffic { node, at, .. } = change;
        let last_minute = measure_baseline(node, at);
        if last_minute.requests < MIN_BASELINE_REQUESTS {
            return None;
        }

        let mut baseline = Self {
            counts: last_minute,
            has_enough_readings: last_minute.readings >= MIN_BASELINE_READINGS,
            long_lived_connections: LongLivedConnections::detect(change),
        };

        // Slowness that began just before the change is not its fault.
        let just_before = measure_just_before(node, at);
        if just_before.requests >= MIN_BASELINE_REQUESTS
            && baseline.latency_in(just_before) > baseline.latency_in(last_minute)
        {
            baseline.counts = just_before;
        }
        Some(baseline)
    }

    /// How many of the requests in flight are long-lived connections, and so do not count.
    fn ignored_connections(&self) -> f64 {
        match self.long_lived_connections {
            LongLivedConnections::RuledOut => 0.0,
            LongLivedConnections::Estimated(count) => count,
        }
    }

    /// The node's latency before the change.
    pub(super) fn usual_latency_ms(&self) -> f64 {
        self.latency_in(self.counts)
    }

    /// The latency of any window of this node, in milliseconds.
    pub(super) fn latency_in(&self, window: Counts) -> f64 {
        latency_ms(window, self.ignored_connections())
    }

    pub(super) fn is_slow(&self, window: Counts) -> bool {
        let is_much_slower = self.has_enough_readings
            && (self.has_longer_service_time(window) || self.has_longer_worker_wait(window))
            && self.latency_in(window) >= SLOWDOWN_FACTOR * self.usual_latency_ms();
        is_much_slower || self.is_hanging(window)
    }

    /// Whether Kong answers neither clients nor the agent. This needs a rule of its own: if
    /// requests were slow before, a window is too short to show a multiple of their latency.
    pub(super) fn is_hanging(&self, window: Counts) -> bool {
        window.requests == 0 && window.readings == 0 && self.has_longer_worker_wait(window)
    }

    fn has_longer_worker_wait(&self, window: Counts) -> bool {
        worker_wait_ms(window) >= worker_wait_ms(self.counts) + MIN_ADDED_WAIT_MS
    }

    /// Whether the service time has grown. The number of requests in flight varies at random, so
    /// this first subtracts as many as chance can explain.
    fn has_longer_service_time(&self, window: Counts) -> bool {
        let ignored = self.ignored_connections();
        let by_chance = estimate_in_flight_by_chance(self.counts, window, ignored);
        service_time_ms(window, ignored + by_chance)
            >= service_time_ms(self.counts, ignored) + MIN_ADDED_SERVICE_MS
    }
}
