//! Starts and ends operations.
//!
//! [`start`] validates an operation, fits its steps to the group's present nodes, and locks its
//! plugin. [`end`] records the result in the group, releases the lock, and trims what the state
//! keeps of old operations. Everything in between is in [`super::progress`].
//!
//! A node is *staying* unless it is being decommissioned, or is ephemeral and has stopped
//! reporting. Steps include only staying nodes. A *spec* is the desired state of a node, and a
//! change that may affect one must raise `state.generation`.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::collections::BTreeMap;

use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::PluginName;
use kctl_shared::operation_id::OperationId;
use kctl_shared::probe::Probe;
use kctl_shared::spec::{Failure, Grant};
use kctl_shared::version;

use super::churn::{self, Churn};
use super::command::{Event, LogStamp, Rejection};
use super::model::{ClusterState, DETAILED_OPERATIONS, KEPT_OPERATIONS, Plugin, RequestRecord};
use super::operation::{Operation, OperationKind, Phase, Step, StepKind};
use super::rejections::{id_reused, locked, not_installed, outdated};
use super::target::Target;
use super::{
    catalogue, configs, grouping, history, interning, leftovers, maintenance, pin, progress,
    step_nodes,
};

/// Starts an operation. `reloaded_with` are the plugins that change in the same reload.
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

    // Only an operation among ephemeral nodes tracks which nodes come and go.
    let has_ephemeral_nodes = state
        .nodes_of(&operation.group)
        .any(|(_, node)| node.ephemeral.is_some());
    operation.churn = has_ephemeral_nodes.then(Churn::default);
    validate(state, &operation, reloaded_with)?;
    // The group must have all nodes of its database, and no others.
    grouping::check(state, &operation.group)?;

    fit_to_present_nodes(state, &mut operation);
    operation.phase = Phase::Progressing;
    operation.created_at = at.proposed_at;
    operation.finished_at = None;
    operation.cursor = 0;
    let id = operation.id.clone();
    let record = RequestRecord {
        body: operation.request_body.clone(),
        operation: id.clone(),
    };
    state.requests.insert(operation.request_id.clone(), record);

    // A release that only dry runs have used is *provisional*, and may be replaced. A client of the
    // API may install it without a new upload, which makes it permanent.
    if !operation.policy.rehearsal_only
        && let Some(release) = state.releases.get_mut(&operation.release)
    {
        release.provisional = false;
    }
    lock_plugin(state, at, &operation);
    if is_start_visible_in_specs(state, &operation) {
        state.generation = at.index;
    }
    state.operations.insert(id.clone(), operation);
    maintenance::drop_non_staying_nodes(state, &id);
    Ok(vec![Event::OperationStarted { operation: id }])
}

/// Adjusts the steps to the nodes that have joined or changed since the leader computed them.
fn fit_to_present_nodes(state: &ClusterState, operation: &mut Operation) {
    step_nodes::put_admin_nodes_first(&mut operation.steps, &state.nodes);
    // Interning only saves memory.
    interning::intern_steps(&state.nodes, &mut operation.steps);
    interning::intern_target(&state.nodes, &mut operation.target);
    let group = operation.group.clone();
    for (node, _) in state.staying_nodes_of(&group) {
        step_nodes::add_joining_node(operation, &state.nodes, node);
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

/// Checks that the operation can start in the present state.
fn validate(
    state: &ClusterState,
    operation: &Operation,
    reloaded_with: &[PluginName],
) -> Result<(), Rejection> {
    if state.operations.contains_key(&operation.id) {
        return Err(Rejection::new(
            Code::REQUEST_ID_REUSED,
            format!("operation {} already exists", operation.id),
        ));
    }

    ensure_plugin_unchanged(state, operation)?;
    validate_releases(state, operation, reloaded_with)?;
    if !is_attach_valid(state, operation) {
        let message = format!(
            "the saved configurations of {} have changed in the meantime",
            operation.plugin
        );
        return Err(outdated(message).hint("try again"));
    }
    validate_steps(state, operation)
}

/// Checks that the plugin is not locked, and has the release that the leader saw.
fn ensure_plugin_unchanged(state: &ClusterState, operation: &Operation) -> Result<(), Rejection> {
    let Operation { plugin, group, .. } = operation;
    // The lock comes first: while an operation runs, the installed release may be about to change.
    let record = state.plugin(group, plugin);
    if let Some(lock_holder) = record.and_then(|installed| installed.operation.as_ref()) {
        return Err(locked(lock_holder, plugin, group));
    }
    let release = record.and_then(|installed| installed.release);
    match operation.kind {
        OperationKind::Remove if release != Some(operation.release) => {
            return Err(not_installed(plugin, group));
        }
        OperationKind::Install | OperationKind::Upgrade if release != operation.previous => {
            return Err(Rejection::new(
                Code::PLUGIN_BUSY,
                format!("{plugin} has changed in group {group} in the meantime"),
            )
            .hint("try again"));
        }
        _ => {}
    }
    Ok(())
}

fn validate_releases(
    state: &ClusterState,
    operation: &Operation,
    reloaded_with: &[PluginName],
) -> Result<(), Rejection> {
    let Operation { plugin, group, .. } = operation;
    let mut digests = [Some(operation.release), operation.previous]
        .into_iter()
        .flatten();
    if let Some(missing) = digests.find(|digest| !state.releases.contains_key(digest)) {
        return Err(Rejection::new(
            Code::ARTIFACT_NOT_FOUND,
            format!("release {missing} is not registered"),
        )
        .hint("upload it again: kctl plugin install PATH"));
    }
    if operation.kind != OperationKind::Remove {
        catalogue::ensure_no_conflict(state, group, &operation.release, reloaded_with)?;
        let no_new_signature = "";
        catalogue::ensure_signed(state, group, plugin, &operation.release, no_new_signature)?;
        ensure_version_allowed(state, operation)?;
    }
    Ok(())
}

fn validate_steps(state: &ClusterState, operation: &Operation) -> Result<(), Rejection> {
    let group = &operation.group;
    if operation.steps.is_empty() || operation.steps.iter().any(Step::is_over) {
        return Err(Rejection::new(
            Code::INVALID_OPERATION,
            "an operation must start with steps that are all pending",
        ));
    }
    // An ephemeral node may have gone since the leader expanded the steps.
    let may_have_gone = operation.churn.is_some() && operation.target == Target::AllNodes;
    let outsider = operation
        .nodes()
        .into_iter()
        .find(|node| match state.nodes.get(node) {
            Some(record) => record.group != *group,
            None => !may_have_gone,
        });
    if let Some(node) = outsider {
        return Err(Rejection::new(
            Code::NODE_NOT_FOUND,
            format!("node {node} is not in group {group}"),
        )
        .hint("kctl node list"));
    }
    Ok(())
}

/// Checks that the new version does not break a pin, and is not lower than the installed one unless
/// that is allowed.
fn ensure_version_allowed(state: &ClusterState, operation: &Operation) -> Result<(), Rejection> {
    let Operation { plugin, group, .. } = operation;
    let version_of = |digest: &Digest| Some(state.releases.get(digest)?.version.as_str());
    let Some(new) = version_of(&operation.release) else {
        return Ok(());
    };
    pin::ensure_not_pinned(state, group, plugin, new)?;
    let Some(old) = operation.previous.as_ref().and_then(version_of) else {
        return Ok(());
    };
    let is_downgrade = version::compare(new, old) == Some(std::cmp::Ordering::Less);
    if is_downgrade && !operation.allow_downgrade {
        let message =
            format!("version {new} is lower than the installed version {old} of {plugin}");
        return Err(Rejection::new(Code::DOWNGRADE, message)
            .hint("to downgrade on purpose, add --allow-downgrade"));
    }
    Ok(())
}

/// Whether the operation may re-create plugin configurations (*attach*), as the undo of a removal
/// does. That must be the last step, re-create exactly what the newest removal of the plugin saved,
/// and all nodes of the group must have the plugin by then.
fn is_attach_valid(state: &ClusterState, operation: &Operation) -> bool {
    let Some(attach_index) = operation
        .steps
        .iter()
        .position(|step| step.kind == StepKind::Attach)
    else {
        // Without that step, the operation must bring no configurations to re-create.
        return operation.entities.is_empty() && operation.saved.is_empty();
    };

    let is_last_step = attach_index + 1 == operation.steps.len();
    let covers_group = state
        .staying_nodes_of(&operation.group)
        .all(|(node, _)| operation.target.includes(node));
    let matches_removal = state
        .groups
        .get(&operation.group)
        .and_then(|group| history::last_removal_with_entities(group, &operation.plugin))
        .is_some_and(|removal| {
            removal.entities == operation.entities && removal.saved == operation.saved
        });
    operation.kind != OperationKind::Remove && is_last_step && covers_group && matches_removal
}

/// Ends an operation whose steps are all over. `unserved` are the plugin's configurations that Kong
/// does not serve, by id, each with the reason.
pub(super) fn finish(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    phase: Phase,
    unserved: BTreeMap<String, Failure>,
) -> Result<Vec<Event>, Rejection> {
    let operation = state.operation(id)?;
    if operation.phase.has_ended() {
        return Err(outdated(format!("operation {id} has ended")));
    }
    let is_expected_phase = matches!(operation.phase, Phase::Progressing | Phase::RollingBack)
        && phase == operation.final_phase();
    if !is_expected_phase || operation.cursor < operation.steps.len() {
        return Err(outdated(format!("operation {id} cannot end like that now")));
    }

    let has_changed_group = phase == Phase::Succeeded && !operation.policy.rehearsal_only;
    progress::operation_mut(state, id)?.refused.extend(unserved);
    if has_changed_group {
        // The result names the ephemeral nodes that were missed because they stopped reporting.
        churn::excuse_silent(state, at, id);
    }
    Ok(end(state, at, id, phase))
}

/// Ends an operation and releases its lock; the caller has checked that it may end.
pub(super) fn end(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    phase: Phase,
) -> Vec<Event> {
    let Some(operation) = state.operations.get(id).cloned() else {
        return Vec::new();
    };
    record_result(state, at, &operation, phase);
    configs::end_operation(state, &operation);
    if let Some(operation) = state.operations.get_mut(id) {
        operation.phase = phase;
        operation.finished_at = Some(at.proposed_at);
        operation.applier = None;
        // Probes may carry credentials.
        operation.policy.probes.iter_mut().for_each(Probe::redact);
    }
    state.generation = at.index;
    state.ended.push(id.to_owned());

    if operation.policy.rehearsal_only {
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

/// Records the result of the operation in the group, and releases the lock on the plugin.
fn record_result(state: &mut ClusterState, at: LogStamp, operation: &Operation, phase: Phase) {
    // A dry run (`rehearsal_only`) installs nothing, so it is recorded like a rollback.
    let succeeded = phase == Phase::Succeeded && !operation.policy.rehearsal_only;
    if succeeded && let Some(release) = state.releases.get_mut(&operation.release) {
        // Keep the release in the catalogue for a later undo.
        release.retained = true;
    }

    // The group loses the plugin with a successful removal, or with a failed first install.
    let is_plugin_gone = match operation.kind {
        OperationKind::Remove => succeeded,
        OperationKind::Install | OperationKind::Upgrade => {
            !succeeded && operation.previous.is_none()
        }
    };
    let non_staying_nodes: Vec<_> = state
        .nodes_of(&operation.group)
        .filter(|(_, record)| !record.is_staying())
        .map(|(id, _)| id.clone())
        .collect();
    let Some(group) = state.groups.get_mut(&operation.group) else {
        return;
    };

    if is_plugin_gone {
        group.plugins.remove(&operation.plugin);
        // No step has waited for these nodes, so they may still have the plugin.
        let skipped_nodes = if Mutant::LeaverKeepsRemoved.is_planted() {
            Vec::new()
        } else {
            non_staying_nodes
        };
        leftovers::record(group, at, operation, skipped_nodes);
    } else if let Some(plugin) = group.plugins.get_mut(&operation.plugin) {
        plugin.operation = None;
        // A new grant makes nodes retry what has failed, which may reload their Kongs.
        if !operation.policy.rehearsal_only {
            plugin.grant = at.grant();
        }
        if succeeded {
            plugin.release = Some(operation.release);
            plugin.method = operation.method.clone();
            plugin.set_nginx = operation.set_nginx;
            plugin.target = operation.target.clone();
            plugin.installed_at = at.proposed_at;
            leftovers::supersede(group, operation);
        }
    }

    if succeeded {
        history::record(group, at, operation);
    }
}

fn forget_oldest_operations(state: &mut ClusterState) {
    while state.ended.len() > KEPT_OPERATIONS {
        let oldest = state.ended.remove(0);
        state.operations.remove(&oldest);
        state
            .requests
            .retain(|_, record| record.operation != oldest);
    }
}

/// Drops the details of operations that ended long ago. Calling it again changes nothing.
pub(super) fn forget_details(state: &mut ClusterState) {
    let old = state.ended.len().saturating_sub(DETAILED_OPERATIONS);
    for id in &state.ended[..old] {
        if let Some(operation) = state.operations.get_mut(id) {
            operation.forget_details();
        }
    }
}
