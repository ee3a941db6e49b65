//! Tells a few long requests from a slower Kong.
//!
//! Latency is estimated from the number of requests in flight, which also varies by chance. Before
//! `baseline.rs` calls a window of time slow, it subtracts the allowance that this file computes.
//! The *baseline* is the node's traffic before the change.

use kctl_protocol::timeline::Counts;

use super::estimate::mean_in_flight;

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

/// Estimates how many additional requests may be in flight although Kong is no slower.
///
/// A few long requests are chance, unless they hold up clients that send one request after the
/// other. That shows as a drop of throughput, so the allowance shrinks as the drop gets surer.
/// Both counts are taken as Poisson: their standard deviation is the square root of their mean.
pub(super) fn estimate_in_flight_by_chance(
    baseline: Counts,
    window: Counts,
    long_lived_connections: f64,
) -> f64 {
    let usual_in_flight = mean_in_flight(baseline, long_lived_connections);
    let variation = IN_FLIGHT_DEVIATIONS * usual_in_flight.sqrt();

    let expected_requests = (baseline.requests * window.ms) as f64 / baseline.ms.max(1) as f64;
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
