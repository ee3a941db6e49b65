//! Lays out the files of an export in memory ([`Tree`]), and writes them to the directory of
//! `--to` ([`Target`]).
//!
//! Besides the plugins, an export has kong.env with the variables that Kong needs, and a manifest.
//! The manifest lists the files, so that the next export replaces only those.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

use kctl_conf_editor::kong_conf::{ConfChange, KongConf, ManagedLuaPath, is_usable_lua_dir};
use kctl_host::durable::make_directories;
use kctl_package::Package;
use kctl_shared::codes::Code;
use kctl_shared::export::{ExportedRelease, MANIFEST, Manifest};
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, ReleaseRef};

use super::env_file::{ENVIRONMENT_FILE, format_assignments};
use super::image::BaseImage;
use super::{Release, servers};
use crate::cli::ExportArgs;
use crate::commands::plugin::machine_kong::render_settings;

const FILE_MODE: u32 = 0o644;
const EXECUTABLE_MODE: u32 = 0o755;

pub struct Tree<'a> {
    manifest: Manifest,
    /// By their path in the export.
    files: BTreeMap<String, File<'a>>,
    /// Where the servers of plugins in Go listen.
    socket_dir: PathBuf,
}

struct File<'a> {
    bytes: Cow<'a, [u8]>,
    mode: u32,
}

impl<'a> Tree<'a> {
    pub fn of(releases: &'a [Release], socket_dir: Option<&Path>) -> Result<Self, Fault> {
        let mut tree = Self {
            manifest: Manifest::default(),
            files: BTreeMap::new(),
            socket_dir: make_absolute(
                socket_dir.unwrap_or(Path::new(servers::DEFAULT_SOCKET_DIR)),
            )?,
        };
        for Release {
            loaded,
            signatures,
            set_nginx,
        } in releases
        {
            let package = &loaded.package;
            let nginx = package.nginx_settings()?.into_iter().collect();
            let release = ReleaseRef {
                nginx,
                set_nginx: *set_nginx,
                runtime: package.runtime(),
                ..ReleaseRef::new(&package.version, package.digest())
            };
            let package_files = lay_out_files(package, &tree.socket_dir);
            let files = package_files.keys().cloned().collect();

            tree.files.extend(package_files);
            let exported = ExportedRelease {
                release,
                files,
                signatures: signatures.clone(),
            };
            tree.manifest
                .plugins
                .insert(package.plugin.clone(), exported);
        }
        Ok(tree)
    }

    /// The plugins in Go.
    pub fn go_plugins(&self) -> impl Iterator<Item = &PluginName> {
        self.manifest
            .plugins
            .iter()
            .filter(|(_, exported)| !exported.release.runtime.is_lua())
            .map(|(plugin, _)| plugin)
    }

    /// The settings to change in `image`, so that Kong also loads the tree from `dir`.
    pub fn settings(
        &self,
        dir: &Path,
        image: &BaseImage,
    ) -> Result<BTreeMap<String, String>, Fault> {
        let plugins = &self.manifest.plugins;
        let mut names = image.plugins();
        for plugin in plugins.keys() {
            if !names.contains(&plugin.as_str()) {
                names.push(plugin.as_str());
            }
        }
        let mut settings = servers::build_settings(
            &Vec::from_iter(self.go_plugins()),
            dir,
            &self.socket_dir,
            image,
        );
        settings.insert("plugins".into(), names.join(","));
        settings.insert("lua_package_path".into(), image.lua_path_with(dir));
        settings.extend(self.nginx_settings(dir, image)?);
        Ok(settings)
    }

    /// The plugins' nginx settings, each after the image's value of its key.
    fn nginx_settings(
        &self,
        dir: &Path,
        image: &BaseImage,
    ) -> Result<BTreeMap<String, String>, Fault> {
        let nginx: BTreeSet<_> = self
            .manifest
            .plugins
            .values()
            .flat_map(|plugin| plugin.release.nginx.clone())
            .collect();
        let of_image = nginx
            .iter()
            .filter_map(|setting| Some((setting.key.clone(), image.get(&setting.key)?.to_owned())));
        // Write the image's values as a kong.conf, because the editor below works on such a file.
        let text = render_settings(&of_image.collect());

        // The agent's editor adds the nginx settings, as it does on a node.
        let change = ConfChange {
            nginx: Some(nginx),
            ..ConfChange::default()
        };
        let conf = KongConf::parse(text.as_bytes())
            .and_then(|conf| conf.edit(&change, &ManagedLuaPath::new(dir)))
            .and_then(|edited| KongConf::parse(&edited))
            .map_err(|Failure { code, message, .. }| {
                Fault::new(code.clone(), message).hint(format!("kctl explain {code}"))
            })?;
        Ok(conf.to_map())
    }

    pub fn write_files(&self, dir: &Path) -> io::Result<()> {
        self.files
            .iter()
            .try_for_each(|(path, file)| write_with_mode(&dir.join(path), &file.bytes, file.mode))
    }
}

/// Returns the files of one package and the scripts of its plugin server, by path in the export.
fn lay_out_files<'a>(package: &'a Package, socket_dir: &Path) -> BTreeMap<String, File<'a>> {
    let executables: Vec<_> = package
        .architectures()
        .into_iter()
        .map(|architecture| architecture.executable(&package.plugin))
        .collect();

    let mut files = BTreeMap::new();
    for (path, bytes) in package.installed_files() {
        let is_executable = executables.iter().any(|name| path.ends_with(name));
        let file = File {
            bytes: bytes.into(),
            mode: if is_executable {
                EXECUTABLE_MODE
            } else {
                FILE_MODE
            },
        };
        files.insert(path, file);
    }
    for (path, script) in servers::render_scripts(package, socket_dir) {
        let file = File {
            bytes: script.into_bytes().into(),
            mode: EXECUTABLE_MODE,
        };
        files.insert(path, file);
    }
    files
}

/// Writes a file that Kong's workers can read. The umask does not apply.
fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_with_mode(path, bytes, FILE_MODE)
}

fn write_with_mode(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    path.parent().map_or(Ok(()), make_directories)?;
    kctl_net::file::replace(path, mode, |file| {
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(bytes)
    })
}

/// The directory of `--to`. It may be a volume, so kctl replaces its files and not the directory
/// itself.
pub struct Target {
    dir: PathBuf,
    /// The path at which Kong will see the directory.
    pub lua_dir: PathBuf,
    pub image: BaseImage,
    /// What an earlier export wrote there.
    former: Manifest,
}

impl Target {
    /// Checks that the directory is new, empty, or holds an earlier export.
    pub fn of(args: &ExportArgs) -> Result<Self, Fault> {
        let dir = make_absolute(&args.to)?;
        let lua_dir = make_absolute(args.lua_dir.as_ref().unwrap_or(&args.to))?;
        if !is_usable_lua_dir(&lua_dir) {
            let message = format!(
                "{} cannot be used in Kong's `lua_package_path`",
                lua_dir.display()
            );
            return Err(Fault::new(Code::LUA_DIR_UNUSABLE, message).hint(
                "name the path in the image with --lua-dir; it may have letters, digits, \
                 `-`, `_`, `.` and `/`",
            ));
        }

        let former = fs::read(dir.join(MANIFEST))
            .ok()
            .and_then(|text| serde_json::from_slice(&text).ok());
        // A new volume has only `lost+found`.
        let is_empty = match fs::read_dir(&dir) {
            Ok(mut entries) => {
                entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Err(error) => return Err(write_error(&dir, &error)),
        };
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
    pub fn list_dropped(&self, tree: &Tree<'_>) -> Vec<&PluginName> {
        self.former
            .plugins
            .keys()
            .filter(|plugin| !tree.manifest.plugins.contains_key(plugin))
            .collect()
    }

    /// Writes the export, unless that would overwrite a file that no export has written.
    pub fn write(
        &self,
        tree: &Tree<'_>,
        environment: &BTreeMap<String, String>,
    ) -> Result<(), Fault> {
        let former = self.former.files();
        if let Some(path) = tree
            .files
            .keys()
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
        tree: &Tree<'_>,
        environment: &BTreeMap<String, String>,
    ) -> io::Result<()> {
        for path in self.former.files() {
            if !tree.files.contains_key(path) {
                self.delete(path.as_ref())?;
            }
        }

        // The manifest comes first, so that the next export knows every file of an interrupted one.
        let manifest = [serde_json::to_vec_pretty(&tree.manifest)?, b"\n".to_vec()].concat();
        write(&self.dir.join(MANIFEST), &manifest)?;
        tree.write_files(&self.dir)?;

        let variables = crate::output::prefix_lines("", format_assignments(environment));
        write(&self.dir.join(ENVIRONMENT_FILE), variables.as_bytes())
    }

    /// Deletes a file of the former export, and the directories that are empty then.
    fn delete(&self, path: &Path) -> io::Result<()> {
        let parents = || path.ancestors().skip(1).filter(|dir| *dir != Path::new(""));
        // The path comes from a manifest on disk, and must not lead out of the directory.
        let is_inside = path
            .components()
            .all(|part| matches!(part, Component::Normal(_)))
            && !parents().any(|parent| self.dir.join(parent).is_symlink());
        if !is_inside || !self.dir.join(path).is_file() {
            return Ok(());
        }

        fs::remove_file(self.dir.join(path))?;
        // This stops at the first directory that still has files.
        let _not_empty = parents().try_for_each(|parent| fs::remove_dir(self.dir.join(parent)));
        Ok(())
    }
}

/// Makes a path absolute and resolves its `..`. The path itself need not exist.
fn make_absolute(path: &Path) -> Result<PathBuf, Fault> {
    let full_path = std::path::absolute(path).map_err(|error| write_error(path, &error))?;
    // After a symbolic link, `..` cannot be resolved from the text. So let the file system resolve
    // the path up to its last `..`.
    if let Some(start) = full_path.ancestors().find(|dir| dir.ends_with(".."))
        && let Ok(real_start) = start.canonicalize()
        && let Ok(rest) = full_path.strip_prefix(start)
    {
        return Ok(real_start.join(rest).components().collect());
    }
    Ok(full_path.components().collect())
}

fn write_error(path: &Path, error: &io::Error) -> Fault {
    Fault::new(Code::PACK_FAILED, format!("{}: {error}", path.display()))
        .hint("choose another place with --to")
}
