//! Removals.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1;

use super::{Decision, policy, request, wish};
use crate::rollout::runbook;
use crate::state::operation::OperationKind;
use crate::views::ViewSources;

pub(crate) fn remove(s: ViewSources<'_>, r: &v1::RemoveRequest) -> Result<Decision, Fault> {
    let state = s.state;
    let mut wish = wish!(OperationKind::Remove, r);
    if let Some(known) = wish.known(state)? {
        return Ok(known);
    }
    wish.busy(state)?;
    let missing = || {
        let message = format!("{} is not installed in group {}", wish.plugin, wish.group);
        Fault::new(Code::PLUGIN_NOT_INSTALLED, message).hint("kctl plugin list")
    };
    let present = state.plugin(&wish.group, &wish.plugin).ok_or_else(missing)?;
    let installed = present.installed().ok_or_else(missing)?;
    let asked = request::resolve(state, &wish.group, &wish.target)?;
    let left =
        state.staying_in(&wish.group).find(|(id, _)| present.target.includes(id) && !asked.contains(id));
    if let Some((left, _)) = left {
        let message = format!(
            "node {left} also has {}; a plugin can only be removed from all nodes that share a database",
            wish.plugin
        );
        return Err(Fault::new(Code::PARTIAL_REMOVE, message)
            .hint("name all nodes that have the plugin, or use --all-nodes"));
    }
    wish.stop_after = policy::stop_after(&r.step)?;
    wish.target = present.target.clone();
    let version = state.releases.get(&installed.release).map(|r| r.version.clone()).unwrap_or_default();
    wish.operation(s, version, installed, None, |nodes, waves| runbook::remove(state, nodes, waves))
}
