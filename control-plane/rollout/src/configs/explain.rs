//! Tells users what the newest revision of a group's plugin configurations waits for.
//!
//! One node, the *applier*, writes the revision to Kong's database. In a group with declarative
//! files (`in_files`), every node is a *writer*. Afterwards the leader *watches* the traffic.

use kctl_protocol::codes::Code;
use kctl_protocol::configs::ConfigReport;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::time::Timestamp;
use kctl_state::state::configs::Configs;
use kctl_state::state::model::ClusterState;

use super::{report_of, writers};
use crate::data_planes::{self, WaitUntil};
use crate::fleet::Fleet;
use crate::traffic::revision::{self, Progress};
use crate::waiting::WaitingOn;

/// Why the newest revision is not in Kong yet, or why its watch goes on.
pub fn explain_wait(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    configs: &Configs,
) -> Option<WaitingOn> {
    let newest = configs.newest()?;
    if let Some(Progress::Open(waiting)) =
        revision::evaluate_watch(state, fleet, now, group, newest)
    {
        return Some(waiting);
    }
    if newest.applied.is_some() {
        return None;
    }

    // Holds come first: they block the write whatever the nodes report.
    let delay = if let Some(hold) = find_hold(state, group, configs) {
        hold
    } else if let Some((applier, _)) = &configs.applier
        && fleet.can_write_configs(applier, now)
    {
        let writer = find_unfinished_writer(state, fleet, group, configs).unwrap_or(applier);
        explain_writer(state, fleet, now, configs, writer)
    } else {
        explain_missing_applier(state, fleet, now, group)
    };
    Some(WaitingOn {
        node: delay.node,
        reason: delay.reason,
        message: delay.message,
        since: newest.at,
    })
}

/// Why a revision is not in Kong yet.
struct Delay {
    node: Option<NodeId>,
    reason: Code,
    message: String,
}

impl Delay {
    fn new(node: Option<&NodeId>, reason: Code, message: String) -> Self {
        Self {
            node: node.cloned(),
            reason,
            message,
        }
    }
}

/// Finds a *hold*, a person's order not to change the group or a node. A node's hold is reported
/// only with declarative files, where no other node can write in its place.
fn find_hold(state: &ClusterState, group: &GroupName, configs: &Configs) -> Option<Delay> {
    if state.is_group_held(group) {
        let message = format!("group {group} is held; to continue: kctl group unhold {group}");
        return Some(Delay::new(None, Code::GROUP_HELD, message));
    }
    if !configs.in_files {
        return None;
    }
    let (node, _) = state
        .staying_nodes_of(group)
        .find(|(_, node)| node.hold.is_some())?;
    let message = format!("node {node} is held; to continue: kctl node unhold {node}");
    Some(Delay::new(Some(node), Code::NODE_HELD, message))
}

/// Says whether another node can take over.
fn explain_missing_applier(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
) -> Delay {
    let mut nodes = state.staying_nodes_of(group);
    if nodes.any(|(node, _)| fleet.can_write_configs(node, now)) {
        let message = "a node is about to write the configurations".to_owned();
        return Delay::new(None, Code::IN_PROGRESS, message);
    }
    let message = format!("no node of group {group} with a running Admin API can be reached");
    Delay::new(None, Code::ADMIN_API_UNREACHABLE, message)
}

fn find_unfinished_writer<'a>(
    state: &'a ClusterState,
    fleet: &Fleet,
    group: &'a GroupName,
    configs: &'a Configs,
) -> Option<&'a NodeId> {
    writers(state, group, configs)
        .find(|node| !report_of(state, fleet, configs, node).is_some_and(ConfigReport::is_done))
}

fn explain_writer(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    configs: &Configs,
    node: &NodeId,
) -> Delay {
    let report = report_of(state, fleet, configs, node);
    // A writer that has finished still waits for the running data planes that lack the revision.
    if let Some(report) = report
        && report.is_done()
        && let Some(plane) =
            data_planes::find_lagging(state, fleet, now, &report.late, WaitUntil::Stopped)
    {
        return Delay::new(plane.node, data_planes::BEHIND, plane.message);
    }
    if let Some(obstacle) = report.and_then(|report| report.waiting.as_ref()) {
        return Delay::new(Some(node), obstacle.code.clone(), obstacle.message.clone());
    }
    Delay::new(
        Some(node),
        Code::IN_PROGRESS,
        describe_writing(node, report),
    )
}

/// Describes the progress of a node that is writing without any obstacle.
fn describe_writing(node: &NodeId, report: Option<&ConfigReport>) -> String {
    // The number of pending configurations is known only after the first scan.
    let pending = report
        .filter(|report| report.scans > 0)
        .map(|report| report.pending);
    match pending {
        None => format!("{node} compares the configurations"),
        Some(0) => format!("{node} checks the result"),
        Some(left) => format!("{node} is writing configurations; {left} left"),
    }
}
