//! Removes placements, by their method.

use std::fs;
use std::io;
use std::path::Path;

use kctl_package::hash_release;
use kctl_shared::codes::Code;
use kctl_shared::method::Method;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, Placement};

use super::disk::failed;
use super::{Packages, luarocks};
use crate::durable;

impl Packages {
    /// Whether removing the placement deletes modules that other code can load without kctl's directives.
    pub fn is_reachable(&self, plugin: &PluginName, placement: &Placement) -> bool {
        let tree = placement.method.shared_tree();
        tree.is_some_and(|tree| self.tree(plugin, tree).is_ours(&placement.digest))
            && !self.is_twin(plugin, placement)
    }

    /// Whether another placement needs the same files in the same tree. It differs only in how it was built.
    fn is_twin(&self, plugin: &PluginName, placement: &Placement) -> bool {
        let twin = |other: &Placement| {
            other != placement
                && other.digest == placement.digest
                && other.method.shared_tree() == placement.method.shared_tree()
        };
        self.stored()
            .get(plugin)
            .is_some_and(|all| all.iter().any(twin))
    }

    /// Removes a placement by its method. Renames it out of the way first, so that no partial release is ever on a Lua
    /// path.
    ///
    /// # Errors
    /// `PLACING_FAILED`, `LUAROCKS_…`, `TREE_…`, `REMOVE_INCOMPLETE`.
    pub async fn remove(&self, plugin: &PluginName, placement: &Placement) -> Result<(), Failure> {
        let target = self.slot(plugin, placement);

        match &placement.method {
            Method::Store => self.discard(&target),
            Method::Path { .. } => {
                let found = self.kept_dir(plugin, placement);
                tracing::info!(%plugin, dir = %found.display(), "left the files in place, because kctl did not install them");
                self.discard(&target)
            }
            Method::Luarocks { tree: Some(_), .. } if self.is_twin(plugin, placement) => {
                self.discard(&target)
            }
            Method::Luarocks {
                tree: Some(tree), ..
            } => {
                let dir = self.kept_dir(plugin, placement);
                let root = self.kept_root(plugin, placement);
                let kept = hash_release(&dir, plugin, &root, &self.extras(plugin, placement));
                let (_, files, extras) =
                    kept.unwrap_or_else(|_| (placement.digest, Vec::new(), Vec::new()));
                let work = self.workshop(Some(Path::new(tree)))?;
                let tree = self.tree(plugin, Path::new(tree));
                let left = tree
                    .undeploy(&work, &placement.digest, &files, &extras)
                    .await?;

                if !left.is_empty() {
                    let message = format!(
                        "{} still has files that kctl did not put there: {}",
                        tree.dir().display(),
                        left.join(", ")
                    );
                    self.note(plugin, Some(Failure::new(Code::FILES_LEFT, message)));
                }
                self.discard(&target)
            }
            Method::Luarocks { tree: None, .. } => {
                let aside = self.staging()?;
                let tree = aside.path().join("tree");
                match durable::rename("store.delete", &target, &tree) {
                    Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                    other => other.map_err(|e| failed("cannot delete", &target, &e))?,
                }
                self.forget(&target);

                // The tree belongs to the agent and is deleted as a whole, even if LuaRocks fails.
                let work = self.workshop(None)?;
                for rock in luarocks::installed(&tree)
                    .into_iter()
                    .filter(|_| !work.rights.drops_root())
                {
                    if let Err(failure) = self.luarocks.remove(&work, &tree, &rock).await {
                        tracing::warn!(%plugin, %failure, "LuaRocks failed to remove the rock; deleting its tree anyway");
                    }
                }
                aside
                    .close()
                    .map_err(|e| failed("cannot delete", &target, &e))
            }
        }
    }

    /// Renames a slot out of the way and then deletes it.
    pub(super) fn discard(&self, target: &Path) -> Result<(), Failure> {
        let work = || -> io::Result<()> {
            let trash = tempfile::tempdir_in(self.root.join("trash"))?;
            match durable::rename("store.delete", target, &trash.path().join("release")) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                other => other?,
            }
            self.forget(target);
            trash.close()
        };
        work().map_err(|e| failed("cannot delete", target, &e))
    }

    /// Makes the removal of a slot durable.
    fn forget(&self, target: &Path) {
        let Some(parent) = target.parent() else {
            return;
        };
        if let Err(error) = durable::sync_directory(parent) {
            tracing::debug!(%error, "could not sync the parent of a deleted slot");
        }
        // This succeeds only if no other release of the plugin is left.
        let _others_remain = fs::remove_dir(parent);
    }
}
