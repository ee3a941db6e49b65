//! Enforces the limits that people set on changes: holds and maintenance windows. Also decides when
//! a decommissioned node has finished leaving.
//!
//! With `kctl node hold` or `kctl group hold`, a person forbids changes. Holds and windows apply
//! when an operation tells nodes to act, and before a removal begins to delete the plugin's
//! configurations from Kong (the step `Detach`). A held node's deadline does not run.
//!
//! A leaving node either removes kctl's plugins or keeps them. The log position of that instruction
//! is its *grant*, which the agent quotes in its reports. Once a report shows that the node is
//! done, the leader deletes the node from the cluster's state.

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{Failure, Grant, KongState, NodeStatus, PluginStatus, Purpose, Stage};
use kctl_state::desired::node_spec;
use kctl_state::state::command::Command;
use kctl_state::state::maintenance::NodeChange;
use kctl_state::state::model::{ClusterState, Node};
use kctl_state::state::operation::StepKind;
use kctl_state::state::window;

use super::fleet::{Fleet, current_report};
use super::proof::is_foreign;
use super::round::PlanningRound;
use super::waiting::{WaitingOn, format_reason};

/// Why no step of this `kind` may begin in the operation's group, if so. A rescue, such as a
/// rollback, ignores maintenance windows, but not a hold.
pub(crate) fn check_group_open(round: &PlanningRound<'_>, kind: StepKind) -> Option<WaitingOn> {
    let name = &round.operation.group;
    let group = round.state.groups.get(name)?;
    if let Some(hold) = &group.hold {
        let message = format!(
            "group {name} is held{}; to continue: kctl group unhold {name}",
            format_reason(&hold.reason)
        );
        return Some(WaitingOn::new(None, Code::GROUP_HELD, message, hold.since));
    }

    let affects_clients = kind.reloads() || kind == StepKind::Detach;
    if !affects_clients || round.operation.purpose() == Purpose::Rescue {
        return None;
    }
    // `None` means that a window is open now, or that the group has no windows.
    let opens_at = window::opens_at(&group.windows, round.state.wall_time(round.now))?;
    let message = format!(
        "outside the maintenance windows of group {name}; the next one opens at {opens_at}; \
         to remove all windows: kctl group set {name} --no-windows"
    );
    let since = round.operation.last_progress_at();
    Some(WaitingOn::new(None, Code::WINDOW_CLOSED, message, since))
}

/// Why the node may not be changed, if so.
pub(crate) fn check_node_hold(
    round: &PlanningRound<'_>,
    node: &NodeId,
    record: Option<&Node>,
) -> Option<WaitingOn> {
    let hold = record?.hold.as_ref()?;
    let excuse = round.state.label(round.operation).suggest_excuse(node);
    let message = format!(
        "node {node} is held{}; to continue: kctl node unhold {node}; \
         to go on without it: {excuse}",
        format_reason(&hold.reason)
    );
    let since = hold.since;
    Some(WaitingOn::new(Some(node), Code::NODE_HELD, message, since))
}

/// Forgets a leaving node once kctl's plugins are gone, its Kong is down, or its agent has
/// stopped managing the kept plugins.
pub(crate) fn plan_forgetting_nodes(state: &ClusterState, fleet: &Fleet) -> Vec<Command> {
    state
        .nodes
        .iter()
        .filter_map(|(node, record)| plan_forgetting_node(state, fleet, node, record))
        .collect()
}

fn plan_forgetting_node(
    state: &ClusterState,
    fleet: &Fleet,
    node: &NodeId,
    record: &Node,
) -> Option<Command> {
    let leaving = record.leaving.as_ref()?;
    let report = current_report(Some(record), fleet.reports.get(node))?;
    let grant = record.leaving_grant()?;
    let status = &report.status;
    let proof = if leaving.keeps_plugins {
        prove_plugins_handed_over(grant, status)?
    } else {
        prove_plugins_removed(grant, status)?
    };

    // The report must answer the current spec, which may name more plugins than an earlier one.
    if status.spec_hash != node_spec(state, node).hash() {
        return None;
    }
    let change = NodeChange::Forget {
        proof,
        // Identifies the report behind the proof. `boot` grows with each restart of the agent.
        answer: Some((record.boot, grant)),
    };
    Some(Command::ChangeNode {
        node: node.clone(),
        change,
        reason: leaving.reason.clone(),
    })
}

/// Finds work that the agent must finish before it leaves: a pending rollback, a repair of
/// kong.conf or of files, or the return to the load balancer.
pub fn find_need_for_agent(status: &NodeStatus) -> Option<Failure> {
    const UNFINISHED_WORK: [Code; 4] = [
        Code::PUT_BACK_DUE,
        Code::DRIFT_CONF,
        Code::DRIFT_FILES,
        Code::IN_USE_NOT_ENABLED,
    ];
    for condition in &status.conditions {
        if UNFINISHED_WORK.contains(&condition.code) {
            return Some(condition.clone());
        }
    }
    status.drained.then(|| {
        Failure::new(
            Code::DRAINING,
            "the node is not back in its load balancer yet",
        )
    })
}

/// For a node that keeps its plugins: says why it may be forgotten, or `None` if it may not yet.
fn prove_plugins_handed_over(grant: Grant, status: &NodeStatus) -> Option<String> {
    // The generation of the spec that the agent follows is a log index too.
    let has_seen_instruction = status.observed_generation >= grant.index;
    let is_handed_over = has_seen_instruction && find_need_for_agent(status).is_none();
    is_handed_over.then(|| "it keeps its plugins, and its agent no longer manages them".into())
}

/// The proof of a node that has removed all of kctl's plugins.
pub const NOTHING_LEFT: &str = "nothing of kctl's is left there";

/// For a node that removes its plugins: says why it may be forgotten, or `None` if it may not yet.
/// A node whose Kong is down may leave without removing them.
fn prove_plugins_removed(grant: Grant, status: &NodeStatus) -> Option<String> {
    if status.kong.state == KongState::Down {
        return Some("no Kong runs there; its files were left in place".into());
    }
    let mut plugins = status.plugins.values();
    let are_all_removed = plugins.all(|plugin| plugin.grant == grant && is_removed(plugin));
    are_all_removed.then(|| NOTHING_LEFT.into())
}

fn is_removed(plugin: &PluginStatus) -> bool {
    let has_files_of_kctl = !plugin.staged.is_empty();
    if has_files_of_kctl {
        return false;
    }
    // A copy that others have installed may stay.
    let is_absent = plugin.stage == Stage::Absent && plugin.loaded.is_none();
    is_absent || is_foreign(plugin)
}
