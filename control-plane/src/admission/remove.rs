//! Removals.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1;

use super::{Decision, known, operation_request, policy, request};
use crate::rollout::runbook;
use crate::state::operation::OperationKind;
use crate::state::rejections::not_installed;
use crate::views::ViewSources;

pub(crate) fn remove(s: ViewSources<'_>, r: &v1::RemoveRequest) -> Result<Decision, Fault> {
    let state = s.state;
    let mut requested = operation_request!(OperationKind::Remove, r);
    if let Some(known) = known(state, requested.id.as_str(), &requested.body)? {
        return Ok(known);
    }
    requested.busy(state)?;
    let missing = || not_installed(&requested.plugin, &requested.group);
    let present = state
        .plugin(&requested.group, &requested.plugin)
        .ok_or_else(missing)?;
    let installed = present.installed().ok_or_else(missing)?;
    let asked = request::resolve(state, &requested.group, &requested.target)?;
    let left = state
        .staying_in(&requested.group)
        .find(|(id, _)| present.target.includes(id) && !asked.contains(id));
    if let Some((left, _)) = left {
        let message = format!(
            "node {left} also has {}; a plugin can only be removed from all nodes that share a database",
            requested.plugin
        );
        return Err(Fault::new(Code::PARTIAL_REMOVE, message)
            .hint("name all nodes that have the plugin, or use --all-nodes"));
    }
    let stop_after = policy::stop_after(&r.step)?;
    requested.target = present.target.clone();
    let version = state
        .releases
        .get(&installed.release)
        .map(|r| r.version.clone())
        .unwrap_or_default();
    let mut operation = requested.operation(s, version, installed, None, |nodes, waves| {
        runbook::remove(state, nodes, waves)
    })?;
    operation.policy.stop_after = stop_after;
    operation.policy.configs_gone = r.configs_gone;
    Ok(Decision::Start(operation))
}
