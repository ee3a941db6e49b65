//! The view of a group's containers whose Kong did not start because of a plugin.

use kctl_protocol::digest::Digest;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_state::state::ClusterState;

use crate::ViewSources;

/// Lists the failed starts, except those with a release that the group no longer has: the next
/// start of such a container gets another release.
pub(super) fn failed_starts(
    sources: &ViewSources<'_>,
    group: &GroupName,
) -> Vec<v1::FailedStartView> {
    let starts = sources
        .fleet
        .failed_starts
        .current(sources.now)
        .filter(|(_, start)| start.group == *group);
    let views = starts.filter_map(|(node, start)| {
        let version = match start.release {
            Some(release) => version_in_use(sources.state, group, release)?,
            // kctl does not manage the plugin.
            None => "",
        };
        Some(v1::FailedStartView {
            node: node.to_string(),
            kong_version: start.kong_version.clone(),
            plugin: start.plugin.clone(),
            version: version.to_owned(),
            error: Some(crate::error(&start.failure)),
        })
    });
    views.collect()
}

/// The version of a release that the group has installed or is installing.
fn version_in_use<'a>(
    state: &'a ClusterState,
    group: &GroupName,
    release: Digest,
) -> Option<&'a str> {
    let plugins = &state.groups.get(group)?.plugins;
    let is_used = plugins.values().any(|plugin| {
        let incoming_release = state
            .running_change(plugin)
            .map(|operation| operation.release);
        plugin.release == Some(release) || incoming_release == Some(release)
    });
    if !is_used {
        return None;
    }
    Some(&state.releases.get(&release)?.version)
}
