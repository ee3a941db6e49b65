//! Plugin configurations: which plugins may be configured in a group now.

use std::collections::BTreeSet;

use kctl_shared::attention::group_flag;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::spec::{KongState, Stage};

use crate::state::configs::is_suspended;
use crate::state::model::Node;
use crate::state::rejections::unknown_group;
use crate::views::ViewSources;

const USE_KONGPLUGIN: &str = "with the ingress controller, configure plugins in a KongPlugin or KongClusterPlugin: kubectl explain kongplugin";

/// Rejects a plugin that kctl manages and that some node of the group does not load: with a configuration of it, that node
/// could not reload or start any more.
///
/// # Errors
/// `CONFIG_PLUGIN_NOT_EVERYWHERE`, `GROUP_NOT_FOUND`.
pub(crate) fn check(
    s: ViewSources<'_>,
    group: &GroupName,
    plugins: &BTreeSet<String>,
) -> Result<(), Fault> {
    let record = s
        .state
        .groups
        .get(group)
        .ok_or_else(|| unknown_group(group))?;
    for (plugin, installed) in record
        .plugins
        .iter()
        .filter(|(name, _)| plugins.contains(name.as_str()))
    {
        let lacks = |(id, node): &(&NodeId, &Node)| {
            let status = s
                .fleet
                .status(id)
                .and_then(|status| status.plugins.get(plugin));
            // An ephemeral node that arrived after the install gets the plugin before its Kong starts.
            let starts_with_it = installed.release.is_some()
                && installed.target.includes(id)
                && node.arrived() > Some(installed.grant)
                && s.fleet
                    .status(id)
                    .is_some_and(|status| status.kong.state == KongState::Down);
            !starts_with_it && status.is_none_or(|status| status.stage != Stage::Enabled)
        };
        let lacking: Vec<&str> = s
            .state
            .staying_in(group)
            .filter(lacks)
            .map(|(id, _)| id.as_str())
            .collect();
        if !lacking.is_empty() || is_suspended(s.state, record, plugin.as_str()) {
            let nodes = if lacking.is_empty() {
                "its nodes".to_owned()
            } else {
                lacking.join(", ")
            };
            let message = format!(
                "{plugin} is not loaded on {nodes}, so it cannot be configured in group {group}"
            );
            return Err(
                Fault::new(Code::CONFIG_PLUGIN_NOT_EVERYWHERE, message).hint(format!(
                    "kctl plugin enable {plugin} --all-nodes{}",
                    group_flag(group.as_str())
                )),
            );
        }
    }
    Ok(())
}

/// Rejects a group whose configuration is posted to its nodes.
///
/// # Errors
/// `CONFIG_UNSUPPORTED`.
pub(crate) fn not_posted(s: ViewSources<'_>, group: &GroupName) -> Result<(), Fault> {
    let mut reports = s
        .state
        .staying_in(group)
        .filter_map(|(node, _)| s.fleet.status(node))
        .peekable();
    if reports.peek().is_none() || reports.any(|status| status.kong.posted.is_none()) {
        return Ok(());
    }
    let message = format!(
        "the nodes of group {group} have no declarative_config file; the ingress controller or another tool posts \
         their configuration and would overwrite kctl's"
    );
    Err(Fault::new(Code::CONFIG_UNSUPPORTED, message).hint(USE_KONGPLUGIN))
}

/// Rejects a group without a database whose declarative configuration kctl may not write.
///
/// # Errors
/// `CONFIG_UNSUPPORTED`.
pub(crate) fn can_write(s: ViewSources<'_>, group: &GroupName) -> Result<(), Fault> {
    not_posted(s, group)?;

    let in_files = s.state.configures_files(group);
    let mut nodes = s.state.staying_in(group).peekable();
    let without_database =
        nodes.peek().is_some() && nodes.all(|(_, node)| node.facts.datastore.is_empty());
    if !without_database || in_files {
        return Ok(());
    }
    let message = format!(
        "the nodes of group {group} have no database, and their declarative files belong to you"
    );
    Err(Fault::new(Code::CONFIG_UNSUPPORTED, message).hint(format!(
        "to let kctl write its configurations into them: kctl group set {group} --own-config"
    )))
}

/// Rejects changes of configurations whose plugin is being changed. The new release was checked only against the configurations that
/// Kong had when the operation started.
///
/// # Errors
/// `PLUGIN_BUSY`.
pub(crate) fn not_busy<'a>(
    s: ViewSources<'_>,
    group: &GroupName,
    plugins: impl Iterator<Item = &'a str>,
) -> Result<(), Fault> {
    let record = s.state.groups.get(group);
    for name in plugins {
        let plugin =
            record.and_then(|g| g.plugins.iter().find(|(known, _)| known.as_str() == name));
        if let Some(operation) = plugin.and_then(|(_, plugin)| plugin.operation.as_ref()) {
            let message =
                format!("operation {operation} changes {name}, so its configurations have to wait");
            return Err(Fault::new(Code::PLUGIN_BUSY, message)
                .hint(format!("kctl operation status {operation} -w")));
        }
    }
    Ok(())
}
