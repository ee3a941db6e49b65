//! Lists the files of the chosen plugin, and finds its rockspec and that rockspec's version.
//!
//! The plugin's [`Layout`] decides where the list starts: with its directory, or with the modules
//! that its rockspec names. Each is completed from the other.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use super::candidates::{Candidate, Layout};
use super::search::{self, Search, is_at_or_above, join, parent};
use super::{ENTRY_POINTS, Listing, RockspecVersion};
use crate::DECLARATION_FILE;
use crate::error::{packing_error, quote_name};
use crate::path;
use crate::rockspec::{Rockspec, RockspecFile};
use crate::tree::{Node, Tree};

/// The files of the plugin that was chosen, before they are taken out of the tree.
#[derive(Debug)]
pub(super) struct PluginSources {
    pub list: Listing,
    pub rockspec: Option<Rockspec>,
    /// The directory around `kong/plugins`, or that of the files where they lie elsewhere.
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
    match (chosen.layout, &chosen.rockspec) {
        (Layout::KongPlugins, listing_spec) => {
            let base_dir = path::split_plugin_path(folder)
                .map_or("", |place| place.base_dir)
                .to_owned();
            let rockspec = match listing_spec {
                Some(spec) => Some(spec),
                None => find_rockspec(rockspecs, name, &base_dir)?,
            };
            let mut list = list_all_files(tree, folder);
            if let Some(spec) = rockspec {
                add_listed_files(tree, search, spec, name, &mut list)?;
            }
            Ok(PluginSources {
                list,
                rockspec: rockspec.cloned(),
                base_dir,
            })
        }
        (Layout::Listed, Some(spec)) => {
            let list = list_from_rockspec(tree, search, spec, name)?;
            Ok(PluginSources {
                list,
                rockspec: Some(spec.clone()),
                base_dir: folder.clone(),
            })
        }
        (Layout::Listed | Layout::Bare, _) => {
            // A bare plugin has no certain name yet, so no rockspec is matched by its modules.
            let rockspec = find_rockspec(rockspecs, "", folder)?.cloned();
            Ok(PluginSources {
                list: list_code_files(tree, folder),
                rockspec,
                base_dir: folder.clone(),
            })
        }
    }
}

/// All files and links below `root`, except dotfiles.
fn list_all_files(tree: &Tree, root: &str) -> Listing {
    search::descendants(&tree.nodes, root)
        .filter(|entry| !path::is_hidden(entry.relative) && !matches!(entry.node, Node::Directory))
        .map(|entry| (entry.relative.to_owned(), entry.path.to_owned()))
        .collect()
}

/// Only Lua, libraries and kctl.toml, without tests. Links stay, so that they are rejected later.
fn list_code_files(tree: &Tree, root: &str) -> Listing {
    let mut list = list_all_files(tree, root);
    list.retain(|(relative, tree_path)| {
        let is_code = relative.ends_with(".lua")
            || path::is_native_library(relative)
            || relative == DECLARATION_FILE;
        let is_link = matches!(tree.nodes.get(tree_path), Some(Node::Link));
        (is_code || is_link) && !path::is_in_ignored_dir(relative)
    });
    list
}

/// Finds the rockspec of a plugin whose handler no rockspec lists: the nearest one with modules of
/// the plugin, or else one above the files that lists no modules at all. `base_dir` is the
/// directory around the plugin's tree. A rockspec with modules of others only belongs to a library
/// or another plugin.
///
/// # Errors
/// The error of an unreadable rockspec that may be the plugin's.
fn find_rockspec<'r>(
    rockspecs: &'r [RockspecFile],
    plugin: &str,
    base_dir: &str,
) -> Result<Option<&'r Rockspec>, Fault> {
    let specs = rockspecs.iter().filter_map(RockspecFile::spec);
    let with_modules = specs
        .clone()
        .filter(|spec| spec.lists_plugin(plugin))
        .filter(|spec| {
            is_at_or_above(&spec.dir, base_dir) || is_at_or_above(parent(&spec.dir), base_dir)
        })
        .min_by_key(|spec| search::rockspec_sort_key(spec));
    let without_modules = specs
        .filter(|spec| is_at_or_above(&spec.dir, base_dir) && spec.lists_no_modules())
        .min_by_key(|spec| search::rockspec_sort_key(spec));
    if let Some(spec) = with_modules.or(without_modules) {
        return Ok(Some(spec));
    }

    let first_error = rockspecs
        .iter()
        .filter(|file| is_at_or_above(&file.dir, base_dir))
        .find_map(|file| file.parsed.as_ref().err());
    match first_error {
        // `ROCKSPEC_UNREAD` only means that this process has no Lua.
        Some(error) if error.code != Code::ROCKSPEC_UNREAD => Err(error.clone()),
        _ => Ok(None),
    }
}

/// The version in the rockspecs, and whether it is from one that lists the plugin. Old rockspecs
/// often stay beside the current one. If they list nothing, the version is clear only when there is
/// a single one.
pub(super) fn find_version(
    rockspecs: &[RockspecFile],
    rockspec: Option<&Rockspec>,
    plugin: &str,
    base_dir: &str,
) -> Option<RockspecVersion> {
    if let Some(spec) = rockspec
        && spec.lists_plugin(plugin)
    {
        return Some(RockspecVersion {
            version: spec.release_version()?,
            lists_plugin: true,
        });
    }

    let possible_specs: Vec<_> = rockspecs
        .iter()
        .filter(|file| {
            is_at_or_above(&file.dir, base_dir)
                && file.spec().is_none_or(Rockspec::lists_no_modules)
        })
        .collect();
    let [only] = possible_specs[..] else {
        return None;
    };
    Some(RockspecVersion {
        version: only.release_version()?,
        lists_plugin: false,
    })
}

/// Why there may be no plugin: a rockspec that might list it cannot be read, or needs commands to
/// make the files.
pub(super) fn find_rockspec_error(rockspecs: &[RockspecFile]) -> Option<Fault> {
    rockspecs.iter().find_map(|file| match &file.parsed {
        Ok(spec) => spec.refusal.clone(),
        Err(error) if error.code == Code::ROCKSPEC_UNREAD => None,
        Err(error) => Some(error.clone()),
    })
}

/// Why a given rockspec contains no plugin.
pub(super) fn explain_empty_rockspec(spec: &Rockspec) -> Fault {
    if let Some(refusal) = &spec.refusal {
        return refusal.clone();
    }
    match spec
        .plugins()
        .next()
        .and_then(|name| spec.files(name).next())
        .map(|(_, file)| file)
    {
        Some(file) => missing_module_error(spec, file),
        None => {
            let message = format!("{}.rockspec lists no plugin's handler", spec.stem);
            Fault::new(Code::NO_PLUGIN_FOUND, message).hint(
                "give a plugin's rockspec or its directory; a library goes after the plugin that needs it",
            )
        }
    }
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
    for (relative, file) in spec.files(plugin) {
        if list
            .iter()
            .any(|(path, _)| *path == relative || *path == as_init_file(&relative))
        {
            continue;
        }
        let from = bases
            .iter()
            .find_map(|base| search::find_listed_file(tree, spec, base, file));
        list.push((
            relative,
            from.ok_or_else(|| missing_module_error(spec, file))?,
        ));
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
    for (relative, file) in spec.files(plugin) {
        let tree_path = search::find_listed_file(tree, spec, base, file)
            .ok_or_else(|| missing_module_error(spec, file))?;
        list.push((relative, tree_path));
    }

    let entry_point = list
        .iter()
        .find(|(relative, _)| ENTRY_POINTS.contains(&relative.as_str()));
    let Some(root) =
        entry_point.and_then(|(relative, tree_path)| tree_path.strip_suffix(relative.as_str()))
    else {
        return Ok(list);
    };
    let root = &root.trim_end_matches('/').to_owned();
    // Files that the rockspec installs under another name are not added again.
    let listed_sources: Vec<String> = spec
        .modules
        .iter()
        .filter_map(|(_, file)| spec.resolve_path(base, file))
        .collect();

    for (relative, tree_path) in list_code_files(tree, root) {
        let is_lua = relative.ends_with(".lua") || relative == DECLARATION_FILE;
        let is_listed =
            listed_sources.contains(&tree_path) || list.iter().any(|(path, _)| *path == relative);
        if is_lua
            && !is_listed
            && search.is_searchable(&tree_path)
            && !is_in_nested_plugin(tree, root, &relative)
        {
            list.push((relative, tree_path));
        }
    }
    Ok(list)
}

/// Whether a file below `root` belongs to another plugin: it lies in a `kong/plugins` below `root`,
/// or in a subdirectory with its own handler or schema.
fn is_in_nested_plugin(tree: &Tree, root: &str, relative: &str) -> bool {
    if path::split_plugin_path(&join(root, relative)).is_some()
        && path::split_plugin_path(root).is_none()
    {
        return true;
    }
    relative.match_indices('/').any(|(end, _)| {
        let dir = join(root, &relative[..end]);
        let has_handler = tree.nodes.contains_key(&format!("{dir}/handler.lua"));
        let has_schema = tree.nodes.contains_key(&format!("{dir}/schema.lua"));
        has_handler || (has_schema && !relative.starts_with("handler/"))
    })
}

/// `a/b.lua` as `a/b/init.lua`.
fn as_init_file(relative: &str) -> String {
    format!(
        "{}/init.lua",
        relative.strip_suffix(".lua").unwrap_or(relative)
    )
}

fn missing_module_error(spec: &Rockspec, file: &str) -> Fault {
    let message = format!(
        "{}.rockspec lists {}, which does not exist",
        spec.stem,
        quote_name(file)
    );
    packing_error(Code::ROCKSPEC_MODULE_MISSING, message)
}
