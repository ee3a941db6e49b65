//! Ends an operation: records its result in the group, releases the lock on its plugin, and trims
//! what the state keeps of old operations.
//!
//! If the group loses the plugin, the nodes that the operation skipped may still have it.
//! [`leftovers`] records them. A `rehearsal_only` operation changes nothing in the group.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::probe::Probe;
use kctl_protocol::spec::Failure;

use crate::state::changes::ChangeRecord;
use crate::state::churn;
use crate::state::command::{Event, LogStamp, Rejection};
use crate::state::model::{ClusterState, DETAILED_OPERATIONS, KEPT_OPERATIONS, Plugin};
use crate::state::operation::{Operation, OperationKind, Phase};
use crate::state::rejections::superseded;
use crate::state::{catalogue, configs, cursor, history, leftovers, migrations};

/// Ends an operation whose steps are all over. `unserved` are the plugin's configurations that Kong
/// does not serve, by id, each with the reason. The result lists them as `refused`.
pub(in crate::state) fn finish(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    phase: Phase,
    unserved: BTreeMap<String, Failure>,
) -> Result<Vec<Event>, Rejection> {
    let operation = state.operation(id)?;
    if operation.phase.has_ended() {
        return Err(superseded(format!("operation {id} has ended")));
    }
    let is_expected_phase = matches!(operation.phase, Phase::Progressing | Phase::RollingBack)
        && phase == operation.final_phase();
    if !is_expected_phase || operation.cursor < operation.steps.len() {
        return Err(superseded(format!(
            "operation {id} cannot end like that now"
        )));
    }

    let took_effect = takes_effect(operation, phase);
    cursor::operation_mut(state, id)?.refused.extend(unserved);
    if took_effect {
        // The result names the ephemeral nodes that were missed because they stopped reporting.
        churn::excuse_silent(state, at, id);
    }
    Ok(end(state, at, id, phase))
}

/// Ends an operation and releases its lock; the caller has checked that it may end.
pub(in crate::state) fn end(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    phase: Phase,
) -> Vec<Event> {
    let Some(operation) = state.operations.get(id).cloned() else {
        return Vec::new();
    };
    record_result(state, at, &operation, phase);
    migrations::record(state, &operation, phase);
    configs::end_operation(state, &operation);
    if let Some(operation) = state.operations.get_mut(id) {
        operation.phase = phase;
        operation.finished_at = Some(at.proposed_at);
        // No node may change Kong's entities for this operation any more.
        operation.applier = None;
        // Probes are the user's test requests, and may carry credentials.
        operation.policy.probes.iter_mut().for_each(Probe::redact);
    }
    state.mark_specs_changed(at);
    state.ended.push(id.to_owned());

    if operation.policy.rehearsal_only {
        // A release that was only rehearsed stays only if something else uses it.
        catalogue::drop_if_replaceable(state, &operation.release);
    } else {
        catalogue::drop_unused_releases(state, &operation.plugin);
    }
    forget_oldest_operations(state);
    forget_details(state);
    vec![Event::OperationFinished {
        operation: id.to_owned(),
        phase,
    }]
}

/// Whether ending in `phase` changes the group. A rehearsal does not, even if it succeeds.
fn takes_effect(operation: &Operation, phase: Phase) -> bool {
    phase == Phase::Succeeded && !operation.policy.rehearsal_only
}

/// Records the result of the operation in the group, and releases the lock on the plugin.
fn record_result(state: &mut ClusterState, at: LogStamp, operation: &Operation, phase: Phase) {
    let took_effect = takes_effect(operation, phase);
    if took_effect && let Some(release) = state.releases.get_mut(&operation.release) {
        // Keep the release in the catalogue for a later undo.
        release.retained = true;
    }

    let is_first_install = operation.previous.is_none();
    let is_plugin_gone = match operation.kind {
        OperationKind::Remove => took_effect,
        OperationKind::Install | OperationKind::Upgrade => is_first_install && !took_effect,
    };
    let skipped_nodes = find_skipped_nodes(state, operation);
    let Some(group) = state.groups.get_mut(&operation.group) else {
        return;
    };

    if is_plugin_gone {
        group.plugins.remove(&operation.plugin);
        leftovers::record(group, at, operation, skipped_nodes);
    } else if let Some(plugin) = group.plugins.get_mut(&operation.plugin) {
        unlock_plugin(plugin, at, operation);
        if took_effect {
            record_installed_release(plugin, at, operation);
            // What an earlier removal left on the operation's nodes is wanted there again.
            leftovers::supersede(group, operation);
        }
    }

    if took_effect {
        history::record(group, at, operation);
    }
}

/// The nodes for which no step has waited, because they are being decommissioned, or are containers
/// that have stopped reporting.
fn find_skipped_nodes(state: &ClusterState, operation: &Operation) -> Vec<NodeId> {
    if Mutant::LeaverKeepsRemoved.is_planted() {
        return Vec::new();
    }
    state
        .nodes_of(&operation.group)
        .filter(|(_, record)| !record.is_staying())
        .map(|(id, _)| id.clone())
        .collect()
}

fn unlock_plugin(plugin: &mut Plugin, at: LogStamp, operation: &Operation) {
    plugin.operation = None;
    // A new grant (log position) makes nodes retry what has failed. That may reload their Kongs,
    // which a rehearsal must not cause.
    if !operation.policy.rehearsal_only {
        plugin.grant = at.grant();
    }
}

fn record_installed_release(plugin: &mut Plugin, at: LogStamp, operation: &Operation) {
    plugin.release = Some(operation.release);
    plugin.method = operation.method.clone();
    plugin.set_nginx = operation.set_nginx;
    plugin.target = operation.target.clone();
    plugin.installed_at = at.proposed_at;
}

/// Enforces [`KEPT_OPERATIONS`], and forgets the request ids of the dropped operations.
fn forget_oldest_operations(state: &mut ClusterState) {
    let excess = state.ended.len().saturating_sub(KEPT_OPERATIONS);
    if excess == 0 {
        return;
    }
    // Keep the operations that a group's list of changes still refers to. The limit is for the
    // whole cluster, and a busy group must not displace the history of a quiet one.
    let still_referenced: BTreeSet<_> = state
        .groups
        .values()
        .flat_map(|group| &group.changes)
        .flat_map(ChangeRecord::operations)
        .collect();
    for oldest in state
        .ended
        .extract_if(..excess, |id| !still_referenced.contains(id))
    {
        state.operations.remove(&oldest);
        state
            .requests
            .retain(|_, record| record.operation != oldest);
    }
}

/// Drops the details of operations that ended long ago. Calling it again changes nothing.
pub(in crate::state) fn forget_details(state: &mut ClusterState) {
    let old_count = state.ended.len().saturating_sub(DETAILED_OPERATIONS);
    for id in &state.ended[..old_count] {
        if let Some(operation) = state.operations.get_mut(id) {
            operation.forget_details();
        }
    }
}
