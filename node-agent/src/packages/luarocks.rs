//! Runs the node's own LuaRocks in isolation: with a private configuration without hooks and servers, its own directory
//! and home, no dependencies, a time limit, and never `--force`.
//!
//! Callers do not trust its exit code: they hash the files afterwards.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kctl_package::{Package, rock};
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use super::disk::{failed, write_all_new, write_new};
use super::workshop::Workshop;
use crate::config::Config;
use crate::gateway::installation::cli::DEFAULT_PATH;
use crate::gateway::installation::locate;
use crate::guarded;
use crate::process_group::ProcessGroup;

/// Time limit of one command. A rock of two thousand files takes a few seconds.
const LIMIT: Duration = Duration::from_secs(120);
/// Most characters of its output that an error quotes.
const MAX_WORDS: usize = 2_000;
const CONFIG: &str = "hooks_enabled = false\nlocal_by_default = false\nrocks_servers = {}\n";
/// Sets the umask, which LuaRocks applies to its files, so that Kong's workers can read them.
const SHELL: &str = "umask 022 && exec \"$0\" \"$@\"";

#[derive(Clone, Debug, Default)]
pub(super) struct Luarocks {
    /// The configured executable; `None` searches for it.
    pub bin: Option<PathBuf>,
    /// Tells where Kong is, and which Lua directory the agent had before.
    pub agent: Option<Arc<Config>>,
}

/// A rock, with the name and version that a tree uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rock {
    pub name: String,
    pub version: String,
}

impl Rock {
    pub fn of(plugin: &kctl_shared::name::PluginName, version: &str) -> Self {
        Self {
            name: rock::name(plugin),
            version: rock::version(version),
        }
    }

    /// The prefix that LuaRocks adds to the first directory of the rock's modules while another version occupies their
    /// place.
    pub fn versioned_prefix(&self) -> String {
        let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
        format!("{}_{}", self.name, self.version)
            .chars()
            .map(plain)
            .chain(['-'])
            .collect()
    }

    /// The directory with the tree's records about the rock.
    pub fn dir(&self, tree: &Path) -> PathBuf {
        rocks(tree).join(&self.name).join(&self.version)
    }
}

fn rocks(tree: &Path) -> PathBuf {
    tree.join("lib/luarocks/rocks-5.1")
}

/// All rocks of a tree, by the names of its directories.
pub(super) fn installed(tree: &Path) -> Vec<Rock> {
    let names = |dir: &Path| -> Vec<String> {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let dirs = entries.filter(|e| e.file_type().is_ok_and(|t| t.is_dir()));
        dirs.filter_map(|e| e.file_name().into_string().ok())
            .collect()
    };
    let root = rocks(tree);
    let versions = |name: String| {
        let found = names(&root.join(&name));
        found.into_iter().map(move |version| Rock {
            name: name.clone(),
            version,
        })
    };
    names(&root).into_iter().flat_map(versions).collect()
}

fn manifest(tree: &Path) -> String {
    guarded::read_to_string(rocks(tree).join("manifest")).unwrap_or_default()
}

/// Whether the tree has only this version of the rock, and its manifest agrees.
pub(super) fn is_settled(tree: &Path, rock: &Rock) -> bool {
    let manifest = manifest(tree);
    installed(tree)
        .iter()
        .all(|r| r.name != rock.name || r == rock)
        && rock.dir(tree).join("rock_manifest").exists()
        && manifest.contains(&format!("\"{}/{}\"", rock.name, rock.version))
        && !is_stale(tree, &rock.name)
}

/// Whether the tree's manifest names a version of the rock that is missing or incomplete. That happens if LuaRocks was
/// killed halfway, and makes its next run fail.
pub(super) fn is_stale(tree: &Path, name: &str) -> bool {
    let manifest = manifest(tree);
    let provider = format!("\"{name}/");
    let told = manifest
        .match_indices(&provider)
        .map(|(at, found)| &manifest[at + found.len()..]);
    let mut versions = told.filter_map(|rest| rest.split('"').next());
    let place = rocks(tree).join(name);
    versions.any(|version| !place.join(version).join("rock_manifest").exists())
        || manifest.contains(&format!("[\"{name}\"]")) && !place.exists()
}

impl Luarocks {
    /// # Errors
    /// `LUAROCKS_NOT_FOUND`.
    pub fn find(&self) -> Result<PathBuf, Failure> {
        let missing = |what: String| {
            let message = format!(
                "{what}; install LuaRocks on the node, set its path in the agent's configuration ([kong] luarocks), or use \
                 --method store, which needs no LuaRocks"
            );
            Failure::new(Code::LUAROCKS_NOT_FOUND, message)
        };
        if let Some(bin) = &self.bin {
            let found = bin.is_file().then(|| bin.clone());
            return found.ok_or_else(|| missing(format!("LuaRocks is not at {}", bin.display())));
        }
        let path = locate::search_path();
        let mut places = std::env::split_paths(&path).chain(std::env::split_paths(DEFAULT_PATH));
        places
            .find_map(|dir| Some(dir.join("luarocks")).filter(|bin| bin.is_file()))
            .ok_or_else(|| missing("luarocks is not in PATH".into()))
    }

    /// Installs a package into `tree`, as a rock or from sources. `work` must be new.
    ///
    /// # Errors
    /// `LUAROCKS_NOT_FOUND`, `LUAROCKS_FAILED` with its output, `LUAROCKS_HANGS`, `DISK_FULL`, `PLACING_FAILED`.
    pub async fn install(
        &self,
        work: &Workshop,
        tree: &Path,
        package: &Package,
        make: bool,
    ) -> Result<(), Failure> {
        let stem = rock::stem(package);
        let (source, command, file) = if make {
            (
                work.path().join("source"),
                "make",
                format!("{stem}.rockspec"),
            )
        } else {
            (
                work.path().join("rock"),
                "install",
                format!("{stem}.all.rock"),
            )
        };

        let main = source.join(&file);
        let copy = package.clone();
        let root = source.clone();
        let rights = work.rights.clone();
        super::blocking(move || {
            let write = || {
                if make {
                    let files: Vec<_> = copy
                        .placed()
                        .map(|(path, bytes)| (root.join(path), bytes))
                        .collect();
                    write_all_new(&files)
                        .and_then(|()| write_new(&main, rock::rockspec(&copy).as_bytes()))
                } else {
                    rock::rock(&copy).and_then(|bytes| write_new(&main, &bytes))
                }
            };
            rights
                .act(write)
                .map_err(|e| failed("cannot write", &root, &e))
        })
        .await?;

        self.run(work, &source, tree, &[command, "--deps-mode=none", &file])
            .await?;

        // Do not rely on the exit status: check that the tree lists the rock.
        let rock = Rock::of(&package.plugin, &package.version);
        let listed = self
            .run(work, work.path(), tree, &["list", "--porcelain"])
            .await?;
        let line = format!("{}\t{}\tinstalled\t", rock.name, rock.version);
        if listed.lines().any(|l| l.starts_with(&line)) {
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
    pub async fn remove(&self, work: &Workshop, tree: &Path, rock: &Rock) -> Result<(), Failure> {
        self.run(
            work,
            work.path(),
            tree,
            &["remove", "--deps-mode=none", &rock.name, &rock.version],
        )
        .await
        .map(drop)
    }

    /// The modules of a rock, according to the tree.
    ///
    /// # Errors
    /// As [`Self::install`].
    pub async fn modules(
        &self,
        work: &Workshop,
        tree: &Path,
        rock: &Rock,
    ) -> Result<Vec<String>, Failure> {
        let shown = self
            .run(
                work,
                work.path(),
                tree,
                &["show", "--porcelain", &rock.name, &rock.version],
            )
            .await?;
        let module = |line: &str| {
            Some(
                line.strip_prefix("module\t")?
                    .split('\t')
                    .next()?
                    .to_owned(),
            )
        };
        Ok(shown.lines().filter_map(module).collect())
    }

    /// Rebuilds the manifest of `tree` from its rocks.
    ///
    /// # Errors
    /// As [`Self::install`].
    pub async fn rebuild(&self, work: &Workshop, tree: &Path) -> Result<(), Failure> {
        let bin = self.find()?.with_file_name("luarocks-admin");
        self.run_bin(
            &bin,
            work,
            work.path(),
            tree,
            &["make_manifest", "--local-tree"],
        )
        .await
        .map(drop)
    }

    async fn run(
        &self,
        work: &Workshop,
        dir: &Path,
        tree: &Path,
        args: &[&str],
    ) -> Result<String, Failure> {
        self.run_bin(&self.find()?, work, dir, tree, args).await
    }

    async fn run_bin(
        &self,
        bin: &Path,
        work: &Workshop,
        dir: &Path,
        tree: &Path,
        args: &[&str],
    ) -> Result<String, Failure> {
        let config = work.path().join("config.lua");
        if !config.exists() {
            work.rights
                .act(|| write_new(&config, CONFIG.as_bytes()))
                .map_err(|e| failed("cannot write", &config, &e))?;
        }

        let tree = work
            .view_of(tree)
            .map_err(|e| failed("cannot work in", work.path(), &e))?;
        let mut command = work.rights.command(Path::new("/bin/sh"), dir);
        // A distribution's LuaRocks looks for its modules in the tree of Kong's package too.
        let is_foreign = |path: &Path| guarded::find_other_owner(path).is_some();
        if !work.rights.drops_root()
            && !is_foreign(bin)
            && is_foreign(Path::new("/usr/local/share/lua"))
        {
            command
                .env(
                    "LUA_PATH",
                    "/usr/share/lua/5.1/?.lua;/usr/share/lua/5.1/?/init.lua",
                )
                .env("LUA_CPATH", "/usr/lib/lua/5.1/?.so");
        }
        command
            .args(["-c", SHELL])
            .arg(bin)
            .args(["--lua-version=5.1", "--tree"])
            .arg(tree)
            .args(args)
            .env("PATH", locate::search_path())
            .env("HOME", work.path())
            .env("LUAROCKS_CONFIG", &config);

        let not_run = |e: std::io::Error| {
            Failure::new(
                Code::LUAROCKS_FAILED,
                format!("cannot run {} ({e})", bin.display()),
            )
        };
        let (child, group) = ProcessGroup::spawn(&mut command).map_err(not_run)?;
        let what = args.first().unwrap_or(&"");
        let Ok(ended) = tokio::time::timeout(LIMIT, child.wait_with_output()).await else {
            let message =
                format!("`luarocks {what}` did not finish within {LIMIT:?} and was killed");
            return Err(Failure::new(Code::LUAROCKS_HANGS, message));
        };
        let ended = ended.map_err(not_run)?;
        group.keep();

        if ended.status.success() {
            return Ok(String::from_utf8_lossy(&ended.stdout).into_owned());
        }
        let words =
            [&ended.stderr, &ended.stdout].map(|s| String::from_utf8_lossy(s).trim().to_owned());
        let words = words
            .into_iter()
            .find(|w| !w.is_empty())
            .unwrap_or_else(|| "no output".into());
        let words: String = words.chars().take(MAX_WORDS).collect();
        Err(Failure::new(
            Code::LUAROCKS_FAILED,
            format!("`luarocks {what}` failed: {words}"),
        ))
    }
}
