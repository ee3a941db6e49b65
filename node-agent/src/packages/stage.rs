//! Places releases. A release gets its final name only when it is complete and synced. Shared trees are filled from it.

use std::fs::{File, Permissions};
use std::io;
use std::io::Read;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kctl_net::blob::Blob;
use kctl_package::{Package, hash_release};
use kctl_shared::codes::Code;
use kctl_shared::digest::FileEntry;
use kctl_shared::fault::Fault;
use kctl_shared::method::Method;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, ReleaseRef, Runtime};

use super::disk::{failed, make_dirs, sync_all, sync_dirs, write_all_new};
use super::slot::Note;
use super::tree::RockTree;
use super::{Packages, blocking, path_method};
use crate::durable;
use crate::gateway::WantedPlugins;
use crate::guarded::{self, Place};

/// Disk space of a file besides its bytes, rounded up: its last block and its name.
const PER_FILE: u64 = 4096;

fn checked(plugin: &PluginName, release: &ReleaseRef, artifact: &Blob) -> Result<Package, Failure> {
    let mut package = Package::outline(artifact.reader())?;
    if package.digest() != release.digest
        || package.plugin != *plugin
        || package.runtime() != release.runtime
    {
        let message = format!(
            "the control plane sent {}, not {}",
            package.digest(),
            release.digest
        );
        return Err(Failure::new(Code::DIGEST_MISMATCH, message));
    }
    package.version.clone_from(&release.version);
    Ok(package)
}

/// The disk space that a release needs, in bytes.
fn room_for(package: &Package, method: &Method) -> u64 {
    let files = package.files.iter().chain(&package.extras);
    let once = files.map(|file| file.entry.size + PER_FILE).sum::<u64>();
    match method {
        Method::Path { .. } => PER_FILE,
        Method::Store => once,
        // LuaRocks works on a copy.
        Method::Luarocks { .. } => 2 * once,
    }
}

/// Writes and syncs the executables of an artifact, which its outline does not have.
fn write_executables(artifact: &Blob, dir: &Path) -> Result<(), Failure> {
    let mut write = |path: &str, content: &mut dyn Read| {
        let path = dir.join(path);
        let mut write = || -> io::Result<()> {
            make_dirs(path.parent().unwrap_or(dir))?;
            let mut file = File::create_new(&path)?;
            io::copy(content, &mut file)?;
            file.set_permissions(Permissions::from_mode(0o755))?;
            durable::sync(&file);
            Ok(())
        };
        write()
            .map_err(|e| failed("cannot write", &path, &e))
            .map_err(|f| Fault::new(f.code, f.message))
    };
    Ok(Package::outline_with(artifact.reader(), &mut write).map(drop)?)
}

impl Packages {
    /// Checks an artifact and places the release by its method, ready to be enabled. Changes nothing that Kong could
    /// load. `lua_path` is the node's own Lua path with absolute entries.
    ///
    /// # Errors
    /// The package's codes, `DIGEST_MISMATCH`, `DISK_FULL`, `PLACING_FAILED`; `LUAROCKS_NOT_FOUND`, `LUAROCKS_FAILED`,
    /// `LUAROCKS_HANGS`, `TREE_NOT_WRITABLE`, `TREE_BUSY`, `MODULE_OWNED_BY`; `PATH_NOT_FOUND`, `PATH_DIFFERS`.
    pub async fn stage(
        &self,
        plugin: &PluginName,
        release: &ReleaseRef,
        artifact: impl Into<Blob>,
        lua_path: Option<&str>,
    ) -> Result<(), Failure> {
        let artifact: Blob = artifact.into();
        let name = plugin.clone();
        let wanted = release.clone();
        let read = artifact.clone();
        let package = blocking(move || checked(&name, &wanted, &read)).await?;
        self.note(plugin, None);

        let placement = release.placement();
        let target = self.slot(plugin, &placement);
        if target.exists() {
            if self.verify(plugin, &placement) {
                return Ok(());
            }
            self.discard(&target)?;
        }

        // Build the slot in a staging directory and rename it last, so that a crash leaves no partial slot.
        durable::ensure_room(&[&self.root], room_for(&package, &release.method))?;
        let staging = self.staging()?;
        let root = staging.path().join("slot");
        make_dirs(&root).map_err(|e| failed("cannot work in", &root, &e))?;
        let extras: Vec<String> = package
            .extras
            .iter()
            .map(|f| f.entry.path.clone())
            .collect();
        let mut note = Note {
            method: release.method.clone(),
            found: None,
            extras: extras.clone(),
        };

        match &release.method {
            Method::Luarocks { tree: None, make } => {
                self.install_privately(&root, &package, *make).await?;
                if !(RockTree {
                    extras,
                    ..self.tree(plugin, &root)
                })
                .holds(&release.digest)
                {
                    let message = format!(
                        "the files that LuaRocks installed differ from {plugin} {}",
                        release.version
                    );
                    return Err(Failure::new(Code::DIGEST_MISMATCH, message));
                }
            }
            Method::Luarocks {
                tree: Some(tree), ..
            } => {
                let work = self.workshop(Some(Path::new(tree)))?;
                RockTree {
                    extras,
                    ..self.tree(plugin, Path::new(tree))
                }
                .check(&work, &package)
                .await?
            }
            Method::Path { dir } => {
                let found = path_method::find(plugin, dir.as_deref(), lua_path)?;
                path_method::compare(&package, &found)?;
                note.found = Some(found);
            }
            Method::Store => {}
        }

        let unpacks = matches!(
            release.method,
            Method::Store | Method::Luarocks { tree: Some(_), .. }
        );
        let to = target.clone();
        let packages = self.clone();
        let name = plugin.clone();
        let slot = placement.clone();
        let is_verified = blocking(move || {
            let is_in_go = package.runtime() == Runtime::Go;
            if is_in_go {
                write_executables(&artifact, &root.join("kong/plugins").join(name.as_str()))?;
            }
            let write = || -> io::Result<()> {
                let note = note.file().map(|(name, bytes)| (root.join(name), bytes));
                let placed = package
                    .placed()
                    .filter(|_| unpacks)
                    .map(|(path, bytes)| (root.join(path), bytes));
                let placed = placed.filter(|(path, _)| !(is_in_go && path.exists()));
                let noted = note.iter().map(|(path, bytes)| (path.clone(), &**bytes));
                write_all_new(&placed.chain(noted).collect::<Vec<_>>())?;

                let parent = to.parent().unwrap_or(Path::new("/"));
                make_dirs(parent)?;
                let above = parent.parent().unwrap_or(parent);
                if unpacks {
                    sync_dirs(&root, Some(above))?
                } else {
                    sync_all(&root)?;
                    durable::sync_directory(above)?;
                }
                durable::rename("store.release", &root, &to)
            };
            write().map_err(|e| failed("cannot place", &to, &e))?;
            Ok(packages.verify(&name, &slot))
        })
        .await?;

        if is_verified {
            return Ok(());
        }
        self.discard(&target)?;
        Err(Failure::new(
            Code::DIGEST_MISMATCH,
            format!(
                "the files in {} differ from what was written",
                target.display()
            ),
        ))
    }

    /// Lets LuaRocks fill a tree of the agent's own.
    async fn install_privately(
        &self,
        tree: &Path,
        package: &Package,
        make: bool,
    ) -> Result<(), Failure> {
        let work = self.workshop(None)?;
        if !work.rights.drops_root() {
            return self.luarocks.install(&work, tree, package, make).await;
        }
        let built = work.path().join("tree");
        self.luarocks.install(&work, &built, package, make).await?;
        Place::to_change(&built)
            .and_then(|built| guarded::tree::copy(&built, tree))
            .map_err(|e| failed("cannot place", tree, &e))
    }

    /// Installs the releases of `wanted` into their shared trees.
    ///
    /// # Errors
    /// `FILES_CHANGED` and those of [`Self::stage`].
    pub async fn deploy(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        for (plugin, release) in &wanted.listed {
            let Some(tree) = release.method.shared_tree() else {
                continue;
            };
            let work = self.workshop(Some(tree))?;
            let package = self.repack(plugin, release)?;
            let extras = package
                .extras
                .iter()
                .map(|f| f.entry.path.clone())
                .collect();
            let tree = RockTree {
                extras,
                ..self.tree(plugin, tree)
            };
            tree.deploy(&work, &package, release.method.makes()).await?;
        }
        Ok(())
    }

    /// The package of a staged release in Lua, from its files.
    pub(super) fn repack(
        &self,
        plugin: &PluginName,
        release: &ReleaseRef,
    ) -> Result<Package, Failure> {
        let placement = release.placement();
        let dir = self.kept_dir(plugin, &placement);
        let root = self.kept_root(plugin, &placement);
        let changed =
            |why: String| Failure::new(Code::FILES_CHANGED, format!("{}: {why}", dir.display()));
        let found = hash_release(&dir, plugin, &root, &self.extras(plugin, &placement));
        let (digest, files, extras) = found.map_err(|e| changed(e.to_string()))?;
        if digest != release.digest {
            return Err(changed(format!(
                "the files no longer match {plugin} {}",
                release.version
            )));
        }
        let read = |root: &Path, list: Vec<FileEntry>| -> io::Result<Vec<(String, Vec<u8>)>> {
            list.into_iter()
                .map(|f| Ok((f.path.clone(), guarded::read(root.join(f.path))?)))
                .collect()
        };
        let (files, extras) = read(&dir, files)
            .and_then(|f| Ok((f, read(&root, extras)?)))
            .map_err(|e| changed(e.to_string()))?;
        let package = Package::new(plugin.clone(), files).and_then(|p| p.with_extras(extras));
        let mut package = package.map_err(|e| changed(e.message))?;
        if !release.version.is_empty() {
            package.version.clone_from(&release.version);
        }
        Ok(package)
    }
}
