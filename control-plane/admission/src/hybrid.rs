//! Finds who holds the plugin configurations of a group, and decides whether a removal can be sure
//! that they are gone.
//!
//! In Kong's hybrid mode, data planes get their configuration from a Kong control plane, which may
//! be in another group or have no agent at all. "Control plane" means Kong's in this file.
//!
//! With `--configs-gone`, the user asserts that they have deleted the configurations themselves.

use std::collections::BTreeSet;

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::spec::KongRole;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_rollout::fleet::Liveness;
use kctl_state::state::operation::Operation;
use kctl_views::ViewSources;

/// Where a group's plugin configurations can be read and deleted.
#[derive(Debug, PartialEq, Eq)]
pub enum ConfigOwner {
    /// On an Admin API of the group.
    Group,
    /// The group has data planes, and their control planes are in these groups.
    OtherGroups(BTreeSet<GroupName>),
    /// The group has only data planes, and their control plane has no agent. Konnect is such a
    /// control plane.
    Unmanaged,
    /// Nowhere, until a node of the group gets an Admin API.
    Unreachable,
}

impl ConfigOwner {
    pub fn of(sources: &ViewSources<'_>, group: &GroupName) -> Self {
        if sources
            .state
            .nodes_of(group)
            .any(|(_, node)| node.facts.has_admin_api)
        {
            return Self::Group;
        }
        let control_plane_groups = peer_groups_with_role(sources, group, &KongRole::ControlPlane);
        if !control_plane_groups.is_empty() {
            return Self::OtherGroups(control_plane_groups);
        }

        let mut reports = sources.statuses_of(group).peekable();
        let are_data_planes = reports.peek().is_some()
            && reports.all(|status| status.kong.role == KongRole::DataPlane);
        if are_data_planes {
            Self::Unmanaged
        } else {
            Self::Unreachable
        }
    }
}

/// Other groups with nodes of `role` in the hybrid cluster of `group`.
pub fn peer_groups_with_role(
    sources: &ViewSources<'_>,
    group: &GroupName,
    role: &KongRole,
) -> BTreeSet<GroupName> {
    let clusters: BTreeSet<&str> = sources
        .statuses_of(group)
        .map(|status| status.kong.cluster.as_str())
        // A Kong outside hybrid mode reports an empty cluster.
        .filter(|cluster| !cluster.is_empty())
        .collect();

    let mut groups = BTreeSet::new();
    for (node, record) in &sources.state.nodes {
        if &record.group != group
            && let Some(status) = sources.fleet.status(node)
            && status.kong.role == *role
            && clusters.contains(status.kong.cluster.as_str())
        {
            groups.insert(record.group.clone());
        }
    }
    groups
}

/// How to remove the plugin from the group, as the hint of an error.
pub(super) fn removal_hint(
    sources: &ViewSources<'_>,
    group: &GroupName,
    plugin: &PluginName,
) -> String {
    let command = SuggestedCommand::new("plugin remove")
        .arg(plugin)
        .all_nodes()
        .group(group)
        .to_string();
    match ConfigOwner::of(sources, group) {
        ConfigOwner::Unmanaged => {
            format!(
                "delete every configuration of {plugin} on the control plane, then: {command} \
                 --configs-gone"
            )
        }
        _ => command,
    }
}

/// Checks that the removal can delete the plugin's configurations, or that they are gone already.
/// `--configs-gone` is accepted only where kctl cannot look, and only if no data plane contradicts
/// it.
///
/// # Errors
/// `NO_ADMIN_API`, `CONTROL_PLANE_FIRST`, `DATA_PLANE_BEHIND`, `INVALID_OPERATION`.
pub fn ensure_can_detach(sources: &ViewSources<'_>, removal: &Operation) -> Result<(), Fault> {
    let Operation {
        plugin,
        group,
        policy,
        ..
    } = removal;
    let owner = ConfigOwner::of(sources, group);

    if let ConfigOwner::OtherGroups(control_plane_groups) = &owner {
        for control_plane_group in control_plane_groups {
            ensure_removed_from(sources, removal, control_plane_group)?;
        }
    }

    match (owner, policy.configs_gone) {
        (ConfigOwner::Group | ConfigOwner::OtherGroups(_), false) => Ok(()),
        (ConfigOwner::Group | ConfigOwner::OtherGroups(_), true) => {
            let message = format!(
                "--configs-gone is only for data planes whose control plane has no agent; kctl \
                 handles the configurations of group {group} itself"
            );
            Err(Fault::new(Code::INVALID_OPERATION, message).hint("leave --configs-gone out"))
        }
        (ConfigOwner::Unreachable, _) => {
            let message = format!(
                "no node of group {group} has an Admin API, which kctl needs to delete plugin \
                 configurations"
            );
            Err(Fault::new(Code::NO_ADMIN_API, message)
                .hint("set admin_listen on one node of the group"))
        }
        (ConfigOwner::Unmanaged, false) => {
            let message = format!(
                "group {group} has only data planes, and their control plane has no agent (as \
                 with Konnect), so kctl can neither delete the configurations of {plugin} nor \
                 check that they are gone"
            );
            Err(Fault::new(Code::NO_ADMIN_API, message).hint(configs_gone_hint(sources, removal)))
        }
        (ConfigOwner::Unmanaged, true) => ensure_not_cached(sources, removal),
    }
}

/// The plugin must leave the control planes first: only there can its configurations be deleted.
fn ensure_removed_from(
    sources: &ViewSources<'_>,
    removal: &Operation,
    control_plane_group: &GroupName,
) -> Result<(), Fault> {
    let Operation { plugin, group, .. } = removal;
    let is_installed = sources
        .state
        .plugin(control_plane_group, plugin)
        .is_some_and(|record| record.release.is_some());
    if !is_installed {
        return Ok(());
    }
    let message = format!(
        "the data planes of group {group} get their configuration from group \
         {control_plane_group}, which still has {plugin}"
    );
    Err(Fault::new(Code::CONTROL_PLANE_FIRST, message).hint(
        SuggestedCommand::new("plugin remove")
            .arg(plugin)
            .explicit_group(control_plane_group),
    ))
}

/// The command for this removal, with `--configs-gone`. [`removal_hint`] adds that flag, because
/// both callers have found the owner `Unmanaged`.
fn configs_gone_hint(sources: &ViewSources<'_>, removal: &Operation) -> String {
    let step = removal
        .policy
        .stop_after
        .map(|step| format!(" --step {}", step.as_str()));
    removal_hint(sources, &removal.group, &removal.plugin) + &step.unwrap_or_default()
}

/// Rejects the removal if a live data plane still has the plugin in its cached configuration.
/// Nodes that are leaving the cluster do not count.
fn ensure_not_cached(sources: &ViewSources<'_>, removal: &Operation) -> Result<(), Fault> {
    let Operation { plugin, group, .. } = removal;
    let live_nodes = sources
        .state
        .staying_nodes_of(group)
        .map(|(node, _)| node)
        .filter(|node| sources.fleet.liveness(node, sources.now) == Liveness::Live);
    let nodes_using_plugin: Vec<&str> = live_nodes
        .filter(|node| {
            let status = sources.fleet.status(node);
            status.is_some_and(|status| status.kong.in_use.contains(plugin.as_str()))
        })
        .map(|node| node.as_str())
        .collect();
    if nodes_using_plugin.is_empty() {
        return Ok(());
    }

    let message = format!(
        "{plugin} is still in the cached configuration of {}: the control plane still configures \
         it, or the deletion has not arrived there yet",
        join_names(&nodes_using_plugin)
    );
    Err(Fault::new(Code::DATA_PLANE_BEHIND, message).hint(configs_gone_hint(sources, removal)))
}
