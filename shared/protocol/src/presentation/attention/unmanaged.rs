//! Lists the plugins that agents found on their nodes, but that kctl does not manage.

use std::collections::{BTreeMap, BTreeSet};

use super::join_names;
use crate::proto::v1::{FoundPluginView, StatusView};

/// A plugin that was installed on nodes without kctl.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnmanagedPlugin<'a> {
    pub name: &'a str,
    pub versions: BTreeSet<&'a str>,
    pub nodes: Vec<&'a str>,
    /// On how many of these nodes the running Kong has loaded it.
    pub loaded: usize,
}

impl UnmanagedPlugin<'_> {
    pub fn node_names(&self) -> String {
        join_names(&self.nodes)
    }

    /// The command with which kctl adopts it.
    pub fn adopt_command(&self) -> String {
        format!(
            "kctl node adopt {} {}",
            self.nodes.first().unwrap_or(&"NODE"),
            self.name
        )
    }
}

/// Lua plugins on the nodes that kctl does not manage, by name.
pub fn unmanaged_lua_plugins(view: &StatusView) -> Vec<UnmanagedPlugin<'_>> {
    // Only a plugin that kctl has installed has an install method.
    collect_unmanaged(view, |found| found.method.is_empty() && !found.external)
}

/// Plugins that plugin servers run, by name. kctl cannot adopt them.
pub fn external_plugins(view: &StatusView) -> Vec<UnmanagedPlugin<'_>> {
    collect_unmanaged(view, |found| found.external)
}

fn collect_unmanaged(
    view: &StatusView,
    is_wanted: fn(&FoundPluginView) -> bool,
) -> Vec<UnmanagedPlugin<'_>> {
    let mut by_name: BTreeMap<&str, UnmanagedPlugin<'_>> = BTreeMap::new();
    for node in &view.nodes {
        for found in node.found.iter().filter(|found| is_wanted(found)) {
            let plugin = by_name.entry(&found.name).or_insert(UnmanagedPlugin {
                name: &found.name,
                ..UnmanagedPlugin::default()
            });
            if !found.version.is_empty() {
                plugin.versions.insert(&found.version);
            }
            plugin.nodes.push(&node.id);
            plugin.loaded += usize::from(found.loaded);
        }
    }
    by_name.into_values().collect()
}
