//! Chooses the user that runs LuaRocks, and gives that user a temporary directory to work in.
//!
//! A tree is a directory into which LuaRocks installs packages, such as /usr/local.
//!
//! Kong's package gives LuaRocks and the system's tree to Kong's user, who can therefore replace
//! their code. Root must not run or write such files with its own rights (invariant I26, "Rights",
//! in invariants.md), so the agent acts as their owner.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use kctl_host::disk::{io_failure, prune};
use kctl_host::durable;
use kctl_host::guarded::{GuardedPath, find_other_owner};
use kctl_host::rights::Rights;
use kctl_kong::identity::KongIdentity;
use kctl_kong::process::ProcessTree;
use kctl_kong::slot::{TREE_LUA_DIR, TREE_RECORDS_DIR};
use kctl_protocol::spec::Failure;
use tempfile::TempDir;

use super::Packages;

/// A temporary directory, with the rights under which LuaRocks runs and a tree is changed.
pub(super) struct WorkDir {
    pub rights: Rights,
    directory: TempDir,
}

impl Packages {
    /// Prepares for work on a tree that only the agent uses.
    pub(super) fn create_private_work_dir(&self) -> Result<WorkDir, Failure> {
        let no_shared_dirs: &[PathBuf] = &[];
        self.create_work_dir(self.choose_user(no_shared_dirs))
    }

    /// Prepares for work on a `tree` that the agent shares with others.
    pub(super) fn create_work_dir_for_tree(&self, tree: &Path) -> Result<WorkDir, Failure> {
        let shared_dirs = [tree.join(TREE_LUA_DIR), tree.join(TREE_RECORDS_DIR)];
        self.create_work_dir(self.choose_user(&shared_dirs))
    }

    /// Chooses who runs LuaRocks. If a user other than root owns one of `shared_dirs` or the
    /// LuaRocks executable, it is the first such user. Otherwise it is the agent's own user.
    fn choose_user(&self, shared_dirs: &[PathBuf]) -> Rights {
        let mut used_paths = shared_dirs.to_vec();
        used_paths.extend(self.luarocks.find().ok());
        let Some(owner) = used_paths.iter().find_map(|path| find_other_owner(path)) else {
            return Rights::own();
        };
        if self.is_kong_root() {
            // Kong already runs the owner's files as root at every start, so acting as the owner
            // would protect nothing.
            return Rights::own();
        }
        owner
    }

    /// Creates a temporary directory that the user with `rights` can write.
    fn create_work_dir(&self, rights: Rights) -> Result<WorkDir, Failure> {
        let work_dir = WorkDir {
            rights,
            directory: self.create_staging_dir()?,
        };
        // `drops_root` is true if the agent is root and `rights` are those of another user.
        if work_dir.rights.drops_root() {
            let path = work_dir.path();
            fs::set_permissions(path, Permissions::from_mode(0o755))
                .and_then(|()| GuardedPath::to_change(path)?.give_to(&work_dir.rights))
                .map_err(|error| io_failure("cannot work in", path, &error))?;
        }
        Ok(work_dir)
    }

    /// Whether Kong's master runs as root, given that the agent does. False if that is unknown.
    fn is_kong_root(&self) -> bool {
        let Some(config) = &self.luarocks.agent_config else {
            return false;
        };
        // In a container, `run` starts both the agent and Kong, so they have the same user.
        if config.is_supervised {
            return true;
        }
        let Ok(kong) = config.kong() else {
            return false;
        };
        let identity = KongIdentity::find(kong.paths(), ProcessTree::of(&kong.prefix).as_ref());
        identity.rights.user == 0
    }
}

impl WorkDir {
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    pub fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.rights.act(|| fs::remove_file(path))
    }

    pub fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.rights.act(|| fs::remove_dir_all(path))
    }

    /// Deletes `from` and its parents, as long as they are empty and below `top`.
    pub fn prune(&self, from: &Path, top: &Path) {
        let _empty_directories_stay = self.rights.act(|| {
            prune(from, top);
            Ok(())
        });
    }

    /// The path to pass to LuaRocks for `tree`. LuaRocks demands write access to the top of a tree
    /// and to its `bin`, which belong to root in /usr/local. So if it runs as another user, it gets
    /// a temporary tree with links to the two directories that a plugin needs.
    pub fn tree_for_luarocks(&self, tree: &Path) -> io::Result<PathBuf> {
        // The other user owns this whole temporary directory, and so any tree in it.
        let is_temporary_tree = tree.starts_with(self.path());
        if !self.rights.drops_root() || is_temporary_tree {
            return Ok(tree.to_owned());
        }
        let view = self.path().join("view");
        for subdir in [TREE_LUA_DIR, TREE_RECORDS_DIR] {
            let link = view.join(subdir);
            // An earlier command in this directory may have made the link.
            if !link.is_symlink() {
                self.rights.act(|| {
                    link.parent().map_or(Ok(()), durable::make_directories)?;
                    symlink(tree.join(subdir), &link)
                })?;
            }
        }
        Ok(view)
    }
}
