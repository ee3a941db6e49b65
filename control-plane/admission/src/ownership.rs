//! Keeps an install from replacing code that kctl does not manage.
//!
//! A plugin that Kong bundles is never replaced. A foreign copy of the plugin, or a module that
//! Kong ships, is replaced only if the request says so.

use kctl_package::{KnownKong, ensure_no_shadows};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::model::Release;
use kctl_state::state::operation::Operation;
use kctl_views::ViewSources;

/// Rejects an install if a target node has another plugin of the same name. `is_lua` describes the
/// new release, and only chooses the error's wording.
///
/// # Errors
/// `PLUGIN_BUNDLED`, `PLUGIN_NOT_OURS`.
pub(super) fn ensure_no_foreign_copy(
    sources: ViewSources<'_>,
    operation: &Operation,
    is_lua: bool,
) -> Result<(), Fault> {
    let plugin = &operation.plugin;
    let nodes = operation.nodes();
    for node in &nodes {
        ensure_not_bundled(sources, node, plugin)?;
    }

    // `--replace` allows the install to take over foreign copies.
    if operation.adopt {
        return Ok(());
    }
    let Some(node) = nodes
        .iter()
        .find(|node| has_foreign_copy(sources, node, operation))
    else {
        return Ok(());
    };

    let has_plugin_server = sources
        .unmanaged_plugins(node)
        .any(|copy| copy.plugin == *plugin && copy.external);
    if has_plugin_server && is_lua {
        let message = format!(
            "{plugin} is an external plugin on node {node}, and a Lua plugin would take its place"
        );
        Err(Fault::new(Code::PLUGIN_NOT_OURS, message)
            .hint("give the Lua plugin another name: add --as NAME"))
    } else if has_plugin_server {
        let message = format!(
            "node {node} has a plugin server for {plugin} that this cluster did not install"
        );
        Err(Fault::new(Code::PLUGIN_NOT_OURS, message).hint("to take it over, add --replace"))
    } else {
        let message =
            format!("node {node} has a copy of {plugin} that this cluster did not install");
        Err(Fault::new(Code::PLUGIN_NOT_OURS, message).hint(format!(
            "keep the copy: kctl node adopt {node} {plugin}; or install this release instead: {}",
            SuggestedCommand::new("plugin install")
                .arg(plugin)
                .arg("--replace")
                .all_nodes()
                .group(&operation.group)
        )))
    }
}

fn ensure_not_bundled(
    sources: ViewSources<'_>,
    node: &NodeId,
    plugin: &PluginName,
) -> Result<(), Fault> {
    if let Some(kong) = kong_of(sources, node)
        && kong.bundles(plugin.as_str())
    {
        let message = format!("{plugin} comes with {kong}, which runs on node {node}");
        return Err(Fault::new(Code::PLUGIN_BUNDLED, message)
            .hint("give the plugin another name: add --as NAME"));
    }
    Ok(())
}

/// Whether the node has a copy of the plugin that the install may not replace without `--replace`.
///
/// The only harmless unmanaged copy is one that kctl placed, and that has the very release to be
/// installed. Any other release is unknown to the cluster, so a rollback could not return to it.
fn has_foreign_copy(sources: ViewSources<'_>, node: &NodeId, operation: &Operation) -> bool {
    sources
        .unmanaged_plugins(node)
        .filter(|copy| copy.plugin == operation.plugin)
        .any(|copy| {
            let is_placed_by_kctl = copy.placed.is_some();
            !is_placed_by_kctl || copy.digest != Some(operation.release)
        })
}

/// # Errors
/// `MODULE_SHADOWS` if the Kong of a node of the operation has a module of the release.
pub(super) fn ensure_no_shadowed_modules(
    sources: ViewSources<'_>,
    operation: &Operation,
    release: &Release,
) -> Result<(), Fault> {
    let mut kongs: Vec<KnownKong> = Vec::new();
    for kong in operation
        .nodes()
        .iter()
        .filter_map(|node| kong_of(sources, node))
    {
        if !kongs.contains(&kong) {
            kongs.push(kong);
        }
    }
    ensure_no_shadows(
        release.extras.iter().map(|extra| extra.path.as_str()),
        &kongs,
    )
}

/// `None` until the node has reported its Kong.
fn kong_of(sources: ViewSources<'_>, node: &NodeId) -> Option<KnownKong> {
    let report = sources.fleet.reports.get(node)?;
    KnownKong::new(
        report.kong_version(),
        report.shipped.clone().unwrap_or_default(),
    )
}
