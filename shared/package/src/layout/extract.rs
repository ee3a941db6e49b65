//! Takes the chosen plugin out of a [`Tree`], the in-memory copy of the user's sources.
//!
//! A [`Listing`] pairs each file's installed path, such as `handler.lua`, with its path in the
//! tree, such as `src/handler.lua`. Extra modules are installed with the plugin, but outside its
//! directory. Other files that the plugin may need get a warning unless they are packed. A bare
//! plugin is in no `kong/plugins/NAME` and in no rockspec, so it has no name of its own.

use std::collections::BTreeMap;

use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;

use super::candidates::{Candidate, Layout};
use super::nearby::find_nearby_files;
use super::plugin_files::{self, PluginSources};
use super::search::{self, Search};
use super::{ChosenPlugin, Query, completeness, extra_modules, own_rockspec};
use crate::check::check_copies;
use crate::error::{corrupt, file_too_large, native_library_error, quote_name};
use crate::naming;
use crate::path::{self, full_path};
use crate::rockspec::{Rockspec, RockspecFile};
use crate::tree::{Body, Files, Listing, Node, Tree, link_in_plugin_error};

const ELF_MAGIC: &[u8] = b"\x7fELF";

/// Takes the chosen plugin's files out of the tree, and finds its name, version and extra modules.
/// `other_folders` are those of the tree's other plugins.
pub(super) fn extract_plugin(
    mut tree: Tree,
    search: &Search,
    query: &Query<'_>,
    rockspecs: &[RockspecFile],
    chosen: &Candidate,
    other_folders: &[&str],
) -> Result<ChosenPlugin, Fault> {
    let PluginSources {
        list,
        rockspec,
        base_dir,
    } = plugin_files::list_sources(&tree, search, rockspecs, chosen)?;
    if let Some(error) = rockspec.as_ref().and_then(|r| r.commands_error.clone()) {
        return Err(error);
    }
    // From here on, `tree` has only the files that are not the plugin's own. The searches for extra
    // modules and nearby files rely on that.
    let files = take_listed(&mut tree, &list)?;

    let is_bare = chosen.layout == Layout::Bare;
    let plugin = if is_bare {
        name_bare_plugin(search, query, rockspecs, &base_dir, &files)?
    } else {
        query.options.parse_name(&chosen.name)?
    };
    if !query.options.allow_native {
        reject_elf_files(&files)?;
    }

    let lua_root = find_lua_root(chosen, &base_dir);
    let source = extra_modules::Source {
        tree: &tree,
        plugin: &plugin,
        // `take_listed` has kept the order of `list`.
        own_files_by_tree_path: std::iter::zip(&list, &files)
            .map(|((_, tree_path), (_, bytes))| (tree_path.as_str(), bytes.as_slice()))
            .collect(),
        own_files: &files,
        lua_root: lua_root.as_deref(),
        plugins_dir: search::parent(&chosen.folder),
    };
    let modules = extra_modules::find(&source, search, rockspec.as_ref())?;

    // For a bare plugin, `base_dir` is its own folder.
    let bare_dir = is_bare.then_some(base_dir.as_str());
    let mut nearby_files = find_nearby_files(&tree, search, bare_dir, other_folders);
    nearby_files.extend(modules.all_tree_paths);
    nearby_files.sort_unstable();
    nearby_files.dedup();

    let origins = with_full_installed_paths(&plugin, list);
    let version =
        own_rockspec::find_version(rockspecs, rockspec.as_ref(), plugin.as_str(), &base_dir);
    let extracted = ChosenPlugin {
        plugin,
        files,
        extra_modules: modules.packable,
        origins,
        nearby_files,
        rockspec,
        is_bare,
        version,
    };
    // The code must not require a file that could not be read into the tree.
    completeness::check_required_modules(
        &tree.skipped,
        &extracted,
        &chosen.folder,
        lua_root.as_deref(),
    )?;
    Ok(extracted)
}

/// The directory in which `require` finds more modules, as a prefix of paths: `lib/` for a plugin
/// in `lib/kong/plugins/NAME`. Plugins in other layouts have none.
fn find_lua_root(chosen: &Candidate, base_dir: &str) -> Option<String> {
    (chosen.layout == Layout::KongPlugins).then(|| search::join(base_dir, ""))
}

/// Checks the content, because a native library can hide under any file name.
fn reject_elf_files(files: &Files) -> Result<(), Fault> {
    match files.iter().find(|(_, bytes)| bytes.starts_with(ELF_MAGIC)) {
        Some((file, _)) => Err(native_library_error(file)),
        None => Ok(()),
    }
}

/// Puts `kong/plugins/NAME/` before each installed path.
fn with_full_installed_paths(plugin: &PluginName, list: Listing) -> Listing {
    list.into_iter()
        .map(|(installed_path, tree_path)| (full_path(plugin, &installed_path), tree_path))
        .collect()
}

/// Uses the name that the user gave. Otherwise guesses one from the plugin's code, or from the
/// directories and rockspecs around its `folder`.
fn name_bare_plugin(
    search: &Search,
    query: &Query<'_>,
    rockspecs: &[RockspecFile],
    folder: &str,
    files: &Files,
) -> Result<PluginName, Fault> {
    if let Some(name) = &query.options.name {
        return Ok(name.clone());
    }

    let mut dir_names = vec![
        path::file_name(folder),
        search.wrapping_dir.as_str(),
        query.stem,
    ];
    dir_names.retain(|name| !name.is_empty());
    let enclosing_specs: Vec<&Rockspec> = rockspecs
        .iter()
        .filter(|file| search::is_at_or_above(&file.dir, folder))
        .filter_map(RockspecFile::spec)
        .collect();
    naming::guess_name(&dir_names, &enclosing_specs, files, query.options)
}

/// Takes the listed files out of the tree. One file may be listed as several modules, and is then
/// copied; `check_copies` limits the size of these copies.
fn take_listed(tree: &mut Tree, list: &Listing) -> Result<Files, Fault> {
    check_copies(tree.list_contents(list))?;
    let mut files: Files = Vec::new();
    let mut index_by_path: BTreeMap<&String, usize> = BTreeMap::new();
    for (installed_path, path) in list {
        let bytes = match index_by_path.get(path) {
            // The file has already left the tree, so copy it from its first occurrence.
            Some(&index) => {
                let (_, bytes) = &files[index];
                bytes.clone()
            }
            None => take_file(tree, path)?,
        };
        index_by_path.entry(path).or_insert(files.len());
        files.push((installed_path.clone(), bytes));
    }
    Ok(files)
}

pub(super) fn take_file(tree: &mut Tree, path: &str) -> Result<Vec<u8>, Fault> {
    match tree.nodes.remove(path) {
        Some(Node::File(Body::Kept(bytes))) => Ok(bytes),
        Some(Node::File(Body::OverLimit(size))) => Err(file_too_large(path, size)),
        Some(Node::Link) => Err(link_in_plugin_error(path)),
        Some(Node::Directory | Node::File(Body::Irrelevant)) | None => Err(corrupt(format!(
            "{} is not a file of the plugin",
            quote_name(path)
        ))),
    }
}
