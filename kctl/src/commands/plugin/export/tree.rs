//! The files of an export, and the directory that gets them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

use kctl_conf_editor::kong_conf::{ConfChange, KongConf, ManagedLuaPath, is_usable_lua_dir};
use kctl_node_agent::durable::make_directories;
use kctl_node_agent::gateway::conf::effective::variable;
use kctl_package::Package;
use kctl_shared::codes::Code;
use kctl_shared::export::{ExportedRelease, MANIFEST, Manifest};
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, ReleaseRef};

use super::{Release, servers};
use crate::cli::ExportArgs;

pub const ENVIRONMENT: &str = "kong.env";

pub struct Tree<'a> {
    manifest: Manifest,
    files: BTreeMap<String, File<'a>>,
}

struct File<'a> {
    bytes: Cow<'a, [u8]>,
    mode: u32,
}

impl<'a> Tree<'a> {
    pub fn of(releases: &'a [Release]) -> Result<Self, Fault> {
        let mut tree = Self {
            manifest: Manifest::default(),
            files: BTreeMap::new(),
        };
        for Release {
            loaded,
            signatures,
            set_nginx,
        } in releases
        {
            let package = &loaded.package;
            let nginx = package.nginx()?.into_iter().collect();
            let release = ReleaseRef {
                nginx,
                set_nginx: *set_nginx,
                runtime: package.runtime(),
                ..ReleaseRef::new(&package.version, package.digest())
            };
            let own: BTreeMap<_, _> = placed(package)
                .chain(servers::scripts(package).map(script))
                .collect();
            let files = own.keys().cloned().collect();

            tree.files.extend(own);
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
    pub fn in_go(&self) -> impl Iterator<Item = &PluginName> {
        self.manifest
            .plugins
            .iter()
            .filter(|(_, exported)| !exported.release.runtime.is_lua())
            .map(|(plugin, _)| plugin)
    }

    /// The settings with which Kong loads the tree from `dir`.
    pub fn settings(&self, dir: &Path) -> Result<BTreeMap<String, String>, Fault> {
        let plugins = &self.manifest.plugins;
        let names: String = plugins.keys().map(|plugin| format!(",{plugin}")).collect();
        let text = format!(
            "plugins = bundled{names}\nlua_package_path = {0}/?.lua;{0}/?/init.lua;;\n",
            dir.display()
        ) + &servers::settings(&Vec::from_iter(self.in_go()), dir);
        let nginx = Some(
            plugins
                .values()
                .flat_map(|plugin| plugin.release.nginx.clone())
                .collect(),
        );

        let edit = || {
            let change = ConfChange {
                nginx,
                ..ConfChange::default()
            };
            KongConf::parse(
                &KongConf::parse(text.as_bytes())?.edit(&change, &ManagedLuaPath::new(dir))?,
            )
        };
        edit()
            .map(|conf| conf.to_map())
            .map_err(|Failure { code, message }| {
                Fault::new(code.clone(), message).hint(format!("kctl explain {code}"))
            })
    }

    /// The same as variables.
    pub fn environment(&self, dir: &Path) -> Result<BTreeMap<String, String>, Fault> {
        Ok(self
            .settings(dir)?
            .into_iter()
            .map(|(key, value)| (variable(&key), value))
            .collect())
    }

    pub fn write_files(&self, dir: &Path) -> io::Result<()> {
        self.files
            .iter()
            .try_for_each(|(path, file)| write_with_mode(&dir.join(path), &file.bytes, file.mode))
    }
}

fn placed(package: &Package) -> impl Iterator<Item = (String, File<'_>)> {
    let executables = Vec::from_iter(
        package
            .architectures()
            .into_iter()
            .map(|a| a.executable(&package.plugin)),
    );
    package.placed().map(move |(path, bytes)| {
        let mode = if executables
            .iter()
            .any(|executable| path.ends_with(executable))
        {
            0o755
        } else {
            0o644
        };
        (
            path,
            File {
                bytes: bytes.into(),
                mode,
            },
        )
    })
}

fn script<'a>((path, text): (String, String)) -> (String, File<'a>) {
    (
        path,
        File {
            bytes: text.into_bytes().into(),
            mode: 0o755,
        },
    )
}

/// The lines of kong.env.
///
/// A shell needs quotes around semicolons, but `docker run --env-file` passes the quotes on. So the Lua path begins with a
/// semicolon: each quote is then an entry of its own, which matches no file.
pub fn assignments(environment: &BTreeMap<String, String>) -> impl Iterator<Item = String> {
    environment.iter().map(|(name, value)| match name.as_str() {
        "KONG_LUA_PACKAGE_PATH" => format!("{name}=\";{value}\""),
        _ if value
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || ",._-/".contains(c)) =>
        {
            format!("{name}={value}")
        }
        _ => format!("{name}='{}'", value.replace('\'', r"'\''")),
    })
}

/// Writes a file that Kong's workers can read. The umask does not apply.
fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_with_mode(path, bytes, 0o644)
}

fn write_with_mode(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    path.parent().map_or(Ok(()), make_directories)?;
    kctl_net::file::replace(path, mode, |file| {
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(bytes)
    })
}

/// The directory of `--to`. It may be a volume, so kctl replaces its files and not the directory itself.
pub struct Target {
    dir: PathBuf,
    /// Its path for Kong.
    pub lua_dir: PathBuf,
    /// What an earlier export wrote there.
    former: Manifest,
}

impl Target {
    pub fn of(args: &ExportArgs) -> Result<Self, Fault> {
        let absolute = |path: &PathBuf| {
            let whole = std::path::absolute(path).map_err(|error| not_written(path, &error))?;
            // Only the file system knows where `..` leads.
            let resolved = whole
                .ancestors()
                .find(|above| above.ends_with(".."))
                .and_then(|above| {
                    Some(
                        above
                            .canonicalize()
                            .ok()?
                            .join(whole.strip_prefix(above).ok()?),
                    )
                });
            Ok::<PathBuf, Fault>(resolved.unwrap_or(whole).components().collect())
        };
        let dir = absolute(&args.to)?;
        let lua_dir = absolute(args.lua_dir.as_ref().unwrap_or(&args.to))?;
        if !is_usable_lua_dir(&lua_dir) {
            let message = format!(
                "{} cannot be used in Kong's `lua_package_path`",
                lua_dir.display()
            );
            return Err(Fault::new(Code::LUA_DIR_UNUSABLE, message).hint(
                "name the path in the image with --lua-dir; it may have letters, digits, `-`, `_`, `.` and `/`",
            ));
        }

        let former = fs::read(dir.join(MANIFEST))
            .ok()
            .and_then(|text| serde_json::from_slice(&text).ok());
        let is_empty = match fs::read_dir(&dir) {
            Ok(mut entries) => {
                entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Err(error) => return Err(not_written(&dir, &error)),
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
            former: former.unwrap_or_default(),
        })
    }

    /// The manifest comes before its files, so that the next export knows all that an interrupted one has left.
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

        let all = || {
            former
                .iter()
                .filter(|path| !tree.files.contains_key(**path))
                .try_for_each(|path| self.delete(path.as_ref()))?;
            write(
                &self.dir.join(MANIFEST),
                &[serde_json::to_vec_pretty(&tree.manifest)?, b"\n".to_vec()].concat(),
            )?;
            tree.write_files(&self.dir)?;
            write(
                &self.dir.join(ENVIRONMENT),
                crate::output::lines("", assignments(environment)).as_bytes(),
            )
        };
        all().map_err(|error| not_written(&self.dir, &error))
    }

    /// Deletes a file of the former export, and the directories that are empty then.
    fn delete(&self, path: &Path) -> io::Result<()> {
        let is_inside = path
            .components()
            .all(|part| matches!(part, Component::Normal(_)))
            && !path
                .ancestors()
                .skip(1)
                .any(|above| above != Path::new("") && self.dir.join(above).is_symlink());
        if !is_inside || !self.dir.join(path).is_file() {
            return Ok(());
        }

        fs::remove_file(self.dir.join(path))?;
        let mut above = path
            .ancestors()
            .skip(1)
            .filter(|above| *above != Path::new(""));
        let _has_files = above.try_for_each(|above| fs::remove_dir(self.dir.join(above)));
        Ok(())
    }
}

fn not_written(path: &Path, error: &io::Error) -> Fault {
    Fault::new(Code::PACK_FAILED, format!("{}: {error}", path.display()))
        .hint("choose another place with --to")
}
