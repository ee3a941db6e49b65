//! Lists the files of the plugin that was chosen from a source tree.
//!
//! [`list_sources`] depends on the plugin's [`Layout`]:
//!
//! - In `kong/plugins/NAME`: that whole folder, plus files that its rockspec takes from elsewhere.
//! - Listed by a rockspec: the listed files, plus the Lua beside them.
//! - Bare (neither of these): the code in its folder.
//!
//! A [`Listing`] pairs two paths of each file: `installed_path` is its place below
//! `kong/plugins/NAME`, e.g. `handler.lua`; `tree_path` is where it is now, e.g. `src/handler.lua`.

use kctl_protocol::fault::Fault;

use super::candidates::{Candidate, Layout};
use super::own_rockspec::{find_rockspec, missing_module_error};
use super::search::{self, Search, join};
use crate::DECLARATION_FILE;
use crate::path;
use crate::path::ENTRY_POINTS;
use crate::rockspec::{Rockspec, RockspecFile};
use crate::tree::{Listing, Node, Tree};

/// Stands for the name of a bare plugin, which is guessed only later. No module has this name, so
/// [`find_rockspec`] can only find a rockspec that lists no modules.
const UNKNOWN_NAME: &str = "";

/// The files of the plugin that was chosen, before they are taken out of the tree.
#[derive(Debug)]
pub(super) struct PluginSources {
    pub list: Listing,
    pub rockspec: Option<Rockspec>,
    /// The directory that contains `kong/plugins`. In other layouts, the plugin's own folder.
    pub base_dir: String,
}

/// Lists the files of the plugin according to its layout.
///
/// # Errors
/// `ROCKSPEC_MODULE_MISSING`, or the error of an unreadable rockspec that may be the plugin's.
pub(super) fn list_sources(
    tree: &Tree,
    search: &Search,
    rockspecs: &[RockspecFile],
    chosen: &Candidate,
) -> Result<PluginSources, Fault> {
    let Candidate { name, folder, .. } = chosen;
    match (chosen.layout, chosen.rockspec.as_deref()) {
        (Layout::KongPlugins, _) => list_in_kong_plugins(tree, search, rockspecs, chosen),
        (Layout::Listed, Some(spec)) => {
            let list = list_from_rockspec(tree, search, spec, name)?;
            Ok(PluginSources {
                list,
                rockspec: Some(spec.clone()),
                base_dir: folder.clone(),
            })
        }
        // A listed plugin always has its rockspec, so only a bare one gets here.
        (Layout::Listed | Layout::Bare, _) => {
            let rockspec = find_rockspec(rockspecs, UNKNOWN_NAME, folder)?.cloned();
            Ok(PluginSources {
                list: list_code_files(tree, folder),
                rockspec,
                base_dir: folder.clone(),
            })
        }
    }
}

fn list_in_kong_plugins(
    tree: &Tree,
    search: &Search,
    rockspecs: &[RockspecFile],
    chosen: &Candidate,
) -> Result<PluginSources, Fault> {
    let Candidate { name, folder, .. } = chosen;
    let base_dir = path::split_plugin_path(folder)
        .map_or("", |place| place.base_dir)
        .to_owned();
    let rockspec = match chosen.rockspec.as_deref() {
        Some(spec) => Some(spec),
        None => find_rockspec(rockspecs, name, &base_dir)?,
    };
    let mut list = list_all_files(tree, folder);
    // A built rock keeps its compiled modules apart, below `lib`.
    if tree.is_built_rock() {
        list.extend(list_all_files(tree, &format!("lib/kong/plugins/{name}")));
    }
    if let Some(spec) = rockspec {
        add_listed_files(tree, search, spec, name, &mut list)?;
    }
    Ok(PluginSources {
        list,
        rockspec: rockspec.cloned(),
        base_dir,
    })
}

/// All files and links below `root`, except dotfiles.
fn list_all_files(tree: &Tree, root: &str) -> Listing {
    search::descendants(&tree.nodes, root)
        .filter(|entry| !path::is_hidden(entry.relative) && !matches!(entry.node, Node::Directory))
        .map(|entry| (entry.relative.to_owned(), entry.path.to_owned()))
        .collect()
}

/// The Lua files, compiled libraries and kctl.toml below `root`, without tests. Links are listed
/// too, so that packing rejects them instead of silently leaving them out.
fn list_code_files(tree: &Tree, root: &str) -> Listing {
    let mut list = list_all_files(tree, root);
    list.retain(|(installed_path, tree_path)| {
        let is_code = installed_path.ends_with(".lua")
            || path::is_native_library(installed_path)
            || installed_path == DECLARATION_FILE;
        let is_link = matches!(tree.nodes.get(tree_path), Some(Node::Link));
        (is_code || is_link) && !path::is_in_ignored_dir(installed_path)
    });
    list
}

/// Adds to the files of `kong/plugins/NAME` those that the rockspec takes from elsewhere.
///
/// # Errors
/// `ROCKSPEC_MODULE_MISSING` for a module that is neither in the tree nor where the rockspec says.
fn add_listed_files(
    tree: &Tree,
    search: &Search,
    spec: &Rockspec,
    plugin: &str,
    list: &mut Listing,
) -> Result<(), Fault> {
    let bases = search.base_dirs(tree, spec);
    for (installed_path, file) in spec.files(plugin) {
        // The folder's own file wins. Lua finds the module `a` as `a.lua` or as `a/init.lua`.
        let stem = installed_path.strip_suffix(".lua");
        let init_file = format!("{}/init.lua", stem.unwrap_or(&installed_path));
        if has_file(list, &installed_path) || has_file(list, &init_file) {
            continue;
        }

        let tree_path = bases
            .iter()
            .find_map(|base| search::find_listed_file(tree, spec, base, file))
            .ok_or_else(|| missing_module_error(spec, file))?;
        list.push((installed_path, tree_path));
    }
    Ok(())
}

/// The files that a rockspec lists, and other Lua files beside them, because rockspecs often lack
/// modules that the code needs.
///
/// # Errors
/// `ROCKSPEC_MODULE_MISSING`.
fn list_from_rockspec(
    tree: &Tree,
    search: &Search,
    spec: &Rockspec,
    plugin: &str,
) -> Result<Listing, Fault> {
    let mut list = Listing::new();
    let base = spec.dir.as_str();
    for (installed_path, file) in spec.files(plugin) {
        let tree_path = search::find_listed_file(tree, spec, base, file)
            .ok_or_else(|| missing_module_error(spec, file))?;
        list.push((installed_path, tree_path));
    }

    if let Some(folder) = find_plugin_folder(&list) {
        add_unlisted_lua(tree, search, spec, &folder, &mut list);
    }
    Ok(list)
}

/// The folder of the first listed handler or schema; `None` if that has another name in the tree.
fn find_plugin_folder(list: &Listing) -> Option<String> {
    let (entry_point, tree_path) = list
        .iter()
        .find(|(installed_path, _)| ENTRY_POINTS.contains(&installed_path.as_str()))?;
    let folder = tree_path.strip_suffix(entry_point.as_str())?;
    Some(folder.trim_end_matches('/').to_owned())
}

/// Adds the Lua files and kctl.toml of the plugin's `folder` that the rockspec does not list.
fn add_unlisted_lua(
    tree: &Tree,
    search: &Search,
    spec: &Rockspec,
    folder: &str,
    list: &mut Listing,
) {
    // Files that the rockspec installs under another name are not added again.
    let listed_sources: Vec<String> = spec
        .modules
        .iter()
        .filter_map(|(_, file)| spec.resolve_path(&spec.dir, file))
        .collect();

    for (installed_path, tree_path) in list_code_files(tree, folder) {
        let is_module_or_declaration =
            path::module_stem(&installed_path).is_some() || installed_path == DECLARATION_FILE;
        let is_listed = listed_sources.contains(&tree_path) || has_file(list, &installed_path);
        if is_listed || !is_module_or_declaration {
            continue;
        }
        // This leaves out hidden files, tests and vendored code.
        if search.is_searchable(&tree_path) && !is_in_nested_plugin(tree, folder, &installed_path) {
            list.push((installed_path, tree_path));
        }
    }
}

fn has_file(list: &Listing, installed_path: &str) -> bool {
    list.iter().any(|(path, _)| path == installed_path)
}

/// Whether a file in a plugin's `folder` belongs to another plugin that is nested in that folder.
fn is_in_nested_plugin(tree: &Tree, folder: &str, file: &str) -> bool {
    let is_file_in_kong_plugins = path::split_plugin_path(&join(folder, file)).is_some();
    let is_folder_in_kong_plugins = path::split_plugin_path(folder).is_some();
    // For example `kong/plugins/other/util.lua` below the folder `src`.
    if is_file_in_kong_plugins && !is_folder_in_kong_plugins {
        return true;
    }

    // Any subdirectory on the way to the file is a plugin if it has a handler or schema. But a
    // schema.lua below `handler/` is only a module of this plugin's handler.
    file.match_indices('/').any(|(end, _)| {
        let dir = join(folder, &file[..end]);
        let has_handler = tree.nodes.contains_key(&format!("{dir}/handler.lua"));
        let has_schema = tree.nodes.contains_key(&format!("{dir}/schema.lua"));
        has_handler || (has_schema && !file.starts_with("handler/"))
    })
}
