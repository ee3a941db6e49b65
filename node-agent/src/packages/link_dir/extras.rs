//! Plans the links for *extra modules*, and finds conflicts between them. These are the Lua modules
//! that a release brings outside `kong/plugins/<plugin>`, such as `resty/foo.lua`.
//!
//! Kong loads its plugins through one directory of symbolic links, which has only one link for
//! each path. So two plugins may have the same extra only if its content is equal.
//!
//! A *placement* is a release with the method that installed it. Its *staged* files are the agent's
//! own copy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kctl_host::guarded;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, Placement};
use kctl_reconcile::reconcile::Conflicts;
use kctl_reconcile::wanted::WantedPlugins;

use super::LinkTargets;
use crate::packages::Packages;

/// The first plugin that has a certain extra.
struct Provider<'a> {
    plugin: &'a PluginName,
    /// `None` if the file cannot be read.
    content: Option<Digest>,
}

impl Packages {
    /// Adds a link for each extra of `wanted`. If several plugins have the same extra, the link
    /// leads to the copy of the first one.
    pub(super) fn add_extra_links(
        &self,
        targets_by_path: &mut BTreeMap<String, PathBuf>,
        wanted: &WantedPlugins,
        target_kind: LinkTargets,
    ) -> Result<(), Failure> {
        let mut providers: BTreeMap<String, Provider<'_>> = BTreeMap::new();
        for (plugin, release) in &wanted.listed {
            let placement = release.placement();
            let root = match target_kind {
                LinkTargets::Placed => self.placed_root(plugin, &placement),
                LinkTargets::Staged | LinkTargets::Preflight => {
                    self.staged_root(plugin, &placement)
                }
            };
            for extra in self.extras(plugin, &placement) {
                let content = self.extra_digest(plugin, &placement, &extra);
                let first = providers
                    .entry(extra.clone())
                    .or_insert(Provider { plugin, content });
                let conflicting_plugin = if first.content == content {
                    find_enclosing_plugin(wanted, &extra)
                } else {
                    Some(first.plugin)
                };
                if let Some(other) = conflicting_plugin {
                    let message = format!(
                        "{plugin} and {other} both contain {extra}, but with different content"
                    );
                    return Err(Failure::new(Code::MODULE_CONFLICT, message));
                }
                targets_by_path
                    .entry(extra.clone())
                    .or_insert_with(|| root.join(&extra));
            }
        }
        Ok(())
    }

    /// Finds pairs of releases that bring the same extra with different content, and returns each
    /// pair in both orders. `running` has the releases that Kong is proven to run together, so
    /// pairs of them are not compared.
    pub fn find_conflicts(
        &self,
        stored: &BTreeMap<PluginName, BTreeSet<Placement>>,
        running: &WantedPlugins,
    ) -> Conflicts {
        let releases: Vec<(&PluginName, &Placement)> = stored
            .iter()
            .flat_map(|(plugin, placements)| {
                placements.iter().map(move |placement| (plugin, placement))
            })
            .collect();

        let mut conflicts = Conflicts::new();
        for &(plugin, placement) in &releases {
            // Skipping a running release here loses only the pairs in which both run. It still
            // meets every other release in the inner loop.
            if is_listed(running, plugin, placement) {
                continue;
            }
            let extras = self.extras(plugin, placement);
            if extras.is_empty() {
                continue;
            }

            // Two releases of one plugin never run together.
            let of_other_plugins = releases.iter().filter(|(other, _)| *other != plugin);
            for &(other_plugin, other_placement) in of_other_plugins {
                let mut common_extras = self.extras(other_plugin, other_placement);
                common_extras.retain(|path| extras.contains(path));
                let has_different_extra = common_extras.iter().any(|path| {
                    self.extra_digest(plugin, placement, path)
                        != self.extra_digest(other_plugin, other_placement, path)
                });
                if has_different_extra {
                    let one = (plugin.clone(), placement.clone());
                    let other = (other_plugin.clone(), other_placement.clone());
                    conflicts.insert([one.clone(), other.clone()]);
                    conflicts.insert([other, one]);
                }
            }
        }
        conflicts
    }

    fn extra_digest(
        &self,
        plugin: &PluginName,
        placement: &Placement,
        extra: &str,
    ) -> Option<Digest> {
        guarded::read(self.staged_root(plugin, placement).join(extra))
            .ok()
            .map(|bytes| Digest::of(&bytes))
    }
}

/// The plugin in whose own directory `extra` lies. That whole directory is one link, so no other
/// release can add a file to it.
fn find_enclosing_plugin<'a>(wanted: &'a WantedPlugins, extra: &str) -> Option<&'a PluginName> {
    wanted
        .listed
        .keys()
        .find(|name| extra.starts_with(&format!("kong/plugins/{name}/")))
}

fn is_listed(plugins: &WantedPlugins, plugin: &PluginName, placement: &Placement) -> bool {
    let release = plugins.listed.get(plugin);
    release.is_some_and(|release| release.placement() == *placement)
}
