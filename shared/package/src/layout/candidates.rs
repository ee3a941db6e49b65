//! Finds every plugin in a source tree ([`find_all`]), and chooses the one to pack ([`pick`]).
//!
//! A folder is a plugin if it has an entry point: a handler or a schema. One tree may mix three
//! kinds of plugins. They are searched in this order, and each search skips earlier finds:
//!
//! 1. Listed in a rockspec: `["kong.plugins.auth.handler"] = "src/handler.lua"`. As for LuaRocks,
//!    the rockspec decides the plugin's name, and which of several copies counts.
//! 2. In the directory that Kong expects: `kong/plugins/auth/handler.lua`.
//! 3. Bare, that is, in any other folder: `auth/handler.lua`.

mod listed;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;

use super::search::{Search, depth, have_same_files, is_at_or_above, parent};
use super::{bare, own_rockspec};
use crate::error::{quote_name, quote_names};
use crate::path::{self, ENTRY_POINTS, PluginPath};
use crate::rockspec::{Rockspec, RockspecFile};
use crate::tree::Tree;
use listed::find_listed;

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
    /// The name that Kong will look for. A bare plugin gets that only later; here its name comes
    /// from its folder, and just tells it from other candidates.
    pub name: String,
    pub layout: Layout,
    /// The folder of its handler.
    pub folder: String,
    /// The root of its sources: the directory that its rockspec's paths are relative to, or else
    /// the one that contains `kong/plugins`, or else the bare folder itself.
    pub source_root: String,
    /// The rockspec that lists its entry point, with `dir` set to `source_root`.
    pub rockspec: Option<Rc<Rockspec>>,
}

impl Candidate {
    fn is_called(&self, name: &str) -> bool {
        self.name == name || (self.layout == Layout::Bare && path::file_name(&self.folder) == name)
    }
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
        return Err(own_rockspec::explain_empty_rockspec(rockspec));
    }
    Ok(candidates)
}

/// The folder of the plugin whose `entry_point` comes from the file at `tree_path`. It is `src` for
/// `src/handler.lua`, `src/handler/init.lua` and `src/my_handler.lua`.
fn plugin_folder<'a>(tree_path: &'a str, entry_point: &str) -> &'a str {
    match tree_path.strip_suffix(entry_point) {
        Some(folder) if folder.is_empty() || folder.ends_with('/') => folder.trim_end_matches('/'),
        _ => parent(tree_path),
    }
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

/// Whether one of the `listed` plugins stands for `folder`. `place` has the parts of its path,
/// which is `{base_dir}/kong/plugins/{name}`.
fn is_already_listed(
    place: PluginPath<'_>,
    folder: &str,
    listed: &[Candidate],
    wanted: Option<&PluginName>,
) -> bool {
    if listed.iter().any(|other| other.name == place.name) {
        // A rockspec lists a plugin of this name. It hides other copies within its own sources: a
        // rockspec for `v1/` hides `v1/build/kong/plugins/auth`, but not `v2/kong/plugins/auth`.
        return listed.iter().any(|other| {
            other.name == place.name && is_at_or_above(&other.source_root, place.base_dir)
        });
    }

    // A rockspec may install the folder under another name, and then stands for it. But if the user
    // asks for the folder's own name, the folder is a candidate of its own.
    let is_listed_under_other_name = listed.iter().any(|other| other.folder == folder);
    let is_wanted = wanted.is_some_and(|wanted| wanted.as_str() == place.name);
    is_listed_under_other_name && !is_wanted
}

/// Chooses the wanted plugin, or the only one; `None` if there are no candidates. Without `wanted`,
/// all candidates must have the same name.
///
/// # Errors
/// `NAME_MISMATCH`; `PLUGIN_TWICE` for copies that differ and are equally deep in the tree.
pub(super) fn pick<'c>(
    tree: &Tree,
    all: &'c [Candidate],
    wanted: Option<&PluginName>,
) -> Result<Option<&'c Candidate>, Fault> {
    match all {
        [] => return Ok(None),
        // A bare plugin has no name of its own, so a single one matches any wanted name.
        [only] if only.layout == Layout::Bare => return Ok(Some(only)),
        _ => {}
    }
    let Some(wanted) = wanted else {
        return pick_among_copies(tree, all.iter().collect());
    };

    let copies: Vec<&Candidate> = all
        .iter()
        .filter(|candidate| candidate.is_called(wanted.as_str()))
        .collect();
    if copies.is_empty() {
        let names: BTreeSet<&str> = all
            .iter()
            .map(|candidate| candidate.name.as_str())
            .collect();
        let message = format!("it does not contain {wanted}, only {}", quote_names(names));
        return Err(
            Fault::new(Code::NAME_MISMATCH, message).hint("give one of these names, or none")
        );
    }
    pick_among_copies(tree, copies)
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
