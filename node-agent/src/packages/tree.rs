//! Manages plugins in a shared LuaRocks tree. It has one copy of each plugin, changes file by file, and contains rocks
//! of others.
//!
//! A claim in the tree records what kctl installed there and for which agents, because several nodes of one machine may
//! share a tree. kctl writes the claim before the first file and deletes it after the last one, so that after a crash
//! it still recognizes its own partial installs. Modules of a plugin without a claim belong to others, and kctl never
//! changes them.
//!
//! The agent locks the tree, and hashes it after LuaRocks ran. Before an upgrade replaces files that Kong runs, the
//! agent links the rollback target to its own copies. It deletes files only after a scratch Kong loaded without them.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::BTreeSet;
use std::fs::{self, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kctl_package::{Package, hash_release, hash_tree};
use kctl_shared::codes::Code;
use kctl_shared::digest::{Digest, FileEntry};
use kctl_shared::name::PluginName;
use kctl_shared::spec::Failure;
use serde::{Deserialize, Serialize};

use super::disk::{self, failed};
use super::luarocks::{Luarocks, Rock, installed, is_settled, is_stale};
use super::slot::{TREE_LUA, TREE_RECORDS};
use super::workshop::Workshop;
use crate::directory_lock::LockFile;
use crate::durable;
use crate::guarded::{self, Place};

/// How long to wait for the lock on the tree.
const LOCK: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(50);

/// What kctl installed of one plugin in a tree.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct InstallRecord {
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

/// One plugin in one tree, for one agent.
pub(super) struct RockTree<'a> {
    pub luarocks: &'a Luarocks,
    /// The agent's Lua directory.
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

    fn claim(&self) -> Option<InstallRecord> {
        let mut claim: InstallRecord = durable::read_json(&self.claim_path())?;
        let former = self
            .luarocks
            .agent
            .as_ref()
            .and_then(|agent| agent.former_lua_dir.as_ref());
        if former.is_some_and(|former| claim.owners.remove(former)) {
            claim.owners.insert(self.owner.to_owned());
        }
        Some(claim)
    }

    fn write_claim(&self, work: &Workshop, claim: &InstallRecord) -> Result<(), Failure> {
        let path = self.claim_path();
        let bytes = serde_json::to_vec(claim).unwrap_or_default();
        work.rights
            .act(|| disk::replace(&path, &bytes))
            .map_err(|e| failed("cannot write", &path, &e))
    }

    pub fn dir(&self) -> PathBuf {
        self.tree
            .join(TREE_LUA)
            .join("kong/plugins")
            .join(self.plugin.as_str())
    }

    pub fn holds(&self, digest: &Digest) -> bool {
        let found = hash_release(
            &self.dir(),
            self.plugin,
            &self.tree.join(TREE_LUA),
            &self.extras,
        );
        found.is_ok_and(|(found, ..)| found == *digest)
    }

    /// Whether kctl installed the release in the tree for this agent.
    pub fn is_ours(&self, digest: &Digest) -> bool {
        self.claim()
            .is_some_and(|c| c.digest == *digest && c.owners.contains(self.owner))
    }

    /// Checks that the plugin can be installed. Changes nothing except creating the tree's own directories.
    ///
    /// # Errors
    /// `LUAROCKS_NOT_FOUND`, `TREE_NOT_WRITABLE`, `TREE_BUSY`, `MODULE_OWNED_BY`.
    pub async fn check(&self, work: &Workshop, package: &Package) -> Result<(), Failure> {
        self.luarocks.find()?;
        let _lock = self.lock(work).await?;
        self.owned_by_others(work, package).await
    }

    /// Installs the release into the tree, unless it is there already.
    ///
    /// # Errors
    /// As [`Self::check`] and [`Luarocks::install`], `DIGEST_MISMATCH`.
    pub async fn deploy(
        &self,
        work: &Workshop,
        package: &Package,
        make: bool,
    ) -> Result<(), Failure> {
        let digest = package.digest();
        let rock = Rock::of(self.plugin, &package.version);
        if self.is_ours(&digest) && is_settled(self.tree, &rock) && self.holds(&digest) {
            return Ok(());
        }

        // Read the claim again under the lock: another agent that shares the tree may have changed it.
        let _lock = self.lock(work).await?;
        self.owned_by_others(work, package).await?;
        let claim = self.claim();
        let known = is_settled(self.tree, &rock) && self.holds(&digest);
        if claim.is_none() && known {
            // Others installed exactly this release: use it, and leave it in place later.
            return Ok(());
        }

        // An earlier run of this was killed halfway.
        let resumed = claim
            .as_ref()
            .is_some_and(|c| c.digest == digest && c.owners.contains(self.owner));
        let former: BTreeSet<String> = claim
            .iter()
            .flat_map(|c| c.former.iter().chain([&c.version]))
            .cloned()
            .collect();
        let (mut owners, before) = claim.map(|c| (c.owners, c.extras)).unwrap_or_default();
        owners.insert(self.owner.to_path_buf());
        let extras: BTreeSet<String> = self.extras.iter().cloned().collect();
        // The modules of the former release also belong to kctl until they are removed.
        let both = extras.union(&before).cloned().collect();
        let mut claim = InstallRecord {
            version: package.version.clone(),
            digest,
            owners,
            extras: both,
            former,
        };

        // Write the claim before LuaRocks runs. Otherwise the files of an interrupted install would look foreign.
        self.write_claim(work, &claim)?;
        if known {
            return Ok(());
        }

        if !claim.former.is_empty() {
            self.mend(work, &rock).await?;
        }
        self.luarocks
            .install(work, self.tree, package, make)
            .await?;
        let dir = self.dir();
        work.rights
            .act(|| disk::sync_all(&dir))
            .map_err(|e| failed("cannot sync", &dir, &e))?;
        for extra in &self.extras {
            let path = self.tree.join(TREE_LUA).join(extra);
            let file = work
                .rights
                .open(&path)
                .map_err(|e| failed("cannot sync", &path, &e))?;
            durable::sync(&file);
        }

        if resumed {
            // LuaRocks renamed the files that it found. They are parts of the same release, so delete them.
            let own = package
                .files
                .iter()
                .map(|f| dir.join(format!("{}~", f.entry.path)));
            let beside = self
                .extras
                .iter()
                .map(|e| self.tree.join(TREE_LUA).join(format!("{e}~")));
            own.chain(beside)
                .for_each(|backup| drop(work.remove_file(&backup)));
        }

        if self.holds(&digest) {
            self.sweep(work, &claim)?;
            claim.extras = extras;
            claim.former = BTreeSet::new();
            return self.write_claim(work, &claim);
        }

        let message = format!(
            "after the install by LuaRocks, the files in {} differ from {} {}; there may be extra files that no rock owns",
            dir.display(),
            self.plugin,
            package.version
        );
        Err(Failure::new(Code::DIGEST_MISMATCH, message))
    }

    /// Removes the release from the tree, if kctl installed it and no other agent needs it. `files` are the release's
    /// own. Returns the remaining files in the plugin's directory, which kctl did not install, relative to it.
    ///
    /// # Errors
    /// `LUAROCKS_…`, `TREE_NOT_WRITABLE`, `TREE_BUSY`, `REMOVE_INCOMPLETE`.
    pub async fn undeploy(
        &self,
        work: &Workshop,
        digest: &Digest,
        files: &[FileEntry],
        extras: &[FileEntry],
    ) -> Result<Vec<String>, Failure> {
        if !self.is_ours(digest) {
            return Ok(Vec::new());
        }

        let _lock = self.lock(work).await?;
        let Some(mut claim) = self.claim() else {
            return Ok(Vec::new());
        };
        claim.owners.remove(self.owner);
        if !claim.owners.is_empty() {
            self.write_claim(work, &claim)?;
            return Ok(Vec::new());
        }

        let rock = Rock::of(self.plugin, &claim.version);
        self.mend(work, &rock).await?;
        // An interrupted upgrade leaves the former version too.
        for version in installed(self.tree)
            .into_iter()
            .filter(|r| r.name == rock.name)
        {
            self.luarocks.remove(work, self.tree, &version).await?;
        }
        self.mend(work, &rock).await?;
        self.sweep(work, &claim)?;

        let dir = self.dir();
        let found = hash_tree(&dir, self.plugin)
            .map(|(_, found)| found)
            .unwrap_or_default();
        let (own, left): (Vec<_>, Vec<_>) = found.into_iter().partition(|f| files.contains(f));
        for path in own
            .into_iter()
            .map(|f| dir.join(f.path))
            .chain(self.unchanged(extras))
        {
            // These files remain if LuaRocks was killed halfway before and no longer knows them.
            work.remove_file(&path)
                .map_err(|e| failed("cannot delete", &path, &e))?;
            work.prune(path.parent().unwrap_or(&dir), &self.tree.join(TREE_LUA));
        }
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
        work.prune(&dir, &self.tree.join(TREE_LUA));
        let claim = self.claim_path();
        work.remove_file(&claim)
            .map_err(|e| failed("cannot delete", &claim, &e))?;
        work.prune(
            claim.parent().unwrap_or(&claim),
            &self.tree.join("lib/luarocks"),
        );
        Ok(left.into_iter().map(|f| f.path).collect())
    }

    /// Repairs the tree's records about the rock after LuaRocks was killed halfway.
    async fn mend(&self, work: &Workshop, rock: &Rock) -> Result<(), Failure> {
        self.forget_half(work, rock);
        if is_stale(self.tree, &rock.name) {
            self.luarocks.rebuild(work, self.tree).await?;
        }
        Ok(())
    }

    /// Deletes the directories that LuaRocks moved aside if it was killed while it replaced a version.
    fn sweep(&self, work: &Workshop, claim: &InstallRecord) -> Result<(), Failure> {
        let versions = claim.former.iter().chain([&claim.version]);
        let aside: Vec<String> = versions
            .map(|v| Rock::of(self.plugin, v).versioned_prefix())
            .collect();
        let root = self.tree.join(TREE_LUA);
        for entry in fs::read_dir(&root).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if aside.iter().any(|prefix| name.starts_with(prefix.as_str())) {
                let path = entry.path();
                work.remove_tree(&path)
                    .map_err(|e| failed("cannot delete", &path, &e))?;
            }
        }
        Ok(())
    }

    /// Deletes the records of a version whose install was interrupted. LuaRocks fails on a rock without a manifest.
    fn forget_half(&self, work: &Workshop, rock: &Rock) {
        let place = rock.dir(self.tree);
        let versions = place
            .parent()
            .and_then(|dir| fs::read_dir(dir).ok())
            .into_iter()
            .flatten()
            .flatten();
        for version in versions
            .map(|e| e.path())
            .filter(|v| v.is_dir() && !v.join("rock_manifest").exists())
        {
            if let Err(error) = work.remove_tree(&version) {
                tracing::warn!(%error, path = %version.display(), "could not delete an incomplete rock");
            }
        }
    }

    /// The paths of those `extras` that are unchanged.
    fn unchanged(&self, extras: &[FileEntry]) -> Vec<PathBuf> {
        let root = self.tree.join(TREE_LUA);
        let same = |extra: &&FileEntry| {
            guarded::read(root.join(&extra.path))
                .is_ok_and(|bytes| Digest::of(&bytes) == extra.sha256)
        };
        extras
            .iter()
            .filter(same)
            .map(|extra| root.join(&extra.path))
            .collect()
    }

    /// Locks the tree, because LuaRocks before 3.10 has no lock of its own.
    #[expect(clippy::disallowed_methods, reason = "it reads the clock")]
    async fn lock(&self, work: &Workshop) -> Result<LockFile, Failure> {
        let closed = |e: io::Error| {
            let mut message = format!(
                "the agent cannot write to the tree {} ({e})",
                self.tree.display()
            );
            if work.rights.drops_root() {
                message += &format!(
                    "; it acts as user {}, who can replace LuaRocks or the tree, so give the tree to that user",
                    work.rights.user
                );
            }
            Failure::new(Code::TREE_NOT_WRITABLE, message)
        };
        for part in [TREE_LUA, TREE_RECORDS]
            .into_iter()
            .filter(|_| work.rights.drops_root())
        {
            let hand_back = |top| guarded::tree::hand_back(&top, &work.rights);
            let _checked_below = Place::to_change(&self.tree.join(part)).and_then(hand_back);
        }
        for place in [TREE_LUA, "lib/luarocks/rocks-5.1"] {
            let place = self.tree.join(place);
            work.rights
                .act(|| disk::make_dirs(&place))
                .map_err(closed)?;
            // Only a real write also detects read-only mounts and quotas.
            drop(
                work.rights
                    .act(|| tempfile::tempfile_in(&place))
                    .map_err(closed)?,
            );
        }
        let until = Instant::now() + LOCK;
        let file = loop {
            match LockFile::try_take(self.tree) {
                Ok(file) => break file,
                Err(TryLockError::Error(error)) => return Err(closed(error)),
                Err(TryLockError::WouldBlock) if Instant::now() > until => {
                    let message = format!(
                        "another process is changing the tree {}",
                        self.tree.display()
                    );
                    return Err(Failure::new(Code::TREE_BUSY, message));
                }
                Err(TryLockError::WouldBlock) => tokio::time::sleep(POLL).await,
            }
        };
        // LuaRocks inherits the lock, so the tree stays locked if LuaRocks outlives this agent.
        file.pass_to_children().map_err(closed)?;
        Ok(file)
    }

    /// Fails if files of others are where the plugin would be installed.
    async fn owned_by_others(&self, work: &Workshop, package: &Package) -> Result<(), Failure> {
        let claim = self.claim();
        let wanted = Rock::of(self.plugin, &package.version);
        let same =
            claim.is_none() && wanted.dir(self.tree).is_dir() && self.holds(&package.digest());

        for rock in installed(self.tree) {
            if same && rock == wanted {
                continue;
            }
            // A claim covers all versions of the rock, because an interrupted upgrade leaves the former one too.
            let is_in_the_way = if rock.name == wanted.name {
                claim.is_none()
            } else {
                self.has_modules(work, &rock).await?
            };
            if is_in_the_way {
                return Err(self.owned(&format!("the rock {} {}", rock.name, rock.version)));
            }
        }

        for extra in self
            .extras
            .iter()
            .filter(|e| self.tree.join(TREE_LUA).join(e.as_str()).exists())
        {
            if claim.as_ref().is_some_and(|c| c.extras.contains(extra)) || same {
                continue;
            }
            let message = format!(
                "{extra} exists in {} already, but is not part of this plugin; remove it there first, or choose another tree",
                self.tree.display()
            );
            return Err(Failure::new(Code::MODULE_OWNED_BY, message));
        }

        let lib = self
            .tree
            .join("lib/lua/5.1/kong/plugins")
            .join(self.plugin.as_str());
        let copies = [self.dir(), self.dir().with_extension("lua"), lib];
        match copies.into_iter().find(|copy| copy.exists()) {
            Some(copy) if claim.is_none() && !same => Err(self.owned(&format!(
                "no rock: its files were copied to {}",
                copy.display()
            ))),
            _ => Ok(()),
        }
    }

    fn owned(&self, owner: &str) -> Failure {
        let message = format!(
            "kong.plugins.{} in {} belongs to {owner}; remove it there first, or choose another tree",
            self.plugin,
            self.tree.display()
        );
        Failure::new(Code::MODULE_OWNED_BY, message)
    }

    /// Whether the rock has modules of the plugin. LuaRocks is asked only if the rock's list of files has its name.
    async fn has_modules(&self, work: &Workshop, rock: &Rock) -> Result<bool, Failure> {
        let manifest =
            guarded::read_to_string(rock.dir(self.tree).join("rock_manifest")).unwrap_or_default();
        if !manifest.contains(self.plugin.as_str()) || !manifest.contains("plugins") {
            return Ok(false);
        }
        let own = [
            format!("kong.plugins.{}.", self.plugin),
            format!("kong/plugins/{}/", self.plugin),
        ];
        let modules = self.luarocks.modules(work, self.tree, rock).await?;
        Ok(modules
            .iter()
            .any(|module| own.iter().any(|own| module.starts_with(own))))
    }
}
