//! What clients get from the former release and from the new one, side by side.

use kctl_shared::proto::v1;
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{Counts, History};

use super::ViewSources;
use crate::rollout::traffic::release::Rollout;
use crate::rollout::traffic::verdict;
use crate::rollout::traffic::witness::Witness;
use crate::state::operation::{Operation, OperationKind, Phase};

/// The steps of a chart, and the milliseconds of each.
const STEPS: u64 = 10;
const STEP_MS: u64 = 3_000;

impl ViewSources<'_> {
    /// The old side and the new one, from the first reload of an install or upgrade until it ends or rolls back.
    pub(super) fn traffic(
        &self,
        operation: &Operation,
    ) -> Option<(v1::TrafficView, v1::TrafficView)> {
        if operation.kind == OperationKind::Remove
            || !matches!(operation.phase, Phase::Progressing | Phase::Paused)
        {
            return None;
        }
        let rollout = Rollout::of(self.state, self.fleet, operation, self.now);
        let changed: Vec<_> = rollout
            .changed
            .iter()
            .filter(|(node, _)| !operation.has_departed(node))
            .collect();
        let began = changed.iter().map(|(_, (_, at))| *at).min()?;
        let new: Vec<_> = changed
            .iter()
            .map(|(_, (witness, at))| (witness.history, *at))
            .collect();

        let unchanged = self
            .state
            .staying_in(&operation.group)
            .filter(|(node, _)| !rollout.changed.contains_key(node));
        let old: Vec<_> = unchanged
            .filter_map(|(node, _)| Some((Witness::of(self.fleet, node)?.history, began)))
            .collect();
        let old = if old.is_empty() {
            let pasts = new
                .iter()
                .map(|(node, at)| (node.up_to(*at), at.minus_ms(verdict::past(*node, *at).ms)));
            v1::TrafficView {
                nodes: 0,
                ..self.side(&pasts.collect::<Vec<_>>())
            }
        } else {
            self.side(&old)
        };
        Some((old, self.side(&new)))
    }

    /// `nodes`: each with the time from which it counts.
    fn side(&self, nodes: &[(History<'_>, Timestamp)]) -> v1::TrafficView {
        let all: Counts = nodes.iter().map(|(node, from)| node.since(*from)).sum();
        let weighed = |(node, from): &(History<'_>, Timestamp)| {
            let requests = node.since(*from).requests.max(1) as f64;
            Some((verdict::request_time(*node, *from)? * requests, requests))
        };
        let time = nodes
            .iter()
            .filter_map(weighed)
            .reduce(|a, b| (a.0 + b.0, a.1 + b.1));

        // Whole steps, so that the chart does not flicker.
        let end = Timestamp(self.now.0 - self.now.0 % STEP_MS);
        let step = |age: u64| {
            let times = end.minus_ms((age + 1) * STEP_MS)..end.minus_ms(age * STEP_MS);
            let Counts {
                requests,
                client_errors,
                server_errors,
                ..
            } = nodes
                .iter()
                .map(|(node, from)| node.spread(times.start.max(*from)..times.end))
                .sum();
            v1::TrafficStep {
                requests,
                client_errors,
                server_errors,
            }
        };
        v1::TrafficView {
            nodes: u32::try_from(nodes.len()).unwrap_or(u32::MAX),
            requests: all.requests,
            answers: all.answers(),
            client_errors: all.client_errors,
            server_errors: all.server_errors,
            time_ms: time.map(|(sum, requests)| (sum / requests) as u64 / 10 * 10),
            errors: all.lua_errors,
            crashes: all.crashes,
            steps: (0..STEPS).rev().map(step).collect(),
        }
    }
}
