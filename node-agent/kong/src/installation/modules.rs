//! Lists the modules on Kong's own search path, and separates Kong's from those that people added.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use kctl_conf_editor::dialect::Dialect;
use kctl_package::KnownKong;

/// A directory with more entries is not one of modules.
const MAX_ENTRIES: usize = 20_000;
const EXTENSIONS: [&str; 3] = ["lua", "ljbc", "so"];
/// The further modules inside a C library, which have no file of their own.
const C_SUBMODULES: [(&str, &[&str]); 3] = [
    ("cjson", &["cjson.safe"]),
    (
        "pb",
        &["pb.buffer", "pb.conv", "pb.io", "pb.slice", "pb.unsafe"],
    ),
    (
        "ssl",
        &["ssl.config", "ssl.context", "ssl.core", "ssl.x509"],
    ),
];

/// The directories that Lua searches: `/a/b` for the template `/a/b/?.lua`. Skips relative ones.
pub fn roots(search_path: &[String]) -> BTreeSet<&Path> {
    let roots = search_path
        .iter()
        .filter_map(|template| template.split_once("/?"));
    roots
        .map(|(root, _)| Path::new(root))
        .filter(|root| root.is_absolute())
        .collect()
}

/// The names of all Lua modules below `root`, such as `pl.path`. Empty if `root` has more than
/// [`MAX_ENTRIES`] entries.
pub fn list(root: &Path) -> BTreeSet<String> {
    let mut modules = BTreeSet::new();
    let mut to_visit = vec![(root.to_owned(), String::new())];
    let mut entry_count = 0;
    while let Some((directory, parent)) = to_visit.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            match name.split_once('.') {
                // A name without a dot is taken for a directory.
                None => to_visit.push((entry.path(), format!("{parent}{name}."))),
                Some((stem, extension)) if EXTENSIONS.contains(&extension) => {
                    modules.insert(without_init(&format!("{parent}{stem}")).to_owned());
                }
                Some(_) => {}
            }

            entry_count += 1;
            if entry_count > MAX_ENTRIES {
                return BTreeSet::new();
            }
        }
    }
    modules
}

/// Lua loads `a/init.lua` as the module `a`.
pub fn without_init(module: &str) -> &str {
    module.trim_suffix(".init")
}

/// Selects the modules that Kong ships; empty if Kong itself is not among them.
///
/// `rock_modules` has each module that belongs to a rock, and tells whether Kong ships that rock.
pub fn select_shipped(
    modules_by_root: &[BTreeSet<String>],
    rock_modules: &BTreeMap<&str, bool>,
    dialect: &Dialect,
) -> BTreeSet<String> {
    let mut modules: BTreeSet<String> = modules_by_root
        .iter()
        .flat_map(|root_modules| select_in_root(root_modules, rock_modules, dialect))
        .collect();

    for (library, parts) in C_SUBMODULES {
        if modules.contains(library) {
            modules.extend(parts.iter().map(|part| (*part).to_owned()));
        }
    }
    let has_kong_itself = modules.contains("kong.meta");
    if has_kong_itself {
        modules
    } else {
        BTreeSet::new()
    }
}

/// Selects Kong's own among the `modules` of one directory.
fn select_in_root(
    modules: &BTreeSet<String>,
    rock_modules: &BTreeMap<&str, bool>,
    dialect: &Dialect,
) -> Vec<String> {
    let custom_plugins: BTreeSet<&str> = modules
        .iter()
        .filter_map(|module| plugin_of(module))
        .filter(|plugin| !dialect.bundles(plugin) && modules.contains(&handler_of(plugin)))
        .collect();
    let has_hand_copied_plugin = custom_plugins
        .iter()
        .any(|plugin| !rock_modules.contains_key(handler_of(plugin).as_str()));
    let evidence = Evidence {
        dialect,
        known_kong: KnownKong::of_line(dialect.version.major_minor()),
        rock_modules,
        custom_plugins,
        has_hand_copied_plugin,
    };
    modules
        .iter()
        .filter(|module| evidence.is_shipped(module))
        .cloned()
        .collect()
}

/// What shows where the modules of one root come from.
struct Evidence<'a> {
    dialect: &'a Dialect,
    /// kctl's built-in list of the modules in this version of Kong.
    known_kong: KnownKong,
    /// For each module of a rock: whether Kong ships that rock.
    rock_modules: &'a BTreeMap<&'a str, bool>,
    /// The plugins in this root that Kong does not bundle.
    custom_plugins: BTreeSet<&'a str>,
    /// One of them belongs to no rock.
    has_hand_copied_plugin: bool,
}

impl Evidence<'_> {
    fn is_shipped(&self, module: &str) -> bool {
        if let Some(plugin) = plugin_of(module) {
            if self.dialect.bundles(plugin) {
                return true;
            }
            if self.custom_plugins.contains(plugin) {
                return false;
            }
        }
        if self.known_kong.has_module(module) {
            return true;
        }
        if let Some(is_rock_shipped) = self.rock_modules.get(module) {
            return *is_rock_shipped;
        }
        // Nothing tells where this module comes from. Assume that it is Kong's, unless users have
        // copied a plugin into this root: then they may have copied libraries too.
        !self.has_hand_copied_plugin
    }
}

fn handler_of(plugin: &str) -> String {
    format!("kong.plugins.{plugin}.handler")
}

/// The plugin that a module is a part of.
pub fn plugin_of(module: &str) -> Option<&str> {
    Some(module.strip_prefix("kong.plugins.")?.split_once('.')?.0)
}
