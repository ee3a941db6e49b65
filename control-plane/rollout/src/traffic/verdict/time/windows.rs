//! Chooses the windows of time in which a changed node is checked for slowness.
//!
//! ```text
//! change                                                  now
//!   [ warm-up ]····[ previous window   ][ last window       ]
//!                                                  [ latest ]
//! ```
//!
//! The two checks look at different spans of the node's traffic:
//!
//! - [`is_slow_now`] can only prolong the watch, so it uses all there is: from the moment of the
//!   change (`change.at`) to the node's newest report (`change.node`).
//! - [`is_lastingly_slow`] can stop the change, so it is stricter at both ends. It starts when
//!   answers count as the change's effect (`change.from`, which may be later). It ends where the
//!   reports of the unchanged nodes, the *peers*, end (`change.comparable_history()`), because
//!   their next report may show the same slowness.

use kctl_protocol::timeline::{Counts, History};

use super::baseline::{Baseline, SLOWDOWN_FACTOR};
use crate::traffic::verdict::change::NodeChangeTraffic;

/// Caches fill during this time after a change.
const WARM_UP_MS: u64 = 1_000;
/// The length of each of the two windows that must be slow in a row.
pub(super) const WINDOW_MS: u64 = 2_500;
/// Slowness in this short a time, about one slice, is already a reason to watch for longer.
const LATEST_WINDOW_MS: u64 = 600;

/// Whether the last two windows lie after the warm-up, are both slow, and show no quick recovery.
pub(super) fn is_lastingly_slow(change: NodeChangeTraffic<'_>, baseline: &Baseline) -> bool {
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
pub(super) fn is_slow_now(change: NodeChangeTraffic<'_>, baseline: &Baseline) -> bool {
    if baseline.is_slow(measure_last_since_change(change, LATEST_WINDOW_MS)) {
        return true;
    }
    // A single reading may miss a queue that a longer window shows.
    let warm_ms = change.node.until.since(change.at.plus_ms(WARM_UP_MS));
    warm_ms >= WINDOW_MS / 2 && baseline.is_slow(change.node.last(warm_ms.min(WINDOW_MS)))
}

/// Whether a whole window has passed since the warm-up.
pub(super) fn has_warm_window(change: NodeChangeTraffic<'_>) -> bool {
    change.node.until.since(change.at) >= WARM_UP_MS + WINDOW_MS
}

/// Sums up the node's last `window_ms`, without any time from before the change.
pub(super) fn measure_last_since_change(change: NodeChangeTraffic<'_>, window_ms: u64) -> Counts {
    let window_start = change.node.until.minus_ms(window_ms);
    change.node.since(change.at.max(window_start))
}

/// Sums up the window before the last one.
pub(super) fn measure_previous_window(history: History<'_>) -> Counts {
    history
        .up_to(history.until.minus_ms(WINDOW_MS))
        .last(WINDOW_MS)
}
