//! Cleans up what a killed LuaRocks has left in a shared tree. It runs during the next install or
//! removal of the plugin, while the tree is locked.
//!
//! LuaRocks keeps these records in the tree: a directory with a `rock_manifest` for each installed
//! version of a rock, and a manifest of all rocks.
//!
//! A *claim* is kctl's own file in the tree, which records what kctl has installed of a plugin. A
//! release's *extra modules* are its modules outside `kong/plugins/<plugin>`.

use std::fs;
use std::path::PathBuf;

use kctl_host::disk::io_failure;
use kctl_host::guarded;
use kctl_package::{Package, hash_tree};
use kctl_protocol::digest::{Digest, FileEntry};
use kctl_protocol::spec::Failure;

use super::{Claim, RockTree};
use crate::packages::luarocks::{Rock, has_stale_manifest};
use crate::packages::work_dir::WorkDir;

impl RockTree<'_> {
    /// Repairs the tree's records about the rock after LuaRocks was killed halfway.
    pub(super) async fn repair_records(
        &self,
        work_dir: &WorkDir,
        rock: &Rock,
    ) -> Result<(), Failure> {
        self.delete_incomplete_versions(work_dir, rock);
        if has_stale_manifest(self.tree, &rock.name) {
            self.luarocks.rebuild(work_dir, self.tree).await?;
        }
        Ok(())
    }

    /// Deletes the records of a version whose install was interrupted. LuaRocks fails on a rock
    /// without a manifest.
    fn delete_incomplete_versions(&self, work_dir: &WorkDir, rock: &Rock) {
        // This is NAME/VERSION, so its parent has all versions of the rock.
        let rock_dir = rock.dir(self.tree);
        let Some(entries) = rock_dir.parent().and_then(|dir| fs::read_dir(dir).ok()) else {
            return;
        };
        let incomplete_versions = entries
            .flatten()
            .map(|entry| entry.path())
            .filter(|dir| dir.is_dir() && !dir.join("rock_manifest").exists());
        for version in incomplete_versions {
            if let Err(error) = work_dir.remove_dir_all(&version) {
                tracing::warn!(
                    %error, path = %version.display(),
                    "could not delete an incomplete rock"
                );
            }
        }
    }

    /// Deletes the `NAME~` files after a resumed install. LuaRocks has made these backups of the
    /// files that the killed install had left.
    pub(super) fn delete_backups(&self, work_dir: &WorkDir, package: &Package) {
        let files = package.files.iter().map(|file| (self.dir(), file));
        let extras = package.extras.iter().map(|file| (self.lua_root(), file));
        for (dir, file) in files.chain(extras) {
            let _may_be_missing = work_dir.remove_file(&dir.join(format!("{}~", file.entry.path)));
        }
    }

    /// Deletes the directories to which LuaRocks has moved one of the claim's versions. While it
    /// replaces the rock `foo` 1.0-1, it moves the modules from `kong/` to `foo_1_0_1-kong/`. If it
    /// is killed, they stay there.
    pub(super) fn delete_displaced_dirs(
        &self,
        work_dir: &WorkDir,
        claim: &Claim,
    ) -> Result<(), Failure> {
        let versions = claim.former.iter().chain([&claim.version]);
        let prefixes: Vec<String> = versions
            .map(|version| Rock::of(self.plugin, version).versioned_prefix())
            .collect();
        let entries = fs::read_dir(self.lua_root()).into_iter().flatten();
        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if prefixes.iter().any(|prefix| name.starts_with(prefix)) {
                let path = entry.path();
                work_dir
                    .remove_dir_all(&path)
                    .map_err(|e| io_failure("cannot delete", &path, &e))?;
            }
        }
        Ok(())
    }

    /// Deletes the unchanged files of the release that are still in the tree. A LuaRocks that was
    /// killed may have lost its record of them. Returns the other files in the plugin's directory.
    pub(super) fn delete_leftover_files(
        &self,
        work_dir: &WorkDir,
        files: &[FileEntry],
        extras: &[FileEntry],
    ) -> Result<Vec<String>, Failure> {
        let dir = self.dir();
        let on_disk = hash_tree(&dir, self.plugin)
            .map(|(_, files)| files)
            .unwrap_or_default();
        let (release_files, foreign_files): (Vec<_>, Vec<_>) =
            on_disk.into_iter().partition(|file| files.contains(file));

        let release_paths = release_files.into_iter().map(|file| dir.join(file.path));
        for path in release_paths.chain(self.find_unchanged(extras)) {
            work_dir
                .remove_file(&path)
                .map_err(|e| io_failure("cannot delete", &path, &e))?;
            work_dir.prune(path.parent().unwrap_or(&dir), &self.lua_root());
        }
        Ok(foreign_files.into_iter().map(|file| file.path).collect())
    }

    /// The paths of those `extras` that are unchanged.
    fn find_unchanged(&self, extras: &[FileEntry]) -> Vec<PathBuf> {
        let root = self.lua_root();
        let is_unchanged = |extra: &&FileEntry| {
            guarded::read(root.join(&extra.path))
                .is_ok_and(|bytes| Digest::of(&bytes) == extra.sha256)
        };
        extras
            .iter()
            .filter(is_unchanged)
            .map(|extra| root.join(&extra.path))
            .collect()
    }
}
