//! Plans the step `Detach` of a removal, which deletes the plugin's configurations (`entities`).
//!
//! 1. One node, the *applier*, scans Kong and saves the entities that it finds.
//! 2. The leader records their ids in the log, which allows the applier to delete them.
//! 3. The step ends after two complete scans that find nothing, and a look at the traffic.
//!
//! With `--step`, the user approves each step. The operation then pauses just before this step
//! ends, not after it: the pause may last days, and only a fresh scan may end the step.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::plural;
use kctl_protocol::spec::{EntityReport, Failure};
use kctl_protocol::time::Timestamp;
use kctl_state::state::command::Command;
use kctl_state::state::operation::Operation;

use super::{
    check_data_planes, find_current_scan, find_operation_ahead, has_only_data_planes,
    wait_for_recreated_entities,
};
use crate::data_planes::WaitUntil;
use crate::round::{Decision, PlanningRound};
use crate::waiting::WaitingOn;
use crate::{propagation, traffic};

/// How often the leader records more entities after the first time. Beyond that it only waits,
/// because another tool seems to keep re-creating them.
const MAX_RERECORDED: u32 = 9;

/// The detach step: records the entities that a scan found, has them deleted, and ends once scans
/// find none.
pub(crate) fn decide_step(round: &PlanningRound<'_>) -> Decision {
    let operation = round.operation;

    // A group of data planes has no entities to delete, and no Admin API for an applier.
    if has_only_data_planes(round) {
        return end_step(round, explain_skipped_scan(operation).into());
    }

    // `assignment.rs` chooses the applier. Without one, there is nothing to plan.
    let Some(applier) = operation.applier_node() else {
        return Decision::default();
    };
    // Wait for a scan for the applier's current task. An older scan may have missed entities.
    let Some(scan) = find_current_scan(round) else {
        return wait_for_scan(round, applier);
    };
    if let Some(obstacle) = &scan.waiting {
        return wait_for_obstacle(round, applier, obstacle);
    }

    // The applier's scan covers only its own Kong.
    // Data planes and other nodes' declarative files may still have the plugin. Even a stopped data
    // plane counts until it is gone from the cluster, because it would start with the plugin.
    if let Some(waiting) = check_data_planes(round, scan, WaitUntil::Gone) {
        return Decision::wait([waiting]);
    }
    let with_plugin_in_file = find_nodes_with_plugin_in_file(round, applier);
    if !with_plugin_in_file.is_empty() {
        return Decision::wait(with_plugin_in_file.into_iter().map(|node| {
            let message = describe_file_entry(round, node);
            round.waiting_on(node, Code::DECLARED_IN_FILE, message)
        }));
    }

    let unrecorded = find_unrecorded_entities(round.operation, scan);
    if !unrecorded.is_empty() {
        return decide_recording(round, applier, scan, unrecorded);
    }

    // All entities found are recorded. Wait until consecutive scans find none.
    let report = round.current_report(applier);
    match report.and_then(|report| report.empty_since.get(&operation.id)) {
        Some(empty_since) => decide_end(round, *empty_since),
        None => {
            let configurations = plural::count(scan.entities.len(), "plugin configuration");
            let message = format!("{applier} is deleting {configurations}");
            round.wait_for(applier, Code::IN_PROGRESS, message)
        }
    }
}

fn explain_skipped_scan(operation: &Operation) -> &'static str {
    if operation.policy.configs_gone {
        "the caller confirmed that the control plane has no configurations of the plugin"
    } else {
        "these data planes take their configuration from another group, \
         which no longer has the plugin"
    }
}

fn wait_for_scan(round: &PlanningRound<'_>, applier: &NodeId) -> Decision {
    let message = match find_operation_ahead(round) {
        Some(ahead) => {
            let status = round.state.label(ahead).suggest("status");
            format!("{applier} first works for {}: {status}", ahead.plugin)
        }
        None => format!("{applier} is scanning Kong's plugin configurations"),
    };
    round.wait_for(applier, Code::IN_PROGRESS, message)
}

fn wait_for_obstacle(round: &PlanningRound<'_>, applier: &NodeId, obstacle: &Failure) -> Decision {
    // kctl deletes its own entries from a declarative file, unless the node is on hold.
    let is_in_managed_file = obstacle.code == Code::DECLARED_IN_FILE
        && round.state.has_configs_in_files(&round.operation.group);
    if is_in_managed_file && round.state.is_held(applier) {
        let message = format!("node {applier} is held; to continue: kctl node unhold {applier}");
        return round.wait_for(applier, Code::NODE_HELD, message);
    }
    round.wait_for(applier, obstacle.code.clone(), obstacle.message.clone())
}

/// Finds the nodes besides the applier whose declarative configuration still has the plugin. Nodes
/// that are leaving the cluster or have probably gone do not count.
fn find_nodes_with_plugin_in_file<'a>(
    round: &PlanningRound<'a>,
    applier: &NodeId,
) -> Vec<&'a NodeId> {
    let plugin = round.operation.plugin.as_str();
    round
        .state
        .staying_nodes_of(&round.operation.group)
        // Skip nodes with a database. For the others, only the report tells where their
        // configuration comes from.
        .filter(|(node, record)| record.facts.datastore.is_empty() && *node != applier)
        .map(|(node, _)| node)
        .filter(|node| {
            let kong = round.current_report(node).map(|report| &report.status.kong);
            kong.is_some_and(|kong| {
                kong.config_home().is_declarative() && kong.in_use.contains(plugin)
            })
        })
        .collect()
}

fn describe_file_entry(round: &PlanningRound<'_>, node: &NodeId) -> String {
    let plugin = round.operation.plugin.as_str();
    let usual_advice = if round.state.has_configs_in_files(&round.operation.group) {
        "kctl deletes its own entries there, and waits for you to remove any other"
    } else {
        "remove it there; kctl then continues"
    };
    // If the configuration is posted from Kubernetes, the agent names the objects to delete there.
    let advice = round
        .current_report(node)
        .and_then(|report| report.status.kong.posted.as_ref()?.advice.get(plugin))
        .map_or(usual_advice, String::as_str);
    format!("the declarative configuration of {node} still has {plugin}: {advice}")
}

/// Finds the scanned entities that the log lacks, as a map from id to a place such as
/// `route route=R`.
fn find_unrecorded_entities(
    operation: &Operation,
    scan: &EntityReport,
) -> BTreeMap<String, String> {
    scan.entities
        .iter()
        .filter(|entity| !operation.entities.contains_key(&entity.id))
        .map(|entity| {
            let place = format!("{} {}", entity.scope, entity.target);
            (entity.id.clone(), place.trim().to_owned())
        })
        .collect()
}

/// Records entities once the applier has saved them. It deletes only recorded ones, so a rollback
/// always has their copies.
fn decide_recording(
    round: &PlanningRound<'_>,
    applier: &NodeId,
    scan: &EntityReport,
    unrecorded: BTreeMap<String, String>,
) -> Decision {
    let operation = round.operation;
    if operation.rerecorded >= MAX_RERECORDED {
        return wait_for_recreated_entities(round, unrecorded.len());
    }
    let Some(saved) = scan.saved else {
        let found = plural::count(unrecorded.len(), "plugin configuration");
        let message = format!("{applier} is saving {found} before it deletes any");
        return round.wait_for(applier, Code::IN_PROGRESS, message);
    };
    Decision::propose(Command::RecordEntities {
        operation: operation.id.clone(),
        step: operation.cursor,
        entities: unrecorded,
        saved: Some(saved),
    })
}

/// Ends the step, or pauses before that. Scans have found no entity since `empty_since`.
fn decide_end(round: &PlanningRound<'_>, empty_since: Timestamp) -> Decision {
    let operation = round.operation;

    // The next step reloads Kong. Its new workers must not find the entities in a read replica.
    if let Some(waiting) = check_read_replicas(round, empty_since) {
        return Decision::wait([waiting]);
    }

    // Watch how the traffic fares without the configurations.
    if let Some(waiting) = traffic::removal::check_watch_after_detach(round, empty_since) {
        return Decision::wait([waiting]);
    }

    // Ask for approval last, so that the operation pauses only when detaching is complete.
    if let Some(cause) = operation.required_approval(operation.cursor) {
        // A pause postpones the next step's reload, so wait until the running workers have noticed
        // the deletion.
        if !operation.entities.is_empty()
            && let Some(waiting) = propagation::check_group_propagation(round, empty_since)
        {
            return Decision::wait([waiting]);
        }
        return Decision::propose(round.pause_command(cause, None));
    }
    end_step(round, summarize_deletion(round))
}

fn summarize_deletion(round: &PlanningRound<'_>) -> String {
    let operation = round.operation;
    // Entries of declarative files are not recorded, so their number is unknown here.
    let deleted = match operation.entities.len() {
        0 if round.state.has_configs_in_files(&operation.group) => {
            "taken out of the declarative files".to_owned()
        }
        count => format!("{count} deleted"),
    };
    format!("{deleted}, 0 references left (checked twice)")
}

fn end_step(round: &PlanningRound<'_>, summary: String) -> Decision {
    let traffic_summary = None;
    let required_scan = None;
    Decision::propose(round.advance_command(summary, traffic_summary, required_scan))
}

/// Returns the wait while workers may still load deleted entities from a read replica of Kong's
/// database. Each node reports its replica's longest lag as `propagation_ms`, or 0 if it has none.
fn check_read_replicas(round: &PlanningRound<'_>, empty_since: Timestamp) -> Option<WaitingOn> {
    let nodes = round.state.nodes_of(&round.operation.group);
    let lags_ms = nodes.map(|(_, record)| record.facts.propagation_ms);
    let lag_ms = lags_ms.max().unwrap_or(0);
    let has_deleted_nothing = round.operation.entities.is_empty();
    if has_deleted_nothing || round.now.since(empty_since) >= lag_ms {
        return None;
    }
    let seconds = lag_ms.div_ceil(1000);
    let message =
        format!("up to {seconds} s until no worker uses the deleted configurations any more");
    Some(WaitingOn::new(
        None,
        Code::PROPAGATION,
        message,
        empty_since,
    ))
}
