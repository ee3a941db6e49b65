//! Shows what clients get from the former release and from the new one, side by side.
//!
//! The new side is the traffic of the changed nodes since each loaded the release. The old side is
//! the traffic of the other nodes during the same time. If no other node is left, it is the changed
//! nodes' own traffic from before.
//!
//! A node's history has the counts of all its requests. A series has those of the access log, in
//! spans of time on the node's own clock.

mod routes;

use std::collections::BTreeSet;

use kctl_protocol::proto::v1;
use kctl_protocol::routes::{RouteCounts, SpanSeries};
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, History};
use kctl_rollout::route_watches::operation_key;
use kctl_rollout::traffic::node_traffic::NodeTraffic;
use kctl_rollout::traffic::release::list_changed_nodes;
use kctl_rollout::traffic::verdict::{self, change};
use kctl_state::state::operation::{Operation, OperationKind, Phase};

use crate::ViewSources;

/// How many steps a chart has.
const CHART_STEPS: u64 = 10;
const CHART_STEP_MS: u64 = 3_000;
/// Latency may be an estimate, so it is rounded down to a multiple of this.
const LATENCY_RESOLUTION_MS: u64 = 10;

/// The fields of an operation's view that compare the two releases.
#[derive(Default)]
pub(super) struct Comparison {
    pub old: Option<v1::TrafficView>,
    pub new: Option<v1::TrafficView>,
    pub routes: Option<v1::RoutesView>,
}

/// The traffic of one node from some time on.
struct Sample<'a> {
    traffic: NodeTraffic<'a>,
    /// Ends where the sample does.
    history: History<'a>,
    from: Timestamp,
}

impl Sample<'_> {
    fn counts(&self) -> Counts {
        self.history.since(self.from)
    }

    fn may_lack_errors(&self) -> bool {
        self.traffic.report.unreadable.is_some() || !self.traffic.covers(self.from)
    }

    /// Sums the spans of one of the node's series that began in this sample's time. Agents end a
    /// span at their own reload, so none mixes the two releases.
    fn sum(&self, series: &SpanSeries) -> RouteCounts {
        let from = self.traffic.node_time(self.from);
        let until = self.traffic.node_time(self.history.until);
        let (spans, _later_spans) = series.split_at(until);
        spans
            .iter()
            .filter(|span| span.first > from)
            .map(|span| span.counts)
            .sum()
    }

    /// The mean time in the access log, or else an estimate.
    fn latency_ms(&self) -> Option<f64> {
        let routes = self.traffic.report.routes.as_ref();
        match routes.and_then(|routes| self.sum(&routes.all).mean_time_ms()) {
            Some(measured_ms) => Some(measured_ms as f64),
            None => verdict::estimate_latency_ms(self.history, self.from),
        }
    }

    /// The same node's traffic before the change. It ends where this sample begins.
    fn baseline(&self) -> Self {
        let length_ms = change::measure_baseline(self.history, self.from).ms;
        Self {
            traffic: self.traffic,
            history: self.history.up_to(self.from),
            from: self.from.minus_ms(length_ms),
        }
    }
}

impl ViewSources<'_> {
    /// The old side and the new one, from the first reload of an install or upgrade until it ends
    /// or rolls back.
    pub(super) fn traffic(&self, operation: &Operation) -> Option<Comparison> {
        if operation.kind == OperationKind::Remove
            || !matches!(operation.phase, Phase::Progressing | Phase::Paused)
        {
            return None;
        }
        let changed_nodes = list_changed_nodes(self.fleet, operation);
        let changed_names: BTreeSet<_> =
            changed_nodes.iter().map(|node| node.traffic.node).collect();
        let new_samples: Vec<_> = changed_nodes
            .iter()
            .filter(|node| !operation.has_departed(node.traffic.node))
            .map(|node| Sample {
                traffic: node.traffic,
                history: node.traffic.history,
                from: node.changed_at,
            })
            .collect();
        // Before the first reload there is no sample, and so nothing to compare.
        let first_reload = new_samples.iter().map(|sample| sample.from).min()?;

        // Staying nodes are neither being decommissioned, nor ephemeral and silent.
        let mut old_samples: Vec<_> = self
            .state
            .staying_nodes_of(&operation.group)
            .filter(|(node, _)| !changed_names.contains(node))
            .filter_map(|(node, _)| NodeTraffic::of(self.fleet, node))
            .map(|traffic| Sample {
                traffic,
                history: traffic.history,
                from: first_reload,
            })
            .collect();
        let old_side = if old_samples.is_empty() {
            old_samples = new_samples.iter().map(Sample::baseline).collect();
            v1::TrafficView {
                // Zero nodes tells the display that this side is the time before the change.
                nodes: 0,
                ..build_side(&old_samples, self.now)
            }
        } else {
            build_side(&old_samples, self.now)
        };
        let routes = routes::compare(&operation_key(operation), &old_samples, &new_samples);
        Some(Comparison {
            old: Some(old_side),
            new: Some(build_side(&new_samples, self.now)),
            routes: Some(routes),
        })
    }
}

fn build_side(samples: &[Sample<'_>], now: Timestamp) -> v1::TrafficView {
    let total: Counts = samples.iter().map(Sample::counts).sum();
    v1::TrafficView {
        nodes: u32::try_from(samples.len()).unwrap_or(u32::MAX),
        requests: total.requests,
        answers: total.answers(),
        client_errors: total.client_errors,
        server_errors: total.server_errors,
        time_ms: mean_latency_ms(samples),
        errors: total.lua_errors,
        crashes: total.crashes,
        steps: build_chart(samples, now),
        incomplete: samples.iter().any(Sample::may_lack_errors),
    }
}

/// The mean over the nodes that measure latency, weighted by their requests.
fn mean_latency_ms(samples: &[Sample<'_>]) -> Option<u64> {
    let mut total_ms = 0.0;
    let mut total_requests = 0.0;
    for sample in samples {
        if let Some(latency_ms) = sample.latency_ms() {
            let requests = sample.counts().requests.max(1) as f64;
            total_ms += latency_ms * requests;
            total_requests += requests;
        }
    }
    if total_requests == 0.0 {
        return None;
    }
    let mean_ms = (total_ms / total_requests) as u64;
    Some(mean_ms - mean_ms % LATENCY_RESOLUTION_MS)
}

/// Builds the steps of the chart, oldest first.
fn build_chart(samples: &[Sample<'_>], Timestamp(now_ms): Timestamp) -> Vec<v1::TrafficStep> {
    // End on a whole step, so that the chart does not flicker.
    let chart_end = Timestamp(now_ms - now_ms % CHART_STEP_MS);
    let mut steps = Vec::new();
    for age in (0..CHART_STEPS).rev() {
        let end = chart_end.minus_ms(age * CHART_STEP_MS);
        let start = end.minus_ms(CHART_STEP_MS);
        let counts: Counts = samples
            .iter()
            .map(|sample| sample.history.prorated_between(start.max(sample.from)..end))
            .sum();
        steps.push(v1::TrafficStep {
            requests: counts.requests,
            client_errors: counts.client_errors,
            server_errors: counts.server_errors,
        });
    }
    steps
}
