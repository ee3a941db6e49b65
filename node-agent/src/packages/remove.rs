//! Removes a placement (a release with its install method) from the node.
//!
//! Every method deletes the *slot*, the agent's own directory for the placement. `luarocks` also
//! uninstalls the rock. `path` leaves the plugin's files, because kctl did not install them.
//!
//! The user may name a LuaRocks tree that kctl shares with others. Otherwise LuaRocks installs into
//! the slot.

use std::path::Path;
use std::{fs, io};

use kctl_host::disk::io_failure;
use kctl_host::durable;
use kctl_protocol::codes::Code;
use kctl_protocol::method::Method;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, Placement};

use super::{Packages, luarocks};

impl Packages {
    /// Whether removing the placement deletes modules from a shared LuaRocks tree. Other code can
    /// load them from there, without kctl's entry in the Lua path.
    pub fn removal_affects_shared_tree(&self, plugin: &PluginName, placement: &Placement) -> bool {
        let tree = placement.method.shared_tree();
        tree.is_some_and(|tree| self.tree(plugin, tree).is_ours(&placement.digest))
            && !self.is_needed_by_other_placement(plugin, placement)
    }

    /// Whether another placement needs the same files in the same tree. That happens if the release
    /// was installed both from its sources and as a packed rock.
    fn is_needed_by_other_placement(&self, plugin: &PluginName, placement: &Placement) -> bool {
        let has_same_files = |other: &Placement| {
            other != placement
                && other.digest == placement.digest
                && other.method.shared_tree() == placement.method.shared_tree()
        };
        self.stored()
            .get(plugin)
            .is_some_and(|placements| placements.iter().any(has_same_files))
    }

    /// Removes a placement by its method. Its slot is renamed before it is deleted, so that Kong
    /// never sees a partial release there. A shared tree is changed in place.
    ///
    /// # Errors
    /// `PLACING_FAILED`, `LUAROCKS_…`, `TREE_…`, `REMOVE_INCOMPLETE`.
    pub async fn remove(&self, plugin: &PluginName, placement: &Placement) -> Result<(), Failure> {
        let slot = self.slot(plugin, placement);

        match &placement.method {
            Method::Store => {}
            Method::Path { .. } => {
                let found = self.staged_dir(plugin, placement);
                tracing::info!(
                    %plugin, dir = %found.display(),
                    "left the files in place, because kctl did not install them"
                );
            }
            Method::Luarocks { tree: None, .. } => {
                return self.remove_private_tree(plugin, &slot).await;
            }
            Method::Luarocks {
                tree: Some(tree), ..
            } => {
                if !self.is_needed_by_other_placement(plugin, placement) {
                    self.remove_from_shared_tree(plugin, placement, Path::new(tree))
                        .await?;
                }
            }
        }
        self.delete_slot(&slot)
    }

    /// Uninstalls the rock, and leaves a notice if files of others remain in its directory.
    async fn remove_from_shared_tree(
        &self,
        plugin: &PluginName,
        placement: &Placement,
        tree: &Path,
    ) -> Result<(), Failure> {
        // The slot's copy tells which files in the tree belong to the release: `files` in the
        // plugin's directory, and `extras` outside it.
        let (files, extras) = match self.hash_staged(plugin, placement) {
            Ok((_digest, files, extras)) => (files, extras),
            // Any file that LuaRocks leaves behind then counts as foreign, and stays.
            Err(_) => (Vec::new(), Vec::new()),
        };

        let work_dir = self.create_work_dir_for_tree(tree)?;
        let tree = self.tree(plugin, tree);
        let foreign_files = tree
            .undeploy(&work_dir, &placement.digest, &files, &extras)
            .await?;
        if !foreign_files.is_empty() {
            let message = format!(
                "{} still has files that kctl did not put there: {}",
                tree.dir().display(),
                foreign_files.join(", ")
            );
            self.set_notice(plugin, Some(Failure::new(Code::FILES_LEFT, message)));
        }
        Ok(())
    }

    /// Deletes a slot that is a LuaRocks tree of its own.
    async fn remove_private_tree(&self, plugin: &PluginName, slot: &Path) -> Result<(), Failure> {
        let trash = self.create_staging_dir()?;
        let tree = trash.path().join("tree");
        move_slot_away(slot, &tree).map_err(|e| io_failure("cannot delete", slot, &e))?;

        // `--method luarocks` promises that LuaRocks removes what it has installed. Skip that if
        // LuaRocks has to run as another user than the agent, who may not write to this tree.
        // Closing `trash` deletes whatever is left.
        let work_dir = self.create_private_work_dir()?;
        if !work_dir.rights.drops_root() {
            for rock in luarocks::installed_rocks(&tree) {
                if let Err(failure) = self.luarocks.remove(&work_dir, &tree, &rock).await {
                    tracing::warn!(
                        %plugin,
                        %failure,
                        "LuaRocks failed to remove the rock; deleting its tree anyway"
                    );
                }
            }
        }
        trash
            .close()
            .map_err(|e| io_failure("cannot delete", slot, &e))
    }

    /// Renames a slot out of the way and then deletes it.
    pub(super) fn delete_slot(&self, slot: &Path) -> Result<(), Failure> {
        let delete = || -> io::Result<()> {
            let trash = tempfile::tempdir_in(self.root.join("trash"))?;
            move_slot_away(slot, &trash.path().join("release"))?;
            trash.close()
        };
        delete().map_err(|e| io_failure("cannot delete", slot, &e))
    }
}

/// Renames the slot durably, and deletes the directory above it if that is empty then.
fn move_slot_away(slot: &Path, target: &Path) -> io::Result<()> {
    // The string names this write for tests that inject faults.
    match durable::rename("store.delete", slot, target) {
        // An earlier, interrupted removal has moved it already.
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        other => other?,
    }
    if let Some(parent) = slot.parent() {
        if let Err(error) = durable::sync_directory(parent) {
            tracing::debug!(%error, "could not sync the parent of a deleted slot");
        }
        // This succeeds only if no other release of the plugin is left.
        let _others_remain = fs::remove_dir(parent);
    }
    Ok(())
}
