//! Lets a change end only when Kong's workers serve its plugin configurations (invariant I25).
//!
//! Kong's workers take a while to use a configuration after it was written; see
//! [`super::propagation`].
//!
//! After the last step, the nodes that write the managed configurations of the plugin may compare
//! them with Kong once more (`Configs::finishing`). The operation waits for that, and records the
//! configurations that clients do not get.

use std::collections::BTreeMap;
use std::slice;

use kctl_protocol::codes::Code;
use kctl_protocol::configs::{ConfigReport, is_declarative_file_error};
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::Failure;
use kctl_state::state::command::Command;
use kctl_state::state::model::Group;
use kctl_state::state::operation::{Operation, OperationKind, StepKind};

use super::configs;
use super::data_planes::{self, WaitUntil};
use super::fleet::Liveness;
use super::propagation::check_group_propagation;
use super::round::{Decision, PlanningRound};
use super::traffic::node_traffic::NodeTraffic;
use super::waiting::WaitingOn;

/// How long an upgrade waits for the comparison. A data plane takes up to 10 seconds to connect
/// again after a reload.
const UPGRADE_DEADLINE_MS: u64 = 60_000;

/// Takes the place of a configuration's id if it is unknown which configurations are unserved.
const UNKNOWN_CONFIGS: &str = "";

/// Ends an operation whose steps are over, once its configurations are served or cannot be.
pub(super) fn decide_finish(round: &PlanningRound<'_>) -> Decision {
    let operation = round.operation;
    // The last step may have re-created configurations only moments ago.
    if let Some(last_step) = operation.steps.last()
        && last_step.kind == StepKind::Attach
        && let Some(written_at) = last_step.finished_at
        && let Some(waiting) = check_group_propagation(round, written_at)
    {
        return Decision::wait([waiting]);
    }
    let Some(group) = round.state.groups.get(&operation.group) else {
        return Decision::default();
    };

    let configs = &group.configs;
    let mut unserved = BTreeMap::new();
    if configs.finishing.contains_key(operation.plugin.as_str()) {
        let writers = configs::writers(round.state, &operation.group, configs);
        for node in writers.filter(|node| !operation.is_excused(node)) {
            let report = configs::report_of(round.state, round.fleet, configs, node);
            if let Some(obstacle) = find_obstacle(round, group, node, report) {
                if is_worth_waiting_for(round, &obstacle) {
                    let since = operation.last_progress_at();
                    let wait = WaitingOn::new(Some(node), obstacle.code, obstacle.message, since);
                    return Decision::wait([wait]);
                }
                // Give up on this node, and record why.
                unserved.insert(UNKNOWN_CONFIGS.to_owned(), obstacle);
            } else if let Some(report) = report {
                unserved.extend(find_refused_configs(round, report));
            }
        }
    }
    Decision::propose(Command::FinishOperation {
        operation: operation.id.clone(),
        phase: operation.final_phase(),
        unserved,
    })
}

/// Why the configurations that `node` writes may not be served yet.
fn find_obstacle(
    round: &PlanningRound<'_>,
    group: &Group,
    node: &NodeId,
    report: Option<&ConfigReport>,
) -> Option<Failure> {
    let PlanningRound {
        state, fleet, now, ..
    } = *round;

    // A node that has not reported to this leader yet may still be reachable.
    let is_liveness_known = fleet.liveness(node, now) != Liveness::Unknown;
    if is_liveness_known && !fleet.can_write_configs(node, now) {
        // An unreachable node matters only if it has its own declarative file: a database keeps the
        // entities without it. An ephemeral node may simply have ended.
        let is_needed = group.configs.in_files && !state.is_ephemeral(node);
        let message = format!(
            "{node} cannot write the configurations, because its agent or its Kong does not answer"
        );
        return is_needed.then(|| Failure::new(Code::ADMIN_API_UNREACHABLE, message));
    }

    let Some(report) = report.filter(|report| report.is_done()) else {
        let reported_wait = report.and_then(|report| report.waiting.clone());
        let message = format!("{node} has not finished with the configurations");
        return Some(reported_wait.unwrap_or(Failure::new(Code::IN_PROGRESS, message)));
    };

    find_lagging_data_plane(round, report).or_else(|| find_unpropagated_write(round, node, report))
}

/// Describes a data plane that got the operation's release, but lacks the configurations.
///
/// Other data planes do not count. They get the release from another operation, and may reject the
/// configurations until then.
fn find_lagging_data_plane(round: &PlanningRound<'_>, report: &ConfigReport) -> Option<Failure> {
    // `late` lists the data planes that lack the last write. `find_lagging` skips those that have
    // stopped serving. It returns only its first match, so pass them one at a time.
    let lagging_planes = report.late.iter().filter_map(|late| {
        data_planes::find_lagging(
            round.state,
            round.fleet,
            round.now,
            slice::from_ref(late),
            WaitUntil::Stopped,
        )
    });
    for plane in lagging_planes {
        if plane
            .node
            .is_some_and(|node| has_release(round.operation, node))
        {
            return Some(Failure::new(data_planes::BEHIND, plane.message));
        }
    }
    None
}

/// Whether the node took part in the operation, and neither failed nor was excused.
fn has_release(operation: &Operation, node: &NodeId) -> bool {
    operation.nodes().contains(node) && !operation.missed_nodes().contains(node)
}

/// Describes the wait for Kong's workers, if `node` has written configurations only moments ago.
fn find_unpropagated_write(
    round: &PlanningRound<'_>,
    node: &NodeId,
    report: &ConfigReport,
) -> Option<Failure> {
    // If the comparison finds that Kong's configurations differ from the stored ones, the node
    // writes those again. It reports that write as `healed`.
    let node_time = report.healed.as_ref()?.at;
    // Convert from the node's clock to the leader's. Traffic reports give the offset between them.
    let written_at = match NodeTraffic::of(round.fleet, node) {
        Some(traffic) => traffic.uncapped_leader_time(node_time),
        None => node_time,
    };
    check_group_propagation(round, written_at)
        .map(|waiting| Failure::new(waiting.reason, waiting.message))
}

/// Whether the obstacle may still go away by itself. The operation locks its plugin and can no
/// longer be aborted, so it waits neither for a person to fix a file, nor without a limit.
fn is_worth_waiting_for(round: &PlanningRound<'_>, obstacle: &Failure) -> bool {
    let operation = round.operation;
    let deadline_ms = if operation.kind == OperationKind::Upgrade {
        UPGRADE_DEADLINE_MS
    } else {
        operation.policy.node_deadline_ms
    };
    let since = operation.last_progress_at().max(round.fleet.leader_since);
    !is_declarative_file_error(&obstacle.code) && round.now.since(since) < deadline_ms
}

/// The configurations of the operation's plugin that Kong has rejected.
fn find_refused_configs(
    round: &PlanningRound<'_>,
    report: &ConfigReport,
) -> BTreeMap<String, Failure> {
    // Both maps are by id. `refused` has Kong's reasons, and `lacking` names the plugin of each
    // rejected configuration whose operation is finishing.
    let mut refused = report.refused.clone();
    refused.retain(|id, _| {
        report
            .lacking
            .get(id)
            .is_some_and(|plugin| plugin == round.operation.plugin.as_str())
    });
    refused
}
