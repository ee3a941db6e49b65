//! Reads folders of common modules beside the folders of plugins, such as `plugins/common` beside
//! `plugins/auth`. Users' Dockerfiles copy all of `plugins` to `kong/plugins`, so the plugins
//! require `kong.plugins.common.…`.

use std::fs;
use std::path::Path;

use kctl_protocol::fault::Fault;

use crate::error::file_too_large;
use crate::layout::{ChosenPlugin, ExtraModule};
use crate::limits::{MAX_FILE_BYTES, MAX_TOTAL_BYTES};
use crate::lua::Scan;
use crate::path::ENTRY_POINTS;
use crate::tree::{Body, Node, Tree};
use crate::{directory, extras, path};

/// If the user packs a plugin's own folder `dir`, such as `plugins/auth`, its common folders are
/// outside the sources. This reads from them the modules that it requires, directly or indirectly.
pub(super) fn add_required(chosen: &mut ChosenPlugin, dir: &Path) {
    if !is_plugin_folder(dir) {
        return;
    }
    let Some(plugins_dir) = dir.parent() else {
        return;
    };
    let lua_files = chosen
        .files
        .iter()
        .filter(|(path, _)| path.ends_with(".lua"));
    // These paths are relative to `plugins_dir`, such as `common/log.lua`.
    let mut pending: Vec<String> = lua_files
        .flat_map(|(_, source)| list_required(source))
        .collect();

    let mut bytes_read = 0;
    while let Some(relative) = pending.pop() {
        // This is already more than a release may hold, so packing will fail.
        if bytes_read > MAX_TOTAL_BYTES {
            break;
        }
        let installed_path = format!("kong/plugins/{relative}");
        let is_already_added = chosen
            .extra_modules
            .iter()
            .any(|module| module.path == installed_path);
        // The check rejects the plugin's own modules, and those of Kong's bundled plugins.
        if is_already_added || extras::check_module_path(&chosen.plugin, &installed_path).is_err() {
            continue;
        }
        if let Some(bytes) = read_module(plugins_dir, &relative) {
            bytes_read += bytes.len() as u64;
            pending.extend(list_required(&bytes));
            chosen.extra_modules.push(ExtraModule {
                path: installed_path,
                tree_path: path_in_sources(plugins_dir, &relative),
                bytes,
            });
        }
    }
}

/// The path by which messages name a module such as `common/log.lua`. It matches the paths of the
/// plugin's own files, which begin with `kong/plugins` if the plugin lies there, and else are
/// relative to its folder.
fn path_in_sources(plugins_dir: &Path, relative: &str) -> String {
    if plugins_dir.ends_with("kong/plugins") {
        format!("kong/plugins/{relative}")
    } else {
        format!("../{relative}")
    }
}

/// The files below `kong/plugins` that the `require` calls of `source` may load.
fn list_required(source: &[u8]) -> Vec<String> {
    let mut files = Vec::new();
    for module in Scan::of_requires(source).modules() {
        if let Some(stem) = module.replace('.', "/").strip_prefix("kong/plugins/") {
            files.extend([format!("{stem}.lua"), format!("{stem}/init.lua")]);
        }
    }
    files
}

/// `None` unless it is a plain file inside `plugins_dir` that belongs to no plugin.
fn read_module(plugins_dir: &Path, relative: &str) -> Option<Vec<u8>> {
    let folder = plugins_dir.join(path::parts(relative).next()?);
    let file = fs::canonicalize(plugins_dir.join(relative)).ok()?;
    let metadata = file.metadata().ok()?;
    let is_usable =
        file.starts_with(plugins_dir) && metadata.is_file() && metadata.len() <= MAX_FILE_BYTES;
    if !is_usable || is_plugin_folder(&folder) {
        return None;
    }
    fs::read(file).ok()
}

fn is_plugin_folder(dir: &Path) -> bool {
    ENTRY_POINTS.iter().any(|file| dir.join(file).is_file())
}

/// Whether `dir` is no plugin itself, but is in a directory such as `plugins` or `my-plugins`.
fn is_common_folder(dir: &Path) -> bool {
    let is_among_plugins = dir
        .parent()
        .is_some_and(|parent| parent.to_string_lossy().ends_with("plugins"));
    is_among_plugins && dir.is_dir() && !is_plugin_folder(dir)
}

/// Reads all Lua files of `source`, each with a path such as `kong/plugins/common/log.lua`. Returns
/// nothing if `source` is not a common folder.
pub(super) fn read_whole(source: &Path) -> Result<Vec<(String, Vec<u8>)>, Fault> {
    let Ok(dir) = fs::canonicalize(source) else {
        return Ok(Vec::new());
    };
    if !is_common_folder(&dir) {
        return Ok(Vec::new());
    }

    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let mut tree = Tree::new();
    let prefix = directory::read(&dir, &mut tree)?;
    // All code is packed, so none of it may be unreadable.
    tree.skipped.ensure_no_code()?;
    let mut modules = Vec::new();
    for (tree_path, node) in tree.nodes {
        let relative = tree_path
            .strip_prefix(&format!("{prefix}/"))
            .unwrap_or(&tree_path);
        if !relative.ends_with(".lua") || path::is_in_ignored_dir(relative) {
            continue;
        }
        match node {
            Node::File(Body::Kept(bytes)) => {
                modules.push((format!("kong/plugins/{name}/{relative}"), bytes));
            }
            Node::File(Body::OverLimit(size)) => return Err(file_too_large(&tree_path, size)),
            _ => {}
        }
    }
    Ok(modules)
}
