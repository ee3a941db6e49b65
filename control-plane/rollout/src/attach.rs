//! Plans the step `Attach`, which re-creates the plugin configurations (`entities`) that a removal
//! deleted. It ends an aborted removal, or the undo of a finished one. One node, the *applier*,
//! does the work.
//!
//! The applier also scans Kong: it lists the plugin's configurations again and again. The step ends
//! when two scans in a row show every deleted configuration that Kong has not refused.

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::plural;
use kctl_protocol::spec::{EntityReport, Grant};
use kctl_state::desired::node_spec;
use kctl_state::state::command::Command;
use kctl_state::state::model::ClusterState;

use super::data_planes::WaitUntil;
use super::detach::{check_data_planes, find_current_scan};
use super::fleet::AgentReport;
use super::round::{Decision, PlanningRound};
use super::waiting::WaitingOn;

/// Complete scans in sequence that must show every entity, or that Kong refused it.
const COMPLETE_SCANS: u64 = 2;
/// How many refused entities are named one by one.
const MAX_LISTED_REFUSALS: usize = 20;

pub(crate) fn decide_step(round: &PlanningRound<'_>) -> Decision {
    let Some(applier) = round.operation.applier_node() else {
        return Decision::default();
    };
    let Some(scan) = find_current_scan(round) else {
        let message = format!("{applier} is about to re-create plugin configurations");
        return round.wait_for(applier, Code::IN_PROGRESS, message);
    };
    // Users see the refused entities while the step waits for something else.
    let since = round.step_started_at();
    let listed = scan.refused.iter().take(MAX_LISTED_REFUSALS);
    let refusals = listed.map(|(id, refusal)| {
        let scope = round.operation.entities.get(id).map_or("", String::as_str);
        let message = format!("{scope} {id} cannot be re-created: {}", refusal.message);
        WaitingOn::new(None, refusal.code.clone(), message, since)
    });
    Decision::wait(refusals).or_else(|| decide_end(round, applier, scan))
}

fn decide_end(round: &PlanningRound<'_>, applier: &NodeId, scan: &EntityReport) -> Decision {
    let operation = round.operation;
    if let Some(obstacle) = &scan.waiting {
        return round.wait_for(applier, obstacle.code.clone(), obstacle.message.clone());
    }
    let complete_scans = scan.attached_in_a_row;
    if complete_scans < COMPLETE_SCANS {
        let configurations = plural::count(operation.entities.len(), "plugin configuration");
        let message = format!("{applier} is re-creating {configurations}");
        return round.wait_for(applier, Code::IN_PROGRESS, message);
    }

    // In hybrid mode, wait for data planes that lack the entities, unless their Kong has stopped.
    if let Some(waiting) = check_data_planes(round, scan, WaitUntil::Stopped) {
        return Decision::wait([waiting]);
    }
    if let Some(former) = find_active_former_applier(round) {
        let message = format!(
            "{former} worked on plugin configurations before and has not confirmed yet that \
             it stopped"
        );
        return round.wait_for(&former, Code::IN_PROGRESS, message);
    }

    Decision::propose(Command::ConcludeAttach {
        operation: operation.id.clone(),
        from: operation.cursor,
        refused: scan.refused.clone(),
        summary: summarize(operation.entities.len(), scan.refused.len()),
    })
}

fn summarize(total: usize, refused_count: usize) -> String {
    let restored_count = total.saturating_sub(refused_count);
    let configurations = plural::count(total, "configuration");
    let are = plural::verb(restored_count, "are");
    let mut summary =
        format!("{restored_count} of {configurations} {are} there again (checked twice)");
    if refused_count > 0 {
        summary.push_str(&format!("; {refused_count} refused by Kong"));
    }
    summary
}

/// A former applier that may still write: it has not confirmed its replacement, and its lease has
/// not expired. It could re-create entities that people delete after the operation.
fn find_active_former_applier(round: &PlanningRound<'_>) -> Option<NodeId> {
    let applier = round.operation.applier.as_ref()?;
    for (node, replaced_at) in &applier.replaced {
        let has_confirmed = round
            .current_report(node)
            .is_some_and(|report| has_spec_since(round.state, node, report, *replaced_at));
        let has_lease_expired = round.now >= round.fleet.busy_until(node);
        if !has_confirmed && !has_lease_expired {
            return Some(node.clone());
        }
    }
    None
}

/// Whether the agent has acted on a spec from the log position `at` or later. A spec's generation
/// is its log position. The leader does not resend an unchanged spec, so an older one counts too if
/// it equals the current spec.
fn has_spec_since(state: &ClusterState, node: &NodeId, report: &AgentReport, at: Grant) -> bool {
    let status = &report.status;
    status.observed_generation >= at.index || status.spec_hash == node_spec(state, node).hash()
}
