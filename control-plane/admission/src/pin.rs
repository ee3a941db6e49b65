//! Validates a request to pin or unpin a plugin. A pinned plugin may have only one version.

use kctl_package::check_version;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::proto::v1;
use kctl_state::state::{ClusterState, Command};

use crate::request;

/// Builds the command. A pin without a version means the installed one.
pub fn pin(state: &ClusterState, request: &v1::PinRequest) -> Result<Command, Fault> {
    let plugin = request::parse_plugin(&request.name)?;
    let group = request::parse_group(&request.group)?;
    let version = match (request.unpin, request.version.as_str()) {
        (true, _) => None,
        // If the plugin is not installed, the state machine rejects the command.
        (false, "") => Some(installed_version(state, &group, &plugin).unwrap_or_default()),
        (false, version) => Some(check_version(version)?.to_owned()),
    };
    Ok(Command::Pin {
        group,
        plugin,
        version,
    })
}

fn installed_version(
    state: &ClusterState,
    group: &GroupName,
    plugin: &PluginName,
) -> Option<String> {
    let digest = state.plugin(group, plugin)?.release?;
    Some(state.releases.get(&digest)?.version.clone())
}
