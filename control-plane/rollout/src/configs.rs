//! Decides which node writes the plugin configurations of a group, and when Kong has them all.
//!
//! A new revision passes through three commands:
//!
//! 1. `AssignConfigApplier` chooses the *applier*, which writes under a lease. In a group with
//!    declarative files, every node writes its own file under the applier's grant.
//! 2. `ConcludeConfigs` records that Kong has the revision. The applier then gets a new grant, so
//!    an agent with the old one cannot overwrite later changes in Kong.
//! 3. `ConcludeWatch` records what the revision did to the traffic.
//!
//! A *grant* is the log position of such a decision. Only a report that quotes the present grant
//! counts, and a command names that grant as its `answer`. The [`Fleet`] has the agents' latest
//! reports.
//!
//! After the cluster was restored from a backup, agents report differences but do not write.

mod explain;

use kctl_protocol::codes::Code;
use kctl_protocol::configs::ConfigReport;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::time::Timestamp;
use kctl_state::state::command::Command;
use kctl_state::state::configs::{ConfigRevision, Configs, suspended_plugins};
use kctl_state::state::model::{ClusterState, Node};
use kctl_state::state::operation::TrafficCheck;

use super::RolloutPlan;
use super::applier::{self, Choice, CurrentApplier};
use super::data_planes::{self, WaitUntil};
use super::fleet::{self, Fleet, Liveness};
use super::traffic::revision::{self, Progress};

pub use self::explain::{explain_group_wait, explain_wait};

/// At most this many revisions of a group are judged at a time, because each adds to every report.
const MAX_JUDGED: usize = 32;

/// Plans the next commands for each group whose configurations need some.
pub(crate) fn extend_plan(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    plan: &mut RolloutPlan,
) {
    let commands = &mut plan.commands;
    for (group, record) in &state.groups {
        let configs = &record.configs;
        // The group has no revision that agents must write, or compare Kong with.
        if configs.current().is_none() {
            continue;
        }
        for node in writers(state, group, configs) {
            commands.extend(plan_heal_record(state, fleet, group, configs, node));
        }
        commands.extend(plan_writing(state, fleet, now, group, configs));
    }

    // Conclude the watches on traffic that are over, even that of an empty revision.
    for (group, record) in &state.groups {
        for watched in list_judged(&record.configs) {
            match revision::evaluate_watch(state, fleet, now, group, watched) {
                Some(Progress::Over(outcome)) => commands.push(Command::ConcludeWatch {
                    group: group.clone(),
                    revision: watched.number,
                    outcome,
                }),
                Some(Progress::Open(waiting)) => plan.revision_waits.push(waiting),
                None => {}
            }
        }
    }
}

/// The revisions whose watches go on. In a flood of changes, the newest wait for their turn.
pub(crate) fn list_judged(configs: &Configs) -> impl Iterator<Item = &ConfigRevision> {
    let mut checked = 0;
    configs.open_watches().filter(move |revision| {
        let is_checked = revision.check() != TrafficCheck::Off;
        checked += usize::from(is_checked);
        !is_checked || checked <= MAX_JUDGED
    })
}

/// Plans an audit record if the node has again restored configurations that others had changed.
fn plan_heal_record(
    state: &ClusterState,
    fleet: &Fleet,
    group: &GroupName,
    configs: &Configs,
    node: &NodeId,
) -> Option<Command> {
    let report = report_of(state, fleet, configs, node)?;
    let healed = report.healed.as_ref()?;
    if configs.is_heal_recorded(node, healed.at) {
        return None;
    }
    Some(Command::RecordHealed {
        group: group.clone(),
        node: node.clone(),
        answer: report.grant,
        healed: healed.clone(),
    })
}

/// Keeps an applier assigned, and concludes the revision that it writes.
fn plan_writing(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    configs: &Configs,
) -> Option<Command> {
    let current = configs.applier_node().map(|node| CurrentApplier {
        node,
        may_be_writing: is_out_of_touch(state, fleet, now, node),
    });
    // A node is staying unless it is being decommissioned, or is ephemeral and has gone silent.
    // While it has a `hold`, its agent changes nothing.
    let candidates = state
        .staying_nodes_of(group)
        .filter(|(_, node)| node.hold.is_none());
    let can_write = |node: &NodeId| state.is_staying(node) && fleet.can_write_configs(node, now);

    match applier::choose(fleet, now, current, candidates, can_write) {
        Choice::Keep => plan_conclusion(state, fleet, now, group, configs),
        Choice::AwaitLease(_) => None,
        Choice::Among(successors) => {
            let node = *successors.first()?;
            Some(Command::AssignConfigApplier {
                group: group.clone(),
                node: node.clone(),
                replaces: configs.applier_grant(),
            })
        }
    }
}

/// Whether the leader cannot know what the node does. It may then write until its lease expires.
fn is_out_of_touch(state: &ClusterState, fleet: &Fleet, now: Timestamp, node: &NodeId) -> bool {
    // The state marks an ephemeral node that has gone silent. The mark counts even if the node is
    // live again, because it may have renewed its lease just as the mark was set.
    let is_marked_silent = state.nodes.get(node).and_then(Node::silent_since).is_some();
    is_marked_silent || fleet.liveness(node, now) != Liveness::Live
}

/// Concludes the newest revision once every writer has finished, and its data planes have followed.
fn plan_conclusion(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    configs: &Configs,
) -> Option<Command> {
    if configs.newest()?.applied.is_some() {
        return None;
    }

    // Agents skip the configurations of suspended plugins, such as one that is being removed. A
    // report lists them in `except`, and is outdated if that set has changed since.
    let suspended = suspended_plugins(state, state.groups.get(group)?);
    let mut reports = Vec::new();
    for node in writers(state, group, configs) {
        let report = report_of(state, fleet, configs, node)?;
        let is_outdated = report.except != suspended;
        if !report.is_done() || is_outdated {
            return None;
        }
        // `late` has the data planes that lack the revision. Wait for those that still serve.
        let until = WaitUntil::Stopped;
        if data_planes::find_lagging(state, fleet, now, &report.late, until).is_some() {
            return None;
        }
        reports.push(report);
    }

    Some(Command::ConcludeConfigs {
        group: group.clone(),
        // All reports quote the same grant, because `report_of` accepts no other.
        answer: reports.first()?.grant,
        // The configurations that Kong has rejected. They do not hold up the revision.
        refused: reports
            .iter()
            .flat_map(|report| report.refused.clone())
            .collect(),
        except: suspended,
    })
}

/// The nodes that write the configurations: the applier, or all nodes with a declarative file of
/// their own.
pub(super) fn writers<'a>(
    state: &'a ClusterState,
    group: &'a GroupName,
    configs: &'a Configs,
) -> impl Iterator<Item = &'a NodeId> {
    let applier = configs.applier_node();
    state
        .staying_nodes_of(group)
        .map(|(node, _)| node)
        .filter(move |node| configs.in_files || Some(*node) == applier)
}

/// The applier's report, if it answers the present grant.
pub fn applier_report<'a>(
    state: &ClusterState,
    fleet: &'a Fleet,
    configs: &Configs,
) -> Option<&'a ConfigReport> {
    report_of(state, fleet, configs, configs.applier_node()?)
}

/// What the group's writers have found in their last comparisons.
pub fn list_reports<'a>(
    state: &'a ClusterState,
    fleet: &'a Fleet,
    group: &'a GroupName,
    configs: &'a Configs,
) -> impl Iterator<Item = &'a ConfigReport> {
    writers(state, group, configs).filter_map(|node| report_of(state, fleet, configs, node))
}

/// The node's report, if it answers the applier's present grant.
pub(super) fn report_of<'a>(
    state: &ClusterState,
    fleet: &'a Fleet,
    configs: &Configs,
    node: &NodeId,
) -> Option<&'a ConfigReport> {
    let grant = configs.applier_grant()?;
    let report = fleet::current_report(state.nodes.get(node), fleet.reports.get(node))?;
    report
        .status
        .configs
        .as_ref()
        .filter(|report| report.grant == grant)
}

/// Whether a node has not compared the configurations yet, or is writing differences.
pub fn is_comparing(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    configs: &Configs,
) -> bool {
    if configs.current().is_none() || state.is_group_held(group) {
        return false;
    }

    let mut active_writers = writers(state, group, configs)
        .filter(|node| fleet.can_write_configs(node, now) && !state.is_held(node));
    active_writers.any(|node| match report_of(state, fleet, configs, node) {
        Some(report) => is_making_progress(report),
        // The node has not answered the present grant yet.
        None => true,
    })
}

/// Whether the agent has work left that it will do without help.
fn is_making_progress(report: &ConfigReport) -> bool {
    match &report.waiting {
        // Only a missing lease needs no help: a new agent gets one with its first heartbeat.
        Some(obstacle) => obstacle.code == Code::LEASE_LOST,
        None => report.pending > 0,
    }
}
