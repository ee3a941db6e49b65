//! Starts and ends operations.
//!
//! [`start`] validates an operation, fits its steps to the group's present nodes, and locks its
//! plugin. [`ending`] records the result. Everything in between is in [`super::progress`].
//!
//! Steps leave out nodes that are being decommissioned, and containers that have stopped reporting.
//! A *spec* is the desired state of a node.

mod ending;
mod validation;

use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Grant;

use super::churn::Churn;
use super::command::{Event, LogStamp, Rejection};
use super::model::{ClusterState, Plugin, RequestRecord};
use super::operation::{Operation, Phase};
use super::rejections::id_reused;
use super::{grouping, interning, maintenance, step_nodes};

pub(super) use ending::{end, finish, forget_details};

/// Starts an operation. `reloaded_with` are the plugins that change in the same reload.
///
/// An operation without steps records what the nodes did after a backup, and ends at once.
pub(super) fn start(
    state: &mut ClusterState,
    at: LogStamp,
    mut operation: Operation,
    reloaded_with: &[PluginName],
) -> Result<Vec<Event>, Rejection> {
    // Recognize a retry before the checks: its own first try may hold the lock on the plugin.
    if let Some(record) = state.requests.get(&operation.request_id) {
        return if record.body == operation.request_body {
            Ok(vec![Event::OperationStarted {
                operation: record.operation.clone(),
            }])
        } else {
            Err(id_reused(&operation.request_id))
        };
    }

    operation.churn = begin_churn_record(state, &operation);
    validation::validate(state, &operation, reloaded_with)?;
    // The group must have all nodes of its database, and no others.
    grouping::check(state, &operation.group)?;

    fit_to_present_nodes(state, &mut operation);
    operation.phase = Phase::Progressing;
    operation.created_at = at.proposed_at;
    operation.finished_at = None;
    operation.cursor = 0;
    let id = operation.id.clone();
    remember_request(state, &operation);
    make_release_permanent(state, &operation);
    lock_plugin(state, at, &operation);
    if is_start_visible_in_specs(state, &operation) {
        state.mark_specs_changed(at);
    }
    let has_steps = !operation.steps.is_empty();
    state.operations.insert(id.clone(), operation);
    maintenance::drop_non_staying_nodes(state, &id);
    let mut events = vec![Event::OperationStarted {
        operation: id.clone(),
    }];
    if !has_steps {
        events.extend(end(state, at, &id, Phase::Succeeded));
    }
    Ok(events)
}

/// A [`Churn`] records the nodes that come and go during the operation. Only a group with ephemeral
/// nodes, such as containers, needs one.
fn begin_churn_record(state: &ClusterState, operation: &Operation) -> Option<Churn> {
    let has_ephemeral_nodes = state
        .nodes_of(&operation.group)
        .any(|(_, node)| node.ephemeral.is_some());
    has_ephemeral_nodes.then(Churn::default)
}

/// Adjusts the steps to the nodes that have joined or changed since the leader computed them.
fn fit_to_present_nodes(state: &ClusterState, operation: &mut Operation) {
    step_nodes::put_admin_nodes_first(&mut operation.steps, &state.nodes);
    // Share the strings of node ids with `state.nodes`. This only saves memory.
    interning::intern_steps(&state.nodes, &mut operation.steps);
    interning::intern_target(&state.nodes, &mut operation.target);
    let group = operation.group.clone();
    for (node, _) in state.staying_nodes_of(&group) {
        step_nodes::add_joining_node(operation, &state.nodes, node);
    }
}

fn remember_request(state: &mut ClusterState, operation: &Operation) {
    let record = RequestRecord {
        body: operation.request_body.clone(),
        operation: operation.id.clone(),
    };
    state.requests.insert(operation.request_id.clone(), record);
}

/// A release that was only rehearsed may be replaced. A client of the API may install it without a
/// new upload, so any other operation makes it permanent.
fn make_release_permanent(state: &mut ClusterState, operation: &Operation) {
    if !operation.policy.rehearsal_only
        && let Some(release) = state.releases.get_mut(&operation.release)
    {
        release.provisional = false;
    }
}

fn lock_plugin(state: &mut ClusterState, at: LogStamp, operation: &Operation) {
    // A first install needs an entry without a release to hold the lock.
    let group = state.groups.entry(operation.group.clone()).or_default();
    let plugin = group
        .plugins
        .entry(operation.plugin.clone())
        .or_insert_with(|| Plugin {
            release: None,
            target: operation.target.clone(),
            grant: Grant::default(),
            operation: None,
            installed_at: at.proposed_at,
            method: operation.method.clone(),
            set_nginx: operation.set_nginx,
            pinned: None,
        });
    plugin.operation = Some(operation.id.clone());
    if operation.steps.is_empty() {
        // The nodes could get another version only because the backup's pin was lifted.
        plugin.pinned.take_if(|pinned| *pinned != operation.version);
    }
}

/// Whether the mere start of the operation may change a spec, before any node is dispatched.
fn is_start_visible_in_specs(state: &ClusterState, operation: &Operation) -> bool {
    let Some(group) = state.groups.get(&operation.group) else {
        return false;
    };
    // If an earlier removal left the plugin on some nodes, agents have been searching Kong for its
    // configurations. That task ends now.
    let was_leftover = group.leftovers.contains_key(&operation.plugin);
    // Agents leave the managed configurations of a plugin alone while it is being removed.
    let has_managed_configs = group.configs.current().is_some();
    // A leaving node is told to remove every plugin of the group, now including this one.
    let has_leaving_node = state
        .nodes_of(&operation.group)
        .any(|(_, record)| record.leaving.is_some());
    was_leftover || has_managed_configs || has_leaving_node
}
