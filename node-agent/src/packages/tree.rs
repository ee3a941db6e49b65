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
//! A release's *extra modules* are its modules outside `kong/plugins/<plugin>`. A LuaRocks that is
//! killed leaves inconsistent records, backup files and displaced (renamed) directories behind.
//! Installs and removals clean those up, with the methods in [`repair`].
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod foreign;
mod lock;
mod repair;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kctl_host::disk::{self, io_failure};
use kctl_host::durable;
use kctl_kong::slot::TREE_LUA_DIR;
use kctl_package::{Package, hash_release};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::{Digest, FileEntry};
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use serde::{Deserialize, Serialize};

use super::luarocks::{Luarocks, Rock, installed_rocks, is_cleanly_installed};
use super::stage::extra_paths;
use super::work_dir::WorkDir;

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

    fn lua_root(&self) -> PathBuf {
        self.tree.join(TREE_LUA_DIR)
    }

    /// The plugin's own directory in the tree.
    pub fn dir(&self) -> PathBuf {
        self.lua_root()
            .join(format!("kong/plugins/{}", self.plugin))
    }

    /// Whether the plugin's files in the tree are exactly those of `package`.
    pub fn has_release(&self, package: &Package) -> bool {
        let extras = extra_paths(package);
        let hashes = hash_release(&self.dir(), self.plugin, &self.lua_root(), &extras);
        hashes.is_ok_and(|(digest, ..)| digest == package.digest())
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
        if self.is_ours(&package.digest()) && self.is_installed(package) {
            return Ok(());
        }

        // Another agent that shares the tree may change the claim and the files until the lock is
        // taken, so check both again under it.
        let _lock = self.lock(work_dir).await?;
        self.ensure_no_foreign_files(work_dir, package).await?;
        let old_claim = self.read_claim();
        if !self.is_installed(package) {
            return self.install(work_dir, package, old_claim, make).await;
        }
        if old_claim.is_none() {
            // Others installed exactly this release. Without a claim, kctl will never remove it.
            return Ok(());
        }
        // kctl has installed the files already, usually for another agent. Add this one as owner.
        self.write_claim(work_dir, &self.extend_claim(old_claim, package))
    }

    /// Whether both LuaRocks's records and the files show exactly this release.
    fn is_installed(&self, package: &Package) -> bool {
        let rock = Rock::of(self.plugin, &package.version);
        is_cleanly_installed(self.tree, &rock) && self.has_release(package)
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
        // Any earlier install may have been killed, and have left records on which LuaRocks fails.
        let has_earlier_install = old_claim.is_some();
        // If the claim already names both this release and this agent, the agent has begun to
        // install it before. LuaRocks will keep the files of that attempt as backups (`NAME~`),
        // which must be deleted before the files are verified.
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
        self.sync_files(work_dir, package)?;
        if resumes_killed_install {
            self.delete_backups(work_dir, package);
        }
        self.verify_files(package)?;
        // LuaRocks renames the former version's directories while it installs.
        self.delete_displaced_dirs(work_dir, &interim_claim)?;

        // The former releases are gone, so narrow the claim to the new one.
        let final_claim = Claim {
            extras: BTreeSet::from_iter(extra_paths(package)),
            former: BTreeSet::new(),
            ..interim_claim
        };
        self.write_claim(work_dir, &final_claim)
    }

    /// Fails unless the plugin's files in the tree are exactly those of `package`.
    fn verify_files(&self, package: &Package) -> Result<(), Failure> {
        if self.has_release(package) {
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
            extras: BTreeSet::from_iter(extra_paths(package)),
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
    fn sync_files(&self, work_dir: &WorkDir, package: &Package) -> Result<(), Failure> {
        let dir = self.dir();
        work_dir
            .rights
            .act(|| disk::sync_all(&dir))
            .map_err(|e| io_failure("cannot sync", &dir, &e))?;
        for extra in extra_paths(package) {
            let path = self.lua_root().join(extra);
            let file = work_dir
                .rights
                .open(&path)
                .map_err(|e| io_failure("cannot sync", &path, &e))?;
            durable::sync(&file);
        }
        Ok(())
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
        // LuaRocks's exit code is not reliable, so check that its record of the rock is gone.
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
        work_dir.prune(&self.dir(), &self.lua_root());
        self.delete_claim(work_dir)?;
        Ok(foreign_files)
    }

    /// Lets LuaRocks remove every version of the rock. An interrupted upgrade leaves more than one.
    async fn uninstall_all_versions(&self, work_dir: &WorkDir, rock: &Rock) -> Result<(), Failure> {
        // LuaRocks fails on the records that a killed run has left, so repair them first.
        self.repair_records(work_dir, rock).await?;
        for installed in installed_rocks(self.tree) {
            if installed.name == rock.name {
                self.luarocks
                    .remove(work_dir, self.tree, &installed)
                    .await?;
            }
        }
        // Check the records again: if the tree's manifest still names a removed version, the next
        // run of LuaRocks would fail.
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
}
