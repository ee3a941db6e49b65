//! Estimates when crashes, slowness or 5xx began on a node.
//!
//! The node's timeline counts its traffic in slices of time. The estimate is the end of the first
//! harmed slice, so it is never earlier than the cause. Older slices are longer, so the estimate
//! may be late by up to a third of the time that has passed since.

use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, History};

use super::verdict::finding::Harm;
use super::verdict::latency_ms;

/// Slices may look healthy by chance. They prove that the harm had not begun only if it would have
/// caused this many crashes, slow requests or 5xx in them.
const MIN_EXPECTED_SIGNS: f64 = 5.0;
/// A slice is harmed if it shows more than this fraction of the rise from the usual level to the
/// harmed one. The fraction is low, because the harm may begin in the middle of a slice.
const PART_OF_RISE: f64 = 0.25;

/// Walks back from the newest slice, until enough healthy traffic precedes the oldest harmed one.
/// `baseline` is traffic without the harm, and `harmed` is traffic with it. If no slice is harmed,
/// returns the end of the history.
pub(super) fn find(
    history: History<'_>,
    harm: Harm,
    baseline: Counts,
    harmed: Counts,
) -> Timestamp {
    let usual = measure(harm, baseline);
    let rise = measure(harm, harmed) - usual;
    let harmed_above = usual + PART_OF_RISE * rise;
    let mut onset = None;
    let mut healthy = Counts::default();
    for (span, slice) in history.spans() {
        let is_idle = slice.counts.requests + slice.counts.answers() + slice.counts.crashes == 0;
        if !is_idle && measure(harm, slice.counts) > harmed_above {
            onset = Some(span.end);
            healthy = Counts::default();
            continue;
        }
        healthy += slice.counts;
        if onset.is_some() && count_expected_signs(harm, rise, healthy) >= MIN_EXPECTED_SIGNS {
            break;
        }
    }
    onset.unwrap_or(history.until)
}

/// The level of the harm: crashes per millisecond, latency, or the share of 5xx.
fn measure(harm: Harm, counts: Counts) -> f64 {
    match harm {
        Harm::Crashes => counts.crashes as f64 / counts.ms.max(1) as f64,
        // Latency is estimated from the requests in flight. The 0 counts long-lived ones too.
        Harm::Slowness => latency_ms(counts, 0.0),
        _ => counts.server_errors as f64 / counts.answers().max(1) as f64,
    }
}

/// How many crashes, slow requests or 5xx the `rise` would have added to `counts`.
fn count_expected_signs(harm: Harm, rise: f64, counts: Counts) -> f64 {
    match harm {
        Harm::Crashes => rise * counts.ms as f64,
        // Every request counts as slowed, whatever the size of the rise.
        Harm::Slowness => counts.requests as f64,
        _ => rise * counts.answers() as f64,
    }
}
