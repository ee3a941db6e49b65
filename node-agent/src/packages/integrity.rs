//! Checks that placed files are unchanged. To avoid hashing them every second, it hashes them only if their metadata
//! changed since the last time.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use kctl_shared::name::PluginName;
use kctl_shared::spec::Placement;

use super::Packages;
use crate::durable::sorted_entries;
use crate::servers::Server;

/// The last stamp of each placement's files, and whether they matched the release.
pub(super) type IntegrityCache = BTreeMap<(PluginName, Placement), (u64, bool)>;

impl Packages {
    /// Placements whose files no longer match the release.
    pub fn damaged(&self) -> BTreeMap<PluginName, BTreeSet<Placement>> {
        let stored = self.stored();
        self.seen.lock().retain(|(plugin, placement), _| {
            stored.get(plugin).is_some_and(|s| s.contains(placement))
        });

        let mut damaged: BTreeMap<PluginName, BTreeSet<Placement>> = BTreeMap::new();
        for (plugin, placement) in stored
            .iter()
            .flat_map(|(p, s)| s.iter().map(move |d| (p, d)))
        {
            if !self.is_intact(plugin, placement) {
                damaged
                    .entry(plugin.clone())
                    .or_default()
                    .insert(placement.clone());
            }
        }
        damaged
    }

    pub(super) fn is_intact(&self, plugin: &PluginName, placement: &Placement) -> bool {
        let key = (plugin.clone(), placement.clone());
        let stamp = self.stamp(plugin, placement);
        let known = self
            .seen
            .lock()
            .get(&key)
            .filter(|(at, _)| *at == stamp)
            .map(|(_, intact)| *intact);
        let intact = known.unwrap_or_else(|| {
            self.has_digest(plugin, placement) && self.can_run(plugin, placement)
        });
        self.seen.lock().insert(key, (stamp, intact));
        intact
    }

    /// The digest does not cover the mode of an executable.
    fn can_run(&self, plugin: &PluginName, placement: &Placement) -> bool {
        let server = self
            .is_in_go(plugin, placement)
            .then(|| Server::new(&self.root, plugin, placement.digest));
        let file = server.and_then(|server| fs::metadata(server.executable()).ok());
        file.is_none_or(|file| file.mode() & 0o555 == 0o555)
    }

    fn stamp(&self, plugin: &PluginName, placement: &Placement) -> u64 {
        let mut hasher = DefaultHasher::new();
        stamp(&self.kept_dir(plugin, placement), &mut hasher);
        let root = self.kept_root(plugin, placement);
        self.extras(plugin, placement)
            .iter()
            .for_each(|extra| stamp(&root.join(extra), &mut hasher));
        hasher.finish()
    }
}

/// Hashes the metadata that changes with a file's content. It uses ctime, because programs can reset the other times.
pub(super) fn stamp(path: &Path, hasher: &mut DefaultHasher) {
    path.hash(hasher);
    let Ok(metadata) = fs::symlink_metadata(path) else {
        return;
    };
    let changed = (metadata.ctime(), metadata.ctime_nsec());
    (metadata.ino(), metadata.size(), metadata.mode(), changed).hash(hasher);
    if metadata.is_dir() {
        sorted_entries(path)
            .iter()
            .for_each(|entry| stamp(entry, hasher));
    }
}
