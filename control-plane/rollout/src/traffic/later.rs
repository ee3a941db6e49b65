//! Finds harm to clients that shows after a change has passed its check on traffic. `kctl status`
//! reports it, and it makes an undo urgent.
//!
//! Crashes and growing memory count at any time. More 5xx and slower requests count only soon after
//! a change, that is a reload or a revision of configurations.
//!
//! This file judges whole nodes, and [`routes`] the routes of the recent changes. Only a
//! [`breakdown`] takes a change back.

pub mod breakdown;
mod causes;
pub mod routes;

use kctl_protocol::codes::Code;
use kctl_protocol::evidence::format_latency;
use kctl_protocol::intent::Effect;
use kctl_protocol::name::NodeId;
use kctl_protocol::plural;
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, History, MemoryGrowth};
use kctl_state::state::changes::effects::ChangePart;
use kctl_state::state::configs::ConfigRevision;
use kctl_state::state::model::{ClusterState, Group};

use super::node_traffic::NodeTraffic;
use super::ongoing::{find_served_at, list_configuring_groups};
use super::verdict::change::{NodeChangeTraffic, measure_baseline};
use super::verdict::finding::Harm;
use super::{onset, reverts, verdict};
use crate::fleet::Fleet;

/// For this long after a change, a node is compared with the time before it.
pub const AFTER_CHANGE_MS: u64 = 600_000;
/// Responses to clients that are older than this say nothing about the present.
const MAX_RESPONSE_AGE_MS: u64 = 30_000;
/// A crash is shown for this long, unless Kong reloads.
const MAX_CRASH_AGE_MS: u64 = 300_000;
const MIB: u64 = 1 << 20;

#[derive(Clone, Debug)]
pub struct LaterHarm {
    pub failure: Failure,
    /// The harm had begun by this time.
    pub began_at: Timestamp,
}

/// Finds what harms the node's clients now.
pub fn find_harm(
    state: &ClusterState,
    fleet: &Fleet,
    node: &NodeId,
    now: Timestamp,
) -> Vec<LaterHarm> {
    let Some(traffic) = NodeTraffic::of(fleet, node) else {
        return Vec::new();
    };
    let Some(group) = state
        .nodes
        .get(node)
        .and_then(|record| state.groups.get(&record.group))
    else {
        return Vec::new();
    };

    // The node serves the configurations of its own group, and those of its Kong control plane.
    let configuring_groups = list_configuring_groups(state, fleet, node);
    let revisions: Vec<_> = configuring_groups
        .iter()
        .flat_map(|(_, group)| group.configs.revisions.iter().rev())
        .collect();
    // What came before the latest reload or rollback says nothing about the present.
    let last_reload = traffic.history.reloads().next();
    let last_revert = find_last_revert(state, node, &revisions, traffic.report.config_delay_ms);
    let relevant_from = last_reload.max(last_revert).unwrap_or_default();

    let mut harms = Vec::from_iter(find_crashes(&traffic, relevant_from, now));
    if traffic.is_fresh(now) {
        if let Some(growth) = traffic.find_memory_growth(state) {
            harms.push(LaterHarm {
                failure: Failure::new(Code::MEMORY_GROWS, describe_growth(growth)),
                began_at: now,
            });
        }
        harms.extend(find_rises(
            state,
            group,
            &revisions,
            traffic.history,
            relevant_from,
            now,
        ));
    }
    harms
}

/// Finds when the group's latest rollback or undo of configurations took effect on a node whose
/// workers need `config_delay_ms` to get a configuration.
fn find_last_revert(
    state: &ClusterState,
    node: &NodeId,
    revisions: &[&ConfigRevision],
    config_delay_ms: u64,
) -> Option<Timestamp> {
    let configs_undone_at = revisions
        .iter()
        .filter(|revision| revision.is_undo())
        .filter_map(|revision| find_served_at(revision, config_delay_ms))
        .max();
    let rolled_back_at = reverts::list_rolled_back_runs(state, node)
        .map(|run| run.end)
        .max();
    rolled_back_at.max(configs_undone_at)
}

pub(super) fn describe_growth(growth: MemoryGrowth) -> String {
    format!(
        "the workers' memory keeps growing: from {} to {} MiB in {}",
        growth.from / MIB,
        growth.to / MIB,
        format_latency(growth.ms)
    )
}

fn find_crashes(
    traffic: &NodeTraffic<'_>,
    relevant_from: Timestamp,
    now: Timestamp,
) -> Option<LaterHarm> {
    let from = relevant_from.max(now.minus_ms(MAX_CRASH_AGE_MS));
    let counts = traffic.history.since(from);
    let crashes = counts.crashes;
    if crashes == 0 {
        return None;
    }
    let workers = plural::count(crashes, "worker");
    let how = &traffic.report.last_crash;
    let message =
        format!("{workers} of Kong crashed in the last minutes; the last one exited {how}");
    let no_baseline = Counts::default();
    Some(LaterHarm {
        failure: Failure::new(Code::WORKERS_CRASH, message),
        began_at: onset::find(traffic.history, Harm::Crashes, no_baseline, counts),
    })
}

/// Finds rises of 5xx and of latency that a change has clearly caused, at most one for each code.
fn find_rises(
    state: &ClusterState,
    group: &Group,
    revisions: &[&ConfigRevision],
    history: History<'_>,
    relevant_from: Timestamp,
    now: Timestamp,
) -> Vec<LaterHarm> {
    let changes = list_recent_changes(revisions, history, now);
    let last_change = changes.iter().copied().max().unwrap_or_default();
    let present_from = relevant_from
        .max(last_change)
        .max(now.minus_ms(MAX_RESPONSE_AGE_MS));

    // Compare the present traffic with the traffic before each change, not only the last: the
    // traffic before the last change may already show the harm of an earlier one.
    let mut rises: Vec<LaterHarm> = Vec::new();
    for changed_at in changes {
        let change = NodeChangeTraffic {
            node: history,
            at: changed_at,
            from: present_from,
            // Compare the node only with its own past, not with other nodes.
            peers: &[],
        };
        for finding in verdict::judge(change) {
            // Crashes and Lua errors are reported separately, and denials by route.
            let effect = finding.harm.effect();
            let is_shown = matches!(effect, Effect::ServerErrors | Effect::Slowness)
                && !is_intended(state, group, revisions, effect, now);
            let code = finding.harm.code();
            let is_first_of_its_code = rises.iter().all(|rise| rise.failure.code != code);
            if is_shown && finding.is_clear() && is_first_of_its_code {
                let baseline = measure_baseline(history, changed_at);
                rises.push(LaterHarm {
                    failure: Failure::new(code, finding.figures),
                    began_at: onset::find(
                        history,
                        finding.harm,
                        baseline,
                        history.since(present_from),
                    ),
                });
            }
        }
    }
    rises
}

/// Lists the times of recent reloads, then those of recent revisions, each newest first.
fn list_recent_changes(
    revisions: &[&ConfigRevision],
    history: History<'_>,
    now: Timestamp,
) -> Vec<Timestamp> {
    let reloads = history.reloads().take_while(|at| is_recent(*at, now));
    let revisions = revisions
        .iter()
        .map(|revision| revision.at)
        .filter(|at| is_recent(*at, now));
    reloads.chain(revisions).collect()
}

/// Whether a recent or running part of a change intends `effect`. An operation that only rehearses
/// does not count, because it changes nothing.
fn is_intended(
    state: &ClusterState,
    group: &Group,
    revisions: &[&ConfigRevision],
    effect: Effect,
    now: Timestamp,
) -> bool {
    let recent_revisions = revisions
        .iter()
        .filter(|revision| is_recent(revision.at, now));
    let recent_operations = group
        .history
        .values()
        .filter_map(|plugin_history| plugin_history.last())
        .filter(|entry| is_recent(entry.at, now))
        .map(|entry| &entry.operation);
    let running_operations = group.plugins.values().flat_map(|plugin| &plugin.operation);
    recent_operations
        .chain(running_operations)
        .filter_map(|id| state.operations.get(id))
        .filter(|operation| !operation.policy.rehearsal_only)
        .map(ChangePart::Release)
        .chain(recent_revisions.map(|revision| ChangePart::Configs(revision)))
        .any(|part| !part.intent().stops(effect))
}

fn is_recent(changed_at: Timestamp, now: Timestamp) -> bool {
    now.since(changed_at) < AFTER_CHANGE_MS
}
