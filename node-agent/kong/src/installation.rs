//! The Kong on a node's disk: the files that an upgrade replaces, and its LuaRocks tree, such as
//! `/usr/local`.
//!
//! Kong's executable does not say where the rest is. Packages put it into the `bin` of the tree.
//! Other installations start it through a script, which names the tree or the next executable.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod cli;
pub mod distribution;
pub mod locate;
pub mod migrations;
mod modules;
pub mod resolve;
mod rocks;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kctl_conf_editor::dialect::Dialect;
use kctl_host::guarded;
use kctl_protocol::spec::{KongLibraries, KongRocks};
use rustix::fs::Access;

use crate::conf::kong_env::changed_at;
use rocks::TreeManifest;

const MANIFEST: &str = "lib/luarocks/rocks-5.1/manifest";
/// The module with Kong's version.
const META: &str = "share/lua/5.1/kong/meta.lua";
/// The module with the bundled plugins.
const CONSTANTS: &str = "share/lua/5.1/kong/constants.lua";
/// LuaJIT searches this tree by default.
const SYSTEM_TREE: &str = "/usr/local";
/// How much is read of a script that starts Kong.
const MAX_SCRIPT_BYTES: u64 = 16 << 10;
/// How many executables are followed from script to script.
const MAX_EXECUTABLES: usize = 8;

#[derive(Debug)]
pub struct Installation {
    /// The configured executable and, if it is a script, the executables that it names.
    executables: Vec<PathBuf>,
    /// Trees that may have this Kong, the most likely one first.
    trees: Vec<PathBuf>,
}

impl Installation {
    /// Follows the scripts from `bin` on, and looks for a tree above every path that they name.
    pub fn of(bin: &Path) -> Self {
        let mut executables = vec![bin.to_owned()];
        let mut to_read = VecDeque::from([bin.to_owned()]);
        // Paths that may be inside Kong's tree.
        let mut clues = Vec::new();
        while let Some(file) = to_read.pop_front() {
            let script_paths = paths_used_by_script(&file);
            for path in script_paths.iter().filter(|path| is_executable(path)) {
                if !executables.contains(path) && executables.len() < MAX_EXECUTABLES {
                    executables.push(path.clone());
                    to_read.push_back(path.clone());
                }
            }
            // If the executable is a link, the tree may be above its target or above the link.
            clues.extend(fs::canonicalize(&file));
            clues.push(file);
            clues.extend(script_paths);
        }

        let trees = find_trees_above(&clues);
        Self { executables, trees }
    }

    /// A number that changes when Kong is upgraded.
    pub fn stamp(&self) -> u64 {
        stamp(self.files())
    }

    /// When its files, or a link on the way to them, last changed (ctime). Packages set an older
    /// mtime.
    pub fn changed_at(&self) -> SystemTime {
        self.files()
            .filter_map(|file| last_change(&file))
            .max()
            .unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// A number that changes when a rock is installed or removed.
    pub fn rocks_stamp(&self) -> u64 {
        stamp(self.manifests())
    }

    /// The rocks and modules that came with this Kong, without those that users added later.
    /// `search_path` has the entries of Kong's Lua path, such as `/usr/local/share/lua/5.1/?.lua`.
    pub fn shipped(&self, dialect: &Dialect, search_path: &[String]) -> KongLibraries {
        let roots = modules::roots(search_path);
        let manifests = self.read_manifests(&roots);
        let rocks = manifests
            .iter()
            .find_map(|manifest| manifest.shipped(dialect))
            .unwrap_or_default();

        let is_shipped_by_module = classify_rock_modules(&manifests, &rocks);
        let modules_by_root: Vec<_> = roots.iter().map(|root| modules::list(root)).collect();
        KongLibraries {
            modules: modules::select_shipped(&modules_by_root, &is_shipped_by_module, dialect),
            rocks,
        }
    }

    /// Reads the manifests of Kong's trees, followed by those of other trees on its search path.
    fn read_manifests(&self, module_roots: &BTreeSet<&Path>) -> Vec<TreeManifest> {
        let mut files: Vec<PathBuf> = self.manifests().collect();
        // Modules are three levels below their tree, in `share/lua/5.1` or `lib/lua/5.1`.
        let other_files: BTreeSet<PathBuf> = module_roots
            .iter()
            .filter_map(|root| root.ancestors().nth(3))
            .map(|tree| tree.join(MANIFEST))
            .filter(|file| !files.contains(file))
            .collect();
        files.extend(other_files);
        files
            .iter()
            .filter_map(|file| TreeManifest::parse(&guarded::read(file).ok()?))
            .collect()
    }

    /// The files that an upgrade of Kong replaces.
    fn files(&self) -> impl Iterator<Item = PathBuf> {
        let modules = self
            .trees
            .iter()
            .flat_map(|tree| [META, CONSTANTS].map(|file| tree.join(file)));
        self.executables.iter().cloned().chain(modules)
    }

    fn manifests(&self) -> impl Iterator<Item = PathBuf> {
        self.trees.iter().map(|tree| tree.join(MANIFEST))
    }
}

/// Tells for each module in `manifests` whether the rock that installed it is in `shipped_rocks`.
/// If several manifests have a module, the first one decides.
fn classify_rock_modules<'a>(
    manifests: &'a [TreeManifest],
    shipped_rocks: &KongRocks,
) -> BTreeMap<&'a str, bool> {
    let mut is_shipped_by_module = BTreeMap::new();
    for (module, rock) in manifests.iter().flat_map(|manifest| &manifest.owners) {
        is_shipped_by_module
            .entry(module.as_str())
            .or_insert(shipped_rocks.contains_key(rock));
    }
    is_shipped_by_module
}

/// The LuaRocks trees that contain one of `places`, in that order and without duplicates.
fn find_trees_above(places: &[PathBuf]) -> Vec<PathBuf> {
    let mut trees: Vec<PathBuf> = Vec::new();
    for tree in places.iter().flat_map(|place| place.ancestors()) {
        let is_tree = [MANIFEST, META]
            .iter()
            .any(|file| tree.join(file).is_file());
        if is_tree && !trees.iter().any(|known| known == tree) {
            trees.push(tree.to_owned());
        }
    }
    trees
}

/// The latest ctime of `file` and of the links on the way to it.
fn last_change(file: &Path) -> Option<SystemTime> {
    file.ancestors()
        .filter_map(|path| fs::symlink_metadata(path).ok())
        .filter(fs::Metadata::is_symlink)
        .chain(fs::metadata(file))
        .map(|metadata| changed_at(&metadata))
        .max()
}

/// Hashes the identity, size and modification time of files. Follows links.
pub fn stamp(files: impl IntoIterator<Item = PathBuf>) -> u64 {
    let mut hasher = DefaultHasher::new();
    for file in files {
        let metadata = fs::metadata(file).ok();
        metadata
            .map(|m| (m.dev(), m.ino(), m.mtime(), m.mtime_nsec(), m.len()))
            .hash(&mut hasher);
    }
    hasher.finish()
}

/// The absolute paths that a script names, such as `/opt/bin/kong` in `exec /opt/bin/kong "$@"`.
/// [`SYSTEM_TREE`] comes last, because a script can use it without naming it. Empty if `file` is no
/// script.
fn paths_used_by_script(file: &Path) -> Vec<PathBuf> {
    let mut head = Vec::new();
    // An unreadable file leaves `head` empty, and so counts as no script.
    let _unreadable =
        guarded::open(file).and_then(|file| file.take(MAX_SCRIPT_BYTES).read_to_end(&mut head));
    let Some(script) = head.strip_prefix(b"#!").map(String::from_utf8_lossy) else {
        return Vec::new();
    };

    // The first line names the interpreter.
    let lines = script.lines().skip(1);
    let words =
        lines.flat_map(|line| line.split(|c: char| c.is_whitespace() || "\"'=:;(){}".contains(c)));
    words
        .filter(|word| word.starts_with('/'))
        .chain([SYSTEM_TREE])
        .map(PathBuf::from)
        .collect()
}

fn is_executable(path: &Path) -> bool {
    path.is_file() && rustix::fs::access(path, Access::EXEC_OK).is_ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    /// As LuaRocks writes it. `added` and the newer `penlight` came later; `lua` is no rock.
    const MANIFEST_TEXT: &str = r#"
        dependencies = {
           added = { ["1.0-1"] = { { constraints = {}, name = "kong" }, { constraints = {}, name = "uuid" } } },
           kong = { ["2.7.9-0"] = {
              { constraints = { { op = "==", version = { 1, 13, 1, string = "1.13.1" } } }, name = "penlight" },
              { constraints = {}, name = "lua" }
           } },
           ["lua-fs"] = { ["1.8.0-1"] = { { constraints = {}, name = "penlight" } } },
           penlight = { ["1.13.1-1"] = { { name = "lua-fs" } }, ["1.14.0-2"] = { { name = "uuid" } } }
        }
        modules = { ["pl.path"] = { "penlight/1.14.0-2", "penlight/1.13.1-1" } }
        repository = {
           added = { ["1.0-1"] = { { arch = "installed" } } },
           kong = { ["2.7.9-0"] = { { arch = "installed", dependencies = { penlight = "1.13.1-1" } } } },
           ["lua-fs"] = { ["1.8.0-1"] = { { arch = "installed" } } },
           penlight = { ["1.14.0-2"] = { { arch = "installed" } }, ["1.13.1-1"] = { { arch = "installed" } } },
           uuid = { ["0.3-1"] = { { arch = "installed" } } }
        }"#;

    fn write(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    #[test]
    fn the_rocks_of_kong_are_found_through_links_and_scripts() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        // One tree, reached directly, by a link, and through two scripts. `alone` leads to no tree.
        write(&at("tree").join(MANIFEST), MANIFEST_TEXT);
        write(&at("tree").join(META), "2.7.9");
        write(&at("tree/bin/kong"), "#!/usr/bin/env resty\n");
        symlink(at("tree/bin/kong"), at("link")).unwrap();
        write(
            &at("inner"),
            &format!(
                "#!/bin/sh\nLUA_PATH='{}/?.lua;;' resty",
                at("tree/share").display()
            ),
        );
        write(
            &at("outer"),
            &format!("#!/bin/sh\nexec {} \"$@\"", at("inner").display()),
        );
        write(&at("alone"), "\x7fELF");

        let rocks = |installation: &Installation, version| {
            installation
                .shipped(&Dialect::of(version).unwrap(), &[])
                .rocks
        };
        let shipped = [
            ("kong", "2.7.9-0"),
            ("lua-fs", "1.8.0-1"),
            ("penlight", "1.13.1-1"),
        ];
        let shipped: KongRocks = shipped
            .map(|(name, version)| (name.into(), version.into()))
            .into();
        for bin in ["tree/bin/kong", "link", "outer"] {
            let installation = Installation::of(&at(bin));
            assert_eq!(rocks(&installation, "2.7.9"), shipped, "{bin}");
            assert_eq!(rocks(&installation, "2.7.9.3"), shipped, "{bin}");
            assert!(rocks(&installation, "2.7.8").is_empty(), "{bin}");

            let before = installation.stamp();
            write(&at("tree").join(META), bin);
            assert_ne!(installation.stamp(), before, "{bin}");
        }
        assert!(rocks(&Installation::of(&at("alone")), "2.7.9").is_empty());
    }

    #[test]
    fn modules_that_people_added_to_the_tree_are_not_those_of_kong() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        let add = |files: &[&str]| {
            files
                .iter()
                .for_each(|file| write(&at("tree/share/lua/5.1").join(file), ""))
        };
        // `paid` is bundled, `uuid` is a rock that the user added, and `loose` belongs to no rock.
        let owners = r#"modules = { uuid = { "uuid/0.3-1" }, ["kong.plugins.paid.handler"] = { "paid/1-1" },"#;
        let paid = r#"repository = { paid = { ["1-1"] = { { arch = "installed" } } },"#;
        write(
            &at("tree").join(MANIFEST),
            &MANIFEST_TEXT
                .replace("modules = {", owners)
                .replace("repository = {", paid),
        );
        add(&[
            "kong/meta.ljbc",
            "kong/plugins/paid/handler.lua",
            "pl/path.lua",
            "uuid.lua",
            "loose/init.lua",
            "a.b.lua",
        ]);
        write(&at("openresty/lualib/cjson.so"), "");

        let dialect = Dialect {
            bundled: BTreeSet::from(["paid".to_owned()]).into(),
            ..Dialect::of("2.7.9.1").unwrap()
        };
        let path = [
            "tree/share/lua/5.1/?.lua",
            "tree/share/lua/5.1/?/init.lua",
            "openresty/lualib/?.so",
        ]
        .map(|template| at(template).display().to_string());
        let shipped = |path| Installation::of(&at("kong")).shipped(&dialect, path);
        let modules = |path| {
            shipped(path)
                .modules
                .into_iter()
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(
            modules(&path),
            "cjson cjson.safe kong.meta kong.plugins.paid.handler loose pl.path"
        );
        assert!(shipped(&path).rocks.contains_key("paid"));
        assert_eq!(modules(&path[2..]), "", "Kong itself is not on this path");

        // Once a plugin was copied by hand, `loose` may be a copy too.
        add(&["kong/plugins/copied/handler.lua"]);
        assert_eq!(
            modules(&path),
            "cjson cjson.safe kong.meta kong.plugins.paid.handler pl.path"
        );
    }
}
