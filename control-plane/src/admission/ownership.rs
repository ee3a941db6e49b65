//! Files that kctl did not install are not replaced by accident, nor are Kong's modules, and plugins that come with Kong never.

use kctl_package::{KnownKong, refuse_shadows};
use kctl_shared::attention::group_flag;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::NodeId;
use kctl_shared::spec::FoundPlugin;

use crate::state::model::Release;
use crate::state::operation::Operation;
use crate::views::ViewSources;

/// # Errors
/// `PLUGIN_BUNDLED`, `PLUGIN_NOT_OURS`.
pub(super) fn check(s: ViewSources<'_>, operation: &Operation, is_lua: bool) -> Result<(), Fault> {
    let plugin = &operation.plugin;
    let nodes = operation.nodes();
    let bundled = nodes.iter().find_map(|node| {
        Some(node).zip(kong_of(s, node).filter(|kong| kong.bundles(plugin.as_str())))
    });
    if let Some((node, kong)) = bundled {
        let message = format!("{plugin} comes with {kong}, which runs on node {node}");
        return Err(Fault::new(Code::PLUGIN_BUNDLED, message).hint("give the plugin another name"));
    }
    // A rollback could not return to a release that the cluster does not know, even if kctl has placed it.
    let is_other = |f: &FoundPlugin| f.placed.is_none() || f.digest != Some(operation.release);
    let is_foreign = |node: &&NodeId| s.found(node).any(|f| f.plugin == *plugin && is_other(f));
    match nodes.iter().find(is_foreign).filter(|_| !operation.adopt) {
        None => Ok(()),
        Some(node) if s.found(node).any(|f| f.plugin == *plugin && f.external) => {
            if !is_lua {
                let message = format!(
                    "node {node} has a plugin server for {plugin} that this cluster did not install"
                );
                return Err(Fault::new(Code::PLUGIN_NOT_OURS, message)
                    .hint("to take it over, add --replace"));
            }
            let message = format!(
                "{plugin} is an external plugin on node {node}, and a Lua plugin would take its place"
            );
            Err(Fault::new(Code::PLUGIN_NOT_OURS, message)
                .hint("give the Lua plugin another name: add --as NAME"))
        }
        Some(node) => {
            let message =
                format!("node {node} has a copy of {plugin} that this cluster did not install");
            Err(Fault::new(Code::PLUGIN_NOT_OURS, message).hint(format!(
                "keep the copy: kctl node adopt {node} {plugin}; or install this release instead: \
                 kctl plugin install {plugin} --replace --all-nodes{}",
                group_flag(operation.group.as_str())
            )))
        }
    }
}

/// # Errors
/// `MODULE_SHADOWS` if the Kong of a node of the operation has a module of the release.
pub(super) fn check_modules(
    s: ViewSources<'_>,
    operation: &Operation,
    release: &Release,
) -> Result<(), Fault> {
    let mut kongs: Vec<KnownKong> = Vec::new();
    for kong in operation.nodes().iter().filter_map(|node| kong_of(s, node)) {
        if !kongs.contains(&kong) {
            kongs.push(kong);
        }
    }
    refuse_shadows(
        release.extras.iter().map(|extra| extra.path.as_str()),
        &kongs,
    )
}

/// `None` until the node has reported its Kong.
fn kong_of(s: ViewSources<'_>, node: &NodeId) -> Option<KnownKong> {
    let report = s.fleet.reports.get(node)?;
    KnownKong::new(
        report.kong_version(),
        report.shipped.clone().unwrap_or_default(),
    )
}
