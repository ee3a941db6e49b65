//! Decides when failures stop an operation, and what happens then.

use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use super::fleet::GRACE_MS;
use super::{PlanningRound, database, ephemeral, runbook};
use crate::state::batch;
use crate::state::command::Command;
use crate::state::operation::{OnFailure, OperationKind, PauseCause, Phase, Step, Verdict};
use crate::state::progress::settled;

/// Stops the operation if too many nodes failed or vanished, or if no node made progress for too long.
pub(crate) fn stop(round: &PlanningRound<'_>, step: &Step) -> Option<Command> {
    let operation = round.operation;
    if operation.phase != Phase::Progressing {
        return None;
    }
    if let Some(way) = operation.stops_at(step) {
        // A node may miss its deadline before it knows that the database is why.
        let (node, failure) = step
            .failed_nodes()
            .min_by_key(|(_, failure)| failure.code == Code::NODE_DEADLINE)?;
        return take(
            round,
            way,
            Failure::new(failure.code.clone(), format!("{node}: {}", failure.message)),
        );
    }
    if let Some(failure) = ephemeral::failure(round) {
        return take(round, operation.policy.on_failure, failure);
    }
    let late = stalled(round, step)?;
    if operation.policy.on_failure != OnFailure::Continue {
        return take(round, operation.policy.on_failure, late);
    }
    let verdicts = step
        .acting_nodes()
        .map(|node| (node.clone(), Verdict::Failed(late.clone())))
        .collect();
    settled(round.state, operation, verdicts)
}

pub(super) fn take(round: &PlanningRound<'_>, way: OnFailure, failure: Failure) -> Option<Command> {
    let operation = round.operation;
    // A removal does not roll back for a failed node, nor does an operation whose batch is past the point of no return.
    // They pause, so that a person looks at the failure.
    let forward = operation.kind == OperationKind::Remove
        || batch::past_return(round.state, operation).is_some();
    if way == OnFailure::Pause || forward {
        return Some(round.hold(PauseCause::Failure(failure)));
    }
    Some(round.reroute(
        Phase::RollingBack,
        Some(failure),
        runbook::rollback(operation),
    ))
}

/// The failure when nodes act and none of them got a verdict within the progress deadline.
fn stalled(round: &PlanningRound<'_>, step: &Step) -> Option<Failure> {
    let operation = round.operation;
    let deadline = operation.policy.progress_deadline_ms;
    let since = operation
        .progressed_at()
        .max(round.fleet.leader_since.plus_ms(GRACE_MS));
    let acting = step.acting_nodes().next()?;
    (deadline > 0 && round.now.since(since) > deadline).then(|| {
        if let Some(outage) = database::outage(round.fleet, acting, round.now) {
            return database::overdue(&outage, deadline);
        }
        let message = format!(
            "no node finished its step for {} s; {acting} is still working on it",
            deadline / 1000
        );
        Failure::new(Code::PROGRESS_DEADLINE, message)
    })
}
