//! Keeps kctl from packing an incomplete plugin.
//!
//! Reading the user's directory skips entries that no release can hold, such as sockets, unreadable
//! files and links that leave the directory. Most are leftovers of tests and tools, and do no harm.
//! If the plugin needs one, these checks fail with the error for which it was skipped.

use kctl_protocol::fault::Fault;

use super::candidates::{Candidate, Layout};
use super::search::{is_at_or_above, join, parent};
use super::{ChosenPlugin, Query};
use crate::lua::Scan;
use crate::path;
use crate::rockspec::Rockspec;
use crate::skipped::{SkippedEntries, SkippedEntry};
use crate::tree::is_code_or_metadata;

/// Fails if a skipped entry belongs to the `chosen` plugin, or could have changed that choice.
pub(super) fn check_chosen_plugin(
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

/// Whether packing would have taken the skipped entry from the plugin's folder.
fn is_own_file(path: &str, entry: &SkippedEntry, chosen: &Candidate) -> bool {
    let would_be_packed = match chosen.layout {
        // A folder `kong/plugins/NAME` is packed as a whole.
        Layout::KongPlugins => true,
        // Of a folder that no rockspec lists, all code is packed, including that in subdirectories.
        Layout::Bare => entry.has_code,
        // A rockspec lists the plugin, and the code beside it is packed too. A skipped subdirectory
        // matters only if the rockspec or a `require` leads into it, which the checks below find.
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
    // If the user gave a rockspec, it alone decides which plugins there are.
    if query.given_rockspec.is_some() {
        return false;
    }
    if path.ends_with(".rockspec") {
        let is_above_plugin = is_at_or_above(parent(path), &chosen.folder);
        return is_above_plugin && !query.options.ignore_rockspec;
    }
    // Code beside the plugin, in a directory such as `plugins` or `my-plugins`, may be another one.
    let is_among_plugins =
        parent(path) == parent(&chosen.folder) && parent(path).ends_with("plugins");
    let has_named_one_plugin = query.options.name.is_some();
    entry.has_code && is_among_plugins && !has_named_one_plugin
}

/// Fails if the rockspec installs a skipped file, as a Lua module or as a compiled library.
pub(crate) fn check_listed_files(skipped: &SkippedEntries, spec: &Rockspec) -> Result<(), Fault> {
    for (_, file) in spec.modules.iter().chain(&spec.libraries) {
        // This also fails if a directory above the file was skipped.
        if let Some(path) = spec.resolve_path(&spec.dir, file) {
            skipped.ensure_not_at(&path)?;
        }
    }
    Ok(())
}

/// Fails if the packed code requires a skipped module. In the user's directory, the plugin is in
/// `folder`, and modules outside `kong/plugins` are below `lua_root`, such as `lib/`. That is
/// `None` if the layout does not show where they are.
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
        let in_kong_plugins = path::split_at_lua_root(&file);
        let source_path = match (in_kong_plugins, lua_root) {
            // One of the plugin's own modules, `kong/plugins/{name}/{rest}`.
            (Some(place), _) if place.name == plugin.plugin.as_str() => join(folder, place.rest),
            // A module of another folder in `kong/plugins`, which would be beside the plugin's.
            (Some(_), _) => join(parent(folder), file.trim_start_matches("kong/plugins/")),
            (None, Some(root)) => format!("{root}{file}"),
            // Without a `lua_root`, packing does not look for such a module either.
            (None, None) => continue,
        };
        skipped.ensure_not_at(&source_path)?;
    }
    Ok(())
}

/// The files that the `require` calls of the packed code may load, such as `resty/jwt.lua`.
fn list_required_files(plugin: &ChosenPlugin) -> Vec<String> {
    let own = plugin.files.iter().map(|(path, bytes)| (path, bytes));
    let extra = plugin
        .extra_modules
        .iter()
        .map(|module| (&module.path, &module.bytes));
    let mut files = Vec::new();
    for (_, source) in own.chain(extra).filter(|(path, _)| path.ends_with(".lua")) {
        files.extend(
            Scan::of_requires(source)
                .modules()
                .flat_map(path::module_files),
        );
    }
    files
}
