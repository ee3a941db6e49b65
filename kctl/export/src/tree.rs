//! Lays out the files of `kctl plugin export` in memory, and computes the settings with which the
//! Kong of a container image loads them.
//!
//! Besides the plugins, an export has kong.env with the variables that Kong needs, and a manifest.
//! The manifest lists the files, so that the next export replaces only those.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::Permissions;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kctl_conf_editor::kong_conf::{ConfChange, KongConf, ManagedLuaPath};
use kctl_host::durable::make_directories;
use kctl_package::Package;
use kctl_protocol::codes::Code;
use kctl_protocol::export::{ExportManifest, ExportedRelease};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, ReleaseRef};

use crate::image::BaseImage;
use crate::machine_kong::render_settings;
use crate::{TreeRelease, servers};

const FILE_MODE: u32 = 0o644;
const EXECUTABLE_MODE: u32 = 0o755;

#[derive(Debug)]
pub struct ExportTree<'a> {
    pub(crate) manifest: ExportManifest,
    /// By their path in the export.
    files: BTreeMap<String, File<'a>>,
    /// Where the servers of plugins in Go listen.
    socket_dir: PathBuf,
}

#[derive(Debug)]
struct File<'a> {
    bytes: Cow<'a, [u8]>,
    mode: u32,
}

impl<'a> ExportTree<'a> {
    pub fn of(releases: &'a [TreeRelease], socket_dir: Option<&Path>) -> Result<Self, Fault> {
        let mut tree = Self {
            manifest: ExportManifest::default(),
            files: BTreeMap::new(),
            socket_dir: make_absolute(
                socket_dir.unwrap_or(Path::new(servers::DEFAULT_SOCKET_DIR)),
            )?,
        };
        for release in releases {
            tree.add_release(release)?;
        }
        Ok(tree)
    }

    fn add_release(&mut self, release: &'a TreeRelease) -> Result<(), Fault> {
        let package = &release.loaded.package;
        let reference = ReleaseRef {
            nginx: package.nginx_settings()?.into_iter().collect(),
            set_nginx: release.set_nginx,
            runtime: package.runtime(),
            ..ReleaseRef::new(&package.version, package.digest())
        };
        let files = lay_out_files(package, &self.socket_dir);
        let entry = ExportedRelease {
            release: reference,
            files: files.keys().cloned().collect(),
            signatures: release.signatures.clone(),
        };
        self.files.extend(files);
        self.manifest.plugins.insert(package.plugin.clone(), entry);
        Ok(())
    }

    /// The paths of the files, relative to the export's directory.
    pub(crate) fn paths(&self) -> impl Iterator<Item = &String> {
        self.files.keys()
    }

    pub(crate) fn has_file(&self, path: &str) -> bool {
        self.files.contains_key(path)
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

    /// Merges the plugins' nginx settings with the values that the image has for the same keys.
    ///
    /// The agent's editor of kong.conf does that on a node. To use it here, this renders the
    /// image's values as a kong.conf, edits that text, and parses the result.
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
        let image_values = nginx
            .iter()
            .filter_map(|setting| Some((setting.key.clone(), image.get(&setting.key)?.to_owned())));
        let text = render_settings(&image_values.collect());

        let change = ConfChange {
            nginx: Some(nginx),
            ..ConfChange::default()
        };
        // Every edit takes kctl's Lua path, though this change adds no entry to it.
        let lua_path = ManagedLuaPath::new(dir);
        let conf = KongConf::parse(text.as_bytes())
            .and_then(|conf| conf.edit(&change, &lua_path))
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
pub(crate) fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_with_mode(path, bytes, FILE_MODE)
}

fn write_with_mode(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    path.parent().map_or(Ok(()), make_directories)?;
    kctl_net::file::replace(path, mode, |file| {
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(bytes)
    })
}

/// Makes a path absolute and resolves its `..`. The path itself need not exist.
pub(crate) fn make_absolute(path: &Path) -> Result<PathBuf, Fault> {
    let full_path = std::path::absolute(path).map_err(|error| write_error(path, &error))?;
    // After a symbolic link, `..` cannot be resolved from the text. So let the file system resolve
    // the path up to its last `..`.
    if let Some(start) = full_path.ancestors().find(|dir| dir.ends_with(".."))
        && let Ok(real_start) = start.canonicalize()
        && let Ok(rest) = full_path.strip_prefix(start)
    {
        return Ok(real_start.join(rest).components().collect());
    }
    // Collecting the components drops a trailing slash.
    Ok(full_path.components().collect())
}

pub(crate) fn write_error(path: &Path, error: &io::Error) -> Fault {
    Fault::at_path(Code::PACK_FAILED, path, error).hint("choose another place with --to")
}
