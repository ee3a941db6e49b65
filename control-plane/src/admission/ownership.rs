//! Files that kctl did not install are not replaced by accident, and plugins that come with Kong never.

use kctl_shared::attention::group_flag;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::{NodeId, comes_with};

use crate::state::operation::Operation;
use crate::views::ViewSources;

/// # Errors
/// `PLUGIN_BUNDLED`, `PLUGIN_NOT_OURS`.
pub(super) fn check(s: ViewSources<'_>, operation: &Operation) -> Result<(), Fault> {
    let plugin = &operation.plugin;
    let nodes = operation.nodes();
    let bundled = nodes.iter().find_map(|node| {
        let kong = s.fleet.reports.get(node)?.kong_version();
        is_bundled(plugin.as_str(), kong).then_some((node, kong))
    });
    if let Some((node, kong)) = bundled {
        let message = format!("{plugin} comes with Kong {kong}, which runs on node {node}");
        return Err(Fault::new(Code::PLUGIN_BUNDLED, message).hint("give the plugin another name"));
    }
    let is_foreign = |node: &&NodeId| s.found(node).any(|f| f.plugin == *plugin && f.placed.is_none());
    match nodes.iter().find(is_foreign).filter(|_| !operation.adopt) {
        None => Ok(()),
        Some(node) if s.found(node).any(|f| f.plugin == *plugin && f.external) => {
            let message = format!(
                "{plugin} is an external plugin on node {node}, and a Lua plugin would take its place"
            );
            Err(Fault::new(Code::PLUGIN_NOT_OURS, message)
                .hint("give the Lua plugin another name: add --as NAME"))
        }
        Some(node) => {
            let message = format!("node {node} has a copy of {plugin} that kctl did not install");
            Err(Fault::new(Code::PLUGIN_NOT_OURS, message).hint(format!(
                "keep the copy: kctl node adopt {node} {plugin}; or install this release instead: \
                 kctl plugin install {plugin} --replace --all-nodes{}",
                group_flag(operation.group.as_str())
            )))
        }
    }
}

fn is_bundled(plugin: &str, kong: &str) -> bool {
    let mut parts = kong.split('.').map_while(|part| part.parse().ok());
    parts.next().zip(parts.next()).is_some_and(|line| comes_with(plugin, line))
}
