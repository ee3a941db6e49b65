//! Installs and removes plugins in a LuaRocks tree that kctl shares with others, such as
//! /usr/local. Such a tree has only one release of each plugin, and does not change atomically.
//!
//! A *claim* is a JSON file in the tree. It records what kctl installed there and for which agents,
//! because several nodes of one machine may share a tree. kctl writes the claim before the first
//! file and deletes it after the last one, so that after a crash it still recognizes its own
//! partial installs. Modules of a plugin without a claim belong to others, and kctl never changes
//! them.
//!
//! The entry points are [`RockTree::check`], [`RockTree::deploy`] and [`RockTree::undeploy`]. All
//! three lock the tree. They change files through a [`WorkDir`], which acts as the user who runs
//! LuaRocks.
//!
//! A release's *extras* are its modules outside `kong/plugins/<plugin>`. The tree's *records* are
//! LuaRocks's own bookkeeping: a directory for each installed version of a rock, and a manifest of
//! all. A LuaRocks that is killed leaves them inconsistent, so installs and removals repair them.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::BTreeSet;
use std::fs::{self, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_host::directory_lock::LockFile;
use kctl_host::disk::{self, io_failure};
use kctl_host::durable;
use kctl_host::guarded::{self, Place};
use kctl_kong::slot::{TREE_LUA_DIR, TREE_RECORDS_DIR};
use kctl_package::{Package, hash_release, hash_tree};
use kctl_shared::codes::Code;
use kctl_shared::digest::{Digest, FileEntry};
use kctl_shared::name::PluginName;
use kctl_shared::runtime::{Poller, TimedOut};
use kctl_shared::spec::Failure;
use serde::{Deserialize, Serialize};

use super::luarocks::{Luarocks, Rock, has_stale_manifest, installed_rocks, is_cleanly_installed};
use super::work_dir::WorkDir;

/// How long to wait for the lock on the tree.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What kctl installed of one plugin in a tree.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Claim {
    version: String,
    digest: Digest,
    /// Lua directories of the agents that need it.
    owners: BTreeSet<PathBuf>,
    /// Modules beside the plugin's own directory, relative to the tree's Lua root.
    #[serde(default)]
    extras: BTreeSet<String>,
    /// Versions that this one replaces, until they are removed.
    #[serde(default)]
    former: BTreeSet<String>,
}

impl Claim {
    /// Whether the claim is for this release, and the agent `owner` is among those that need it.
    fn covers(&self, digest: &Digest, owner: &Path) -> bool {
        self.digest == *digest && self.owners.contains(owner)
    }
}

/// One plugin in one tree, for one agent.
pub(super) struct RockTree<'a> {
    pub luarocks: &'a Luarocks,
    /// The agent's Lua directory, which identifies this agent among the owners of a claim.
    pub owner: &'a Path,
    pub tree: &'a Path,
    pub plugin: &'a PluginName,
    /// Modules of the release beside the plugin's own directory.
    pub extras: Vec<String>,
}

impl RockTree<'_> {
    fn claim_path(&self) -> PathBuf {
        self.tree
            .join("lib/luarocks/kctl")
            .join(format!("{}.json", self.plugin))
    }

    fn read_claim(&self) -> Option<Claim> {
        let mut claim: Claim = durable::read_json(&self.claim_path())?;
        // After a move of the agent's `lua_dir`, the claim may still name the former one.
        if let Some(agent) = &self.luarocks.agent_config
            && let Some(former_lua_dir) = &agent.former_lua_dir
            && claim.owners.contains(former_lua_dir)
        {
            claim.owners.remove(former_lua_dir);
            claim.owners.insert(self.owner.to_owned());
        }
        Some(claim)
    }

    fn write_claim(&self, work_dir: &WorkDir, claim: &Claim) -> Result<(), Failure> {
        let path = self.claim_path();
        let bytes = serde_json::to_vec(claim).unwrap_or_default();
        work_dir
            .rights
            .act(|| disk::replace(&path, &bytes))
            .map_err(|e| io_failure("cannot write", &path, &e))
    }

    /// The plugin's own directory in the tree.
    pub fn dir(&self) -> PathBuf {
        self.tree
            .join(TREE_LUA_DIR)
            .join("kong/plugins")
            .join(self.plugin.as_str())
    }

    /// Whether the plugin's files in the tree have this digest.
    pub fn has_release(&self, digest: &Digest) -> bool {
        let found = hash_release(
            &self.dir(),
            self.plugin,
            &self.tree.join(TREE_LUA_DIR),
            &self.extras,
        );
        found.is_ok_and(|(found, ..)| found == *digest)
    }

    /// Whether kctl installed the release in the tree for this agent.
    pub fn is_ours(&self, digest: &Digest) -> bool {
        self.read_claim()
            .is_some_and(|claim| claim.covers(digest, self.owner))
    }

    /// Checks that the plugin can be installed. Changes nothing except creating the tree's own
    /// directories.
    ///
    /// # Errors
    /// `LUAROCKS_NOT_FOUND`, `TREE_NOT_WRITABLE`, `TREE_BUSY`, `MODULE_OWNED_BY`.
    pub async fn check(&self, work_dir: &WorkDir, package: &Package) -> Result<(), Failure> {
        self.luarocks.find()?;
        let _lock = self.lock(work_dir).await?;
        self.ensure_no_foreign_files(work_dir, package).await
    }

    /// Installs the release into the tree, unless it is there already. With `make`, LuaRocks builds
    /// the rock from its sources instead of installing a packed one.
    ///
    /// # Errors
    /// As [`Self::check`] and [`Luarocks::install`], `DIGEST_MISMATCH`.
    pub async fn deploy(
        &self,
        work_dir: &WorkDir,
        package: &Package,
        make: bool,
    ) -> Result<(), Failure> {
        let digest = package.digest();
        let rock = Rock::of(self.plugin, &package.version);
        if self.is_ours(&digest)
            && is_cleanly_installed(self.tree, &rock)
            && self.has_release(&digest)
        {
            return Ok(());
        }

        // Read the claim again under the lock: another agent that shares the tree may have changed
        // it.
        let _lock = self.lock(work_dir).await?;
        self.ensure_no_foreign_files(work_dir, package).await?;
        let old_claim = self.read_claim();
        let is_installed = is_cleanly_installed(self.tree, &rock) && self.has_release(&digest);
        if !is_installed {
            return self.install(work_dir, package, old_claim, make).await;
        }
        if old_claim.is_none() {
            // Others installed exactly this release. Without a claim, kctl will never remove it.
            return Ok(());
        }
        // kctl has installed the files already, usually for another agent. Add this one as owner.
        self.write_claim(work_dir, &self.extend_claim(old_claim, package))
    }

    /// Claims the release, lets LuaRocks install it, and verifies the files. The caller holds the
    /// lock.
    async fn install(
        &self,
        work_dir: &WorkDir,
        package: &Package,
        old_claim: Option<Claim>,
        make: bool,
    ) -> Result<(), Failure> {
        let digest = package.digest();
        let has_earlier_install = old_claim.is_some();
        let resumes_killed_install = old_claim
            .as_ref()
            .is_some_and(|claim| claim.covers(&digest, self.owner));

        // Write the claim before LuaRocks runs. Otherwise the files of an interrupted install would
        // look foreign.
        let interim_claim = self.extend_claim(old_claim, package);
        self.write_claim(work_dir, &interim_claim)?;

        if has_earlier_install {
            let rock = Rock::of(self.plugin, &package.version);
            self.repair_records(work_dir, &rock).await?;
        }
        self.luarocks
            .install(work_dir, self.tree, package, make)
            .await?;
        self.sync_files(work_dir)?;
        if resumes_killed_install {
            self.delete_backups(work_dir, package);
        }
        self.verify_files(package)?;
        self.delete_displaced_dirs(work_dir, &interim_claim)?;

        // The former releases are gone, so narrow the claim to the new one.
        let final_claim = Claim {
            extras: self.extras.iter().cloned().collect(),
            former: BTreeSet::new(),
            ..interim_claim
        };
        self.write_claim(work_dir, &final_claim)
    }

    /// Fails unless the plugin's files in the tree are exactly those of `package`.
    fn verify_files(&self, package: &Package) -> Result<(), Failure> {
        if self.has_release(&package.digest()) {
            return Ok(());
        }
        let message = format!(
            "after the install by LuaRocks, the files in {} differ from {} {}; there may be \
             extra files that no rock owns",
            self.dir().display(),
            self.plugin,
            package.version
        );
        Err(Failure::new(Code::DIGEST_MISMATCH, message))
    }

    /// Builds the claim for the time of an install. It covers the new release, and also the
    /// versions and modules of the former ones, which belong to kctl until they are removed.
    fn extend_claim(&self, old_claim: Option<Claim>, package: &Package) -> Claim {
        let mut claim = Claim {
            version: package.version.clone(),
            digest: package.digest(),
            owners: BTreeSet::from([self.owner.to_path_buf()]),
            extras: self.extras.iter().cloned().collect(),
            former: BTreeSet::new(),
        };
        if let Some(old_claim) = old_claim {
            claim.owners.extend(old_claim.owners);
            claim.extras.extend(old_claim.extras);
            claim.former = old_claim.former;
            claim.former.insert(old_claim.version);
        }
        claim
    }

    /// Syncs the files that LuaRocks has installed.
    fn sync_files(&self, work_dir: &WorkDir) -> Result<(), Failure> {
        let dir = self.dir();
        work_dir
            .rights
            .act(|| disk::sync_all(&dir))
            .map_err(|e| io_failure("cannot sync", &dir, &e))?;
        for extra in &self.extras {
            let path = self.tree.join(TREE_LUA_DIR).join(extra);
            let file = work_dir
                .rights
                .open(&path)
                .map_err(|e| io_failure("cannot sync", &path, &e))?;
            durable::sync(&file);
        }
        Ok(())
    }

    /// Deletes the `NAME~` files after a resumed install. LuaRocks has made these backups of the
    /// files that the killed install had left.
    fn delete_backups(&self, work_dir: &WorkDir, package: &Package) {
        for file in &package.files {
            let backup = self.dir().join(format!("{}~", file.entry.path));
            let _may_be_missing = work_dir.remove_file(&backup);
        }
        for extra in &self.extras {
            let backup = self.tree.join(TREE_LUA_DIR).join(format!("{extra}~"));
            let _may_be_missing = work_dir.remove_file(&backup);
        }
    }

    /// Removes the release from the tree, if kctl installed it and no other agent needs it.
    ///
    /// `files` and `extras` list the content of the release. Returns the files of others that
    /// remain in the plugin's directory.
    ///
    /// # Errors
    /// `LUAROCKS_…`, `TREE_NOT_WRITABLE`, `TREE_BUSY`, `REMOVE_INCOMPLETE`.
    pub async fn undeploy(
        &self,
        work_dir: &WorkDir,
        digest: &Digest,
        files: &[FileEntry],
        extras: &[FileEntry],
    ) -> Result<Vec<String>, Failure> {
        // kctl never removes a release that it did not install for this agent.
        if !self.is_ours(digest) {
            return Ok(Vec::new());
        }

        let _lock = self.lock(work_dir).await?;
        let Some(mut claim) = self.read_claim() else {
            return Ok(Vec::new());
        };
        claim.owners.remove(self.owner);
        if !claim.owners.is_empty() {
            // Other agents still need the files.
            self.write_claim(work_dir, &claim)?;
            return Ok(Vec::new());
        }

        let rock = Rock::of(self.plugin, &claim.version);
        self.uninstall_all_versions(work_dir, &rock).await?;
        self.delete_displaced_dirs(work_dir, &claim)?;

        let foreign_files = self.delete_leftover_files(work_dir, files, extras)?;
        if rock.dir(self.tree).is_dir() {
            let message = format!(
                "{} still lists {} {}",
                self.tree.display(),
                rock.name,
                rock.version
            );
            return Err(Failure::new(Code::REMOVE_INCOMPLETE, message));
        }

        // Delete the claim last, so that a retry after a failure still treats the files as kctl's.
        work_dir.prune(&self.dir(), &self.tree.join(TREE_LUA_DIR));
        self.delete_claim(work_dir)?;
        Ok(foreign_files)
    }

    /// Lets LuaRocks remove every version of the rock. An interrupted upgrade leaves more than one.
    async fn uninstall_all_versions(&self, work_dir: &WorkDir, rock: &Rock) -> Result<(), Failure> {
        self.repair_records(work_dir, rock).await?;
        for installed in installed_rocks(self.tree) {
            if installed.name == rock.name {
                self.luarocks
                    .remove(work_dir, self.tree, &installed)
                    .await?;
            }
        }
        self.repair_records(work_dir, rock).await
    }

    /// Deletes the claim, and its directory if that is empty afterwards.
    fn delete_claim(&self, work_dir: &WorkDir) -> Result<(), Failure> {
        let claim = self.claim_path();
        work_dir
            .remove_file(&claim)
            .map_err(|e| io_failure("cannot delete", &claim, &e))?;
        work_dir.prune(
            claim.parent().unwrap_or(&claim),
            &self.tree.join("lib/luarocks"),
        );
        Ok(())
    }

    /// Deletes the unchanged files of the release that are still in the tree. A LuaRocks that was
    /// killed may have lost its record of them. Returns the other files in the plugin's directory.
    fn delete_leftover_files(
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
            work_dir.prune(path.parent().unwrap_or(&dir), &self.tree.join(TREE_LUA_DIR));
        }
        Ok(foreign_files.into_iter().map(|file| file.path).collect())
    }

    /// Repairs the tree's records about the rock after LuaRocks was killed halfway.
    async fn repair_records(&self, work_dir: &WorkDir, rock: &Rock) -> Result<(), Failure> {
        self.delete_incomplete_versions(work_dir, rock);
        if has_stale_manifest(self.tree, &rock.name) {
            self.luarocks.rebuild(work_dir, self.tree).await?;
        }
        Ok(())
    }

    /// Deletes the directories whose names begin with the rock and one of the claim's versions.
    /// LuaRocks moves a version's modules there while it replaces that version, and leaves them
    /// behind if it is killed.
    fn delete_displaced_dirs(&self, work_dir: &WorkDir, claim: &Claim) -> Result<(), Failure> {
        let versions = claim.former.iter().chain([&claim.version]);
        let prefixes: Vec<String> = versions
            .map(|version| Rock::of(self.plugin, version).versioned_prefix())
            .collect();
        let root = self.tree.join(TREE_LUA_DIR);
        for entry in fs::read_dir(&root).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if prefixes
                .iter()
                .any(|prefix| name.starts_with(prefix.as_str()))
            {
                let path = entry.path();
                work_dir
                    .remove_dir_all(&path)
                    .map_err(|e| io_failure("cannot delete", &path, &e))?;
            }
        }
        Ok(())
    }

    /// Deletes the records of a version whose install was interrupted. LuaRocks fails on a rock
    /// without a manifest.
    fn delete_incomplete_versions(&self, work_dir: &WorkDir, rock: &Rock) {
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

    /// The paths of those `extras` that are unchanged.
    fn find_unchanged(&self, extras: &[FileEntry]) -> Vec<PathBuf> {
        let root = self.tree.join(TREE_LUA_DIR);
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

    /// Creates the tree's directories, and checks that LuaRocks's user can write to them.
    fn create_writable_dirs(&self, work_dir: &WorkDir) -> io::Result<()> {
        let rights = &work_dir.rights;
        // If the agent is root but LuaRocks runs as the tree's owner, give that user the
        // directories that root has made in the tree. A failure shows in the write test below.
        if rights.drops_root() {
            for part in [TREE_LUA_DIR, TREE_RECORDS_DIR] {
                let _checked_below = Place::to_change(&self.tree.join(part))
                    .and_then(|top| guarded::tree::hand_back(&top, rights));
            }
        }
        for part in [TREE_LUA_DIR, "lib/luarocks/rocks-5.1"] {
            let dir = self.tree.join(part);
            rights.act(|| disk::make_dirs(&dir))?;
            // Only a real write also detects read-only mounts and quotas.
            rights.act(|| tempfile::tempfile_in(&dir))?;
        }
        Ok(())
    }

    fn not_writable_failure(&self, work_dir: &WorkDir, error: &io::Error) -> Failure {
        let mut message = format!(
            "the agent cannot write to the tree {} ({error})",
            self.tree.display()
        );
        if work_dir.rights.drops_root() {
            message += &format!(
                "; it acts as user {}, who can replace LuaRocks or the tree, so give the tree \
                 to that user",
                work_dir.rights.user
            );
        }
        Failure::new(Code::TREE_NOT_WRITABLE, message)
    }

    /// Locks the tree, because LuaRocks before 3.10 has no lock of its own.
    async fn lock(&self, work_dir: &WorkDir) -> Result<LockFile, Failure> {
        let not_writable = |error| self.not_writable_failure(work_dir, &error);
        self.create_writable_dirs(work_dir).map_err(not_writable)?;

        let poller = Poller::every(POLL_INTERVAL).for_at_most(LOCK_TIMEOUT);
        let file = loop {
            match LockFile::try_take(self.tree) {
                Ok(file) => break file,
                Err(TryLockError::Error(error)) => return Err(not_writable(error)),
                Err(TryLockError::WouldBlock) => {}
            }
            if let Err(TimedOut) = poller.pause().await {
                let message = format!(
                    "another process is changing the tree {}",
                    self.tree.display()
                );
                return Err(Failure::new(Code::TREE_BUSY, message));
            }
        };
        // LuaRocks inherits the lock, so the tree stays locked if LuaRocks outlives this agent.
        file.pass_to_children().map_err(not_writable)?;
        Ok(file)
    }

    /// Fails if files of others are where the plugin would be installed.
    async fn ensure_no_foreign_files(
        &self,
        work_dir: &WorkDir,
        package: &Package,
    ) -> Result<(), Failure> {
        let claim = self.read_claim();
        let wanted = Rock::of(self.plugin, &package.version);
        // Others have installed exactly this release, which kctl can use as it is.
        let can_use_foreign_rock = claim.is_none()
            && wanted.dir(self.tree).is_dir()
            && self.has_release(&package.digest());

        for rock in installed_rocks(self.tree) {
            if can_use_foreign_rock && rock == wanted {
                continue;
            }
            // A claim covers all versions of the rock, because an interrupted upgrade leaves the
            // former one too.
            let is_in_the_way = if rock.name == wanted.name {
                claim.is_none()
            } else {
                self.has_modules_of_plugin(work_dir, &rock).await?
            };
            if is_in_the_way {
                return Err(
                    self.ownership_failure(&format!("the rock {} {}", rock.name, rock.version))
                );
            }
        }

        if can_use_foreign_rock {
            return Ok(());
        }

        self.ensure_no_unclaimed_files(claim.as_ref())
    }

    /// Fails if one of the release's paths exists already, and `claim` does not cover it.
    fn ensure_no_unclaimed_files(&self, claim: Option<&Claim>) -> Result<(), Failure> {
        for extra in &self.extras {
            let is_claimed = claim.is_some_and(|claim| claim.extras.contains(extra));
            if is_claimed || !self.tree.join(TREE_LUA_DIR).join(extra).exists() {
                continue;
            }
            let message = format!(
                "{extra} exists in {} already, but is not part of this plugin; remove it \
                 there first, or choose another tree",
                self.tree.display()
            );
            return Err(Failure::new(Code::MODULE_OWNED_BY, message));
        }

        // Files that no rock owns were copied by hand.
        let c_modules_dir = self
            .tree
            .join("lib/lua/5.1/kong/plugins")
            .join(self.plugin.as_str());
        let copies = [self.dir(), self.dir().with_extension("lua"), c_modules_dir];
        match copies.into_iter().find(|copy| copy.exists()) {
            Some(copy) if claim.is_none() => Err(self.ownership_failure(&format!(
                "no rock: its files were copied to {}",
                copy.display()
            ))),
            _ => Ok(()),
        }
    }

    fn ownership_failure(&self, owner: &str) -> Failure {
        let message = format!(
            "kong.plugins.{} in {} belongs to {owner}; remove it there first, or choose \
             another tree",
            self.plugin,
            self.tree.display()
        );
        Failure::new(Code::MODULE_OWNED_BY, message)
    }

    /// Whether another rock has modules of the plugin. Runs LuaRocks only if the rock's list of
    /// files mentions the plugin.
    async fn has_modules_of_plugin(
        &self,
        work_dir: &WorkDir,
        rock: &Rock,
    ) -> Result<bool, Failure> {
        let manifest =
            guarded::read_to_string(rock.dir(self.tree).join("rock_manifest")).unwrap_or_default();
        if !manifest.contains(self.plugin.as_str()) || !manifest.contains("plugins") {
            return Ok(false);
        }
        let prefixes = [
            format!("kong.plugins.{}.", self.plugin),
            format!("kong/plugins/{}/", self.plugin),
        ];
        let modules = self.luarocks.modules(work_dir, self.tree, rock).await?;
        Ok(modules
            .iter()
            .any(|module| prefixes.iter().any(|prefix| module.starts_with(prefix))))
    }
}
