//! The step that re-creates deleted entities: which node works on it, and when it is over.
//!
//! The step ends when two complete scans show every recorded entity. Entities that Kong rejects are listed in `refused`
//! and do not block it.

use kctl_shared::codes::Code;
use kctl_shared::name::NodeId;
use kctl_shared::plural;
use kctl_shared::spec::{Grant, NodeStatus};

use super::data_planes::{self, WaitUntil};
use super::detach::{applier_report, wait_for_plane};
use super::{PlanningRound, WaitingOn};
use crate::desired::node_spec;
use crate::state::command::Command;
use crate::state::model::ClusterState;

/// Complete scans in sequence that must show every entity, or that Kong refused it.
const COMPLETE_SCANS: u64 = 2;
/// How many refused entities are named one by one.
const NAMED: usize = 20;

pub(crate) fn plan(round: &mut PlanningRound<'_>) -> Option<Command> {
    let operation = round.operation;
    let applier = operation.applier.as_ref()?.node.clone();
    let Some((task, _)) = applier_report(round) else {
        let message = format!("{applier} is about to re-create plugin configurations");
        return round.wait_for(&applier, Code::IN_PROGRESS, message);
    };

    // List rejected entities before any return below, so that users see them while the step waits.
    // They do not block it.
    for (id, why) in task.refused.iter().take(NAMED) {
        let what = operation
            .entities
            .get(id)
            .map(String::as_str)
            .unwrap_or_default();
        let message = format!("{what} {id} cannot be re-created: {}", why.message);
        let since = round.step_began();
        round.waiting.push(WaitingOn {
            node: None,
            reason: why.code.clone(),
            message,
            since,
        });
    }

    // The applier must find the entities in consecutive scans.
    if let Some(w) = &task.waiting {
        return round.wait_for(&applier, w.code.clone(), w.message.clone());
    }
    if task.attached_in_a_row < COMPLETE_SCANS {
        let all = plural::count(operation.entities.len(), "plugin configuration");
        let message = format!("{applier} is re-creating {all}");
        return round.wait_for(&applier, Code::IN_PROGRESS, message);
    }

    // Kong has the entities. The step still waits for data planes to load them, and for former appliers to stop.
    if let Some(late) = data_planes::behind(
        round.state,
        round.fleet,
        round.now,
        &task.late,
        WaitUntil::Stopped,
    ) {
        return wait_for_plane(round, late);
    }
    if let Some(former) = lingering(round) {
        let message = format!(
            "{former} worked on plugin configurations before and has not confirmed yet that it stopped"
        );
        return round.wait_for(&former, Code::IN_PROGRESS, message);
    }

    let all = operation.entities.len();
    let lost = task.refused.len();
    let back = all - lost.min(all);
    let all = plural::count(all, "configuration");
    let are = plural::verb(back, "are");
    let mut summary = format!("{back} of {all} {are} there again (checked twice)");
    if lost > 0 {
        summary.push_str(&format!("; {lost} refused by Kong"));
    }
    Some(Command::ConcludeAttach {
        operation: operation.id.clone(),
        from: operation.cursor,
        refused: task.refused.clone(),
        summary,
    })
}

/// A former applier that has not stopped yet. It could re-create entities that people delete after the operation.
fn lingering(round: &PlanningRound<'_>) -> Option<NodeId> {
    let applier = round.operation.applier.as_ref()?;
    let knows = |node: &NodeId, since: Grant| {
        round
            .heard(node)
            .is_some_and(|r| follows(round.state, node, &r.status, since))
            || round.now >= round.fleet.busy_until(node)
    };
    applier
        .replaced
        .iter()
        .find(|(node, since)| !knows(node, **since))
        .map(|(node, _)| node.clone())
}

/// Whether the agent's report follows a spec that is at least as new as `grant`. A spec with the same content as the
/// one before is not sent again, so an equal hash counts too.
fn follows(state: &ClusterState, node: &NodeId, status: &NodeStatus, grant: Grant) -> bool {
    status.observed_generation >= grant.index || status.spec_hash == node_spec(state, node).hash()
}
