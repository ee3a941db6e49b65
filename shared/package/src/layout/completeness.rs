//! Checks that a plugin needs none of the entries that reading its directory has skipped.

use kctl_protocol::fault::Fault;

use super::candidates::{Candidate, Layout};
use super::search::{is_at_or_above, join, parent};
use super::{ChosenPlugin, Query};
use crate::lua::Scan;
use crate::path;
use crate::rockspec::Rockspec;
use crate::skipped::{SkippedEntries, SkippedEntry};
use crate::tree::is_code_or_metadata;

/// Fails if packing would have taken a skipped entry because of its place.
pub(super) fn check_places(
    skipped: &SkippedEntries,
    query: &Query<'_>,
    chosen: &Candidate,
) -> Result<(), Fault> {
    skipped.ensure_none(|path, entry| {
        is_own_file(path, entry, chosen) || may_change_choice(path, entry, query, chosen)
    })?;
    match &chosen.rockspec {
        Some(spec) => check_listed_files(skipped, spec),
        None => Ok(()),
    }
}

/// All of `kong/plugins/NAME` is packed, but only the code of any other folder.
fn is_own_file(path: &str, entry: &SkippedEntry, chosen: &Candidate) -> bool {
    let would_be_packed = match chosen.layout {
        Layout::KongPlugins => true,
        Layout::Bare => entry.has_code,
        // A directory counts only if the rockspec or a `require` leads into it.
        Layout::Listed => is_code_or_metadata(path),
    };
    would_be_packed && is_at_or_above(&chosen.folder, path)
}

/// Whether the entry may be the plugin's rockspec, or a further plugin that the user wants too.
fn may_change_choice(
    path: &str,
    entry: &SkippedEntry,
    query: &Query<'_>,
    chosen: &Candidate,
) -> bool {
    if query.rockspec.is_some() {
        return false;
    }
    if path.ends_with(".rockspec") {
        return !query.options.ignore_rockspec && is_at_or_above(parent(path), &chosen.folder);
    }
    let is_among_plugins =
        parent(path) == parent(&chosen.folder) && parent(path).ends_with("plugins");
    entry.has_code && is_among_plugins && query.options.name.is_none()
}

/// Fails if the rockspec installs a skipped file.
pub(crate) fn check_listed_files(skipped: &SkippedEntries, spec: &Rockspec) -> Result<(), Fault> {
    for (_, file) in spec.modules.iter().chain(&spec.libraries) {
        if let Some(path) = spec.resolve_path(&spec.dir, file) {
            skipped.ensure_not_at(&path)?;
        }
    }
    Ok(())
}

/// Fails if the packed code requires a skipped module. `folder` is the plugin's, and `lua_root` the
/// prefix of other modules in the tree.
pub(super) fn check_required_modules(
    skipped: &SkippedEntries,
    plugin: &ChosenPlugin,
    folder: &str,
    lua_root: Option<&str>,
) -> Result<(), Fault> {
    if skipped.is_empty() {
        return Ok(());
    }
    for file in list_required_files(plugin) {
        let tree_path = match (path::split_at_lua_root(&file), lua_root) {
            (Some(place), _) if place.name == plugin.plugin.as_str() => join(folder, place.rest),
            (Some(_), _) => join(parent(folder), file.trim_start_matches("kong/plugins/")),
            (None, Some(root)) => format!("{root}{file}"),
            (None, None) => continue,
        };
        skipped.ensure_not_at(&tree_path)?;
    }
    Ok(())
}

/// The paths below a Lua root that the `require` calls of the packed code may load.
fn list_required_files(plugin: &ChosenPlugin) -> Vec<String> {
    let own = plugin.files.iter().map(|(path, bytes)| (path, bytes));
    let extra = plugin
        .extra_modules
        .iter()
        .map(|module| (&module.path, &module.bytes));
    let mut files = Vec::new();
    for (_, source) in own.chain(extra).filter(|(path, _)| path.ends_with(".lua")) {
        for module in Scan::of(source).modules() {
            let stem = module.replace('.', "/");
            files.extend([".lua", "/init.lua", ".so"].map(|ending| format!("{stem}{ending}")));
        }
    }
    files
}
