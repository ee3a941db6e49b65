//! Decides when failures stop an operation, and whether it then pauses or rolls back
//! (`--on-failure`).

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::Failure;
use kctl_state::state::batch;
use kctl_state::state::command::Command;
use kctl_state::state::operation::{
    NodeVerdict, OnFailure, OperationKind, OperationStep, PauseCause, Phase,
};
use kctl_state::state::progress::settle_command;

use super::fleet::GRACE_MS;
use super::round::PlanningRound;
use super::{database, ephemeral, runbook};

/// Stops the operation if too many nodes failed or vanished, or if no node made progress for too
/// long.
pub(crate) fn plan_stop(round: &PlanningRound<'_>, step: &OperationStep) -> Option<Command> {
    let operation = round.operation;
    if operation.phase != Phase::Progressing {
        return None;
    }
    // There is a reaction only if the step has failures that the operation does not tolerate.
    if let Some(reaction) = operation.reaction_to_failures(step) {
        let (node, failure) = choose_failure_to_report(step)?;
        let failure = failure.clone();
        return Some(pause_or_roll_back(round, reaction, failure, Some(node)));
    }

    let reaction = operation.policy.on_failure;
    // Ephemeral nodes come and go by themselves. If many vanish, the release may be killing them.
    if let Some(failure) = ephemeral::find_failure(round) {
        return Some(pause_or_roll_back(round, reaction, failure, None));
    }

    let stall = find_stall(round, step)?;
    if reaction != OnFailure::Continue {
        return Some(pause_or_roll_back(round, reaction, stall, None));
    }
    // To continue, the operation has to give up the nodes that are stuck.
    let verdicts = step
        .acting_nodes()
        .map(|node| (node.clone(), NodeVerdict::Failed(stall.clone())))
        .collect();
    settle_command(round.state, operation, verdicts)
}

/// Chooses the failure that says most. A missed deadline says least: a node may miss it before it
/// learns the real cause, such as an outage of the database.
fn choose_failure_to_report(step: &OperationStep) -> Option<(&NodeId, &Failure)> {
    step.failed_nodes()
        .min_by_key(|(_, failure)| match failure.code {
            // A rehearsal tests the release itself, so its failure holds for every node.
            Code::REHEARSAL_FAILED => 0,
            Code::NODE_DEADLINE => 2,
            _ => 1,
        })
}

/// Stops the operation for a failure of `failed_node`, or of no single node. The caller has ruled
/// out going on, so `OnFailure::Continue` counts as a rollback here.
pub(super) fn pause_or_roll_back(
    round: &PlanningRound<'_>,
    reaction: OnFailure,
    mut failure: Failure,
    failed_node: Option<&NodeId>,
) -> Command {
    if let Some(node) = failed_node {
        failure.message = format!("{node}: {}", failure.message);
    }

    let operation = round.operation;
    // A removal does not roll back for a failed node, nor does an operation whose batch is past the
    // point of no return. They pause, so that a person looks at the failure.
    let can_roll_back = operation.kind != OperationKind::Remove
        && batch::find_irreversible_sibling(round.state, operation).is_none();
    if reaction == OnFailure::Pause || !can_roll_back {
        return round.pause_command(PauseCause::Failure(failure), failed_node);
    }
    round.reroute_command(
        Phase::RollingBack,
        Some(failure),
        runbook::rollback(operation),
    )
}

/// Returns a failure if nodes act, and none of them got a verdict within the progress deadline.
fn find_stall(round: &PlanningRound<'_>, step: &OperationStep) -> Option<Failure> {
    let operation = round.operation;
    let node = step.acting_nodes().next()?;
    let deadline_ms = operation.policy.progress_deadline_ms;
    // Under a new leader, the deadline starts when the agents have had time to report.
    let since = operation
        .last_progress_at()
        .max(round.fleet.leader_since.plus_ms(GRACE_MS));
    let has_deadline = deadline_ms > 0;
    if !has_deadline || round.now.since(since) <= deadline_ms {
        return None;
    }

    if let Some(outage) = database::check_outage(round.fleet, node, round.now) {
        return Some(database::deadline_failure(&outage, deadline_ms));
    }
    let message = format!(
        "no node finished its step for {} s; {node} is still working on it",
        deadline_ms / 1000
    );
    Some(Failure::new(Code::PROGRESS_DEADLINE, message))
}
