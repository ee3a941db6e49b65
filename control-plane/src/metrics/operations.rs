//! The Prometheus counters and histograms of operations, their rollbacks, and the steps of nodes.
//!
//! [`OperationCounters::count`] is called when a step of an operation is over, when a rollback
//! begins, and when the operation ends.

use kctl_protocol::time::Timestamp;
use kctl_state::state::operation::{Operation, OperationKind, OperationStep, Phase, StepKind};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::milestones::{Milestone, rollback_started_at};

const OUTCOMES: [Phase; 4] = [
    Phase::Succeeded,
    Phase::Failed,
    Phase::Aborted,
    Phase::Compensated,
];
const RELOADING_STEPS: [StepKind; 3] = [StepKind::Enable, StepKind::Disable, StepKind::Restore];
/// Upper bounds in seconds. An operation may watch traffic for hours, or wait for a person.
const OPERATION_BUCKETS: [f64; 12] = [
    2.0, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1800.0, 3600.0, 14_400.0, 86_400.0,
];
const NODE_BUCKETS: [f64; 11] = [
    0.5, 1.0, 2.0, 3.0, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 300.0,
];
const CAUSE_ABORT: (&str, &str) = ("cause", "abort");
const CAUSE_FAILURE: (&str, &str) = ("cause", "failure");

type Labels<const N: usize> = [(&'static str, &'static str); N];

#[derive(Clone, Debug)]
pub(super) struct OperationCounters {
    ended: Family<Labels<2>, Counter>,
    durations: Family<Labels<2>, Histogram>,
    rollbacks: Family<Labels<2>, Counter>,
    rollback_durations: Family<Labels<1>, Histogram>,
    node_steps: Family<Labels<1>, Histogram>,
}

/// Creates every series, because Prometheus's `increase` misses the event that creates a series.
impl Default for OperationCounters {
    fn default() -> Self {
        let counters = Self {
            ended: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(OPERATION_BUCKETS)),
            rollbacks: Family::default(),
            rollback_durations: Family::new_with_constructor(|| Histogram::new(OPERATION_BUCKETS)),
            node_steps: Family::new_with_constructor(|| Histogram::new(NODE_BUCKETS)),
        };

        for kind in OperationKind::ALL
            .iter()
            .map(|kind| ("kind", kind.as_str()))
        {
            for outcome in OUTCOMES.map(|phase| ("outcome", phase.as_str())) {
                counters.ended.get_or_create_owned(&[kind, outcome]);
                counters.durations.get_or_create_owned(&[kind, outcome]);
            }
            for cause in [CAUSE_FAILURE, CAUSE_ABORT] {
                counters.rollbacks.get_or_create_owned(&[kind, cause]);
            }
            counters.rollback_durations.get_or_create_owned(&[kind]);
        }
        for step in RELOADING_STEPS {
            counters
                .node_steps
                .get_or_create_owned(&[("step", step.as_str())]);
        }
        counters
    }
}

impl OperationCounters {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "kctl_operations_ended",
            "Operations that ended",
            self.ended.clone(),
        );
        registry.register(
            "kctl_operation_duration_seconds",
            "Time from the request of an operation to its end",
            self.durations.clone(),
        );
        registry.register(
            "kctl_rollbacks",
            "Operations that began to roll back",
            self.rollbacks.clone(),
        );
        registry.register(
            "kctl_rollback_duration_seconds",
            "Time from the start of a rollback to the end of its operation",
            self.rollback_durations.clone(),
        );
        registry.register(
            "kctl_node_step_duration_seconds",
            "Time from the dispatch of a node to its verification, in steps that reload Kong",
            self.node_steps.clone(),
        );
    }

    pub(super) fn count(&self, operation: &Operation, milestone: Milestone<'_>) {
        match milestone {
            Milestone::StepOver(step) if step.kind.reloads() => self.time_nodes(step),
            Milestone::StepOver(_) => {}
            Milestone::RollbackBegan => self.count_rollback(operation),
            Milestone::Ended => self.count_end(operation),
        }
    }

    fn count_rollback(&self, operation: &Operation) {
        let kind = ("kind", operation.kind.as_str());
        // The leader itself aborts an operation if it sees plugin errors or crashes.
        let is_aborted_by_person =
            operation.interventions.aborted && !operation.is_aborted_for_harm();
        let cause = if is_aborted_by_person {
            CAUSE_ABORT
        } else {
            CAUSE_FAILURE
        };
        self.rollbacks.get_or_create(&[kind, cause]).inc();
    }

    fn count_end(&self, operation: &Operation) {
        let kind = ("kind", operation.kind.as_str());
        let labels = [kind, ("outcome", operation.phase.as_str())];
        self.ended.get_or_create(&labels).inc();
        observe(
            &self.durations.get_or_create(&labels),
            Some(operation.created_at),
            operation.finished_at,
        );
        // Without a rollback there is no start time, so this records nothing.
        observe(
            &self.rollback_durations.get_or_create(&[kind]),
            rollback_started_at(operation),
            operation.finished_at,
        );
    }

    fn time_nodes(&self, step: &OperationStep) {
        let histogram = self
            .node_steps
            .get_or_create(&[("step", step.kind.as_str())]);
        for (_, node) in step.verified_nodes() {
            observe(&histogram, node.started_at, node.finished_at);
        }
    }
}

/// Records the seconds between two times, if both are known.
fn observe(histogram: &Histogram, from: Option<Timestamp>, to: Option<Timestamp>) {
    if let (Some(from), Some(to)) = (from, to) {
        histogram.observe(to.since(from) as f64 / 1000.0);
    }
}
