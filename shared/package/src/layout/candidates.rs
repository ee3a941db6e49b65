//! Finds every plugin in a source tree ([`find_all`]), and chooses the one to pack ([`pick`]).
//!
//! A folder is a plugin if it has an *entry point*: a handler or a schema. One tree may mix three
//! kinds of plugins. They are searched in this order, and each search skips earlier finds:
//!
//! 1. Listed in a rockspec: `["kong.plugins.auth.handler"] = "src/handler.lua"`. As for LuaRocks,
//!    the rockspec decides the plugin's name, and which of several copies counts.
//! 2. In the directory that Kong expects: `kong/plugins/auth/handler.lua`.
//! 3. *Bare*, that is, in any other folder: `auth/handler.lua`.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;

use super::search::{
    Search, depth, find_listed_file, have_same_files, is_at_or_above, parent, rockspec_sort_key,
};
use super::{bare, plugin_files};
use crate::error::{quote_name, quote_names};
use crate::path::{self, ENTRY_POINTS, PluginPath};
use crate::rockspec::{Rockspec, RockspecFile};
use crate::tree::Tree;

/// What decides which files are the plugin's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// All files in its `…/kong/plugins/NAME`.
    KongPlugins,
    /// The files that its rockspec lists, and the Lua beside them.
    Listed,
    /// All Lua files in a folder outside any `kong/plugins`.
    Bare,
}

/// A plugin that was found in the tree.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    /// The name that Kong will look for. For a bare folder: a name that distinguishes it from
    /// others.
    pub name: String,
    pub layout: Layout,
    /// The folder of its handler.
    pub folder: String,
    /// The root of its sources: the directory that its rockspec's paths are relative to, or else
    /// the one that contains `kong/plugins`, or else the bare folder itself.
    pub source_root: String,
    /// The rockspec that lists its entry point, with `dir` set to `source_root`.
    pub rockspec: Option<Rockspec>,
}

impl Candidate {
    fn is_called(&self, name: &str) -> bool {
        self.name == name || (self.layout == Layout::Bare && path::file_name(&self.folder) == name)
    }
}

/// A plugin's file, as a rockspec lists it.
struct ListedFile<'a> {
    /// Where LuaRocks installs it below `kong/plugins/NAME`, e.g. `handler.lua`.
    installed_path: String,
    /// Its path in the rockspec, e.g. `src/handler.lua`.
    source: &'a str,
}

/// Finds the plugins of all three kinds. `wanted` is the name that the user asked for.
pub(super) fn find_all(
    tree: &Tree,
    search: &Search,
    rockspecs: &[&Rockspec],
    wanted: Option<&PluginName>,
) -> Vec<Candidate> {
    let mut candidates = find_listed(tree, search, rockspecs);
    candidates.extend(find_in_kong_plugins(tree, search, &candidates, wanted));
    candidates.extend(bare::find_bare(tree, search, &candidates));
    candidates
}

/// Finds the plugins of the rockspec that the user named. If it lists no modules, all plugins of
/// the tree count.
///
/// # Errors
/// Why the rockspec cannot be read; `ROCKSPEC_MODULE_MISSING` or `NO_PLUGIN_FOUND` if none of its
/// plugins is in the tree.
pub(super) fn find_for_rockspec(
    tree: &Tree,
    search: &Search,
    rockspec: &RockspecFile,
    wanted: Option<&PluginName>,
) -> Result<Vec<Candidate>, Fault> {
    let rockspec = rockspec.parsed.as_ref().map_err(Clone::clone)?;
    if rockspec.lists_no_modules() {
        return Ok(find_all(tree, search, &[rockspec], wanted));
    }

    let candidates = find_listed(tree, search, &[rockspec]);
    if candidates.is_empty() {
        return Err(plugin_files::explain_empty_rockspec(rockspec));
    }
    Ok(candidates)
}

/// Finds the plugins that rockspecs list and whose files are in the tree.
fn find_listed(tree: &Tree, search: &Search, rockspecs: &[&Rockspec]) -> Vec<Candidate> {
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
        plugins.retain(|plugin| !candidates.iter().any(|earlier| supersedes(earlier, plugin)));
        candidates.extend(plugins);
    }
    candidates
}

/// Whether plugins from two rockspecs are versions of the same sources, so that only `earlier`
/// counts.
fn supersedes(earlier: &Candidate, later: &Candidate) -> bool {
    let is_same_package = package_name(earlier) == package_name(later);
    earlier.source_root == later.source_root && (earlier.name == later.name || is_same_package)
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

    // The folder is taken as a whole if it looks as Kong expects, except perhaps for its name.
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
            dir: source_root,
            ..rockspec.clone()
        }),
    })
}

/// The folder of the plugin whose `entry_point` comes from the file at `tree_path`. It is `src` for
/// `src/handler.lua`, `src/handler/init.lua` and `src/my_handler.lua`.
fn plugin_folder<'a>(tree_path: &'a str, entry_point: &str) -> &'a str {
    match tree_path.strip_suffix(entry_point) {
        Some(folder) if folder.is_empty() || folder.ends_with('/') => folder.trim_end_matches('/'),
        _ => parent(tree_path),
    }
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

/// Finds the plugins in directories named `kong/plugins/NAME`, except the `listed` ones.
fn find_in_kong_plugins(
    tree: &Tree,
    search: &Search,
    listed: &[Candidate],
    wanted: Option<&PluginName>,
) -> Vec<Candidate> {
    // A folder usually has two entry points, but is one candidate.
    let mut by_folder: BTreeMap<&str, Candidate> = BTreeMap::new();
    for file in search.files(tree) {
        let Some(place) = path::split_plugin_path(file) else {
            continue;
        };
        if !ENTRY_POINTS.contains(&place.rest) {
            continue;
        }

        let folder = plugin_folder(file, place.rest);
        if !is_already_listed(place, folder, listed, wanted) {
            by_folder.entry(folder).or_insert_with(|| Candidate {
                name: place.name.to_owned(),
                layout: Layout::KongPlugins,
                folder: folder.to_owned(),
                source_root: place.base_dir.to_owned(),
                rockspec: None,
            });
        }
    }
    by_folder.into_values().collect()
}

/// Whether one of the `listed` plugins stands for `folder`, the `kong/plugins/NAME` of `place`.
fn is_already_listed(
    place: PluginPath<'_>,
    folder: &str,
    listed: &[Candidate],
    wanted: Option<&PluginName>,
) -> bool {
    if listed.iter().any(|other| other.name == place.name) {
        // A rockspec decides which copy counts, but only within its own sources.
        return listed.iter().any(|other| {
            other.name == place.name && is_at_or_above(&other.source_root, place.base_dir)
        });
    }

    // A rockspec may install the folder under another name. The user can still ask for it by the
    // folder's name.
    let is_listed_under_other_name = listed.iter().any(|other| other.folder == folder);
    let is_wanted = wanted.is_some_and(|wanted| wanted.as_str() == place.name);
    is_listed_under_other_name && !is_wanted
}

/// Chooses the wanted plugin, or the only one; `None` if there are no candidates.
///
/// # Errors
/// `NAME_MISMATCH`; `PLUGIN_TWICE` for copies that differ and are equally deep in the tree.
pub(super) fn pick<'c>(
    tree: &Tree,
    all: &'c [Candidate],
    wanted: Option<&PluginName>,
) -> Result<Option<&'c Candidate>, Fault> {
    // A bare plugin can have any name.
    if let [only] = all
        && only.layout == Layout::Bare
    {
        return Ok(Some(only));
    }

    let matches: Vec<&Candidate> = all
        .iter()
        .filter(|candidate| wanted.is_none_or(|wanted| candidate.is_called(wanted.as_str())))
        .collect();
    if let Some(wanted) = wanted
        && matches.is_empty()
        && !all.is_empty()
    {
        let names: BTreeSet<&str> = all
            .iter()
            .map(|candidate| candidate.name.as_str())
            .collect();
        let message = format!("it does not contain {wanted}, only {}", quote_names(names));
        return Err(
            Fault::new(Code::NAME_MISMATCH, message).hint("give one of these names, or none")
        );
    }

    // All matches are copies of one plugin: without `wanted`, the caller has already ruled out
    // different names.
    pick_among_copies(tree, matches)
}

/// Chooses the copy of a plugin that is nearest to the root, because those in examples and test
/// setups are deeper in the tree. Copies at the same depth must have the same files.
fn pick_among_copies<'c>(
    tree: &Tree,
    mut copies: Vec<&'c Candidate>,
) -> Result<Option<&'c Candidate>, Fault> {
    let min_depth = copies
        .iter()
        .map(|candidate| depth(&candidate.source_root))
        .min()
        .unwrap_or(0);
    copies.retain(|candidate| depth(&candidate.source_root) == min_depth);
    let [first, others @ ..] = copies.as_slice() else {
        return Ok(None);
    };

    match others
        .iter()
        .find(|other| !have_same_files(tree, &first.folder, &other.folder))
    {
        None => Ok(Some(*first)),
        Some(other) => {
            let message = format!(
                "it contains two different copies, {} and {}",
                quote_name(&first.folder),
                quote_name(&other.folder)
            );
            Err(Fault::new(Code::PLUGIN_TWICE, message).hint("give the directory of one of them"))
        }
    }
}
