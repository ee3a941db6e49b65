//! Responses on their way from a source, the access log or the metrics, into a sample.

use kctl_protocol::routes::{RouteCounts, RouteKey};
use kctl_protocol::time::{Period, Timestamp};
use kctl_reconcile::gateway::Answers;

/// Responses of one route and one period.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Batch {
    pub route: Option<RouteKey>,
    /// When they were sent; `None` if that was since the last sample.
    pub period: Option<Period>,
    pub counts: RouteCounts,
    /// The 502, 503 and 504 for which the source names no upstream. Either Kong answered for an
    /// upstream that failed, or a plugin sent them. Only the error log can tell which.
    pub gateway_errors: u32,
}

impl Batch {
    /// Whether all responses are known to be from `moment` or later.
    pub fn begins_at_or_after(&self, moment: Timestamp) -> bool {
        self.period.is_some_and(|period| period.earliest >= moment)
    }

    /// Puts up to `limit` gateway errors down to an upstream. Returns their number.
    pub fn blame_upstream(&mut self, limit: u32) -> u32 {
        let count = self.gateway_errors.min(limit);
        self.gateway_errors -= count;
        self.counts.upstream_errors = self.counts.upstream_errors.saturating_add(count);
        count
    }
}

impl From<Batch> for Answers {
    fn from(batch: Batch) -> Self {
        Self {
            route: batch.route,
            counts: batch.counts,
            sent_at: batch.period.map(|period| period.earliest),
        }
    }
}
