//! Writes the files of `kctl plugin export` (an [`ExportTree`]) to the directory of `--to`.
//!
//! An export has a manifest that lists its files. The next export replaces or deletes only those.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use kctl_client::output;
use kctl_conf_editor::kong_conf::ensure_usable_lua_dir;
use kctl_protocol::codes::Code;
use kctl_protocol::export::{ExportManifest, MANIFEST};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;

use crate::args::ExportArgs;
use crate::env_file::{ENVIRONMENT_FILE, format_assignments};
use crate::image::BaseImage;
use crate::tree::{ExportTree, make_absolute, write, write_error};

/// The directory of `--to`. It may be a volume, so kctl replaces its files and not the directory
/// itself.
pub struct ExportDirectory {
    dir: PathBuf,
    /// The path at which Kong will see the directory.
    pub lua_dir: PathBuf,
    /// The settings of the container image that the export is added to.
    pub image: BaseImage,
    /// What an earlier export wrote there.
    former: ExportManifest,
}

impl ExportDirectory {
    /// Checks that the directory is new, empty, or holds an earlier export.
    pub fn of(args: &ExportArgs) -> Result<Self, Fault> {
        let dir = make_absolute(&args.to)?;
        let lua_dir = make_absolute(args.lua_dir.as_ref().unwrap_or(&args.to))?;
        ensure_usable_lua_dir(
            &lua_dir,
            "name the path in the image with --lua-dir; it may have letters, digits, \
             `-`, `_`, `.` and `/`",
        )?;

        let former = fs::read(dir.join(MANIFEST))
            .ok()
            .and_then(|text| serde_json::from_slice(&text).ok());
        let is_empty = is_missing_or_empty(&dir)?;
        if former.is_none() && !is_empty {
            let message = format!(
                "{} has files, and no {MANIFEST} of an earlier export",
                dir.display()
            );
            return Err(Fault::new(Code::DIRECTORY_NOT_EMPTY, message)
                .hint("name a new or empty directory with --to"));
        }
        Ok(Self {
            dir,
            lua_dir,
            image: BaseImage::read()?,
            former: former.unwrap_or_default(),
        })
    }

    /// The plugins of the earlier export that `tree` lacks.
    pub fn list_dropped(&self, tree: &ExportTree<'_>) -> Vec<&PluginName> {
        self.former
            .plugins
            .keys()
            .filter(|plugin| !tree.manifest.plugins.contains_key(plugin))
            .collect()
    }

    /// Writes the export, unless that would overwrite a file that no export has written.
    pub fn write(
        &self,
        tree: &ExportTree<'_>,
        environment: &BTreeMap<String, String>,
    ) -> Result<(), Fault> {
        let former = self.former.files();
        if let Some(path) = tree
            .paths()
            .find(|path| !former.contains(path) && self.dir.join(path).is_file())
        {
            let message = format!(
                "{} is not from an export, and would be overwritten",
                self.dir.join(path).display()
            );
            return Err(Fault::new(Code::DIRECTORY_NOT_EMPTY, message)
                .hint("delete it, or name another directory with --to"));
        }

        self.replace_files(tree, environment)
            .map_err(|error| write_error(&self.dir, &error))
    }

    fn replace_files(
        &self,
        tree: &ExportTree<'_>,
        environment: &BTreeMap<String, String>,
    ) -> io::Result<()> {
        for path in self.former.files() {
            if !tree.has_file(path) {
                self.delete(path.as_ref())?;
            }
        }

        // The manifest comes first, so that the next export knows every file of an interrupted one.
        let manifest = [serde_json::to_vec_pretty(&tree.manifest)?, b"\n".to_vec()].concat();
        write(&self.dir.join(MANIFEST), &manifest)?;
        tree.write_files(&self.dir)?;

        let variables = output::prefix_lines("", format_assignments(environment));
        write(&self.dir.join(ENVIRONMENT_FILE), variables.as_bytes())
    }

    /// Deletes a file of the former export, and the directories that are empty then.
    fn delete(&self, path: &Path) -> io::Result<()> {
        // The path comes from a manifest on disk, so it cannot be trusted.
        if self.may_lead_outside(path) || !self.dir.join(path).is_file() {
            return Ok(());
        }

        fs::remove_file(self.dir.join(path))?;
        // This stops at the first directory that still has files.
        let _not_empty =
            list_parents(path).try_for_each(|parent| fs::remove_dir(self.dir.join(parent)));
        Ok(())
    }

    fn may_lead_outside(&self, path: &Path) -> bool {
        let has_only_names = path
            .components()
            .all(|part| matches!(part, Component::Normal(_)));
        !has_only_names || list_parents(path).any(|parent| self.dir.join(parent).is_symlink())
    }
}

/// The directories above a relative path, from the innermost: `a/b` and `a` for `a/b/c.lua`.
fn list_parents(path: &Path) -> impl Iterator<Item = &Path> {
    path.ancestors().skip(1).filter(|dir| *dir != Path::new(""))
}

/// A new volume counts as empty, although it has `lost+found`.
fn is_missing_or_empty(dir: &Path) -> Result<bool, Fault> {
    match fs::read_dir(dir) {
        Ok(mut entries) => {
            Ok(entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(write_error(dir, &error)),
    }
}
