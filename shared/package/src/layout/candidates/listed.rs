//! Finds in a source tree the plugins that its rockspecs list:
//!
//! ```text
//! build = { modules = { ["kong.plugins.auth.handler"] = "src/handler.lua" } }
//! ```
//!
//! An *entry point* is a plugin's handler or schema. The *source root* is the directory that the
//! rockspec's paths are relative to. The path of the tree's own root is empty.

use std::collections::BTreeSet;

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
    // In a built rock the files are already where the rockspec placed them.
    if tree.is_built_rock() {
        return Vec::new();
    }

    // Rockspecs of old versions often stay beside the current one. The newest comes first, so that
    // its plugins supersede theirs.
    let mut rockspecs = rockspecs.to_vec();
    rockspecs.sort_by_cached_key(|rockspec| rockspec_sort_key(rockspec));

    let mut candidates: Vec<Candidate> = Vec::new();
    for rockspec in rockspecs {
        let names: BTreeSet<&str> = rockspec.plugins().collect();
        let mut plugins: Vec<Candidate> = names
            .into_iter()
            .filter_map(|name| locate_plugin(tree, search, rockspec, name))
            .collect();
        plugins.retain(|plugin| !candidates.iter().any(|newer| supersedes(newer, plugin)));
        candidates.extend(plugins);
    }
    candidates
}

/// Whether plugins from two rockspecs are versions of the same sources, so that only `newer`
/// counts. Either the plugin or the package may have been renamed in between.
fn supersedes(newer: &Candidate, older: &Candidate) -> bool {
    let is_same_package = package_name(newer) == package_name(older);
    newer.source_root == older.source_root && (newer.name == older.name || is_same_package)
}

fn package_name(candidate: &Candidate) -> Option<String> {
    Some(candidate.rockspec.as_ref()?.package.to_lowercase())
}

/// Finds the files that a rockspec lists for the plugin `name`; `None` if no entry point is there.
fn locate_plugin(
    tree: &Tree,
    search: &Search,
    rockspec: &Rockspec,
    name: &str,
) -> Option<Candidate> {
    let files: Vec<ListedFile> = rockspec
        .files(name)
        .map(|(installed_path, source)| ListedFile {
            installed_path,
            source,
        })
        .collect();
    let source_root = find_source_root(tree, search, rockspec, &files)?;
    let (entry_point, entry_path) = find_entry_point(tree, rockspec, &source_root, &files)?;
    let folder = plugin_folder(&entry_path, entry_point);

    // A folder in `kong/plugins` is packed as a whole, unless the rockspec installs one of its
    // files under another name. Otherwise the rockspec's list decides.
    let is_in_kong_plugins =
        path::split_plugin_path(&entry_path).is_some_and(|place| place.rest == entry_point);
    let renames_a_file = files.iter().any(|file| {
        find_listed_file(tree, rockspec, &source_root, file.source)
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
        rockspec: Some(Rockspec {
            // From here on, `dir` is the base of the rockspec's paths, wherever its file lies.
            dir: source_root,
            ..rockspec.clone()
        }),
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
    search: &Search,
    rockspec: &Rockspec,
    files: &[ListedFile],
) -> Option<String> {
    // Try the rockspec's directory, its parent and its subdirectories, and then all ancestors.
    let nearby_dirs = search.base_dirs(tree, rockspec);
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
        .into_iter()
        .find(|dir| find_entry_point(tree, rockspec, dir, files).is_some())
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
