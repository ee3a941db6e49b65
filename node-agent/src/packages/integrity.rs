//! Checks that placed files are unchanged. To avoid hashing them every second, it hashes them only
//! if their metadata changed since the last time.
//!
//! A *placement* is a release with the method that put it on the node. Its *extra modules* are its
//! modules outside the plugin's own directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use kctl_host::durable::sorted_entries;
use kctl_kong::servers::ReleaseServer;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Placement;

use super::Packages;

/// Every user may read and execute the file.
const EXECUTABLE_BITS: u32 = 0o555;

pub(super) type IntegrityCache = BTreeMap<(PluginName, Placement), LastCheck>;

#[derive(Clone, Copy, Debug)]
pub(super) struct LastCheck {
    /// The result counts while the metadata of the files has this hash.
    metadata_hash: u64,
    is_intact: bool,
}

impl Packages {
    /// Placements whose files no longer match the release.
    pub fn find_damaged(&self) -> BTreeMap<PluginName, BTreeSet<Placement>> {
        let stored = self.stored();
        // Forget the placements that are no longer on the node.
        self.integrity_cache
            .lock()
            .retain(|(plugin, placement), _| {
                stored
                    .get(plugin)
                    .is_some_and(|placements| placements.contains(placement))
            });

        let mut damaged = BTreeMap::new();
        for (plugin, mut placements) in stored {
            placements.retain(|placement| !self.is_intact(&plugin, placement));
            if !placements.is_empty() {
                damaged.insert(plugin, placements);
            }
        }
        damaged
    }

    /// Whether the files match the release. Caches the answer.
    pub(super) fn is_intact(&self, plugin: &PluginName, placement: &Placement) -> bool {
        let key = (plugin.clone(), placement.clone());
        let metadata_hash = self.metadata_hash(plugin, placement);
        let last_check = self.integrity_cache.lock().get(&key).copied();
        let is_intact = match last_check {
            Some(check) if check.metadata_hash == metadata_hash => check.is_intact,
            _ => self.has_digest(plugin, placement) && self.can_run(plugin, placement),
        };
        let check = LastCheck {
            metadata_hash,
            is_intact,
        };
        self.integrity_cache.lock().insert(key, check);
        is_intact
    }

    /// False if a Go plugin's executable has lost its mode, which the digest does not cover.
    fn can_run(&self, plugin: &PluginName, placement: &Placement) -> bool {
        if !self.is_in_go(plugin, placement) {
            return true;
        }
        let server = ReleaseServer::new(&self.root, plugin, placement.digest);
        let metadata = fs::metadata(server.executable()).ok();
        // Only the mode is checked here. The digest reveals a file that was deleted.
        metadata.is_none_or(|metadata| metadata.mode() & EXECUTABLE_BITS == EXECUTABLE_BITS)
    }

    /// Hashes the metadata of the plugin's own directory, and of each extra module.
    fn metadata_hash(&self, plugin: &PluginName, placement: &Placement) -> u64 {
        let mut hasher = DefaultHasher::new();
        hash_metadata(&self.staged_dir(plugin, placement), &mut hasher);
        let root = self.staged_root(plugin, placement);
        for extra in self.extras(plugin, placement) {
            hash_metadata(&root.join(extra), &mut hasher);
        }
        hasher.finish()
    }
}

/// Hashes the metadata that changes with a file's content. It uses ctime, because programs can
/// reset the other times.
pub(super) fn hash_metadata(path: &Path, hasher: &mut DefaultHasher) {
    path.hash(hasher);
    let Ok(metadata) = fs::symlink_metadata(path) else {
        return;
    };
    let ctime = (metadata.ctime(), metadata.ctime_nsec());
    (metadata.ino(), metadata.size(), metadata.mode(), ctime).hash(hasher);
    if metadata.is_dir() {
        for entry in sorted_entries(path) {
            hash_metadata(&entry, hasher);
        }
    }
}
