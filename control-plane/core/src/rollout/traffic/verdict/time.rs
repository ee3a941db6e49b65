//! Finds requests that take much longer since a change, or that get no answer.
//!
//! A [`Change`] has the traffic of the changed `node`, and that of its `peers`: the nodes that did
//! not get the change. The change happened at the time `at`, and answers count as its effect from
//! the time `from`. Its *comparable history* is the node's traffic up to the time that all peers
//! have reported on. Only a *clear* finding stops the change; a *suspected* one prolongs the watch.
//!
//! [`find_slowness`] takes these steps:
//!
//! 1. **Baseline.** Measure the node's latency before the change.
//! 2. **Significance.** A window of time is *slow* if its latency is several times the baseline's,
//!    and a few long requests cannot account for that. Without a slow window, there is no finding.
//! 3. **Duration.** Slowness is *lasting* if the last two windows are slow, after time for caches
//!    to fill. Only lasting slowness can be clear.
//! 4. **Peers.** If unchanged nodes slowed down too, the slowness is *explained*.
//! 5. **Wording.** Put the figures into a sentence.
//!
//! ```text
//! change                                                  now
//!   [ warm-up ]····[ previous window   ][ last window       ]
//!                                                  [ latest ]
//! ```
//!
//! Latency is not measured directly. The agent regularly asks Kong how many requests are in flight;
//! each answer is a *reading*. [`estimate`] derives two parts of the latency:
//!
//! - The *service time* is the requests in flight divided by the throughput (Little's law).
//!   *Long-lived connections*, such as websockets, are subtracted first.
//! - The *worker wait* is how long the agent had to wait for a reading.

mod estimate;

use kctl_shared::evidence::format_latency;
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{Counts, History};

use super::{Certainty, Change, Finding, Harm, measure_baseline, measure_just_before};
pub use estimate::estimate_latency_ms;
use estimate::{
    estimate_long_lived_connections, find_lowest_reading, has_lost_long_lived_connections,
    is_measured, latency_ms, mean_in_flight, service_time_ms, worker_wait_ms,
};

/// Fewer requests give no latency to compare with.
const MIN_BASELINE_REQUESTS: u64 = 3;
/// With fewer readings, the baseline serves only to find a Kong that answers nothing.
const MIN_BASELINE_READINGS: u64 = 2;

/// Slow requests take at least this many times as long as before.
const SLOWDOWN_FACTOR: f64 = 3.0;
/// A multiple of a tiny latency is still tiny, so the service time must also grow by this much.
const MIN_ADDED_SERVICE_MS: f64 = 40.0;
/// Alternatively, the wait for a worker must grow by this much.
const MIN_ADDED_WAIT_MS: f64 = 250.0;

/// The requests in flight may exceed their usual number by this many standard deviations by chance.
const IN_FLIGHT_DEVIATIONS: f64 = 2.0;
/// While throughput holds, one more request in flight may be a single long request.
const STRAY_REQUESTS: f64 = 1.0;
/// The same once throughput has dropped. It is well below 1, because a single client that sends one
/// request after the other never has more than one in flight, however slow Kong is.
const STRAY_REQUESTS_AT_LOW_THROUGHPUT: f64 = 0.4;
/// Throughput has dropped if this part of the expected requests is missing.
const THROUGHPUT_DROP: f64 = 0.5;
/// The drop is beyond chance if it is this many standard deviations.
const THROUGHPUT_DEVIATIONS: f64 = 3.0;

/// Caches fill during this time after a change.
const WARM_UP_MS: u64 = 1_000;
/// The length of each of the two windows that must be slow in a row.
const WINDOW_MS: u64 = 2_500;
/// Slowness in this short a time, about one slice, is already a reason to watch for longer.
const LATEST_WINDOW_MS: u64 = 600;

/// A peer explains the slowness if its latency rose by this part of the rise on the changed node.
const SHARED_PART_OF_RISE: f64 = 0.2;
/// With few requests, the estimates of two nodes differ widely. So a peer also explains the
/// slowness if its latency rose by [`SLOWDOWN_FACTOR`] and by this much.
const CLEAR_PEER_RISE_MS: f64 = 300.0;

/// Takes the steps that the top of this file lists. Returns `None` if requests are not slower.
pub(super) fn find_slowness(change: Change<'_>) -> Option<Finding> {
    let baseline = Baseline::measure(change)?;

    let is_lasting = is_lastingly_slow(change, &baseline);
    if !is_lasting && !is_slow_now(change, &baseline) {
        return None;
    }

    // Report the last window. For lasting slowness, it ends where the peers' reports do.
    let window = if is_lasting {
        change.comparable_history().last(WINDOW_MS)
    } else {
        measure_last_since_change(change, WINDOW_MS)
    };
    let rise = LatencyRise {
        before_ms: baseline.latency_in(baseline.counts),
        now_ms: baseline.latency_in(window),
    };

    let peer_rise = find_largest_peer_rise(change, &baseline);
    let certainty = if is_lasting && is_hanging_alone(change, &baseline) {
        Certainty::Clear
    } else if peer_rise.is_some_and(|peer_rise| rise.is_explained_by(peer_rise)) {
        Certainty::Explained
    } else if is_lasting {
        Certainty::Clear
    } else {
        Certainty::Suspected
    };
    // So soon after the change, slowness that a peer shares may be only cold caches on both nodes.
    // That is not worth reporting.
    if certainty == Certainty::Explained && !has_warm_window(change) {
        return None;
    }

    Some(Finding {
        harm: Harm::Slowness,
        certainty,
        figures: describe_slowness(window, &baseline, rise, peer_rise),
    })
}

/// The node's traffic before the change, against which a window is slow or not.
struct Baseline {
    counts: Counts,
    has_enough_readings: bool,
    /// `None` if the reload has shown that everything in flight was ordinary traffic.
    long_lived_connections: Option<f64>,
}

impl Baseline {
    /// Returns `None` if the node had too few requests before the change.
    fn measure(change: Change<'_>) -> Option<Self> {
        let Change { node, at, .. } = change;
        let last_minute = measure_baseline(node, at);
        if last_minute.requests < MIN_BASELINE_REQUESTS {
            return None;
        }

        // Readings that never fall come from long-lived connections, or from clients that never
        // pause. Long-lived connections keep old workers alive after a reload. So if those workers
        // have exited and requests still end, everything in flight was ordinary traffic.
        let is_all_ordinary = has_lost_long_lived_connections(node, at)
            && change.comparable_history().last(WINDOW_MS).requests > 0;
        let long_lived_connections = if is_all_ordinary {
            None
        } else {
            Some(estimate_long_lived_connections(node.up_to(at)))
        };
        let mut baseline = Self {
            counts: last_minute,
            has_enough_readings: last_minute.readings >= MIN_BASELINE_READINGS,
            long_lived_connections,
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

    fn ignored_connections(&self) -> f64 {
        self.long_lived_connections.unwrap_or(0.0)
    }

    /// The latency of any window of this node, in milliseconds.
    fn latency_in(&self, window: Counts) -> f64 {
        latency_ms(window, self.ignored_connections())
    }

    fn is_slow(&self, window: Counts) -> bool {
        let is_much_slower = self.has_enough_readings
            && (self.has_longer_service_time(window) || self.has_longer_worker_wait(window))
            && self.latency_in(window) >= SLOWDOWN_FACTOR * self.latency_in(self.counts);
        is_much_slower || self.is_hanging(window)
    }

    /// Whether Kong answers neither clients nor the agent. This needs a rule of its own: if
    /// requests were slow before, a window is too short to show a multiple of their latency.
    fn is_hanging(&self, window: Counts) -> bool {
        window.requests == 0 && window.readings == 0 && self.has_longer_worker_wait(window)
    }

    fn has_longer_worker_wait(&self, window: Counts) -> bool {
        worker_wait_ms(window) >= worker_wait_ms(self.counts) + MIN_ADDED_WAIT_MS
    }

    /// Whether the service time has grown even without the requests that may be in flight by
    /// chance.
    fn has_longer_service_time(&self, window: Counts) -> bool {
        let ignored = self.ignored_connections();
        let by_chance = self.estimate_in_flight_by_chance(window);
        service_time_ms(window, ignored + by_chance)
            >= service_time_ms(self.counts, ignored) + MIN_ADDED_SERVICE_MS
    }

    /// Estimates how many additional requests may be in flight although Kong is no slower.
    ///
    /// A few long requests are chance, unless they hold up clients that send one request after the
    /// other. That shows as a drop of throughput, so the allowance shrinks as the drop gets surer.
    /// Both counts are taken as Poisson: their standard deviation is the square root of their mean.
    fn estimate_in_flight_by_chance(&self, window: Counts) -> f64 {
        let usual_in_flight = mean_in_flight(self.counts, self.ignored_connections());
        let variation = IN_FLIGHT_DEVIATIONS * usual_in_flight.sqrt();

        let expected_requests =
            (self.counts.requests * window.ms) as f64 / self.counts.ms.max(1) as f64;
        let missing_requests = expected_requests - window.requests as f64;
        if missing_requests < THROUGHPUT_DROP * expected_requests {
            // Throughput holds.
            STRAY_REQUESTS + variation
        } else if missing_requests < THROUGHPUT_DEVIATIONS * expected_requests.sqrt() {
            // Throughput has dropped, but perhaps by chance.
            STRAY_REQUESTS_AT_LOW_THROUGHPUT + variation
        } else {
            // Throughput has clearly dropped.
            STRAY_REQUESTS_AT_LOW_THROUGHPUT
        }
    }
}

/// Whether the last two windows lie after the warm-up, are both slow, and show no quick recovery.
fn is_lastingly_slow(change: Change<'_>, baseline: &Baseline) -> bool {
    let history = change.comparable_history();
    if history.until.since(change.from) < WARM_UP_MS + 2 * WINDOW_MS {
        return false;
    }
    let previous = measure_previous_window(history);
    let last = history.last(WINDOW_MS);
    let is_recovering =
        baseline.latency_in(last) * SLOWDOWN_FACTOR <= baseline.latency_in(previous);
    baseline.is_slow(previous) && baseline.is_slow(last) && !is_recovering
}

/// Whether the newest measurements are slow, even if the peers have not reported on that time yet.
fn is_slow_now(change: Change<'_>, baseline: &Baseline) -> bool {
    if baseline.is_slow(measure_last_since_change(change, LATEST_WINDOW_MS)) {
        return true;
    }
    // A single reading may miss a queue that the whole window shows.
    has_warm_window(change) && baseline.is_slow(change.node.last(WINDOW_MS))
}

/// Whether a whole window has passed since the warm-up.
fn has_warm_window(change: Change<'_>) -> bool {
    change.node.until.since(change.at) >= WARM_UP_MS + WINDOW_MS
}

/// Sums up the node's last `window_ms`, without any time from before the change.
fn measure_last_since_change(change: Change<'_>, window_ms: u64) -> Counts {
    let window_start = change.node.until.minus_ms(window_ms);
    change.node.since(change.at.max(window_start))
}

/// Sums up the window before the last one.
fn measure_previous_window(history: History<'_>) -> Counts {
    history
        .up_to(history.until.minus_ms(WINDOW_MS))
        .last(WINDOW_MS)
}

/// Whether this Kong hangs while those of all peers answer. Slow peers cannot explain that.
fn is_hanging_alone(change: Change<'_>, baseline: &Baseline) -> bool {
    baseline.is_hanging(change.comparable_history().last(WINDOW_MS))
        && change
            .peers
            .iter()
            .all(|peer| peer.last(WINDOW_MS).readings > 0)
}

/// How the latency of one node has changed.
#[derive(Clone, Copy)]
struct LatencyRise {
    before_ms: f64,
    now_ms: f64,
}

impl LatencyRise {
    fn added_ms(self) -> f64 {
        self.now_ms - self.before_ms
    }

    fn is_explained_by(self, peer: Self) -> bool {
        let is_shared = peer.added_ms() >= SHARED_PART_OF_RISE * self.added_ms();
        let is_peer_clearly_slower = peer.added_ms() >= CLEAR_PEER_RISE_MS
            && peer.now_ms >= SLOWDOWN_FACTOR * peer.before_ms;
        is_shared || is_peer_clearly_slower
    }
}

fn find_largest_peer_rise(change: Change<'_>, baseline: &Baseline) -> Option<LatencyRise> {
    change
        .peers
        .iter()
        .filter_map(|peer| measure_peer_rise(*peer, change.at, baseline))
        .max_by(|a, b| a.added_ms().total_cmp(&b.added_ms()))
}

/// Measures a peer's rise in favour of the change: from the lower of two earlier latencies to the
/// higher of two present ones. Returns `None` if the peer's latency is not measured.
fn measure_peer_rise(
    peer: History<'_>,
    at: Timestamp,
    node_baseline: &Baseline,
) -> Option<LatencyRise> {
    let peer_baseline = measure_baseline(peer, at);
    let long_lived_connections = match node_baseline.long_lived_connections {
        Some(_) => find_lowest_reading(peer.up_to(at), at.minus_ms(peer_baseline.ms)),
        // The changed node had none, so assume the same of its peer.
        None => 0.0,
    };

    let now_ms = [peer.last(WINDOW_MS), peer.last(2 * WINDOW_MS)]
        .into_iter()
        .filter(|counts| is_measured(*counts))
        .map(|counts| latency_ms(counts, long_lived_connections))
        .reduce(f64::max)?;

    // The peer's baseline alone may be too high: it may have had cold caches itself before `at`.
    let before_ms = [peer_baseline, measure_previous_window(peer)]
        .into_iter()
        .filter(|counts| counts.requests >= MIN_BASELINE_REQUESTS)
        .map(|counts| latency_ms(counts, long_lived_connections))
        .reduce(f64::min)
        .unwrap_or_default();
    Some(LatencyRise { before_ms, now_ms })
}

fn describe_slowness(
    window: Counts,
    baseline: &Baseline,
    rise: LatencyRise,
    peer_rise: Option<LatencyRise>,
) -> String {
    let before = format_latency(rise.before_ms as u64);
    let peers = match peer_rise {
        Some(peer) => format!(", {} on other nodes", format_latency(peer.now_ms as u64)),
        None => String::new(),
    };
    if window.requests > 0 {
        let now = format_latency(rise.now_ms as u64);
        return format!("a request takes about {now} since the change, {before} before{peers}");
    }

    let silence = format_latency(window.ms);
    if baseline.has_enough_readings {
        format!("Kong has answered no request for {silence}; one took {before} before{peers}")
    } else {
        format!("Kong has answered no request for {silence}")
    }
}
