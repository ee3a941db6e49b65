//! Assigns the rehearsal of an upgrade to a node, and keeps the step `Preflight` open for its
//! report.
//!
//! A rehearsal sends the same requests through the former and the new release, in temporary Kongs,
//! before any node loads the new one. A `rehearsal_only` operation stops after that.
//!
//! If the node drops out, another one takes over. If none can, the upgrade goes on, and its report
//! says why it was not rehearsed. A report with a failure stops the upgrade, even if its node
//! drops out afterwards.

mod choice;

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::rehearsal_text::describe_failure;
use kctl_protocol::spec::Failure;
use kctl_state::state::batch::siblings;
use kctl_state::state::command::Command;
use kctl_state::state::operation::{
    Intervention, NodeVerdict, OnFailure, OperationStep, RehearsalState, RehearsingNode,
    RequestKey, StepKind,
};

use super::fleet::Liveness;
use super::on_failure::pause_or_roll_back;
use super::round::{Decision, PlanningRound};
use super::{batch, limits, runbook};

pub use self::choice::{RehearsalObstacle, choose_node, runs_former_release, sort_for_configs};

/// Only a rehearsing agent counts the plugin's configurations, so the leader's own reports have 0.
const UNCOUNTED_CONFIGS: u32 = 0;

/// Gives the rehearsal to a node, if it needs one and the best one is not acting in this step.
pub(super) fn plan_assignment(round: &PlanningRound<'_>, step: &OperationStep) -> Option<Command> {
    if !rehearsal_in(round, step)?.needs_node(step) {
        return None;
    }
    // Wait for the operations that the same command started for other plugins (the siblings in its
    // batch), and while the group is on hold or outside its maintenance windows.
    let reason_to_wait = batch::check_siblings_caught_up(round, step)
        .or_else(|| limits::check_group_open(round, step.kind));
    if reason_to_wait.is_some() || find_unheard_node(round, step).is_some() {
        return None;
    }
    let node = choose_in_step(round, step).ok()?;
    let is_free = step.acting_nodes().all(|acting| acting != node);
    is_free.then(|| Command::AssignRehearsal {
        operation: round.operation.id.clone(),
        step: round.operation.cursor,
        node: node.clone(),
    })
}

/// Stores the report once the rehearsing node has sent it. The report must quote the node's
/// `grant`, the log position of its assignment, so that one from an earlier try does not count.
pub(super) fn plan_storing_report(
    round: &PlanningRound<'_>,
    step: &OperationStep,
) -> Option<Command> {
    let RehearsalState::Running(rehearser) = rehearsal_in(round, step)? else {
        return None;
    };
    let answer = round.answer(&rehearser.node, rehearser.grant)?;
    let report = answer.rehearsal.as_deref()?.clone();
    Some(conclude_command(round, Some(rehearser), report))
}

/// Rolls back if the rehearsal has failed, or if a `rehearsal_only` operation has lost its only
/// node.
///
/// Usually a failed rehearsal fails its node, which stops the operation before this rule runs. This
/// rule covers a node that has been skipped or has left since.
pub(super) fn plan_rollback(round: &PlanningRound<'_>, step: &OperationStep) -> Option<Command> {
    let operation = round.operation;
    // `Unstage` only deletes the files afterwards, so it may have no nodes.
    let has_lost_only_node =
        operation.policy.rehearsal_only && step.kind != StepKind::Unstage && step.nodes.is_empty();
    let failure = if has_lost_only_node {
        Failure::new(
            Code::NO_NODES,
            "the node of the rehearsal has left; repeat the command",
        )
    } else {
        let report = rehearsal_in(round, step)?.report()?;
        describe_failure(&operation.plugin, report)?
    };
    // The rollback waits until every node of the step has its verdict.
    if step.has_open_nodes() {
        return None;
    }
    Some(pause_or_roll_back(
        round,
        OnFailure::Rollback,
        failure,
        None,
    ))
}

/// Aborts a `rehearsal_only` operation whose node or group a person has put on hold. It would lock
/// its plugin for as long as that lasts.
pub(super) fn plan_abort_under_hold(
    round: &PlanningRound<'_>,
    step: &OperationStep,
) -> Option<Command> {
    let operation = round.operation;
    if !operation.policy.rehearsal_only {
        return None;
    }
    let reason = if round.state.is_group_held(&operation.group) {
        format!("group {} is held", operation.group)
    } else {
        let node = step.nodes.keys().find(|node| round.state.is_held(node))?;
        format!("node {node} is held")
    };
    Some(Command::Intervene {
        operation: operation.id.clone(),
        request: RequestKey {
            id: format!("{}/held", operation.id),
            body: String::new(),
        },
        reason,
        what: Intervention::Abort {
            from: operation.cursor,
            steps: runbook::rollback(operation),
        },
    })
}

/// Keeps the step from ending until there is a report. All nodes have their verdicts by now.
pub(super) fn decide_missing_report(
    round: &PlanningRound<'_>,
    step: &OperationStep,
) -> Option<Decision> {
    let rehearsal = rehearsal_in(round, step).filter(|rehearsal| rehearsal.report().is_none())?;
    if !rehearsal.needs_node(step) {
        // Its node has finished the preflight like all others, so no report will come any more.
        let reason = "the node's agent sent no report";
        return Some(give_up(round, rehearsal.rehearser(), reason));
    }
    if let Some(node) = find_unheard_node(round, step) {
        let message = format!("{node} has not reported to the new leader yet");
        return Some(round.wait_for(node, Code::IN_PROGRESS, message));
    }
    if let Some(hold) = limits::check_group_open(round, step.kind) {
        return Some(Decision::wait([hold]));
    }
    Some(match choose_in_step(round, step) {
        // `plan_assignment` gives the rehearsal to that node, once the rest of the batch is ready.
        Ok(_) => Decision::default(),
        Err(obstacle) => give_up(round, None, obstacle.reason()),
    })
}

/// Stores a report that only says why there was no rehearsal, so that the upgrade can go on.
fn give_up(
    round: &PlanningRound<'_>,
    rehearser: Option<&RehearsingNode>,
    reason: &str,
) -> Decision {
    let report = RehearsalReport::not_rehearsed(UNCOUNTED_CONFIGS, reason);
    Decision::propose(conclude_command(round, rehearser, report))
}

/// The operation's rehearsal, if `step` is the preflight.
fn rehearsal_in<'a>(round: &PlanningRound<'a>, step: &OperationStep) -> Option<&'a RehearsalState> {
    let rehearsal = round.operation.rehearsal.as_ref()?;
    (step.kind == StepKind::Preflight).then_some(rehearsal)
}

/// Chooses the best node to rehearse among the [`remaining_nodes`] of `step`.
fn choose_in_step<'a>(
    round: &PlanningRound<'_>,
    step: &'a OperationStep,
) -> Result<&'a NodeId, RehearsalObstacle> {
    let siblings: Vec<_> = siblings(round.state, round.operation).collect();
    choose_node(
        round.state,
        round.fleet,
        round.now,
        round.operation,
        &siblings,
        remaining_nodes(step),
    )
}

/// A node that a new leader knows nothing about yet. It may be the best one.
fn find_unheard_node<'a>(round: &PlanningRound<'_>, step: &'a OperationStep) -> Option<&'a NodeId> {
    remaining_nodes(step).find(|node| round.fleet.liveness(node, round.now) == Liveness::Unknown)
}

/// The nodes that could still rehearse: those that have neither failed nor been skipped.
fn remaining_nodes(step: &OperationStep) -> impl Iterator<Item = &NodeId> {
    step.entries()
        .filter(|(_, entry)| matches!(entry.verdict, None | Some(NodeVerdict::Verified)))
        .map(|(node, _)| node)
}

fn conclude_command(
    round: &PlanningRound<'_>,
    rehearser: Option<&RehearsingNode>,
    report: RehearsalReport,
) -> Command {
    Command::ConcludeRehearsal {
        operation: round.operation.id.clone(),
        step: round.operation.cursor,
        rehearser: rehearser.cloned(),
        report,
    }
}
