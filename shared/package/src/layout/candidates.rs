//! Finds every plugin in a tree: those that rockspecs list, each `kong/plugins/NAME`, and *bare*
//! folders, which have a handler.lua outside any `kong/plugins`. A tree may mix these layouts.
//! Where a rockspec lists a handler, it decides the plugin's name and which of several copies
//! counts, as it does for LuaRocks.
//!
//! An *entry point* is a handler or schema; a folder needs one to count as a plugin.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;

use super::search::{
    Search, depth, find_listed_file, have_same_files, is_at_or_above, parent, rockspec_sort_key,
};
use super::{ENTRY_POINTS, bare, plugin_files};
use crate::error::{quote_name, quote_names};
use crate::path;
use crate::rockspec::{Rockspec, RockspecFile};
use crate::tree::Tree;

/// What decides which files are the plugin's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// All files in its `…/kong/plugins/NAME`. Lua also finds modules around that.
    KongPlugins,
    /// The files that its rockspec lists, and the Lua beside them.
    Listed,
    /// All Lua files in a folder outside any `kong/plugins`.
    Bare,
}

#[derive(Clone, Debug)]
pub(super) struct Candidate {
    /// The name that Kong will look for. For a bare folder: a name that distinguishes it from
    /// others.
    pub name: String,
    pub layout: Layout,
    /// The folder of its handler.
    pub folder: String,
    /// Where its sources start.
    pub source_root: String,
    /// The rockspec that lists its handler or schema. Its paths are relative to its `dir`, wherever
    /// the rockspec itself is.
    pub rockspec: Option<Rockspec>,
}

impl Candidate {
    fn is_called(&self, name: &str) -> bool {
        self.name == name || (self.layout == Layout::Bare && path::file_name(&self.folder) == name)
    }
}

/// All plugins. `wanted` may also be a directory's name that a rockspec replaces with another one.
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

/// The plugins of a given rockspec. One that lists no modules stands for its whole directory.
///
/// # Errors
/// Why the rockspec cannot be read; `ROCKSPEC_MODULE_MISSING` or `NO_PLUGIN_FOUND` if none of its
/// plugins is in the tree.
pub(super) fn of_rockspec(
    tree: &Tree,
    search: &Search,
    rockspec: &RockspecFile,
    wanted: Option<&PluginName>,
) -> Result<Vec<Candidate>, Fault> {
    let rockspec = rockspec.parsed.as_ref().map_err(Clone::clone)?;
    if rockspec.lists_no_modules() {
        return Ok(find_all(tree, search, &[rockspec], wanted));
    }
    match find_listed(tree, search, &[rockspec]) {
        candidates if candidates.is_empty() => Err(plugin_files::explain_empty_rockspec(rockspec)),
        candidates => Ok(candidates),
    }
}

/// Plugins that rockspecs list and whose files are in the tree.
fn find_listed(tree: &Tree, search: &Search, rockspecs: &[&Rockspec]) -> Vec<Candidate> {
    // In a built rock the files are already where the rockspec placed them.
    if tree.is_built_rock() {
        return Vec::new();
    }
    let mut rockspecs = rockspecs.to_vec();
    rockspecs.sort_by_cached_key(|r| rockspec_sort_key(r));

    // Each candidate with the index of the rockspec that lists it.
    let mut candidates: Vec<(usize, Candidate)> = Vec::new();
    for (number, rockspec) in rockspecs.iter().enumerate() {
        for name in rockspec.plugins().collect::<BTreeSet<_>>() {
            let Some(candidate) = locate(tree, search, rockspec, name) else {
                continue;
            };
            // Rockspecs of old versions often stay beside the current one.
            let is_superseded = candidates.iter().any(|(other_number, other)| {
                let is_same_package = rockspecs[*other_number].package.to_lowercase()
                    == rockspec.package.to_lowercase();
                *other_number != number
                    && other.source_root == candidate.source_root
                    && (other.name == name || is_same_package)
            });
            if !is_superseded {
                candidates.push((number, candidate));
            }
        }
    }
    candidates
        .into_iter()
        .map(|(_, candidate)| candidate)
        .collect()
}

/// Finds the files that a rockspec lists for the plugin `name`; `None` if no entry point is there.
fn locate(tree: &Tree, search: &Search, rockspec: &Rockspec, name: &str) -> Option<Candidate> {
    let files: Vec<ListedFile> = rockspec.files(name).collect();
    let base = find_base(tree, search, rockspec, &files)?;
    let (entry_point, file) = find_entry_point(tree, rockspec, &base, &files)?;

    let folder = match file.strip_suffix(entry_point) {
        Some(folder) if folder.is_empty() || folder.ends_with('/') => folder.trim_end_matches('/'),
        _ => parent(&file),
    };

    // The folder is taken as a whole if it looks as Kong expects, except perhaps for its name.
    let is_in_kong_plugins =
        path::split_plugin_path(&file).is_some_and(|place| place.rest == entry_point);
    let renames_a_file = files.iter().any(|(installed_path, source)| {
        let Some(path) = find_listed_file(tree, rockspec, &base, source) else {
            return false;
        };
        path.strip_prefix(folder)
            .is_some_and(|rest| rest.strip_prefix('/') != Some(installed_path))
    });

    Some(Candidate {
        name: name.to_owned(),
        layout: if is_in_kong_plugins && !renames_a_file {
            Layout::KongPlugins
        } else {
            Layout::Listed
        },
        folder: folder.to_owned(),
        source_root: base.clone(),
        rockspec: Some(Rockspec {
            dir: base.clone(),
            ..rockspec.clone()
        }),
    })
}

/// (path below `kong/plugins/NAME`, source file as the rockspec names it)
type ListedFile<'a> = (String, &'a str);

/// The directory that the rockspec's paths are relative to: one that has all listed files, or else
/// a nearby one that has an entry point.
fn find_base(
    tree: &Tree,
    search: &Search,
    rockspec: &Rockspec,
    files: &[ListedFile],
) -> Option<String> {
    let nearby_dirs = search.base_dirs(tree, rockspec);
    let ancestors = std::iter::successors(Some(parent(&rockspec.dir)), |dir| {
        (!dir.is_empty()).then(|| parent(dir))
    });
    for base in nearby_dirs.iter().map(String::as_str).chain(ancestors) {
        if files
            .iter()
            .all(|(_, source)| find_listed_file(tree, rockspec, base, source).is_some())
        {
            return Some(base.to_owned());
        }
    }
    nearby_dirs
        .into_iter()
        .find(|base| find_entry_point(tree, rockspec, base, files).is_some())
}

/// The first listed entry point that exists below `base`, and its path in the tree.
fn find_entry_point(
    tree: &Tree,
    rockspec: &Rockspec,
    base: &str,
    files: &[ListedFile],
) -> Option<(&'static str, String)> {
    ENTRY_POINTS.into_iter().find_map(|entry_point| {
        let (_, source) = files.iter().find(|(path, _)| path == entry_point)?;
        Some((entry_point, find_listed_file(tree, rockspec, base, source)?))
    })
}

/// Finds the plugins in directories named `kong/plugins/NAME`. Skips a directory if a rockspec
/// already lists that plugin, or lists the directory under another name.
fn find_in_kong_plugins(
    tree: &Tree,
    search: &Search,
    listed: &[Candidate],
    wanted: Option<&PluginName>,
) -> Vec<Candidate> {
    let mut candidates: BTreeMap<&str, Candidate> = BTreeMap::new();
    for file in search.files(tree) {
        let Some(place) =
            path::split_plugin_path(file).filter(|place| ENTRY_POINTS.contains(&place.rest))
        else {
            continue;
        };
        let folder = &file[..file.len() - place.rest.len() - 1];
        let is_covered = if listed.iter().any(|other| other.name == place.name) {
            listed.iter().any(|other| {
                other.name == place.name && is_at_or_above(&other.source_root, place.base_dir)
            })
        } else {
            // The user can still ask for a renamed plugin by the name of its directory.
            let is_wanted = wanted.is_some_and(|wanted| wanted.as_str() == place.name);
            !is_wanted && listed.iter().any(|other| other.folder == folder)
        };
        if !is_covered {
            candidates.entry(folder).or_insert_with(|| Candidate {
                name: place.name.to_owned(),
                layout: Layout::KongPlugins,
                folder: folder.to_owned(),
                source_root: place.base_dir.to_owned(),
                rockspec: None,
            });
        }
    }
    candidates.into_values().collect()
}

/// Chooses the wanted plugin, or the only one.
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

    let mut matches: Vec<&Candidate> = all
        .iter()
        .filter(|c| wanted.is_none_or(|wanted| c.is_called(wanted.as_str())))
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

    // Copies in examples and test setups are deeper in the tree. Different copies at the same depth
    // are ambiguous.
    let min_depth = matches
        .iter()
        .map(|candidate| depth(&candidate.source_root))
        .min()
        .unwrap_or(0);
    matches.retain(|candidate| depth(&candidate.source_root) == min_depth);
    let [first, others @ ..] = matches.as_slice() else {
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
