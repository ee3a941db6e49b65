//! Lets an install go on without a node whose Kong is down, once the release is in place for its
//! next start.
//!
//! The release may be the fix for what took Kong down. Waiting would keep it from the later waves,
//! and the deadline would roll it back. The node counts as excused, so the operation ends as
//! partial. Its agent proves the release when Kong runs.
//!
//! A Kong that went down during the first wave with traffic is different: the release may be the
//! cause. The wave then waits for it until the node deadline.

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::PluginStatus;
use kctl_protocol::time::Timestamp;
use kctl_state::state::operation::{NodeVerdict, OperationKind, OperationStep, StepKind};

use super::round::PlanningRound;
use super::traffic;

/// How long an operation waits for the first Kong that is down. Its supervisor may restart it.
const RESTART_MS: u64 = 5_000;

/// Whether the step ends without the node whose agent reports `answer` about the plugin.
pub(crate) fn is_deferred(
    round: &PlanningRound<'_>,
    step: &OperationStep,
    node: &NodeId,
    answer: &PluginStatus,
    dispatched_at: Timestamp,
) -> bool {
    let operation = round.operation;
    if operation.kind == OperationKind::Remove {
        return false;
    }
    let Some(waiting) = &answer.waiting else {
        return false;
    };

    // `AWAITS_START`: Kong is down, and the release is in place for its next start.
    match (step.kind, &waiting.code) {
        (StepKind::Enable, Code::AWAITS_START) if is_needed_as_canary(round, step, node) => {
            round.now.since(dispatched_at) > operation.policy.node_deadline_ms
        }
        (StepKind::Enable, Code::AWAITS_START) => {
            // Once the operation has gone on without one node, it waits for no further restart.
            let mut entries = operation.steps.iter().flat_map(OperationStep::entries);
            round.now.since(dispatched_at) > RESTART_MS
                || entries.any(|(_, entry)| entry.verdict == Some(NodeVerdict::Excused))
        }
        // The steps of a rollback wait neither for a Kong that is down, nor for a node that keeps
        // the new release because the former one does not load there (`FIX_KEPT`).
        (StepKind::Restore | StepKind::Unstage, Code::AWAITS_START | Code::FIX_KEPT) => true,
        _ => false,
    }
}

/// Whether the node's Kong went down during the operation, in the first wave that can show harm.
/// Only an ordinary change waits for it; a fix or an undo does not.
fn is_needed_as_canary(round: &PlanningRound<'_>, wave: &OperationStep, node: &NodeId) -> bool {
    let operation = round.operation;
    let down_since = round
        .current_report(node)
        .and_then(|report| report.unhealthy_since);
    down_since.is_some_and(|since| since > operation.created_at)
        && operation.policy.purpose.is_change()
        && traffic::wave::needs_evidence(round, wave)
}
