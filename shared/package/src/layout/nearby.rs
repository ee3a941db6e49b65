//! Finds the source files near a plugin that are not its own, but that it may need. The user gets a
//! warning for those that are not packed.
//!
//! This runs after the plugin's own files were taken out of the source tree. A bare plugin is in
//! no `kong/plugins/NAME`, and no rockspec lists it.

use super::search::{self, Search};
use crate::path::{self, ENTRY_POINTS};
use crate::tree::Tree;

/// Lists the files that remain in the tree although the plugin may need them. `bare_dir` is the
/// folder of a bare plugin, and `other_folders` are those of the tree's other plugins.
pub(super) fn find_nearby_files(
    tree: &Tree,
    search: &Search,
    bare_dir: Option<&str>,
    other_folders: &[&str],
) -> Vec<String> {
    let mut nearby_files = Vec::new();
    for file in search.files(tree) {
        let is_of_other_plugin = other_folders
            .iter()
            .any(|folder| search::is_at_or_above(folder, file));
        if is_of_other_plugin {
            continue;
        }
        if may_belong_to_plugin(file, bare_dir) || is_in_common_folder(tree, file) {
            nearby_files.push(file.to_owned());
        }
    }
    nearby_files
}

/// Whether the file is in a `kong/plugins/NAME` that has neither a handler nor a schema. Such a
/// folder has modules that plugins share.
fn is_in_common_folder(tree: &Tree, file: &str) -> bool {
    let Some(place) = path::split_plugin_path(file).filter(|place| !place.rest.is_empty()) else {
        return false;
    };
    let folder = file.strip_suffix(place.rest).unwrap_or_default();
    !ENTRY_POINTS
        .iter()
        .any(|entry_point| tree.nodes.contains_key(&format!("{folder}{entry_point}")))
}

/// Whether a file beside the plugin may have been meant to be part of it.
fn may_belong_to_plugin(path: &str, bare_dir: Option<&str>) -> bool {
    // `is_in_common_folder` decides about the files below `kong/plugins`.
    if path::split_plugin_path(path).is_some() {
        return false;
    }
    if path.ends_with(".lua") || path::is_native_library(path) || path::is_declaration(path) {
        return true;
    }

    // In a bare plugin's folder, data files count too, but not those like README.md and LICENSE.
    let name = path::file_name(path);
    let is_metadata = [".md", ".rockspec", ".rock"]
        .iter()
        .any(|suffix| name.ends_with(suffix))
        || !name.contains('.');
    !is_metadata && bare_dir.is_some_and(|dir| path.starts_with(&search::join(dir, "")))
}
