//! Chooses the user that runs LuaRocks and changes a tree, and gives that user a directory to work in (I26).
//!
//! Kong's package gives LuaRocks and the system's tree to Kong's user.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use kctl_shared::spec::Failure;
use tempfile::TempDir;

use super::Packages;
use super::disk::{failed, make_dirs, prune};
use super::slot::{TREE_LUA, TREE_RECORDS};
use crate::gateway::identity::Identity;
use crate::gateway::kong::KongConfig;
use crate::gateway::process::ProcessTree;
use crate::guarded::{Place, find_other_owner};
use crate::rights::Rights;

pub(super) struct Workshop {
    pub rights: Rights,
    directory: TempDir,
}

impl Packages {
    /// For work on a shared `tree`, or on a tree of the agent's own.
    pub(super) fn workshop(&self, tree: Option<&Path>) -> Result<Workshop, Failure> {
        let of_tree = tree
            .into_iter()
            .flat_map(|tree| [TREE_LUA, TREE_RECORDS].map(|part| tree.join(part)));
        let other = of_tree
            .chain(self.luarocks.find().ok())
            .find_map(|path| find_other_owner(&path));
        let rights = other
            .filter(|_| !self.is_kong_root())
            .unwrap_or_else(Rights::own);
        let workshop = Workshop {
            rights,
            directory: self.staging()?,
        };
        if workshop.rights.drops_root() {
            let path = workshop.path();
            let give = || {
                fs::set_permissions(path, Permissions::from_mode(0o755))?;
                Place::to_change(path)?.give_to(&workshop.rights)
            };
            give().map_err(|error| failed("cannot work in", path, &error))?;
        }
        Ok(workshop)
    }

    /// A master that is root runs the files of the same user at every start, so root loses nothing by running LuaRocks.
    fn is_kong_root(&self) -> bool {
        let Some(agent) = &self.luarocks.agent else {
            return false;
        };
        let is_root = |kong: KongConfig| {
            Identity::find(kong.clues(), ProcessTree::of(&kong.prefix).as_ref())
                .rights
                .user
                == 0
        };
        agent.is_supervised || agent.kong().is_ok_and(is_root)
    }
}

impl Workshop {
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    pub fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.rights.act(|| fs::remove_file(path))
    }

    pub fn remove_tree(&self, path: &Path) -> io::Result<()> {
        self.rights.act(|| fs::remove_dir_all(path))
    }

    /// See [`prune`].
    pub fn prune(&self, from: &Path, top: &Path) {
        let _empty_directories_stay = self.rights.act(|| {
            prune(from, top);
            Ok(())
        });
    }

    /// The path under which LuaRocks gets `tree`. It demands to write to the top of a tree and to its `bin`, which stay root's in
    /// /usr/local. So another user gets a tree of links to the two directories that a plugin needs.
    pub fn view_of(&self, tree: &Path) -> io::Result<PathBuf> {
        if !self.rights.drops_root() || tree.starts_with(self.path()) {
            return Ok(tree.to_owned());
        }
        let view = self.path().join("view");
        for part in [TREE_LUA, TREE_RECORDS] {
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
