//! Checks that an install, upgrade or removal of a plugin can start.
//!
//! The leader planned the operation on an earlier state. These checks run when its log entry is
//! applied, so they also catch what has changed since. `reloaded_with` names the plugins that
//! change in the same reload of Kong.

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::version;

use crate::state::command::Rejection;
use crate::state::model::ClusterState;
use crate::state::operation::{Operation, OperationKind, OperationStep, StepKind};
use crate::state::rejections::{locked, not_installed, superseded};
use crate::state::target::Target;
use crate::state::{catalogue, history, pin};

/// Checks that the operation can start in the present state.
pub(super) fn validate(
    state: &ClusterState,
    operation: &Operation,
    reloaded_with: &[PluginName],
) -> Result<(), Rejection> {
    if state.operations.contains_key(&operation.id) {
        return Err(Rejection::new(
            Code::REQUEST_ID_REUSED,
            "an operation with this request id already exists",
        ));
    }

    ensure_plugin_unchanged(state, operation)?;
    validate_releases(state, operation, reloaded_with)?;
    if !is_attach_valid(state, operation) {
        let message = format!(
            "the saved configurations of {} have changed in the meantime",
            operation.plugin
        );
        return Err(superseded(message).hint("try again"));
    }
    validate_steps(state, operation)
}

/// Checks that the plugin is not locked, and has the release that the leader saw.
fn ensure_plugin_unchanged(state: &ClusterState, operation: &Operation) -> Result<(), Rejection> {
    let Operation { plugin, group, .. } = operation;
    // The lock comes first: while an operation runs, the installed release may be about to change.
    let record = state.plugin(group, plugin);
    if record.is_some_and(|installed| installed.operation.is_some()) {
        return Err(locked(plugin, group));
    }
    let release = record.and_then(|installed| installed.release);
    let is_removal = operation.kind == OperationKind::Remove;
    if is_removal && release != Some(operation.release) {
        return Err(not_installed(plugin, group));
    }
    if !is_removal && release != operation.previous {
        let message = format!("{plugin} has changed in group {group} in the meantime");
        return Err(Rejection::new(Code::PLUGIN_BUSY, message).hint("try again"));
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
        // Only the signatures that are stored with the release count here.
        let no_new_signature = "";
        catalogue::ensure_signed(state, group, plugin, &operation.release, no_new_signature)?;
        // Without steps, it records a release that the nodes run already.
        if !operation.steps.is_empty() {
            ensure_version_allowed(state, operation)?;
        }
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

/// Checks the step `Attach`, with which the undo of a removal re-creates plugin configurations. If
/// there is one, it must be the last step of an install or upgrade on the whole group. It must
/// re-create exactly the configurations that were last saved by a removal of the plugin.
fn is_attach_valid(state: &ClusterState, operation: &Operation) -> bool {
    let Some(attach_index) = operation
        .steps
        .iter()
        .position(|step| step.kind == StepKind::Attach)
    else {
        // Without that step, the operation must bring no configurations to re-create:
        // `entities` lists their ids, and `saved` names the artifacts with their contents.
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

fn validate_steps(state: &ClusterState, operation: &Operation) -> Result<(), Rejection> {
    let group = &operation.group;
    let lacks_steps =
        operation.steps.is_empty() && !state.is_plugin_from_backup(group, &operation.plugin);
    if lacks_steps || operation.steps.iter().any(OperationStep::is_over) {
        return Err(Rejection::new(
            Code::INVALID_OPERATION,
            "an operation must start with steps that are all pending",
        ));
    }
    // An ephemeral node, such as a container, may have gone since the leader computed the steps.
    // That is an error only if the user named the nodes.
    let may_have_gone = operation.has_ephemeral_nodes() && operation.target == Target::AllNodes;
    for node in operation.nodes() {
        let is_accepted = match state.nodes.get(&node) {
            Some(record) => record.group == *group,
            None => may_have_gone,
        };
        if !is_accepted {
            let message = format!("node {node} is not in group {group}");
            return Err(Rejection::new(Code::NODE_NOT_FOUND, message).hint("kctl node list"));
        }
    }
    Ok(())
}
