//! Decides whether more requests are coming on the routes of a change, and are worth the wait.
//!
//! After a change, a rollout *watches* the traffic: that of a whole node for up to [`WATCH_MS`],
//! and that of single routes for the longer [`ROUTE_WATCH_MS`]. A route's past *promises* requests
//! if they came steadily up to the change. A watch waits only for those, never for an idle route.
//!
//! A *span* is a run of a route's answers that the agent has summed up, with the times of the first
//! and the last. A series is a list of spans. A *denial* is a 401 or 403. With a buffered access
//! log, the *statuses* of requests arrive later than their number.

use kctl_shared::routes::{ROUTE_WATCH_MS, RouteCounts, Series, Span};
use kctl_shared::time::Timestamp;
use kctl_shared::traffic::{BURST_MS, REGULAR_BURSTS, WATCH_MS, WATCH_REQUESTS};

use super::WatchLength;
use crate::traffic::verdict::routes::NodeRoutes;

/// Enough requests on one route to raise the suspicion of drastic harm, which extends the watch.
pub const ROUTE_REQUESTS: u64 = 12;
/// A route that used to deny requests is watched until this many denials should have come.
const EXPECTED_DENIALS: u64 = 4;
/// Older requests promise nothing.
const PROMISING_MS: u64 = 120_000;
/// Requests have stopped after this much silence, and after this multiple of their longest pause.
const MIN_SILENCE_MS: u64 = 1_500;
const OVERDUE_FACTOR: u64 = 3;
/// The longest pause is taken from the spans of this many latest requests.
const PAUSE_REQUESTS: u64 = 30;

/// The watch of a change's routes on one node. Times are on the leader's clock.
#[derive(Clone, Copy, Debug)]
pub struct RouteWatch<'a> {
    /// Its `all` has every answer of the node, and `watched` those on the change's routes.
    pub node: NodeRoutes<'a>,
    /// A brief watch waits only for statuses that are on their way.
    pub length: WatchLength,
    pub changed_at: Timestamp,
    /// Since when the changed Kong answers all requests.
    pub served_at: Timestamp,
    pub watched_ms: u64,
    pub now: Timestamp,
}

impl RouteWatch<'_> {
    /// Whether the change still waits for this node. Suspected harm keeps the watch open too.
    pub fn is_open(self, is_harm_suspected: impl FnOnce() -> bool) -> bool {
        if self.watched_ms >= ROUTE_WATCH_MS || !self.has_traffic() {
            return false;
        }
        self.awaits_statuses() || self.awaits_requests() || is_harm_suspected()
    }

    /// Whether the node is busy, or gets rare but regular requests.
    fn has_traffic(self) -> bool {
        let node = self.node;
        if node.report.busy {
            return true;
        }
        // An answer is recent if it came after the change, and within the last `WATCH_MS`.
        let cutoff = node.node_time(self.changed_at.max(self.now.minus_ms(WATCH_MS)));
        let has_recent_answer = node.all.spans.last().is_some_and(|span| span.last > cutoff);
        let now = node.node_time(self.now);
        has_recent_answer && count_promised(&node.all.spans, now, ROUTE_WATCH_MS) > 0
    }

    /// Whether requests were counted whose statuses are still in a buffer.
    fn awaits_statuses(self) -> bool {
        let report = self.node.report;
        if !report.are_statuses_delayed {
            return false;
        }
        let answers = self.count_answers(self.node.all);
        let will_come_in_time = report.blind_spots.statuses.is_none();
        let will_come_eventually = will_come_in_time || !self.node.all.spans.is_empty();
        match self.length {
            // Wait beyond `WATCH_MS` for the first status, unless none can be expected.
            WatchLength::Full if answers == 0 => will_come_eventually,
            WatchLength::Full => answers < WATCH_REQUESTS && self.watched_ms < WATCH_MS,
            WatchLength::Brief => answers == 0 && self.watched_ms < WATCH_MS && will_come_in_time,
        }
    }

    fn awaits_requests(self) -> bool {
        if self.length == WatchLength::Brief {
            return false;
        }
        let mut routes = self.node.watched.listed.values();
        self.lacks_requests_in_total()
            || routes.any(|route| {
                self.lacks_requests(&route.series, ROUTE_REQUESTS, ROUTE_WATCH_MS)
                    || self.lacks_denial(&route.series)
            })
    }

    fn lacks_requests_in_total(self) -> bool {
        let watched = self.node.watched;
        // Until `WATCH_MS`, all routes together need as many requests as a whole node does.
        if self.watched_ms < WATCH_MS
            && self.lacks_requests(&watched.total, WATCH_REQUESTS, WATCH_MS)
        {
            return true;
        }
        // A report with too many routes omits the smallest. Their figures are unknown, so no total
        // is enough: wait for all promised requests.
        let enough_in_total = if watched.omits_routes {
            u64::MAX
        } else {
            ROUTE_REQUESTS
        };
        self.lacks_requests(&watched.total, enough_in_total, ROUTE_WATCH_MS)
    }

    /// Whether the series has had neither `enough` requests, nor those promised for `limit_ms`.
    fn lacks_requests(self, series: &Series, enough: u64, limit_ms: u64) -> bool {
        let promised = predict_requests(self.node, series, self.changed_at, limit_ms);
        self.count_answers(series) < promised.min(enough)
    }

    /// Whether a route that often denies requests has yet to show that it still does.
    fn lacks_denial(self, series: &Series) -> bool {
        let changed_at = self.node.node_time(self.changed_at);
        let (past, _) = series.split_at(changed_at);
        let recent = past
            .iter()
            .filter(|span| changed_at.since(span.last) < ROUTE_WATCH_MS);
        let before: RouteCounts = recent.map(|span| span.counts).sum();
        let after = series.since(self.node.node_time(self.served_at));
        let denied_rarely = u64::from(before.denials) < EXPECTED_DENIALS;
        if after.denials > 0 || denied_rarely {
            return false;
        }
        // For example, if one request in ten was denied, 40 requests should include 4 denials.
        let enough = EXPECTED_DENIALS * before.answers() / u64::from(before.denials);
        self.lacks_requests(series, enough, ROUTE_WATCH_MS)
    }

    fn count_answers(self, series: &Series) -> u64 {
        series.since(self.node.node_time(self.served_at)).answers()
    }
}

/// How many requests a series of `node` promises for the `ms` after a change.
pub fn predict_requests(
    node: NodeRoutes<'_>,
    series: &Series,
    changed_at: Timestamp,
    ms: u64,
) -> u64 {
    let (past, _) = series.split_at(node.node_time(changed_at));
    // The past ends at the node's last answer, because it may have been drained for the change.
    count_promised(past, node.last_answer_before(changed_at), ms)
}

/// How many requests the `past` up to `end` promises for the next `ms`.
fn count_promised(past: &[Span], end: Timestamp, ms: u64) -> u64 {
    let Some(last_request_at) = past.last().map(|span| span.last) else {
        return 0;
    };
    let rhythm = Rhythm::measure(past, last_request_at, end);
    let is_regular = rhythm.bursts >= REGULAR_BURSTS;
    let has_stopped = end.since(last_request_at) > rhythm.max_silence_ms();
    if !is_regular || has_stopped {
        return 0;
    }

    // The spans come from an agent, and may be out of order.
    let length_ms = end.max(last_request_at).since(rhythm.start).max(1);
    rhythm.requests.saturating_mul(ms) / length_ms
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
        // A span counts as new bursts if it begins `BURST_MS` before the last counted span. This
        // initial value lets the newest span count.
        let mut later_burst_at = last_request_at.plus_ms(BURST_MS);
        for span in past.iter().rev() {
            let has_enough = rhythm.requests >= PAUSE_REQUESTS && rhythm.bursts >= REGULAR_BURSTS;
            if has_enough || end.since(span.last) >= PROMISING_MS {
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

    fn add_earlier_span(&mut self, span: &Span) {
        let answers = span.counts.answers();
        let pauses_within = answers.saturating_sub(1).max(1);
        let mean_pause_ms = span.last.since(span.first) / pauses_within;
        let pause_after_ms = self.start.since(span.last);
        self.longest_pause_ms = self.longest_pause_ms.max(mean_pause_ms).max(pause_after_ms);
        self.requests += answers;
        self.start = span.first;
    }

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
