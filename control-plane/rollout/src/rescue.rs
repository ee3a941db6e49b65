//! Keeps a single node from delaying a rescue: a rollback, an abort, or an undo that ends harm.
//!
//! A rescue waits only where it would lose data, keep Kong from starting, or override a person's
//! hold, the order that an agent must change nothing on its node. So the leader
//!
//! - does not wait long in the step `unstage`, which deletes the files. New requests already get
//!   the former release, and each agent deletes the files as soon as it can;
//! - goes on without held or unreachable nodes, in the steps where that is safe;
//! - does not count stuck nodes against the limits on parallel reloads.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{PluginStatus, Purpose};
use kctl_protocol::time::Timestamp;
use kctl_state::state::command::Command;
use kctl_state::state::intervene::has_room_for;
use kctl_state::state::operation::{Intervention, OperationStep, RequestKey, StepKind};

use super::fleet::Liveness;
use super::round::PlanningRound;

/// How many milliseconds a connected agent gets to delete the files.
const UNSTAGE_DEADLINE_MS: u64 = 30_000;
/// The same while workers from before the reload may need the files. Most of them end sooner; one
/// with a websocket may run for days.
const OLD_WORKERS_DEADLINE_MS: u64 = 2_000;

/// Whether the rollback goes on without a node that has not deleted its files yet. `answer` is what
/// its agent has reported about the plugin since `dispatched_at`, when the node got this step.
pub(super) fn can_leave_files_behind(
    round: &PlanningRound<'_>,
    step: &OperationStep,
    node: &NodeId,
    answer: Option<&PluginStatus>,
    dispatched_at: Timestamp,
) -> bool {
    if step.kind != StepKind::Unstage || Mutant::RollbackWaitsForFiles.is_planted() {
        return false;
    }
    let waited_ms = round.now.since(dispatched_at);
    if answer.is_some_and(|answer| answer.old_workers > 0) && waited_ms > OLD_WORKERS_DEADLINE_MS {
        return true;
    }
    // Ephemeral nodes come and go by themselves. The module `ephemeral` handles silent ones.
    !round.state.is_ephemeral(node)
        && (is_unreachable(round, node) || waited_ms > UNSTAGE_DEADLINE_MS)
}

/// Excuses a node that has not finished the step and cannot act: the operation then goes on without
/// it. The command is the same that a person would send.
pub(super) fn plan_excuse(round: &PlanningRound<'_>, step: &OperationStep) -> Option<Command> {
    let operation = round.operation;
    if operation.purpose() != Purpose::Rescue {
        return None;
    }
    let (node, reason) = step
        .open_nodes()
        .find_map(|(node, _)| Some((node, reason_to_excuse(round, step, node)?)))?;
    let what = Intervention::Excuse { node: node.clone() };
    // The state machine would reject an excuse of the last node, or one that the operation has no
    // room to store.
    if operation.is_last_unexcused_node(node) || !has_room_for(round.state, operation, &what) {
        return None;
    }
    Some(Command::Intervene {
        operation: operation.id.clone(),
        request: RequestKey {
            // The id alone identifies this excuse, so there is no request body to hash.
            id: format!("{}/{}/{node}", operation.id, step.kind),
            body: String::new(),
        },
        reason: reason.into(),
        what,
    })
}

/// Why the rescue goes on without the node; `None` if it has to wait for it.
fn reason_to_excuse(
    round: &PlanningRound<'_>,
    step: &OperationStep,
    node: &NodeId,
) -> Option<&'static str> {
    let is_held = round.state.is_held(node);
    // Undoing a removal restores the plugin's configurations. Kong cannot start with them on a node
    // that lacks the plugin, so every node must get it first. Among the rescues that install a
    // release, only that undo has no `previous` release to replace.
    let undoes_removal = round.operation.previous.is_none();
    match step.kind {
        StepKind::Unstage if is_held => Some("it is held, and deletes its staged files afterwards"),
        StepKind::Stage | StepKind::Preflight | StepKind::Enable if !undoes_removal => {
            if is_held {
                Some("it is held, and the other nodes must not wait with a harmful release")
            } else if is_unreachable(round, node) && !round.state.is_ephemeral(node) {
                Some(
                    "it cannot be reached, and the other nodes must not wait with a \
                     harmful release",
                )
            } else {
                None
            }
        }
        _ => None,
    }
}

/// Whether a node that was told to reload counts against the limits on parallel reloads. A stuck
/// node does not reload, so it must not block the others while they return to a former release.
pub(super) fn counts_as_reloading(round: &PlanningRound<'_>, node: &NodeId) -> bool {
    if !round.operation.purpose().goes_back() {
        return true;
    }
    if round.state.is_held(node) {
        return false;
    }
    if let Some(status) = round.fleet.status(node) {
        // A node that is out of its load balancer counts even if it is stuck, because the limits
        // must keep the other nodes in service.
        if status.drained {
            return true;
        }
        if status.plugins.values().any(is_stuck) {
            return false;
        }
    }
    !is_unreachable(round, node)
}

/// Whether the agent has failed, or is blocked by something outside its control.
fn is_stuck(plugin: &PluginStatus) -> bool {
    plugin.waiting.is_some() || plugin.failure.is_some()
}

/// Whether the node's agent is silent, or two agents run under the node's id.
fn is_unreachable(round: &PlanningRound<'_>, node: &NodeId) -> bool {
    matches!(
        round.fleet.liveness(node, round.now),
        Liveness::Suspect | Liveness::Lost
    ) || round.fleet.is_cloned(node, round.now)
}
