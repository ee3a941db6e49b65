//! Limits that people set on changing nodes: holds on nodes and groups, maintenance windows, decommissioning.
//!
//! Holds and windows apply when nodes are dispatched, and before a removal scans for its first entity. A held node's
//! deadline does not run.

use kctl_shared::codes::Code;
use kctl_shared::name::NodeId;
use kctl_shared::operation_id::OperationId;
use kctl_shared::spec::{Failure, Grant, KongState, NodeStatus, Purpose, Stage};

use super::fleet::Fleet;
use super::node_lookup::present;
use super::{PlanningRound, WaitingOn};
use crate::desired::node_spec;
use crate::state::command::Command;
use crate::state::maintenance::NodeChange;
use crate::state::model::{ClusterState, Node};
use crate::state::operation::StepKind;
use crate::state::window;

/// The reason that a person gave, in parentheses; empty if there is none.
pub(crate) fn because(reason: &str) -> String {
    if reason.is_empty() {
        String::new()
    } else {
        format!(" ({reason})")
    }
}

/// Why nothing new may begin in the operation's group, if so. A rescue also continues outside of maintenance windows.
pub(crate) fn closed(round: &PlanningRound<'_>, kind: StepKind) -> Option<WaitingOn> {
    let name = &round.operation.group;
    let group = round.state.groups.get(name)?;
    let waiting = |reason: Code, message, since| {
        Some(WaitingOn {
            node: None,
            reason,
            message,
            since,
        })
    };
    if let Some(hold) = &group.hold {
        let message = format!(
            "group {name} is held{}; to continue: kctl group unhold {name}",
            because(&hold.reason)
        );
        return waiting(Code::GROUP_HELD, message, hold.since);
    }
    let serves = kind.reloads() || kind == StepKind::Detach;
    if !serves || round.operation.purpose() == Purpose::Rescue {
        return None;
    }
    let opens = window::opens_at(&group.windows, round.now)?;
    let message = format!(
        "outside the maintenance windows of group {name}; the next one opens at {opens}; to remove all windows: kctl group set {name} --no-windows"
    );
    waiting(
        Code::WINDOW_CLOSED,
        message,
        round.operation.progressed_at(),
    )
}

/// Why the node may not be changed, if so.
pub(crate) fn held(
    node: &NodeId,
    record: Option<&Node>,
    operation: &OperationId,
) -> Option<WaitingOn> {
    let hold = record?.hold.as_ref()?;
    let message = format!(
        "node {node} is held{}; to continue: kctl node unhold {node}; to go on without it: kctl operation excuse {operation} --node {node} -m \
         REASON",
        because(&hold.reason)
    );
    Some(WaitingOn {
        node: Some(node.clone()),
        reason: Code::NODE_HELD,
        message,
        since: hold.since,
    })
}

/// Forgets a leaving node once kctl's plugins are gone, its Kong is stopped, or its agent has stopped managing the kept plugins.
pub(crate) fn forget_left(state: &ClusterState, fleet: &Fleet) -> Vec<Command> {
    let done = |(node, record): (&NodeId, &Node)| {
        let leaving = record.leaving.as_ref()?;
        let report = present(Some(record), fleet.reports.get(node))?;
        let grant = record.leaves_under()?;
        let status = &report.status;
        // The report must answer the current spec, which may name more plugins than an earlier one.
        let proof = if leaving.keeps_plugins {
            proof_of_release(grant, status)
        } else {
            proof(grant, status)
        };
        let proof = proof.filter(|_| status.spec_hash == node_spec(state, node).hash())?;
        let change = NodeChange::Forget {
            proof,
            answer: Some((record.boot, grant)),
        };
        Some(Command::ChangeNode {
            node: node.clone(),
            change,
            reason: leaving.reason.clone(),
        })
    };
    state.nodes.iter().filter_map(done).collect()
}

/// What would keep the node's Kong from serving or restarting with its plugins once its agent is gone.
pub(crate) fn needs_agent(status: &NodeStatus) -> Option<Failure> {
    const CODES: [Code; 4] = [
        Code::PUT_BACK_DUE,
        Code::DRIFT_CONF,
        Code::DRIFT_FILES,
        Code::IN_USE_NOT_ENABLED,
    ];
    let drained = || {
        status.drained.then(|| {
            Failure::new(
                Code::DRAINING,
                "the node is not back in its load balancer yet",
            )
        })
    };
    status
        .conditions
        .iter()
        .find(|condition| CODES.contains(&condition.code))
        .cloned()
        .or_else(drained)
}

/// The proof that a node which keeps its plugins may be forgotten.
fn proof_of_release(grant: Grant, status: &NodeStatus) -> Option<String> {
    let is_free = status.observed_generation >= grant.index && needs_agent(status).is_none();
    is_free.then(|| "it keeps its plugins, and its agent no longer manages them".into())
}

/// The proof that the node may be forgotten, if its agent's answer to the grant to leave contains one.
fn proof(grant: Grant, status: &NodeStatus) -> Option<String> {
    if status.kong.state == KongState::Down {
        return Some("no Kong runs there; its files were left in place".into());
    }
    let empty = status.plugins.values().all(|p| {
        // Files that other people put there under that name are not kctl's.
        let theirs = p
            .failure
            .as_ref()
            .is_some_and(|f| f.code == Code::PLUGIN_NOT_OURS);
        p.grant == grant
            && p.staged.is_empty()
            && (theirs || (p.stage == Stage::Absent && p.loaded.is_none()))
    });
    empty.then(|| "nothing of kctl's is left there".into())
}
