//! Finds bare plugins: folders with a handler.lua or schema.lua outside any `kong/plugins`.
//!
//! Only these files suggest that such a folder is a plugin. So if the tree has other plugins, a
//! folder needs both files, and must not be a part, a copy or an example of the others.

use std::collections::BTreeMap;

use super::candidates::{Candidate, Layout};
use super::search::{Search, depth, descendants, have_same_files, is_at_or_above};
use crate::path::ENTRY_POINTS;
use crate::tree::{Body, Node, Tree};
use crate::{naming, path};

/// How deep a bare plugin may lie: an archive's wrapping directory, and `src` or the like.
const MAX_BARE_DEPTH: usize = 4;

/// Which of the two files a folder has, from the weakest sign of a plugin to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    Schema,
    Handler,
    Both,
}

/// Finds the bare plugins of a source tree. `others` are the plugins that were already found, in
/// rockspecs and in `kong/plugins`.
pub(super) fn find_bare(tree: &Tree, search: &Search, others: &[Candidate]) -> Vec<Candidate> {
    let mut folders = collect_evidence(tree, search);
    let min_evidence = if others.is_empty() {
        // Only the folders with the strongest evidence count. For example, a lone schema.lua is no
        // plugin if another folder has a handler.
        folders.values().copied().max().unwrap_or(Evidence::Schema)
    } else {
        Evidence::Both
    };
    folders.retain(|_, evidence| *evidence >= min_evidence);

    let outermost = list_outermost(&folders);
    outermost
        .iter()
        .copied()
        .filter(|folder| !is_linked_copy(tree, folder, &outermost, others))
        .filter(|folder| others.is_empty() || is_separate_plugin(tree, folder, others))
        .map(|folder| Candidate {
            name: naming::folder_name(folder).to_owned(),
            layout: Layout::Bare,
            folder: folder.to_owned(),
            source_root: folder.to_owned(),
            rockspec: None,
        })
        .collect()
}

/// Leaves out each folder that is inside another one, because it is a part of that plugin.
fn list_outermost<'t>(folders: &BTreeMap<&'t str, Evidence>) -> Vec<&'t str> {
    let mut outermost = Vec::new();
    for folder in folders.keys() {
        let mut outer_folders = folder
            .match_indices('/')
            .map(|(slash, _)| &folder[..slash])
            // The tree's root has the empty path, and is around every folder but itself.
            .chain([""]);
        let is_nested = outer_folders.any(|outer| outer != *folder && folders.contains_key(outer));
        if !is_nested {
            outermost.push(*folder);
        }
    }
    outermost
}

/// Finds each folder outside `kong/plugins` that has a handler or a schema.
fn collect_evidence<'t>(tree: &'t Tree, search: &'t Search) -> BTreeMap<&'t str, Evidence> {
    let mut folders: BTreeMap<&str, Evidence> = BTreeMap::new();
    for file in search
        .files(tree)
        .filter(|file| path::split_plugin_path(file).is_none())
    {
        for entry_point in ENTRY_POINTS {
            let Some(folder) = folder_of_entry_point(file, entry_point) else {
                continue;
            };
            let of_file = if entry_point.starts_with("handler") {
                Evidence::Handler
            } else {
                Evidence::Schema
            };
            // A folder with a handler and a schema gets `Both`, which no later file changes.
            let of_folder = folders.entry(folder).or_insert(of_file);
            if *of_folder != of_file {
                *of_folder = Evidence::Both;
            }
        }
    }
    folders
}

/// Returns `auth` for the file `auth/handler.lua` and the entry point `handler.lua`. Returns `None`
/// if the file has another name or lies too deep.
fn folder_of_entry_point<'f>(file: &'f str, entry_point: &str) -> Option<&'f str> {
    let prefix = file.strip_suffix(entry_point)?;
    let is_whole_name = prefix.is_empty() || prefix.ends_with('/');
    if !is_whole_name || depth(prefix) > MAX_BARE_DEPTH {
        return None;
    }
    Some(prefix.trim_end_matches('/'))
}

/// Whether a symbolic link makes the folder a second name for another plugin's files.
fn is_linked_copy(tree: &Tree, folder: &str, bare_folders: &[&str], others: &[Candidate]) -> bool {
    let is_linked = |folder: &str| {
        tree.linked_dirs
            .iter()
            .any(|link| is_at_or_above(link, folder))
    };
    // A plugin of a rockspec or of `kong/plugins` wins, whichever of the two is the link.
    let copies_other_layout = others.iter().any(|other| {
        (is_linked(folder) || is_linked(&other.folder))
            && have_same_files(tree, folder, &other.folder)
    });
    // Of two bare folders, the real one counts.
    let copies_bare_folder = is_linked(folder)
        && bare_folders
            .iter()
            .any(|other| !is_linked(other) && have_same_files(tree, folder, other));
    copies_other_layout || copies_bare_folder
}

/// Whether the folder is no example, and shares neither files nor a name with the other plugins.
fn is_separate_plugin(tree: &Tree, folder: &str, others: &[Candidate]) -> bool {
    let name = naming::folder_name(folder);
    let overlaps_other = others.iter().any(|other| {
        is_at_or_above(&other.folder, folder) || is_at_or_above(folder, &other.folder)
    });
    // The name is empty if the path has only generic parts, such as `src/lua`.
    if overlaps_other || name.is_empty() || path::is_example(folder) {
        return false;
    }

    // A folder such as `src` says nothing about the plugin, so the name in its schema counts too.
    let name_in_schema = if naming::is_generic_folder(folder) {
        schema_name(tree, folder)
    } else {
        None
    };
    let is_name_taken = others
        .iter()
        .any(|other| other.name == name || Some(&other.name) == name_in_schema.as_ref());
    !is_name_taken
}

/// The plugin's name in the schema of a folder.
fn schema_name(tree: &Tree, folder: &str) -> Option<String> {
    let files = descendants(&tree.nodes, folder).filter_map(|entry| match entry.node {
        Node::File(Body::Kept(bytes)) if entry.relative.starts_with("schema") => {
            Some((entry.relative.to_owned(), bytes.clone()))
        }
        _ => None,
    });
    naming::schema_name(&files.collect::<Vec<_>>())
}
