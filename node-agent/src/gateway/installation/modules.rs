//! Lists the modules on Kong's own search path, and separates Kong's from those that people added.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use kctl_conf_editor::dialect::Dialect;
use kctl_package::KnownKong;

/// A directory with more entries is not one of modules.
const MAX_ENTRIES: usize = 20_000;
const EXTENSIONS: [&str; 3] = ["lua", "ljbc", "so"];
/// One file of C may have several modules.
const IN_LIBRARY: [(&str, &[&str]); 3] = [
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

/// The directories of the absolute templates.
pub fn roots(search_path: &[String]) -> BTreeSet<&Path> {
    let roots = search_path
        .iter()
        .filter_map(|template| template.split_once("/?"));
    roots
        .map(|(root, _)| Path::new(root))
        .filter(|root| root.is_absolute())
        .collect()
}

/// The modules in a directory.
pub fn below(root: &Path) -> BTreeSet<String> {
    let mut modules = BTreeSet::new();
    let mut todo = vec![(root.to_owned(), String::new())];
    let mut seen = 0;
    while let Some((directory, parent)) = todo.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            match name.split_once('.') {
                None => todo.push((entry.path(), format!("{parent}{name}."))),
                Some((stem, extension)) if EXTENSIONS.contains(&extension) => {
                    modules.insert(without_init(&format!("{parent}{stem}")).to_owned());
                }
                Some(_) => {}
            }

            seen += 1;
            if seen > MAX_ENTRIES {
                return BTreeSet::new();
            }
        }
    }
    modules
}

pub fn without_init(module: &str) -> &str {
    module.strip_suffix(".init").unwrap_or(module)
}

/// Kong's own among the modules of all `roots`; empty if Kong itself is not among them. `owned` has the modules of rocks, and
/// tells whether Kong ships that rock.
pub fn of_kong(
    roots: &[BTreeSet<String>],
    owned: &BTreeMap<&str, bool>,
    dialect: &Dialect,
) -> BTreeSet<String> {
    let usual = KnownKong::of_line(dialect.version.line());
    let mut modules = BTreeSet::new();
    for root in roots {
        let handler = |plugin: &str| format!("kong.plugins.{plugin}.handler");
        let plugins: BTreeSet<&str> = root.iter().filter_map(|module| plugin_of(module)).collect();
        let custom: BTreeSet<&str> = plugins
            .into_iter()
            .filter(|plugin| root.contains(&handler(plugin)) && !dialect.has(plugin))
            .collect();
        // Where people copy plugins by hand, they copy libraries too.
        let has_copies = custom
            .iter()
            .any(|plugin| !owned.contains_key(handler(plugin).as_str()));

        let is_kongs = |module: &&String| match plugin_of(module) {
            Some(plugin) if dialect.has(plugin) => true,
            Some(plugin) if custom.contains(plugin) => false,
            _ => usual.has(module) || owned.get(module.as_str()).copied().unwrap_or(!has_copies),
        };
        modules.extend(root.iter().filter(is_kongs).cloned());
    }

    for (library, parts) in IN_LIBRARY {
        if modules.contains(library) {
            modules.extend(parts.iter().map(|part| (*part).to_owned()));
        }
    }
    if modules.contains("kong.meta") {
        modules
    } else {
        BTreeSet::new()
    }
}

/// The plugin that a module is a part of.
pub fn plugin_of(module: &str) -> Option<&str> {
    Some(module.strip_prefix("kong.plugins.")?.split_once('.')?.0)
}
