//! Pins: a pinned plugin keeps its version until it is unpinned.

use kctl_protocol::codes::Code;
use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::suggestion::SuggestedCommand;

use super::command::{Event, Rejection};
use super::model::ClusterState;
use super::rejections::{locked, not_installed};

/// Checks that no pin keeps the plugin from changing to `version`.
///
/// # Errors
/// `PLUGIN_PINNED` when the plugin is pinned to another version than `version`.
pub fn ensure_not_pinned(
    state: &ClusterState,
    group: &GroupName,
    plugin: &PluginName,
    version: &str,
) -> Result<(), Rejection> {
    match state
        .plugin(group, plugin)
        .and_then(|installed| installed.pinned.as_deref())
    {
        Some(pinned) if pinned != version => {
            let message = format!(
                "{plugin} is pinned to {pinned} in group {group}, \
                 so it cannot change to {version:?}"
            );
            let unpin = SuggestedCommand::new("plugin unpin")
                .arg(plugin)
                .explicit_group(group);
            Err(Rejection::new(Code::PLUGIN_PINNED, message).hint(unpin))
        }
        _ => Ok(()),
    }
}

/// Pins an installed plugin to `version`, or unpins it with `None`.
pub(super) fn pin(
    state: &mut ClusterState,
    group: &GroupName,
    plugin: &PluginName,
    version: Option<String>,
) -> Result<Vec<Event>, Rejection> {
    let record = state
        .groups
        .get_mut(group)
        .and_then(|group| group.plugins.get_mut(plugin));
    let installed = record
        .filter(|installed| installed.release.is_some())
        .ok_or_else(|| not_installed(plugin, group))?;
    if installed.operation.is_some() {
        return Err(locked(plugin, group));
    }
    installed.pinned.clone_from(&version);
    Ok(vec![Event::Pinned {
        plugin: plugin.to_string(),
        version,
    }])
}
