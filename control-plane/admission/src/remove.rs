//! Validates a request to remove a plugin, and builds its operation.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_rollout::runbook;
use kctl_state::state::operation::OperationKind;
use kctl_state::state::rejections::not_installed;
use kctl_views::ViewSources;

use crate::{Decision, operation_request, policy, purpose, recognize_retry, request};

pub fn remove(sources: ViewSources<'_>, request: &v1::RemoveRequest) -> Result<Decision, Fault> {
    let state = sources.state;
    let mut change = operation_request!(OperationKind::Remove, request);

    // Recognize a retry first: the operation that it started would make the plugin look busy.
    if let Some(decision) = recognize_retry(state, change.id.as_str(), &change.body_hash)? {
        return Ok(decision);
    }
    change.ensure_not_busy(state)?;

    let not_installed_error = || not_installed(&change.plugin, &change.group);
    let plugin_record = state
        .plugin(&change.group, &change.plugin)
        .ok_or_else(not_installed_error)?;
    let installed = plugin_record.installed().ok_or_else(not_installed_error)?;

    let target_nodes = request::resolve_target(state, &change.group, &change.target)?;
    let omitted_node = state
        .staying_nodes_of(&change.group)
        .find(|(id, _)| plugin_record.target.includes(id) && !target_nodes.contains(id));
    if let Some((omitted_node, _)) = omitted_node {
        let message = format!(
            "node {omitted_node} also has {}; a plugin can only be removed from all nodes that \
             share a database",
            change.plugin
        );
        return Err(Fault::new(Code::PARTIAL_REMOVE, message)
            .hint("name all nodes that have the plugin, or use --all-nodes"));
    }

    let stop_after = policy::parse_stop_after(&request.step)?;
    // The request covers all nodes that have the plugin, and perhaps more. Change only those.
    change.target = plugin_record.target.clone();
    let version = state
        .releases
        .get(&installed.release)
        .map(|release| release.version.clone())
        .unwrap_or_default();
    let mut operation =
        change.into_operation(sources, version, installed, None, |nodes, waves| {
            runbook::remove(state, nodes, waves)
        })?;
    operation.policy.stop_after = stop_after;
    // With `--configs-gone`, the user asserts that they have deleted the configurations themselves.
    operation.policy.configs_gone = request.configs_gone;
    // The removal of a plugin that harms clients gets fewer limits.
    purpose::assign_to_removal(state, &mut operation);
    if !request.dry_run && !purpose::is_step_of_undo(state, &operation) {
        sources.ensure_nodes_are_seen(&operation)?;
    }
    Ok(Decision::Start(operation))
}
