//! Decides how an undo gets past an operation that is running on its plugin.
//!
//! A running operation locks its plugin, so an undo usually fails. There are two exceptions: the
//! operation is only a dry run, or traffic shows that clients are being harmed.
//!
//! An undo returns to the entry `request.to` in the plugin's history.

use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::{Operation, OperationKind, Phase};
use kctl_views::ViewSources;

use super::{UNSPECIFIED, undo};
use crate::{purpose, request};

/// A running operation that locks a plugin, but must not stop its undo.
#[derive(Debug)]
pub enum BlockingOperation {
    /// A dry run gives way to every undo.
    DryRun(OperationId),
    /// The operation causes the harm, so aborting it is the undo.
    Harmful(OperationId),
    /// Aborting the operation is not enough, but must come before the undo.
    InTheWay(OperationId),
    /// The operation is past its last step, so the undo waits for its end.
    Ending(OperationId),
}

/// Decides how an undo gets past a running operation on its plugin. Returns `None` if there is no
/// such operation, or if the undo must leave it alone, as it does while traffic shows no harm.
pub fn obstacle_to_undo(
    sources: ViewSources<'_>,
    request: &v1::UndoRequest,
) -> Result<Option<BlockingOperation>, Fault> {
    let plugin = request::parse_plugin(&request.plugin)?;
    let group = request::parse_group(&request.group)?;
    let Some(running) = sources.state.operation_on(&group, &plugin) else {
        return Ok(None);
    };

    // An undo aborts nothing if it is only a dry run, or the retry of an accepted request.
    let id = request::parse_request_id(&request.request_id)?;
    let is_retry = sources.state.requests.contains_key(&id);
    if request.dry_run || is_retry {
        return Ok(None);
    }

    // An undo that is going to be rejected must abort nothing.
    let validate_undo = || {
        let state = &copy_without_lock(sources.state, &group, &plugin);
        undo(ViewSources { state, ..sources }, request)
    };
    let is_locked_by_dry_run = running.policy.rehearsal_only;
    if is_locked_by_dry_run {
        validate_undo()?;
        return Ok(Some(BlockingOperation::DryRun(running.id.clone())));
    }

    // Abort only an operation during which clients are harmed. Never abort one that itself returns
    // to an earlier release, such as another undo.
    let (harmed_nodes, _) = purpose::split_by_harm(sources, running);
    if harmed_nodes.is_empty() || running.policy.purpose.goes_back() {
        return Ok(None);
    }

    let is_past_last_step = running.current_step().is_none();
    if is_past_last_step && running.phase == Phase::Progressing {
        return Ok(Some(BlockingOperation::Ending(running.id.clone())));
    }

    // An abort only returns to the state before the operation. So it can take the place of the
    // undo only if the request names no revision.
    if request.to == UNSPECIFIED && would_abort_end_harm(sources, running, &harmed_nodes) {
        return Ok(Some(BlockingOperation::Harmful(running.id.clone())));
    }

    validate_undo()?;
    Ok(Some(BlockingOperation::InTheWay(running.id.clone())))
}

/// Whether the running operation counts as the cause of the harm.
fn would_abort_end_harm(
    sources: ViewSources<'_>,
    running: &Operation,
    harmed_nodes: &[NodeId],
) -> bool {
    // A removal or a rollback always counts as the cause. Both unload the release, so a harmed
    // node without that release does not show that the harm has another cause.
    if running.kind == OperationKind::Remove || running.phase == Phase::RollingBack {
        return true;
    }
    // Harm on a node that does not run the new release has another cause.
    harmed_nodes
        .iter()
        .all(|node| has_loaded_release(sources, node, running))
}

/// Returns a copy of the state in which no operation locks the plugin.
fn copy_without_lock(state: &ClusterState, group: &GroupName, plugin: &PluginName) -> ClusterState {
    let mut copy = state.clone();
    if let Some(group) = copy.groups.get_mut(group)
        && let Some(plugin) = group.plugins.get_mut(plugin)
    {
        plugin.operation = None;
    }
    copy
}

/// Whether the node's Kong already runs the operation's release.
fn has_loaded_release(sources: ViewSources<'_>, node: &NodeId, operation: &Operation) -> bool {
    sources
        .fleet
        .status(node)
        .and_then(|status| status.plugins.get(&operation.plugin))
        .and_then(|plugin| plugin.loaded.as_ref())
        .is_some_and(|release| release.digest == operation.release)
}
