//! Decides for which plugins a change runs `kong migrations up`.

use std::collections::BTreeMap;

use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;

use crate::wanted::WantedPlugins;

/// The release that each plugin had before its last change, if the database has had all its
/// migrations. A return to that release does not ask the database.
#[derive(Debug, Default)]
pub struct MigratedReleases {
    former: BTreeMap<PluginName, Digest>,
}

impl MigratedReleases {
    /// Records a change from `before` to `wanted`, and returns the plugins to migrate for it.
    /// `is_fully_migrated` says that no `kong migrations finish` is outstanding.
    pub fn begin_change<'a>(
        &mut self,
        wanted: &'a WantedPlugins,
        before: &WantedPlugins,
        is_fully_migrated: bool,
    ) -> Vec<&'a PluginName> {
        let mut to_migrate = Vec::new();
        for (plugin, release) in &wanted.listed {
            let running = before.listed.get(plugin).map(|release| release.digest);
            if running == Some(release.digest) {
                continue;
            }
            let returns_to_migrated = self.former.remove(plugin) == Some(release.digest);
            if !returns_to_migrated {
                to_migrate.push(plugin);
            }
            if is_fully_migrated && let Some(digest) = running {
                self.former.insert(plugin.clone(), digest);
            }
        }
        to_migrate
    }
}
