//! Matches gateway errors (502 to 504) with the failures of upstreams in the error log.
//!
//! nginx logs a failure at once, and once for each retry. The agent may learn of the response much
//! later, from a buffered access log or from metrics, so it remembers the failures. It counts them
//! by route, because the extra failures of one route's retries must not excuse a plugin's 503 on
//! another route. The route `None` stands for all unknown ones.
//!
//! A batch's `gateway_errors` are those still unexplained. [`ResponseBatch::blame_upstream`] moves
//! up to the given number of them to its `upstream_errors`, and returns how many it moved.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::routes::RouteKey;
use kctl_protocol::time::Timestamp;

use crate::gateway::ResponseBatch;

/// Added to the source's delay: the agent may read a response one sample later than its failure.
const SAMPLE_MARGIN_MS: u64 = 1_000;
/// Failures must expire in time, because one whose retry succeeded never gets a gateway error.
const MAX_SOURCE_DELAY_MS: u64 = 300_000;

/// The number of failures on each route.
pub type FailureCounts = BTreeMap<Option<RouteKey>, u32>;

/// Where responses come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseSource {
    Log,
    Metrics,
}

/// The failures that still wait for their responses, in two generations. Whenever the source's
/// delay has passed, [`Self::expire`] drops `older`, and `newer` takes its place.
#[derive(Debug, Default)]
pub struct UpstreamFailures {
    /// The failures from before `rotated_at`, which the next rotation forgets.
    older: Generation,
    newer: Generation,
    rotated_at: Timestamp,
}

#[derive(Debug, Default)]
struct Generation {
    unmatched: FailureCounts,
    /// The routes that have both failures and responses that blame an upstream. The error log and
    /// the responses name such a route alike, so other known routes cannot claim its failures.
    confirmed: BTreeSet<Option<RouteKey>>,
}

impl UpstreamFailures {
    /// Adds the new `failures`, and blames an upstream for one gateway error each.
    ///
    /// `failures` is `None` if the error log is incomplete. Then an upstream may have caused any
    /// gateway error, so it is blamed for all.
    pub fn explain(
        &mut self,
        batches: &mut [ResponseBatch],
        source: ResponseSource,
        failures: Option<&FailureCounts>,
    ) {
        let Some(failures) = failures else {
            for batch in batches {
                batch.blame_upstream(u32::MAX);
            }
            return;
        };
        for (route, count) in failures {
            let unmatched = self.newer.unmatched.entry(*route).or_default();
            *unmatched = unmatched.saturating_add(*count);
        }
        // A route has the first claim on its own failures. This pass includes 5xx that are already
        // blamed on an upstream, because they can confirm the route.
        for batch in batches.iter_mut() {
            if batch.counts.server_errors > 0 {
                self.match_own_route(batch);
            }
        }
        for batch in batches.iter_mut().filter(|batch| batch.gateway_errors > 0) {
            self.match_other_routes(batch, source);
        }
    }

    /// Forgets the failures whose responses should have come from a source with this delay.
    pub fn expire(&mut self, delay_ms: u64, now: Timestamp) {
        let generation_ms = delay_ms.min(MAX_SOURCE_DELAY_MS) + SAMPLE_MARGIN_MS;
        if now.0.abs_diff(self.rotated_at.0) >= generation_ms {
            self.older = std::mem::take(&mut self.newer);
            self.rotated_at = now;
        }
    }

    /// Explains the gateway errors of `batch` with the failures on its own route.
    fn match_own_route(&mut self, batch: &mut ResponseBatch) {
        for generation in [&mut self.older, &mut self.newer] {
            if let Some(unmatched) = generation.unmatched.get_mut(&batch.route) {
                let matched = batch.blame_upstream(*unmatched);
                *unmatched -= matched;
                if batch.route.is_some() && batch.counts.upstream_errors > 0 {
                    generation.confirmed.insert(batch.route);
                }
            }
        }
    }

    /// Explains the remaining gateway errors of `batch` with failures that are filed under another
    /// route, but may belong to this one.
    ///
    /// That can happen in two ways:
    ///
    /// - The route of the failure or of the response is unknown.
    /// - The response comes from the metrics. They name the exact route that Kong chose, while the
    ///   error log may only narrow it down to a group of routes.
    fn match_other_routes(&mut self, batch: &mut ResponseBatch, source: ResponseSource) {
        let Self { older, newer, .. } = self;
        for (route, unmatched) in older.unmatched.iter_mut().chain(&mut newer.unmatched) {
            let is_confirmed = older.confirmed.contains(route) || newer.confirmed.contains(route);
            let is_route_unknown = batch.route.is_none() || route.is_none();
            let may_be_named_otherwise = source == ResponseSource::Metrics && !is_confirmed;
            if is_route_unknown || may_be_named_otherwise {
                *unmatched -= batch.blame_upstream(*unmatched);
            }
            if batch.gateway_errors == 0 {
                return;
            }
        }
    }
}
