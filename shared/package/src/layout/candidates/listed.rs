//! Finds in a source tree the plugins that its rockspecs list:
//!
//! ```text
//! build = { modules = { ["kong.plugins.auth.handler"] = "src/handler.lua" } }
//! ```
//!
//! An entry point is a plugin's handler or schema. `source_root` is the directory that the
//! rockspec's paths are relative to. The path of the tree's own root is empty.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::{Candidate, Layout, plugin_folder};
use crate::layout::search::{Search, find_listed_file, parent, rockspec_sort_key};
use crate::path::{self, ENTRY_POINTS};
use crate::rockspec::Rockspec;
use crate::tree::Tree;

/// A plugin's file, as a rockspec lists it.
struct ListedFile<'a> {
    /// Where LuaRocks installs it below `kong/plugins/NAME`, e.g. `handler.lua`.
    installed_path: String,
    /// Its path in the rockspec, e.g. `src/handler.lua`.
    source: &'a str,
}

/// Finds the plugins that rockspecs list and whose files are in the tree.
pub(super) fn find_listed(tree: &Tree, search: &Search, rockspecs: &[&Rockspec]) -> Vec<Candidate> {
    // A built rock has its files at their installed paths, where the search in `kong/plugins` finds
    // them. The source paths in its rockspec do not exist.
    if tree.is_built_rock() {
        return Vec::new();
    }

    // Rockspecs of old versions often stay beside the current one. This order has those nearest to
    // the root first, and of those the newest, whose plugins then supersede the others.
    let mut rockspecs = rockspecs.to_vec();
    rockspecs.sort_by_cached_key(|rockspec| rockspec_sort_key(rockspec));

    // Plugins with the same source root are versions of each other if they share their name or
    // their package. Either may have been renamed in between.
    let mut newer_names = BTreeSet::new();
    let mut newer_packages = BTreeSet::new();
    let mut candidates = Vec::new();
    for rockspec in rockspecs {
        let package: Rc<str> = rockspec.package.to_lowercase().into();
        let by_name = |plugin: &Candidate| (plugin.source_root.clone(), plugin.name.clone());
        let by_package = |plugin: &Candidate| (plugin.source_root.clone(), package.clone());

        let mut plugins = locate_plugins(tree, search, rockspec);
        plugins.retain(|plugin| {
            !newer_names.contains(&by_name(plugin)) && !newer_packages.contains(&by_package(plugin))
        });
        newer_names.extend(plugins.iter().map(by_name));
        newer_packages.extend(plugins.iter().map(by_package));
        candidates.extend(plugins);
    }
    candidates
}

fn locate_plugins(tree: &Tree, search: &Search, rockspec: &Rockspec) -> Vec<Candidate> {
    let nearby_dirs = search.base_dirs(tree, rockspec);
    // Each plugin gets a copy of the rockspec whose `dir` is its source root. A rockspec may list
    // thousands of plugins, so those with the same root share one copy.
    let mut copies_by_root = BTreeMap::new();
    let mut plugins = Vec::new();
    for (name, files) in list_files_by_plugin(rockspec) {
        let Some(source_root) = find_source_root(tree, &nearby_dirs, rockspec, &files) else {
            continue;
        };
        let rooted = copies_by_root
            .entry(source_root.clone())
            .or_insert_with(|| {
                Rc::new(Rockspec {
                    dir: source_root,
                    ..rockspec.clone()
                })
            });
        plugins.extend(locate_plugin(tree, rooted, name, &files));
    }
    plugins
}

fn list_files_by_plugin(rockspec: &Rockspec) -> BTreeMap<&str, Vec<ListedFile<'_>>> {
    let mut by_plugin = BTreeMap::from_iter(rockspec.plugins().map(|name| (name, Vec::new())));
    for (module, source) in rockspec.installed_modules() {
        if let Some(place) = path::split_at_lua_root(&module)
            && let Some(files) = by_plugin.get_mut(place.name)
        {
            files.push(ListedFile {
                installed_path: place.rest.to_owned(),
                source,
            });
        }
    }
    by_plugin
}

/// Finds the `files` of the plugin `name` in the tree; `None` if no entry point is there.
fn locate_plugin(
    tree: &Tree,
    rockspec: &Rc<Rockspec>,
    name: &str,
    files: &[ListedFile],
) -> Option<Candidate> {
    let source_root = &rockspec.dir;
    let (entry_point, entry_path) = find_entry_point(tree, rockspec, source_root, files)?;
    let folder = plugin_folder(&entry_path, entry_point);

    // A folder `kong/plugins/NAME` is packed as a whole. But only the rockspec's list decides if it
    // installs one of the folder's files under another name, or if the folder is elsewhere.
    let is_in_kong_plugins =
        path::split_plugin_path(&entry_path).is_some_and(|place| place.rest == entry_point);
    let renames_a_file = files.iter().any(|file| {
        find_listed_file(tree, rockspec, source_root, file.source)
            .is_some_and(|tree_path| is_renamed(&tree_path, folder, &file.installed_path))
    });
    let layout = if is_in_kong_plugins && !renames_a_file {
        Layout::KongPlugins
    } else {
        Layout::Listed
    };

    Some(Candidate {
        name: name.to_owned(),
        layout,
        folder: folder.to_owned(),
        source_root: source_root.clone(),
        rockspec: Some(Rc::clone(rockspec)),
    })
}

/// Whether a file lies in the plugin's `folder`, but is installed under another name.
fn is_renamed(tree_path: &str, folder: &str, installed_path: &str) -> bool {
    tree_path
        .strip_prefix(folder)
        .is_some_and(|rest| rest.strip_prefix('/') != Some(installed_path))
}

/// Finds the directory that the rockspec's paths are relative to. The rockspec does not say it:
/// `luarocks make` uses the directory that it runs in.
fn find_source_root(
    tree: &Tree,
    nearby_dirs: &[String],
    rockspec: &Rockspec,
    files: &[ListedFile],
) -> Option<String> {
    // Try the rockspec's directory, its parent and its subdirectories, and then all ancestors.
    let ancestors = std::iter::successors(Some(parent(&rockspec.dir)), |dir| {
        (!dir.is_empty()).then(|| parent(dir))
    });
    for dir in nearby_dirs.iter().map(String::as_str).chain(ancestors) {
        let has_all_files = files
            .iter()
            .all(|file| find_listed_file(tree, rockspec, dir, file.source).is_some());
        if has_all_files {
            return Some(dir.to_owned());
        }
    }

    // An entry point is enough to find the plugin. Missing files are reported if it is picked.
    nearby_dirs
        .iter()
        .find(|dir| find_entry_point(tree, rockspec, dir, files).is_some())
        .cloned()
}

/// The first listed entry point that exists below `root`, and its path in the tree.
fn find_entry_point(
    tree: &Tree,
    rockspec: &Rockspec,
    root: &str,
    files: &[ListedFile],
) -> Option<(&'static str, String)> {
    ENTRY_POINTS.into_iter().find_map(|entry_point| {
        let file = files
            .iter()
            .find(|file| file.installed_path == entry_point)?;
        let tree_path = find_listed_file(tree, rockspec, root, file.source)?;
        Some((entry_point, tree_path))
    })
}
