//! Files that were only staged never hold up a rollback. Kong does not load them, and their agent deletes them as soon
//! as it can.

use kctl_shared::name::NodeId;
use kctl_shared::time::Timestamp;

use super::PlanningRound;
use super::fleet::Liveness;
use crate::state::command::Command;
use crate::state::operation::{Intervention, MAX_NOTES, RequestKey, Step, StepKind};

/// How many milliseconds a connected agent gets to delete the files.
const DEADLINE_MS: u64 = 30_000;

/// Whether the rollback goes on without a node that was `dispatched` and has not deleted its files yet.
pub(super) fn is_excused(
    round: &PlanningRound<'_>,
    step: &Step,
    node: &NodeId,
    dispatched: Timestamp,
) -> bool {
    let PlanningRound { fleet, now, .. } = *round;
    only_staged(round, step, node)
        && (matches!(fleet.liveness(node, now), Liveness::Suspect | Liveness::Lost)
            || fleet.is_cloned(node, now)
            || now.since(dispatched) > DEADLINE_MS)
}

/// Excuses a held node as a person would. It is never dispatched, so it can get no verdict.
pub(super) fn excuse_held(round: &PlanningRound<'_>, step: &Step) -> Option<Command> {
    let operation = round.operation;
    if step.kind != StepKind::Unstage {
        return None;
    }
    let (node, _) =
        step.open_nodes().find(|(node, _)| round.state.is_held(node) && only_staged(round, step, node))?;

    let done = &operation.interventions;
    let is_last = operation.nodes().iter().all(|other| other == node || done.excused.contains_key(other));
    (!is_last && done.notes.len() < MAX_NOTES).then(|| Command::Intervene {
        operation: operation.id.clone(),
        request: RequestKey { id: format!("{}/unstage/{node}", operation.id), body: String::new() },
        reason: "it is held, and deletes its staged files afterwards".into(),
        what: Intervention::Excuse { node: node.clone() },
    })
}

fn only_staged(round: &PlanningRound<'_>, step: &Step, node: &NodeId) -> bool {
    let enabled =
        |s: &Step| s.kind == StepKind::Enable && s.nodes.get(node).is_some_and(|n| n.grant.is_some());
    step.kind == StepKind::Unstage && !round.operation.steps.iter().any(enabled)
}
