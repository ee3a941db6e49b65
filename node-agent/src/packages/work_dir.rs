//! Chooses the user that runs LuaRocks, and gives that user a temporary directory to work in.
//!
//! Kong's package gives LuaRocks and the system's tree to Kong's user, who can therefore replace
//! their code. Root must not run or write such files with its own rights (I26), so the agent acts
//! as their owner.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use kctl_shared::spec::Failure;
use tempfile::TempDir;

use super::Packages;
use super::disk::{io_failure, make_dirs, prune};
use super::slot::{TREE_LUA_DIR, TREE_RECORDS_DIR};
use crate::gateway::identity::Identity;
use crate::gateway::process::ProcessTree;
use crate::guarded::{Place, find_other_owner};
use crate::rights::Rights;

/// A temporary directory, with the rights under which LuaRocks runs and a tree is changed.
pub(super) struct WorkDir {
    pub rights: Rights,
    directory: TempDir,
}

impl Packages {
    /// Prepares for work on a shared `tree`, or with `None` on a tree of the agent's own.
    pub(super) fn create_work_dir(&self, tree: Option<&Path>) -> Result<WorkDir, Failure> {
        let mut used_paths = Vec::new();
        if let Some(tree) = tree {
            used_paths.extend([tree.join(TREE_LUA_DIR), tree.join(TREE_RECORDS_DIR)]);
        }
        used_paths.extend(self.luarocks.find().ok());
        let rights = match used_paths.iter().find_map(|path| find_other_owner(path)) {
            // A master that is root runs that user's files at every start anyway. Then root loses
            // nothing by running LuaRocks itself.
            Some(owner) if !self.is_kong_root() => owner,
            _ => Rights::own(),
        };

        let work_dir = WorkDir {
            rights,
            directory: self.create_staging_dir()?,
        };
        if work_dir.rights.drops_root() {
            let path = work_dir.path();
            fs::set_permissions(path, Permissions::from_mode(0o755))
                .and_then(|()| Place::to_change(path)?.give_to(&work_dir.rights))
                .map_err(|error| io_failure("cannot work in", path, &error))?;
        }
        Ok(work_dir)
    }

    /// Whether Kong's master runs as root, given that the agent does.
    fn is_kong_root(&self) -> bool {
        let Some(agent) = &self.luarocks.agent else {
            return false;
        };
        // In a container, `run` starts both the agent and Kong.
        if agent.is_supervised {
            return true;
        }
        let Ok(kong) = agent.kong() else {
            return false;
        };
        let identity = Identity::find(kong.paths(), ProcessTree::of(&kong.prefix).as_ref());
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

    pub fn remove_tree(&self, path: &Path) -> io::Result<()> {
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
    /// a *view*: a temporary tree with links to the two directories that a plugin needs.
    pub fn view_of(&self, tree: &Path) -> io::Result<PathBuf> {
        if !self.rights.drops_root() || tree.starts_with(self.path()) {
            return Ok(tree.to_owned());
        }
        let view = self.path().join("view");
        for part in [TREE_LUA_DIR, TREE_RECORDS_DIR] {
            let link = view.join(part);
            if !link.is_symlink() {
                self.rights.act(|| {
                    link.parent().map_or(Ok(()), make_dirs)?;
                    symlink(tree.join(part), &link)
                })?;
            }
        }
        Ok(view)
    }
}
