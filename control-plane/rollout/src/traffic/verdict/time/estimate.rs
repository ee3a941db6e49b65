//! Estimates the mean latency of requests, which Kong's default logs do not have.
//!
//! The agent keeps asking Kong how many requests are in flight (`readings`).
//!
//! ```text
//! latency      = service time + wait for a worker
//! service time = requests in flight / rate of requests      (Little's law)
//! ```
//!
//! For example, 4 requests in flight at 200 requests a second take 20 ms each. The wait for a
//! worker is the time that a reading took, because the agent's request waits as long as a client's.
//!
//! Websockets and long polls are in flight too, and would make all requests seem slow. They show as
//! a level below which the readings never fall, and are subtracted.

use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, History, JUST_BEFORE_MS};

/// The lowest of a few readings lies about this many standard deviations below their mean.
const LOWEST_READING_DEVIATIONS: f64 = 2.0;
/// If no request ends for this long, the requests in flight count as long-lived.
const SILENCE_MS: u64 = 1_500;

/// Estimates the latency from `from` on, for display. Returns `None` if the agent cannot measure
/// it.
///
/// It subtracts the lowest reading of the whole period: the most connections that can have stayed
/// open throughout. [`estimate_long_lived_connections`] would describe only the last seconds.
pub fn estimate_latency_ms(node: History<'_>, from: Timestamp) -> Option<f64> {
    let counts = node.since(from);
    if !is_measured(counts) {
        return None;
    }
    let always_in_flight = if has_lost_long_lived_connections(node, from) {
        0.0
    } else {
        find_lowest_reading(node, from.minus_ms(JUST_BEFORE_MS))
    };
    Some(latency_ms(counts, always_in_flight))
}

/// Whether the agent got a reading, or at least waited for one.
pub(super) fn is_measured(counts: Counts) -> bool {
    counts.readings + counts.waited_ms > 0
}

pub(in crate::traffic) fn latency_ms(counts: Counts, long_lived_connections: f64) -> f64 {
    service_time_ms(counts, long_lived_connections) + worker_wait_ms(counts)
}

/// The mean time from when a worker accepts a request until the request ends.
pub(super) fn service_time_ms(counts: Counts, long_lived_connections: f64) -> f64 {
    mean_in_flight(counts, long_lived_connections) * counts.ms as f64
        / counts.requests.max(1) as f64
}

pub(super) fn worker_wait_ms(counts: Counts) -> f64 {
    counts.waited_ms as f64 / counts.readings.max(1) as f64
}

/// The mean number of ordinary requests in flight.
pub(super) fn mean_in_flight(counts: Counts, long_lived_connections: f64) -> f64 {
    let mean_reading = counts.in_flight as f64 / counts.readings.max(1) as f64;
    (mean_reading - long_lived_connections).max(0.0)
}

/// Estimates the long-lived connections at the end of the node's history.
///
/// The lowest reading alone would count steady traffic too. But only ordinary requests make the
/// readings vary, and their standard deviation is the square root of their number. For example, a
/// mean of 20 and a lowest reading of 14 suggest a deviation of 3. So 9 requests are ordinary, and
/// 11 are long-lived.
pub(super) fn estimate_long_lived_connections(node: History<'_>) -> f64 {
    let nothing_to_subtract = 0.0;
    let mean = mean_in_flight(node.last(JUST_BEFORE_MS), nothing_to_subtract);
    let lowest = find_lowest_reading(node, node.until.minus_ms(JUST_BEFORE_MS));
    let standard_deviation = (mean - lowest) / LOWEST_READING_DEVIATIONS;
    let ordinary_requests = standard_deviation.powi(2);
    let estimate = lowest.min(mean - ordinary_requests).max(0.0);
    if node.last(SILENCE_MS).requests > 0 {
        return estimate;
    }
    // No request has ended lately, so all that stayed in flight meanwhile is long-lived. This
    // catches a websocket that opened after the lowest reading.
    estimate.max(find_lowest_reading(node, node.until.minus_ms(SILENCE_MS)))
}

/// Finds the lowest reading from `from` on; 0 if there is none.
pub(super) fn find_lowest_reading(node: History<'_>, from: Timestamp) -> f64 {
    node.within(from..node.until)
        .filter_map(|slice| slice.least_in_flight)
        .min()
        .unwrap_or_default() as f64
}

/// Whether no connection from before `since` can be left: Kong has reloaded, and the old workers,
/// which keep such connections, have exited.
pub(super) fn has_lost_long_lived_connections(node: History<'_>, since: Timestamp) -> bool {
    let newest = node.spans().next();
    let has_old_workers = newest.is_some_and(|(_, slice)| slice.has_old_workers);
    !has_old_workers && node.reloads().any(|reload| reload >= since)
}

#[cfg(test)]
mod tests {
    use kctl_protocol::timeline::{Slice, Timeline};

    use super::*;

    #[test]
    fn a_websocket_that_opens_after_the_last_request_is_long_lived() {
        const OPENED_AT: u64 = 8_000;
        let mut timeline = Timeline::default();
        for now in (0..=OPENED_AT + 2_000).step_by(500) {
            let in_flight = u64::from(now > OPENED_AT);
            let requests = if now > OPENED_AT { 0 } else { 20 };
            let counts = Counts {
                requests,
                readings: 1,
                in_flight,
                ..Counts::default()
            };
            let slice = Slice {
                counts,
                least_in_flight: Some(in_flight),
                ..Slice::default()
            };
            timeline.push(slice, Timestamp(now));
        }

        let estimate = estimate_long_lived_connections(timeline.ending_at(timeline.until));

        assert!(estimate >= 1.0, "{estimate}");
    }
}
