//! Predicts how many requests a route will get after a change. If they came regularly up to the
//! change, their recent rate is assumed to continue. Otherwise none are expected.
//!
//! The input is the route's past as a series of [`Span`]s. Each span counts consecutive answered
//! requests, and has only the times of the first and the last.

use kctl_protocol::routes::{ROUTE_WATCH_MS, Span, SpanSeries};
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::{BURST_MS, REGULAR_BURSTS};

use crate::traffic::verdict::routes::NodeRoutes;

/// Older requests predict nothing.
const MAX_AGE_MS: u64 = 120_000;
/// A shorter silence never means that the requests have stopped.
const MIN_SILENCE_MS: u64 = 1_500;
/// Requests count as stopped after a silence of this many times their longest pause.
const OVERDUE_FACTOR: u64 = 3;
/// The rate and the longest pause are measured over about this many of the latest requests.
const ENOUGH_REQUESTS: u64 = 30;

/// How many requests to expect within `horizon_ms` after a change. `series` has the requests of a
/// route on `node`, by the node's clock. `changed_at` is on the leader's clock.
pub fn predict_requests(
    node: NodeRoutes<'_>,
    series: &SpanSeries,
    changed_at: Timestamp,
    horizon_ms: u64,
) -> u64 {
    let (past, _) = series.split_at(node.node_time(changed_at));
    // The node may have been drained for the change, and that silence says nothing about the route.
    // So measure only up to the node's last answer on any route.
    count_expected(past, node.last_answer_before(changed_at), horizon_ms)
}

/// How many requests to expect within `horizon_ms`. `past` has the requests seen until `end`.
pub(super) fn count_expected(past: &[Span], end: Timestamp, horizon_ms: u64) -> u64 {
    let Some(last_request_at) = past.last().map(|span| span.last) else {
        return 0;
    };
    let rhythm = Rhythm::measure(past, last_request_at, end);
    let is_regular = rhythm.bursts >= REGULAR_BURSTS;
    let has_stopped = end.since(last_request_at) > rhythm.max_silence_ms();
    if !is_regular || has_stopped {
        return 0;
    }

    // An agent's report may have a request after `end`. The measured time must include it.
    let measured_ms = end.max(last_request_at).since(rhythm.start).max(1);
    rhythm.requests.saturating_mul(horizon_ms) / measured_ms
}

/// How the latest requests of a series were spread over time.
#[derive(Default)]
struct Rhythm {
    requests: u64,
    /// When the first of them came.
    start: Timestamp,
    longest_pause_ms: u64,
    /// Requests within [`BURST_MS`] of each other count as one burst.
    bursts: usize,
}

impl Rhythm {
    /// Goes back through `past` until it has seen enough requests, or they are too old at `end`.
    fn measure(past: &[Span], last_request_at: Timestamp, end: Timestamp) -> Self {
        let mut rhythm = Self {
            start: last_request_at,
            ..Self::default()
        };
        // The start of the earliest burst so far. The initial value lies `BURST_MS` after all
        // requests, so that the newest span counts as a separate burst.
        let mut later_burst_at = last_request_at.plus_ms(BURST_MS);
        for span in past.iter().rev() {
            let has_enough = rhythm.requests >= ENOUGH_REQUESTS && rhythm.bursts >= REGULAR_BURSTS;
            if has_enough || end.since(span.last) >= MAX_AGE_MS {
                break;
            }
            rhythm.add_earlier_span(span);
            let is_separate_burst = later_burst_at.since(span.first) >= BURST_MS;
            if is_separate_burst {
                rhythm.bursts += count_bursts(span);
                later_burst_at = span.first;
            }
        }
        rhythm
    }

    /// Adds the span before `start`. Pauses lie between its own requests, where only their mean is
    /// known, and between its last request and `start`.
    fn add_earlier_span(&mut self, span: &Span) {
        let answers = span.counts.answers();
        let pauses_within = answers.saturating_sub(1).max(1);
        let mean_pause_ms = span.last.since(span.first) / pauses_within;
        let pause_after_ms = self.start.since(span.last);
        self.longest_pause_ms = self.longest_pause_ms.max(mean_pause_ms).max(pause_after_ms);
        self.requests += answers;
        self.start = span.first;
    }

    /// After a longer silence, the requests count as stopped. It is at most [`ROUTE_WATCH_MS`], the
    /// default time for which a change waits for requests.
    fn max_silence_ms(&self) -> u64 {
        self.longest_pause_ms
            .saturating_mul(OVERDUE_FACTOR)
            .clamp(MIN_SILENCE_MS, ROUTE_WATCH_MS)
    }
}

/// Assumes that the span's answers are spread evenly: one burst at its start, and another after
/// each [`BURST_MS`], as far as it has answers.
fn count_bursts(span: &Span) -> usize {
    let max_bursts = 1 + span.last.since(span.first) / BURST_MS;
    span.counts.answers().min(max_bursts) as usize
}
