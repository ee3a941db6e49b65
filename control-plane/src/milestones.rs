//! Follows the operations in the replicated state, and reports each of their milestones once: the
//! end of a step, the start of a rollback, and the end. The metrics and the webhook consume them.
//!
//! Only milestones that are reached while this member runs count. A member that replays its log,
//! joins, or catches up after a restart reports nothing of the past.

use std::collections::BTreeMap;
use std::time::Duration;

use kctl_protocol::operation_id::OperationId;
use kctl_protocol::time::Timestamp;
use kctl_raft::Consensus;
use kctl_state::state::ClusterState;
use kctl_state::state::operation::{Operation, OperationKind, OperationStep, Phase, StepPhase};

/// Log entries closer together than this are examined together.
const DEBOUNCE: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
pub enum Milestone<'a> {
    StepOver(&'a OperationStep),
    RollbackBegan,
    Ended,
}

/// How far an operation had got when it was last examined.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    finished_steps: usize,
    has_begun_rollback: bool,
    has_ended: bool,
}

/// Calls `report` for each milestone, until the member shuts down. `report` runs while the state is
/// locked, so it must not read the state again.
pub(crate) async fn follow(
    consensus: &Consensus,
    mut report: impl FnMut(&Operation, Milestone<'_>),
) {
    let member_started_at = Timestamp::now();
    let mut applied = consensus.watch_applied();
    let mut progress = BTreeMap::new();

    // Wait until the stored log is replayed. Comparing times would not filter out all its entries,
    // because the clock of the leader that wrote them may be ahead of this member's.
    while consensus.is_replaying() && applied.changed().await.is_ok() {}
    // Record the progress so far, without reporting it.
    consensus.with_state(|state| advance(&mut progress, state, |_, _, _| {}));

    while applied.changed().await.is_ok() {
        consensus.with_state(|state| {
            advance(&mut progress, state, |operation, milestone, at| {
                // A member that catches up also applies entries from before its start.
                if at.is_some_and(|at| at >= member_started_at) {
                    report(operation, milestone);
                }
            });
        });
        tokio::time::sleep(DEBOUNCE).await;
    }
}

/// Brings `progress` up to date, and calls `on_milestone` with each new milestone and its time.
fn advance(
    progress: &mut BTreeMap<OperationId, Progress>,
    state: &ClusterState,
    mut on_milestone: impl FnMut(&Operation, Milestone<'_>, Option<Timestamp>),
) {
    for (id, operation) in &state.operations {
        let before = progress.get(id).copied().unwrap_or_default();
        // `rehearsal_only` marks a dry run, whose failure must not raise an alarm.
        if before.has_ended || operation.policy.rehearsal_only {
            continue;
        }

        // The cursor is the index of the current step.
        let finished_steps = operation.steps.iter().take(operation.cursor);
        for step in finished_steps.skip(before.finished_steps) {
            on_milestone(operation, Milestone::StepOver(step), step.finished_at);
        }
        let rollback = rollback_started_at(operation);
        if rollback.is_some() && !before.has_begun_rollback {
            on_milestone(operation, Milestone::RollbackBegan, rollback);
        }
        let has_ended = operation.phase.has_ended();
        if has_ended {
            on_milestone(operation, Milestone::Ended, operation.finished_at);
        }
        progress.insert(
            id.clone(),
            Progress {
                finished_steps: operation.cursor,
                has_begun_rollback: rollback.is_some(),
                has_ended,
            },
        );
    }

    // Forget the operations that the state has dropped.
    if progress.len() > state.operations.len() {
        progress.retain(|id, _| state.operations.contains_key(id));
    }
}

/// When the operation began to roll back, if it did. That is the end of the step that the rollback
/// interrupted.
pub fn rollback_started_at(operation: &Operation) -> Option<Timestamp> {
    let rolls_back = match operation.phase {
        Phase::RollingBack | Phase::Failed => true,
        // An aborted removal ends as `Compensated` if it had to restore something, and as `Aborted`
        // if not. Every other kind of operation rolls back when it is aborted.
        Phase::Compensated => true,
        Phase::Aborted => operation.kind != OperationKind::Remove,
        Phase::Pending | Phase::Progressing | Phase::Paused | Phase::Succeeded => false,
    };
    if !rolls_back {
        return None;
    }
    let interrupted_step = operation
        .steps
        .iter()
        .rfind(|step| step.phase == StepPhase::Failed)?;
    interrupted_step.finished_at
}
