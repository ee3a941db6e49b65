//! Decides which node writes the plugin configurations of a group, and when Kong has them all.
//!
//! The node writes under the lease that appliers use. When a revision is applied, the node gets a new grant. An
//! agent with the old grant then cannot overwrite later changes in Kong. After a restore, agents only compare.

use kctl_shared::codes::Code;
use kctl_shared::configs::{ConfigReport, HealReport};
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::time::Timestamp;

use super::applier::{self, Choice};
use super::data_planes::{self, WaitUntil};
use super::fleet::{Fleet, Liveness};
use super::traffic::revision::{self, Progress};
use super::{WaitingOn, node_lookup};
use crate::state::command::Command;
use crate::state::configs::{Configs, suspended};
use crate::state::model::{ClusterState, Group, Node};

/// The next command for each group whose configurations need one.
pub(crate) fn plan(state: &ClusterState, fleet: &Fleet, now: Timestamp) -> Vec<Command> {
    let groups = state
        .groups
        .iter()
        .filter(|(_, record)| record.configs.current().is_some());
    let next = |(group, record): (&GroupName, &Group)| {
        healed(state, fleet, group, &record.configs)
            .chain(next(state, fleet, now, group, &record.configs))
            .collect::<Vec<_>>()
    };
    let watched = state.groups.iter().filter_map(|(group, record)| {
        let newest = record.configs.newest()?;
        let Progress::Over(outcome) = revision::watch(state, fleet, now, group, newest)? else {
            return None;
        };
        Some(Command::ConcludeWatch {
            group: group.clone(),
            revision: newest.number,
            outcome,
        })
    });
    groups.flat_map(next).chain(watched).collect()
}

/// Records for the audit log what nodes have restored since its last record.
fn healed<'a>(
    state: &'a ClusterState,
    fleet: &'a Fleet,
    group: &'a GroupName,
    configs: &'a Configs,
) -> impl Iterator<Item = Command> {
    workers(state, group, configs).filter_map(move |node| {
        let report = report_of(state, fleet, configs, node)?;
        let is_new = |healed: &&HealReport| {
            configs
                .healed
                .get(node)
                .is_none_or(|known| *known < healed.at)
        };
        let healed = report.healed.as_ref().filter(is_new)?.clone();
        Some(Command::RecordHealed {
            group: group.clone(),
            node: node.clone(),
            answer: report.grant,
            healed,
        })
    })
}

fn next(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    configs: &Configs,
) -> Option<Command> {
    let able = |node: &NodeId| state.stays(node) && fleet.configures(node, now);
    // An ephemeral node may be back, with a new lease, just when it is taken for silent.
    let is_silent = |node: &NodeId| state.nodes.get(node).and_then(Node::silent_since).is_some();
    // The former applier may write until its lease has expired. One that reports that its Kong is down cannot write.
    let is_heard = |node: &NodeId| fleet.liveness(node, now) == Liveness::Live && !is_silent(node);
    let current = configs
        .applier
        .as_ref()
        .map(|(node, _)| (node, is_heard(node)));
    let candidates = state
        .staying_in(group)
        .filter(|(_, node)| node.hold.is_none());

    match applier::choose(fleet, now, current, candidates, able) {
        Choice::Keep => {
            configs.newest().filter(|r| r.applied.is_none())?;
            let reports =
                workers(state, group, configs).map(|node| report_of(state, fleet, configs, node));
            let except = suspended(state, state.groups.get(group)?);
            let is_answer = |r: &&ConfigReport| {
                r.is_done()
                    && r.except == except
                    && data_planes::behind(state, fleet, now, &r.late, WaitUntil::Stopped).is_none()
            };
            let reports: Vec<&ConfigReport> = reports
                .map(|r| r.filter(is_answer))
                .collect::<Option<_>>()?;
            let refused = reports.iter().flat_map(|r| r.refused.clone()).collect();
            let answer = reports.first()?.grant;
            Some(Command::ConcludeConfigs {
                group: group.clone(),
                answer,
                refused,
                except,
            })
        }
        Choice::AwaitLease(_) => None,
        Choice::Among(able) => {
            let node = *able.first()?;
            let replaces = configs.applier.as_ref().map(|(_, grant)| *grant);
            Some(Command::AssignConfigApplier {
                group: group.clone(),
                node: node.clone(),
                replaces,
            })
        }
    }
}

/// The nodes that write the configurations: the applier, or all nodes with a declarative file of their own.
pub(super) fn workers<'a>(
    state: &'a ClusterState,
    group: &'a GroupName,
    configs: &'a Configs,
) -> impl Iterator<Item = &'a NodeId> {
    let applier = configs.applier.as_ref().map(|(node, _)| node);
    state
        .staying_in(group)
        .map(|(node, _)| node)
        .filter(move |node| configs.in_files || Some(*node) == applier)
}

/// The applier's report, if it answers the present grant.
pub fn report<'a>(
    state: &ClusterState,
    fleet: &'a Fleet,
    configs: &Configs,
) -> Option<&'a ConfigReport> {
    report_of(state, fleet, configs, &configs.applier.as_ref()?.0)
}

pub(super) fn report_of<'a>(
    state: &ClusterState,
    fleet: &'a Fleet,
    configs: &Configs,
    node: &NodeId,
) -> Option<&'a ConfigReport> {
    let (_, grant) = configs.applier.as_ref()?;
    let report = node_lookup::present(state.nodes.get(node), fleet.reports.get(node))?;
    report.status.configs.as_ref().filter(|r| r.grant == *grant)
}

/// Whether a node has not compared the configurations yet, or is writing differences.
pub fn is_comparing(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    configs: &Configs,
) -> bool {
    let is_group_held = state
        .groups
        .get(group)
        .is_some_and(|group| group.hold.is_some());
    if configs.current().is_none() || is_group_held {
        return false;
    }
    let mut able = workers(state, group, configs)
        .filter(|node| fleet.configures(node, now) && !state.is_held(node));
    able.any(|node| {
        report_of(state, fleet, configs, node).is_none_or(|report| match &report.waiting {
            // An agent that has just started gets its lease with the first heartbeat.
            Some(why) => why.code == Code::LEASE_LOST,
            None => report.pending > 0,
        })
    })
}

/// Why the newest revision is not in Kong yet, or why its watch goes on.
pub fn waiting(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    configs: &Configs,
) -> Option<WaitingOn> {
    if let Some(Progress::Open(waiting)) =
        revision::watch(state, fleet, now, group, configs.newest()?)
    {
        return Some(waiting);
    }
    let newest = configs.newest().filter(|r| r.applied.is_none())?;
    let waiting = |node: Option<&NodeId>, reason: Code, message: String| WaitingOn {
        node: node.cloned(),
        reason,
        message,
        since: newest.at,
    };

    // Holds come first: they block the write whatever the nodes report.
    if state.groups.get(group).is_some_and(|g| g.hold.is_some()) {
        let message = format!("group {group} is held; to continue: kctl group unhold {group}");
        return Some(waiting(None, Code::GROUP_HELD, message));
    }
    let is_held = |(_, node): &(&NodeId, &Node)| configs.in_files && node.hold.is_some();
    if let Some((node, _)) = state.staying_in(group).find(is_held) {
        let message = format!("node {node} is held; to continue: kctl node unhold {node}");
        return Some(waiting(Some(node), Code::NODE_HELD, message));
    }

    let Some((node, _)) = configs
        .applier
        .as_ref()
        .filter(|(node, _)| fleet.configures(node, now))
    else {
        if state
            .staying_in(group)
            .any(|(node, _)| fleet.configures(node, now))
        {
            let message = "a node is about to write the configurations".to_owned();
            return Some(waiting(None, Code::IN_PROGRESS, message));
        }
        let message = format!("no node of group {group} with a running Admin API can be reached");
        return Some(waiting(None, Code::ADMIN_API_UNREACHABLE, message));
    };

    // Report on a node that has not finished, or on the applier if all have.
    let open =
        |node: &&NodeId| !report_of(state, fleet, configs, node).is_some_and(ConfigReport::is_done);
    let node = workers(state, group, configs).find(open).unwrap_or(node);
    let report = report_of(state, fleet, configs, node);
    let late =
        report.and_then(|r| data_planes::behind(state, fleet, now, &r.late, WaitUntil::Stopped));
    if let Some(late) = late.filter(|_| report.is_some_and(ConfigReport::is_done)) {
        return Some(waiting(late.node, data_planes::BEHIND, late.message));
    }
    if let Some(why) = report.and_then(|r| r.waiting.as_ref()) {
        return Some(waiting(Some(node), why.code.clone(), why.message.clone()));
    }
    let message = match report.filter(|r| r.scans > 0).map(|r| r.pending) {
        None => format!("{node} compares the configurations"),
        Some(0) => format!("{node} checks the result"),
        Some(left) => format!("{node} is writing configurations; {left} left"),
    };
    Some(waiting(Some(node), Code::IN_PROGRESS, message))
}
