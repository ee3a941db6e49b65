//! Tells users what a revision of a group's plugin configurations waits for.
//!
//! One node, the `applier`, writes the revision to Kong's database. In a group with declarative
//! files (`in_files`), every node writes its own. Afterwards the leader watches the traffic.

use kctl_protocol::codes::Code;
use kctl_protocol::configs::ConfigReport;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::time::Timestamp;
use kctl_state::state::changes::progress;
use kctl_state::state::configs::{ConfigRevision, Configs};
use kctl_state::state::model::ClusterState;

use super::{report_of, writers};
use crate::data_planes::{self, WaitUntil};
use crate::fleet::Fleet;
use crate::traffic::revision::{self, Progress};
use crate::waiting::WaitingOn;

/// After this time, the status lists a revision that is still being written.
const USUAL_WRITING_MS: u64 = 120_000;

/// Why the newest revision is not in Kong yet, or else why the oldest watch goes on.
pub fn explain_group_wait(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    configs: &Configs,
) -> Option<WaitingOn> {
    explain_writing(state, fleet, now, group, configs)
        .or_else(|| explain_watch(state, fleet, now, group, configs.open_watches().next()?))
}

/// Why the revision is not in Kong yet, or why its watch or its undo goes on.
pub fn explain_wait(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    name: &GroupName,
    revision: &ConfigRevision,
) -> Option<WaitingOn> {
    let group = state.groups.get(name)?;
    let configs = &group.configs;
    let mut awaited = revision;
    if let Some(change) = group.change_of_revision(revision.number)
        && progress::is_going_back(state, group, change)
    {
        if let Some((obstacle, since)) = fleet.find_obstacle(name, change) {
            let message = format!("the way back waits: {}", obstacle.message);
            return Some(WaitingOn::new(None, obstacle.code.clone(), message, since));
        }
        awaited = configs.revision(change.revisions().max()?)?;
    }
    match progress::find_written(configs, awaited.number) {
        None => explain_writing(state, fleet, now, name, configs),
        Some(_) => explain_watch(state, fleet, now, name, awaited),
    }
}

fn explain_watch(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    revision: &ConfigRevision,
) -> Option<WaitingOn> {
    match revision::evaluate_watch(state, fleet, now, group, revision)? {
        Progress::Open(waiting) => Some(waiting),
        Progress::Over(_) => None,
    }
}

/// Why Kong lacks the newest revision, which includes the earlier ones.
fn explain_writing(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    configs: &Configs,
) -> Option<WaitingOn> {
    let newest = configs.newest().filter(|newest| newest.applied.is_none())?;

    // Holds come first: they block the write whatever the nodes report.
    let since = newest.at;
    if state.is_group_held(group) {
        let message = format!("group {group} is held; to continue: kctl group unhold {group}");
        return Some(WaitingOn::new(None, Code::GROUP_HELD, message, since));
    }
    // With a database, another node can write in place of a held one.
    let nodes = || state.staying_nodes_of(group).map(|(node, _)| node);
    if configs.in_files
        && let Some(node) = nodes().find(|node| state.is_held(node))
    {
        let message = format!("node {node} is held; to continue: kctl node unhold {node}");
        return Some(WaitingOn::new(Some(node), Code::NODE_HELD, message, since));
    }

    if let Some(applier) = configs.applier_node()
        && fleet.can_write_configs(applier, now)
    {
        let unfinished = writers(state, group, configs).find(|node| {
            !report_of(state, fleet, configs, node).is_some_and(ConfigReport::is_done)
        });
        let writer = unfinished.unwrap_or(applier);
        return Some(explain_writer(state, fleet, now, configs, writer, since));
    }
    if nodes().any(|node| fleet.can_write_configs(node, now)) {
        let message = "a node is about to write the configurations";
        return Some(WaitingOn::new(None, Code::IN_PROGRESS, message, since));
    }
    if let Some(node) = nodes().find(|node| fleet.is_reconnecting(node, now)) {
        return Some(WaitingOn::reconnecting(node, since));
    }
    let message = format!("no node of group {group} with a running Admin API can be reached");
    Some(WaitingOn::new(
        None,
        Code::ADMIN_API_UNREACHABLE,
        message,
        since,
    ))
}

fn explain_writer(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    configs: &Configs,
    node: &NodeId,
    since: Timestamp,
) -> WaitingOn {
    let report = report_of(state, fleet, configs, node);
    // A writer that has finished still waits for the running data planes that lack the revision.
    if let Some(report) = report
        && report.is_done()
        && let Some(plane) =
            data_planes::find_lagging(state, fleet, now, &report.late, WaitUntil::Stopped)
    {
        return WaitingOn::new(plane.node, data_planes::BEHIND, plane.message, since);
    }
    if let Some(obstacle) = report.and_then(|report| report.waiting.as_ref()) {
        return WaitingOn::new(Some(node), obstacle.code.clone(), &obstacle.message, since);
    }
    // Newer revisions do not restart the clock, because Kong lacks the older ones too.
    let unwritten = configs
        .revisions
        .iter()
        .rev()
        .take_while(|one| one.applied.is_none());
    let since = unwritten.last().map_or(since, |oldest| oldest.at);
    let reason = if now.since(since) > USUAL_WRITING_MS {
        Code::NODE_DEADLINE
    } else {
        Code::IN_PROGRESS
    };
    WaitingOn::new(Some(node), reason, describe_writing(node, report), since)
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
