//! Runs the node's own LuaRocks in isolation: with a private configuration without hooks and
//! servers, its own directory and home, no dependencies, a time limit, and never `--force`.
//!
//! Callers do not trust its exit code: they hash the files afterwards.
//!
//! LuaRocks installs rocks into a directory that it calls a tree. The tree's `manifest` indexes all
//! its rocks. A completely installed rock also has its own `rock_manifest`. A [`WorkDir`] is a
//! temporary directory, with the `rights` of the user that LuaRocks runs as.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod process;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kctl_host::blocking::run_blocking;
use kctl_host::disk::{io_failure, write_all_new, write_new};
use kctl_host::guarded;
use kctl_host::process_group::DEFAULT_PATH;
use kctl_kong::installation::locate;
use kctl_package::{Package, rock};
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;

use super::work_dir::WorkDir;
use crate::config::NodeAgentConfig;
use process::run_bin;

#[derive(Clone, Debug, Default)]
pub(super) struct Luarocks {
    /// The configured executable; `None` searches for it.
    pub bin: Option<PathBuf>,
    /// The agent's configuration, for Kong's location and the agent's former Lua directory.
    pub agent_config: Option<Arc<NodeAgentConfig>>,
}

/// Replaces the dashes in a release's version, because LuaRocks takes the part after a dash as the
/// rock's revision. kctl always uses revision 1, so the release `1.0-2` is the rock `1.0.2-1`. This
/// must not change, or a removal would miss the rocks that nodes already have.
fn flatten_version(version: &str) -> String {
    version.replace('-', ".")
}

/// A rock, with the name and version that a tree uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rock {
    pub name: String,
    pub version: String,
}

impl Rock {
    pub fn of(plugin: &PluginName, version: &str) -> Self {
        Self {
            name: rock::name(plugin),
            version: rock::version(&flatten_version(version)),
        }
    }

    /// A prefix such as `foo_1_0_1-` for the rock `foo` 1.0-1. While LuaRocks installs another
    /// version, it moves the modules of this one from `kong/…` to `foo_1_0_1-kong/…`.
    pub fn versioned_prefix(&self) -> String {
        let sanitize = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
        format!("{}_{}", self.name, self.version)
            .chars()
            .map(sanitize)
            .chain(['-'])
            .collect()
    }

    /// The directory with the tree's records about the rock.
    pub fn dir(&self, tree: &Path) -> PathBuf {
        rocks_dir(tree).join(&self.name).join(&self.version)
    }
}

/// The directory in which LuaRocks records each installed rock.
pub(super) fn rocks_dir(tree: &Path) -> PathBuf {
    tree.join("lib/luarocks/rocks-5.1")
}

/// All rocks of a tree, by the names of its directories.
pub(super) fn installed_rocks(tree: &Path) -> Vec<Rock> {
    let root = rocks_dir(tree);
    let mut installed_rocks = Vec::new();
    for name in subdirectory_names(&root) {
        for version in subdirectory_names(&root.join(&name)) {
            installed_rocks.push(Rock {
                name: name.clone(),
                version,
            });
        }
    }
    installed_rocks
}

fn subdirectory_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

fn read_manifest(tree: &Path) -> String {
    guarded::read_to_string(rocks_dir(tree).join("manifest")).unwrap_or_default()
}

/// Whether the tree has this version of the rock completely, has no other, and its manifest agrees.
pub(super) fn is_cleanly_installed(tree: &Path, rock: &Rock) -> bool {
    let manifest = read_manifest(tree);
    let is_only_version = installed_rocks(tree)
        .iter()
        .all(|other| other.name != rock.name || other == rock);
    let is_in_manifest = manifest.contains(&format!("\"{}/{}\"", rock.name, rock.version));
    is_only_version
        && rock.dir(tree).join("rock_manifest").exists()
        && is_in_manifest
        && !has_stale_manifest(tree, &rock.name)
}

/// Whether the tree's manifest names a version of the rock that is missing or incomplete. That
/// happens if LuaRocks was killed halfway, and makes its next run fail.
pub(super) fn has_stale_manifest(tree: &Path, name: &str) -> bool {
    let manifest = read_manifest(tree);
    let rock_dir = rocks_dir(tree).join(name);
    for version in versions_in_manifest(&manifest, name) {
        if !rock_dir.join(version).join("rock_manifest").exists() {
            return true;
        }
    }
    // The manifest also has a key for each rock: ["NAME"].
    let names_rock = manifest.contains(&format!("[\"{name}\"]"));
    names_rock && !rock_dir.exists()
}

/// The versions of the rock `name` that provide a module, such as `1.0-1` in:
///
/// ```text
/// ["kong.plugins.foo.handler"] = { "kong-plugin-foo/1.0-1" }
/// ```
fn versions_in_manifest<'a>(manifest: &'a str, name: &str) -> Vec<&'a str> {
    let prefix = format!("\"{name}/");
    manifest
        .match_indices(&prefix)
        .map(|(start, _)| &manifest[start + prefix.len()..])
        .filter_map(|after_prefix| after_prefix.split('"').next())
        .collect()
}

/// Writes the package's sources and its rockspec, for `luarocks make`.
fn write_sources(package: &Package, dir: &Path, rockspec: &Path) -> std::io::Result<()> {
    let files: Vec<_> = package
        .installed_files()
        .map(|(path, bytes)| (dir.join(path), bytes))
        .collect();
    write_all_new(&files)?;
    write_new(rockspec, rock::write_rockspec(package).as_bytes())
}

impl Luarocks {
    /// Finds the `luarocks` executable.
    ///
    /// # Errors
    /// `LUAROCKS_NOT_FOUND`.
    pub fn find(&self) -> Result<PathBuf, Failure> {
        let missing = |detail: String| {
            let message = format!(
                "{detail}; install LuaRocks on the node, set its path in the agent's \
                 configuration ([kong] luarocks), or use --method store, which needs no \
                 LuaRocks"
            );
            Failure::new(Code::LUAROCKS_NOT_FOUND, message)
        };
        if let Some(bin) = &self.bin {
            if !bin.is_file() {
                return Err(missing(format!("LuaRocks is not at {}", bin.display())));
            }
            return Ok(bin.clone());
        }
        let path = locate::search_path();
        let places = std::env::split_paths(&path).chain(std::env::split_paths(DEFAULT_PATH));
        places
            .map(|dir| dir.join("luarocks"))
            .find(|bin| bin.is_file())
            .ok_or_else(|| missing("luarocks is not in PATH".into()))
    }

    /// Installs a package into `tree`: from its sources if `make` is set, else as a packed rock.
    /// `work_dir` must be new.
    ///
    /// # Errors
    /// `LUAROCKS_NOT_FOUND`, `LUAROCKS_FAILED` with its output, `LUAROCKS_HANGS`, `DISK_FULL`,
    /// `PLACING_FAILED`.
    pub async fn install(
        &self,
        work_dir: &WorkDir,
        tree: &Path,
        package: &Package,
        make: bool,
    ) -> Result<(), Failure> {
        let flattened = Package {
            version: flatten_version(&package.version),
            ..package.clone()
        };
        // LuaRocks demands that the input file is named NAME-VERSION.
        let stem = rock::stem(&flattened);
        let (command, dir_name, file) = if make {
            ("make", "source", format!("{stem}.rockspec"))
        } else {
            ("install", "rock", format!("{stem}.all.rock"))
        };
        let source = work_dir.path().join(dir_name);

        // Write the input for LuaRocks, as the user that runs it.
        run_blocking({
            let input_file = source.join(&file);
            let source = source.clone();
            let rights = work_dir.rights.clone();
            move || {
                let outcome = rights.act(|| {
                    if make {
                        write_sources(&flattened, &source, &input_file)
                    } else {
                        write_new(&input_file, &rock::write_rock(&flattened)?)
                    }
                });
                outcome.map_err(|e| io_failure("cannot write", &source, &e))
            }
        })
        .await?;

        let args = [command, "--deps-mode=none", &file];
        run_bin(&self.find()?, work_dir, &source, tree, &args).await?;
        self.ensure_installed(work_dir, tree, package).await
    }

    /// Checks that the tree lists the package's rock, because the exit status is not reliable.
    async fn ensure_installed(
        &self,
        work_dir: &WorkDir,
        tree: &Path,
        package: &Package,
    ) -> Result<(), Failure> {
        let rock = Rock::of(&package.plugin, &package.version);
        let rock_list = self.run(work_dir, tree, &["list", "--porcelain"]).await?;
        let expected = format!("{}\t{}\tinstalled\t", rock.name, rock.version);
        if rock_list.lines().any(|line| line.starts_with(&expected)) {
            return Ok(());
        }
        let message = format!(
            "LuaRocks reported success, but {} {} is not in its list of rocks in {}",
            rock.name,
            rock.version,
            tree.display()
        );
        Err(Failure::new(Code::LUAROCKS_FAILED, message))
    }

    /// Removes one version of a rock from `tree`.
    ///
    /// # Errors
    /// As [`Self::install`].
    pub async fn remove(
        &self,
        work_dir: &WorkDir,
        tree: &Path,
        rock: &Rock,
    ) -> Result<(), Failure> {
        let args = ["remove", "--deps-mode=none", &rock.name, &rock.version];
        self.run(work_dir, tree, &args).await.map(drop)
    }

    /// The modules of a rock, according to the tree.
    ///
    /// # Errors
    /// As [`Self::install`].
    pub async fn modules(
        &self,
        work_dir: &WorkDir,
        tree: &Path,
        rock: &Rock,
    ) -> Result<Vec<String>, Failure> {
        let args = ["show", "--porcelain", &rock.name, &rock.version];
        let output = self.run(work_dir, tree, &args).await?;
        let names = output
            .lines()
            .filter_map(|line| line.strip_prefix("module\t")?.split('\t').next());
        Ok(names.map(str::to_owned).collect())
    }

    /// Rebuilds the manifest of `tree` from its rocks.
    ///
    /// # Errors
    /// As [`Self::install`].
    pub async fn rebuild(&self, work_dir: &WorkDir, tree: &Path) -> Result<(), Failure> {
        let bin = self.find()?.with_file_name("luarocks-admin");
        let args = ["make_manifest", "--local-tree"];
        run_bin(&bin, work_dir, work_dir.path(), tree, &args).await?;
        Ok(())
    }

    async fn run(&self, work_dir: &WorkDir, tree: &Path, args: &[&str]) -> Result<String, Failure> {
        run_bin(&self.find()?, work_dir, work_dir.path(), tree, args).await
    }
}
