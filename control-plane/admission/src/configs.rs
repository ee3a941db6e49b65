//! Decides on changes of a group's plugin configurations. This file checks whether kctl may change
//! them now. It ignores nodes that are leaving the cluster, or are ephemeral and have gone silent.
//!
//! A request takes this path through the submodules:
//!
//! 1. [`update`] validates it. [`step`] and [`undo`] do so for a change's step and for an undo.
//! 2. [`question`] asks an agent to compare it with Kong. [`suspended`] leaves out the
//!    configurations of plugins that are being installed or removed.
//! 3. [`compared`] holds the agent's answer, which becomes a revision.

pub mod compared;
pub mod question;
pub mod step;
pub mod suspended;
pub mod undo;
pub mod update;

use std::collections::BTreeSet;

use kctl_kong_config::depth::check_depth;
use kctl_kong_config::exchange;
use kctl_kong_config::message::{parse_entry, parse_patch};
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::proto::v1;
use kctl_protocol::spec::{KongState, Stage};
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::configs::is_suspended;
use kctl_state::state::model::{Node, Plugin};
use kctl_state::state::operation::Accepted;
use kctl_state::state::rejections::unknown_group;
use kctl_views::ViewSources;

use crate::hybrid::ConfigOwner;
use crate::policy::parse_accepted;
use crate::suggest_wait_or_abort;

const USE_KONGPLUGIN: &str = "with the ingress controller, configure plugins in a KongPlugin or \
    KongClusterPlugin: kubectl explain kongplugin";

/// Parses `--accept`: the effects on traffic that the user intends, such as more 4xx.
pub fn parse_intended(accept: &[String]) -> Result<IntendedEffects, Fault> {
    Ok(Accepted::collect_effects(&parse_accepted(accept)?))
}

pub fn accepts_harm(accept: &[String]) -> bool {
    accept.iter().any(|effect| *effect == Accepted::Harm)
}

/// The error for a release or value that a person has undone before, because it harmed clients.
pub fn refuse_harm(text: String) -> Fault {
    Fault::new(Code::RETURNS_TO_HARM, text)
        .hint("revert its commit; if it was not the cause, add --accept harm")
}

/// Checks that every node of the group loads those of `plugins` that kctl has installed. Kong
/// can neither reload nor start if it has a configuration of a plugin that it does not load.
///
/// # Errors
/// `CONFIG_PLUGIN_NOT_EVERYWHERE`, `GROUP_NOT_FOUND`.
pub fn ensure_loaded_everywhere(
    sources: ViewSources<'_>,
    group: &GroupName,
    plugins: &BTreeSet<String>,
) -> Result<(), Fault> {
    let record = sources
        .state
        .groups
        .get(group)
        .ok_or_else(|| unknown_group(group))?;
    for (plugin, installed) in record
        .plugins
        .iter()
        .filter(|(name, _)| plugins.contains(name.as_str()))
    {
        let (silent, lacking): (Vec<_>, Vec<_>) = sources
            .state
            .staying_nodes_of(group)
            .filter(|(id, _)| !is_enabled_on(sources, id, plugin))
            .filter(|(id, node)| !will_start_with(sources, id, node, installed))
            .map(|(id, _)| id)
            .partition(|id| sources.fleet.status(id).is_none());
        let names = |ids: &[&NodeId]| join_names(&Vec::from_iter(ids.iter().map(|id| id.as_str())));
        if !lacking.is_empty() {
            return Err(not_loaded(plugin, &names(&lacking), group));
        }
        if !silent.is_empty() {
            let message = format!(
                "{plugin} cannot be configured in group {group} yet: the leader has no report \
                 from {}, which may lack it",
                names(&silent)
            );
            return Err(Fault::new(Code::CONFIG_PLUGIN_NOT_EVERYWHERE, message)
                .hint("try again once kctl node list shows the node as live, or a pod as lost"));
        }
        // A plugin is suspended while it is being installed for the first time, or being removed.
        if is_suspended(sources.state, record, plugin.as_str()) {
            return Err(not_loaded(plugin, "its nodes", group));
        }
    }
    Ok(())
}

/// Rejects a change that would configure one of `plugins`, although its `installs` leave a node
/// without it.
pub fn ensure_installed_everywhere<'a>(
    sources: ViewSources<'_>,
    group: &GroupName,
    installs: impl Iterator<Item = &'a v1::InstallRequest>,
    plugins: &BTreeSet<String>,
) -> Result<(), Fault> {
    for install in installs.filter(|install| plugins.contains(&install.plugin)) {
        let plugin = crate::request::parse_plugin(&install.plugin)?;
        let target = install.target.as_ref();
        let Some(targets) = target
            .map(|target| &target.nodes)
            .filter(|nodes| !nodes.is_empty())
        else {
            continue;
        };
        let nodes = sources.state.staying_nodes_of(group).map(|(id, _)| id);
        let lacking = nodes
            .filter(|id| !is_enabled_on(sources, id, &plugin))
            .map(NodeId::as_str)
            .filter(|id| targets.iter().all(|target| target != id));
        let lacking = Vec::from_iter(lacking);
        if !lacking.is_empty() {
            let fault = not_loaded(&plugin, &join_names(&lacking), group);
            return Err(fault.hint("install it with --all-nodes, or without --config"));
        }
    }
    Ok(())
}

fn not_loaded(plugin: &PluginName, nodes: &str, group: &GroupName) -> Fault {
    let message =
        format!("{plugin} is not loaded on {nodes}, so it cannot be configured in group {group}");
    let enable = SuggestedCommand::new("plugin enable")
        .arg(plugin)
        .all_nodes()
        .group(group);
    Fault::new(Code::CONFIG_PLUGIN_NOT_EVERYWHERE, message).hint(enable)
}

fn is_enabled_on(sources: ViewSources<'_>, node: &NodeId, plugin: &PluginName) -> bool {
    sources
        .fleet
        .status(node)
        .and_then(|status| status.plugins.get(plugin))
        .is_some_and(|status| status.stage == Stage::Enabled)
}

/// Whether the node is an ephemeral one that arrived after the install, and whose Kong has not
/// started yet. Such a node gets the plugin before its Kong starts.
fn will_start_with(sources: ViewSources<'_>, id: &NodeId, node: &Node, plugin: &Plugin) -> bool {
    let is_first_install_done = plugin.release.is_some();
    if !is_first_install_done || !plugin.target.includes(id) {
        return false;
    }
    let Some(arrival_grant) = node.arrival_grant() else {
        // The node is not ephemeral.
        return false;
    };
    // Both grants are positions in the Raft log: of the node's arrival, and of the install.
    let arrived_after_install = arrival_grant > plugin.grant;
    arrived_after_install
        && sources
            .fleet
            .status(id)
            .is_some_and(|status| status.kong.state == KongState::Down)
}

/// Rejects a group whose nodes all get their configuration posted by another tool, such as the
/// ingress controller.
///
/// # Errors
/// `CONFIG_UNSUPPORTED`.
pub fn ensure_not_posted(sources: ViewSources<'_>, group: &GroupName) -> Result<(), Fault> {
    let mut reports = sources
        .state
        .staying_nodes_of(group)
        .filter_map(|(node, _)| sources.fleet.status(node))
        .peekable();
    let is_posted_everywhere =
        reports.peek().is_some() && reports.all(|status| status.kong.posted.is_some());
    if !is_posted_everywhere {
        return Ok(());
    }

    let message = format!(
        "the nodes of group {group} have no declarative_config file; the ingress controller or \
         another tool posts their configuration and would overwrite kctl's"
    );
    Err(Fault::new(Code::CONFIG_UNSUPPORTED, message).hint(USE_KONGPLUGIN))
}

/// Rejects a group of data planes, whose configurations are on a control plane outside the group.
///
/// # Errors
/// `CONFIG_UNSUPPORTED`.
pub fn ensure_not_data_planes(sources: ViewSources<'_>, group: &GroupName) -> Result<(), Fault> {
    let hint = match ConfigOwner::of(&sources, group) {
        ConfigOwner::Group | ConfigOwner::Unreachable => return Ok(()),
        ConfigOwner::OtherGroups(groups) => {
            let names: Vec<_> = groups.iter().map(GroupName::as_str).collect();
            format!(
                "use the group of their control plane: {}",
                join_names(&names)
            )
        }
        ConfigOwner::Unmanaged => "configure plugins there, for example in Konnect or with decK; \
            in files for this group, keep only `_kctl.plugins`"
            .to_owned(),
    };
    let message = format!(
        "the data planes of group {group} get their configurations from their control plane"
    );
    Err(Fault::new(Code::CONFIG_UNSUPPORTED, message).hint(hint))
}

/// Rejects a group without a database whose declarative configuration kctl may not write.
///
/// # Errors
/// `CONFIG_UNSUPPORTED`.
pub fn ensure_writable(sources: ViewSources<'_>, group: &GroupName) -> Result<(), Fault> {
    ensure_not_data_planes(sources, group)?;
    ensure_not_posted(sources, group)?;

    let may_write_files = sources.state.has_configs_in_files(group);
    let mut nodes = sources.state.staying_nodes_of(group).peekable();
    let has_nodes = nodes.peek().is_some();
    // `datastore` identifies the node's database, and is empty without one.
    let without_database = has_nodes && nodes.all(|(_, node)| node.facts.datastore.is_empty());
    if !without_database || may_write_files {
        return Ok(());
    }
    let message = format!(
        "the nodes of group {group} have no database, and their declarative files belong to you"
    );
    Err(Fault::new(Code::CONFIG_UNSUPPORTED, message).hint(format!(
        "to let kctl write its configurations into them: kctl group set {group} --own-config"
    )))
}

pub fn is_read_only(sources: ViewSources<'_>, group: &GroupName) -> bool {
    ensure_writable(sources, group).is_err()
}

/// Rejects changes of configurations whose plugin is being changed. The new release was checked
/// only against the configurations that Kong had when the operation started.
///
/// # Errors
/// `PLUGIN_BUSY`.
pub fn ensure_not_busy<'a>(
    sources: ViewSources<'_>,
    group: &GroupName,
    plugins: impl Iterator<Item = &'a str>,
) -> Result<(), Fault> {
    for name in plugins {
        if let Ok(plugin) = PluginName::parse(name)
            && let Some(running) = sources.state.operation_on(group, &plugin)
        {
            let message = format!(
                "{} changes {name}, so its configurations have to wait",
                sources.state.label(running)
            );
            return Err(Fault::new(Code::PLUGIN_BUSY, message)
                .hint(suggest_wait_or_abort(sources.state, running)));
        }
    }
    Ok(())
}

pub fn parse_change(request: &v1::ConfigsRequest) -> Result<exchange::ConfigRequest, Fault> {
    for entry in &request.configs {
        check_depth("config", &entry.config)?;
        check_depth("ordering", &entry.ordering)?;
    }
    for assignment in request.patches.iter().flat_map(|patch| &patch.values) {
        // As for a whole entry, `config` is a level. So kctl can apply the export of what it wrote.
        let path = format!("config.{}", assignment.path.trim_prefix("config."));
        check_depth(&path, &assignment.value)?;
    }
    Ok(exchange::ConfigRequest {
        entries: request
            .configs
            .iter()
            .map(parse_entry)
            .collect::<Result<_, _>>()?,
        delete: request.delete.iter().cloned().collect(),
        prune: request
            .prune
            .then(|| request.prune_tags.iter().cloned().collect()),
        adopt: request.adopt,
        patches: request
            .patches
            .iter()
            .map(parse_patch)
            .collect::<Result<_, _>>()?,
        ..exchange::ConfigRequest::default()
    })
}
