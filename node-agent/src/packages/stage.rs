//! Puts a release on the node, in two steps.
//!
//! 1. [`Packages::stage`] checks the artifact and builds the release's slot, its directory below
//!    `lua_dir`. The slot gets its final name only when it is complete and synced. Kong cannot load
//!    it yet.
//! 2. [`Packages::deploy`] installs a staged release into a shared LuaRocks tree, if its method
//!    names one. That happens only when the release is enabled, because the tree may be on Kong's
//!    Lua path.
//!
//! The release's method decides what the slot holds:
//!
//! | Method | Content of the slot |
//! |---|---|
//! | `Store` | The unpacked files |
//! | `Luarocks` without a tree | A private tree, which LuaRocks fills |
//! | `Luarocks` with a shared tree | The unpacked files, to deploy later |
//! | `Path` | Only the location of files that the user has put on the node |
//!
//! A [`SlotNote`] is a file in the slot that records the method, and the release's extras: its
//! modules outside the plugin's own directory.

use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kctl_host::blocking::run_blocking;
use kctl_host::disk::{io_failure, sync_all, sync_dirs, write_all_new};
use kctl_host::durable;
use kctl_host::guarded::{self, GuardedPath};
use kctl_kong::slot::SlotNote;
use kctl_net::blob::Blob;
use kctl_package::{Package, native};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::FileEntry;
use kctl_protocol::fault::Fault;
use kctl_protocol::method::Method;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Architecture, Failure, ReleaseRef, Runtime};
use kctl_reconcile::wanted::WantedPlugins;

use super::{Packages, path_method};

/// Disk space of a file besides its bytes, rounded up: its last block and its name.
const FILE_OVERHEAD_BYTES: u64 = 4096;
/// The name by which tests inject a fault into the final rename of a slot.
const RENAME_STEP: &str = "store.release";

impl Packages {
    /// Checks an artifact and places the release by its method, ready to be enabled. Changes
    /// nothing that Kong could load. `lua_path` is the node's own Lua path with absolute entries.
    ///
    /// # Errors
    /// The package's codes, `DIGEST_MISMATCH`, `DISK_FULL`, `PLACING_FAILED`; `LUAROCKS_NOT_FOUND`,
    /// `LUAROCKS_FAILED`, `LUAROCKS_HANGS`, `TREE_NOT_WRITABLE`, `TREE_BUSY`, `MODULE_OWNED_BY`;
    /// `PATH_NOT_FOUND`, `PATH_DIFFERS`.
    pub async fn stage(
        &self,
        plugin: &PluginName,
        release: &ReleaseRef,
        artifact: impl Into<Blob>,
        lua_path: Option<&str>,
    ) -> Result<(), Failure> {
        let artifact: Blob = artifact.into();
        let package = run_blocking({
            let plugin = plugin.clone();
            let release = release.clone();
            let artifact = artifact.clone();
            move || read_checked_package(&plugin, &release, &artifact)
        })
        .await?;
        // A warning about files that an earlier removal has left no longer applies.
        self.set_notice(plugin, None);

        // Keep an intact slot, and replace a damaged one. The placement, which is the release's
        // digest and method, identifies the slot.
        let placement = release.placement();
        if self.slot(plugin, &placement).exists() && self.verify(plugin, &placement) {
            return Ok(());
        }

        self.build_slot(package, release, artifact, lua_path).await
    }

    /// Builds the slot in a temporary directory, and renames it last, so that a crash leaves no
    /// partial slot.
    async fn build_slot(
        &self,
        package: Package,
        release: &ReleaseRef,
        artifact: Blob,
        lua_path: Option<&str>,
    ) -> Result<(), Failure> {
        let placement = release.placement();
        let target = self.slot(&package.plugin, &placement);
        durable::ensure_room(&[&self.root], required_space(&package, &release.method))?;
        let staging = self.create_staging_dir()?;
        let draft = staging.path().join("slot");
        durable::make_directories(&draft).map_err(|e| io_failure("cannot work in", &draft, &e))?;
        let note = self
            .apply_method(&package, release, &draft, lua_path)
            .await?;
        // Delete a damaged slot only now that its replacement is ready. With the method `path`, the
        // step above fails while the user's files differ, and the old slot works again once they
        // are restored.
        if target.exists() {
            self.delete_slot(&target)?;
        }

        // Write the files, and then hash what is on the disk.
        let is_verified = run_blocking({
            let target = target.clone();
            let packages = self.clone();
            move || {
                if package.runtime() == Runtime::Go {
                    write_executables(&artifact, &package.plugin, &draft)?;
                }
                finish_slot(&package, &note, &draft, &target)
                    .map_err(|e| io_failure("cannot place", &target, &e))?;
                Ok(packages.verify(&package.plugin, &placement))
            }
        })
        .await?;

        if is_verified {
            return Ok(());
        }
        self.delete_slot(&target)?;
        Err(Failure::new(
            Code::DIGEST_MISMATCH,
            format!(
                "the files in {} differ from what was written",
                target.display()
            ),
        ))
    }

    /// Does the part of staging that depends on the method. Returns the note for the slot `draft`.
    async fn apply_method(
        &self,
        package: &Package,
        release: &ReleaseRef,
        draft: &Path,
        lua_path: Option<&str>,
    ) -> Result<SlotNote, Failure> {
        let plugin = &package.plugin;
        // Files that kctl unpacks itself are written later, by `finish_slot`.
        let mut note = SlotNote {
            method: release.method.clone(),
            found: None,
            extras: extra_paths(package),
        };

        match &release.method {
            Method::Luarocks { tree: None, make } => {
                self.install_privately(draft, package, *make).await?;
                if !self.tree(plugin, draft).has_release(package) {
                    let message = format!(
                        "the files that LuaRocks installed differ from {plugin} {}",
                        release.version
                    );
                    return Err(Failure::new(Code::DIGEST_MISMATCH, message));
                }
            }
            Method::Luarocks {
                tree: Some(tree_dir),
                ..
            } => {
                let work_dir = self.create_work_dir_for_tree(Path::new(tree_dir))?;
                let tree = self.tree(plugin, Path::new(tree_dir));
                // Only check that deploying will be possible.
                tree.check(&work_dir, package).await?;
            }
            Method::Path { dir } => {
                let plugin_dir = path_method::find(plugin, dir.as_deref(), lua_path)?;
                path_method::compare(package, &plugin_dir)?;
                note.found = Some(plugin_dir);
            }
            Method::Store => {}
        }
        Ok(note)
    }

    /// Lets LuaRocks fill a tree of the agent's own. `make` selects the command `luarocks make`.
    async fn install_privately(
        &self,
        tree: &Path,
        package: &Package,
        make: bool,
    ) -> Result<(), Failure> {
        let work_dir = self.create_private_work_dir()?;
        let runs_as_agent = !work_dir.rights.drops_root();
        if runs_as_agent {
            return self.luarocks.install(&work_dir, tree, package, make).await;
        }
        // LuaRocks runs as another user, who must not write to the slot. So copy its result there.
        let built_tree = work_dir.path().join("tree");
        self.luarocks
            .install(&work_dir, &built_tree, package, make)
            .await?;
        GuardedPath::to_change(&built_tree)
            .and_then(|built_tree| guarded::tree::copy(&built_tree, tree))
            .map_err(|e| io_failure("cannot place", tree, &e))
    }

    /// Installs the releases of `wanted` into their shared trees.
    ///
    /// # Errors
    /// `FILES_CHANGED` and those of [`Self::stage`].
    pub async fn deploy(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        for (plugin, release) in &wanted.listed {
            let Some(tree_dir) = release.method.shared_tree() else {
                continue;
            };
            let work_dir = self.create_work_dir_for_tree(tree_dir)?;
            let package = self.repack(plugin, release)?;
            let tree = self.tree(plugin, tree_dir);
            tree.deploy(&work_dir, &package, release.method.uses_make())
                .await?;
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
        let plugin_dir = self.staged_dir(plugin, &placement);
        let lua_root = self.staged_root(plugin, &placement);
        let files_changed = |why: String| Failure::at_path(Code::FILES_CHANGED, &plugin_dir, why);
        let hashes = self.hash_staged(plugin, &placement);
        let (digest, files, extras) = hashes.map_err(|e| files_changed(e.to_string()))?;
        if digest != release.digest {
            return Err(files_changed(format!(
                "the files no longer match {plugin} {}",
                release.version
            )));
        }

        let files = read_files(&plugin_dir, files).map_err(|e| files_changed(e.to_string()))?;
        let extras = read_files(&lua_root, extras).map_err(|e| files_changed(e.to_string()))?;
        let package = Package::new(plugin.clone(), files).and_then(|p| p.with_extras(extras));
        let package = package.map_err(|e| files_changed(e.message))?;
        Ok(with_version(package, &release.version))
    }
}

/// An empty `version` is unknown, so the package keeps its own.
pub(super) fn with_version(mut package: Package, version: &str) -> Package {
    if !version.is_empty() {
        version.clone_into(&mut package.version);
    }
    package
}

/// Reads the artifact without its executables, and checks that it is the expected release.
fn read_checked_package(
    plugin: &PluginName,
    release: &ReleaseRef,
    artifact: &Blob,
) -> Result<Package, Failure> {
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
    // Reject compiled modules for another processor.
    let architecture = Architecture::native_name();
    if let Some(module) = native::find_foreign_module(&package, architecture) {
        return Err(module.mismatch_error("this node", architecture).into());
    }
    // An artifact does not carry the version under which it was released.
    package.version.clone_from(&release.version);
    Ok(package)
}

/// The disk space that a release needs, in bytes.
fn required_space(package: &Package, method: &Method) -> u64 {
    let files = package.files.iter().chain(&package.extras);
    let size = files
        .map(|file| file.entry.size + FILE_OVERHEAD_BYTES)
        .sum::<u64>();
    match method {
        Method::Path { .. } => FILE_OVERHEAD_BYTES,
        Method::Store => size,
        // LuaRocks works on a copy.
        Method::Luarocks { .. } => 2 * size,
    }
}

/// Writes and syncs the executables of a Go plugin, which [`read_checked_package`] has skipped.
fn write_executables(artifact: &Blob, plugin: &PluginName, draft: &Path) -> Result<(), Failure> {
    let dir = draft.join("kong/plugins").join(plugin.as_str());
    let mut write = |path: &str, content: &mut dyn Read| {
        let path = dir.join(path);
        write_executable(&path, content).map_err(|error| {
            let failure = io_failure("cannot write", &path, &error);
            Fault::new(failure.code, failure.message)
        })
    };
    // This reads the artifact again, and calls `write` for each executable.
    Package::outline_with(artifact.reader(), &mut write)?;
    Ok(())
}

fn write_executable(path: &Path, content: &mut dyn Read) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        durable::make_directories(parent)?;
    }
    let mut file = File::create_new(path)?;
    io::copy(content, &mut file)?;
    file.set_permissions(Permissions::from_mode(0o755))?;
    durable::sync(&file);
    Ok(())
}

/// Writes the remaining files of the slot in `draft`, syncs it, and renames it to `target`.
fn finish_slot(package: &Package, note: &SlotNote, draft: &Path, target: &Path) -> io::Result<()> {
    // With the other methods, LuaRocks has written the files, or they stay where they were found.
    let unpacks_files = matches!(
        note.method,
        Method::Store | Method::Luarocks { tree: Some(_), .. }
    );
    // `None` if the method has no options and the release has no extras.
    let note_file = note.to_file();

    let mut files = if unpacks_files {
        list_files_to_unpack(package, draft)
    } else {
        Vec::new()
    };
    if let Some((name, bytes)) = &note_file {
        files.push((draft.join(name), bytes.as_slice()));
    }
    write_all_new(&files)?;

    // `target` is METHOD/PLUGIN/SLOT. PLUGIN may be new, so METHOD needs a sync too.
    let plugin_dir = target.parent().unwrap_or(Path::new("/"));
    durable::make_directories(plugin_dir)?;
    let method_dir = plugin_dir.parent().unwrap_or(plugin_dir);
    // `write_all_new` has synced its files. Those that LuaRocks wrote still need a sync.
    if unpacks_files {
        sync_dirs(draft, Some(method_dir))?;
    } else {
        sync_all(draft)?;
        durable::sync_directory(method_dir)?;
    }
    durable::rename(RENAME_STEP, draft, target)
}

/// The paths in `draft` and the contents of the package's files, without those that
/// [`write_executables`] has written.
fn list_files_to_unpack<'a>(package: &'a Package, draft: &Path) -> Vec<(PathBuf, &'a [u8])> {
    let is_in_go = package.runtime() == Runtime::Go;
    let mut files = Vec::new();
    for (path, bytes) in package.installed_files() {
        let path = draft.join(path);
        let is_written_executable = is_in_go && path.exists();
        if !is_written_executable {
            files.push((path, bytes));
        }
    }
    files
}

/// The paths of the release's modules outside the plugin's own directory.
pub(super) fn extra_paths(package: &Package) -> Vec<String> {
    package
        .extras
        .iter()
        .map(|file| file.entry.path.clone())
        .collect()
}

/// Reads files below `root`. Returns each relative path with its content.
pub(super) fn read_files(root: &Path, files: Vec<FileEntry>) -> io::Result<Vec<(String, Vec<u8>)>> {
    files
        .into_iter()
        .map(|file| Ok((file.path.clone(), guarded::read(root.join(file.path))?)))
        .collect()
}
