//! Finds a plugin's own rockspec among those of a source tree, and the version in it. Also explains
//! why rockspecs lead to no plugin.
//!
//! `base_dir` is the directory that contains the plugin's `kong/plugins`, or else the plugin's own
//! folder.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::RockspecVersion;
use super::search::{self, is_at_or_above, parent};
use crate::error::{packing_error, quote_name};
use crate::rockspec::{Rockspec, RockspecFile};

/// Guesses a plugin's rockspec when none lists its handler. Skips rockspecs that list only other
/// modules: they belong to a library or another plugin. Among equals, it takes the one nearest to
/// the root, and then the newest.
///
/// # Errors
/// The error of an unreadable rockspec that may be the plugin's.
pub(super) fn find_rockspec<'r>(
    rockspecs: &'r [RockspecFile],
    plugin: &str,
    base_dir: &str,
) -> Result<Option<&'r Rockspec>, Fault> {
    let specs = rockspecs.iter().filter_map(RockspecFile::spec);

    // First choice: it lists some module of the plugin. It lies above the plugin, either directly
    // or in a folder such as `rockspecs/`.
    let with_modules = specs
        .clone()
        .filter(|spec| spec.lists_plugin(plugin))
        .filter(|spec| {
            is_at_or_above(&spec.dir, base_dir) || is_at_or_above(parent(&spec.dir), base_dir)
        })
        .min_by_key(|spec| search::rockspec_sort_key(spec));

    // Second choice: it lies above the plugin and lists no modules at all.
    let without_modules = specs
        .filter(|spec| is_at_or_above(&spec.dir, base_dir) && spec.lists_no_modules())
        .min_by_key(|spec| search::rockspec_sort_key(spec));
    if let Some(spec) = with_modules.or(without_modules) {
        return Ok(Some(spec));
    }

    // An unreadable rockspec above the plugin might have been one of these.
    let first_error = rockspecs
        .iter()
        .filter(|file| is_at_or_above(&file.dir, base_dir))
        .find_map(|file| file.parsed.as_ref().err());
    match first_error {
        Some(error) if is_rockspec_at_fault(error) => Err(error.clone()),
        _ => Ok(None),
    }
}

/// Whether the error is a defect of the rockspec. `ROCKSPEC_UNREAD` is none: it only means that
/// this process has no Lua interpreter to evaluate the file.
fn is_rockspec_at_fault(error: &Fault) -> bool {
    error.code != Code::ROCKSPEC_UNREAD
}

/// Whether nothing tells which plugin the rockspec is for: it is unreadable, or lists no modules.
fn may_be_for_any_plugin(file: &RockspecFile) -> bool {
    file.spec().is_none_or(Rockspec::lists_no_modules)
}

/// Takes the version from the plugin's `rockspec` if that lists its modules. Otherwise takes it
/// from the only one of `rockspecs` that may be the plugin's. A development version such as `scm-1`
/// gives `None`.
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

    // Old rockspecs often stay beside the current one, so the version is certain only if there is a
    // single candidate.
    let possible_specs: Vec<_> = rockspecs
        .iter()
        .filter(|file| is_at_or_above(&file.dir, base_dir) && may_be_for_any_plugin(file))
        .collect();
    let [only] = possible_specs[..] else {
        return None;
    };
    Some(RockspecVersion {
        version: only.release_version()?,
        lists_plugin: false,
    })
}

/// Explains a tree in which no plugin was found, if one of its rockspecs cannot be read or needs
/// commands to make the files.
pub(super) fn find_rockspec_error(rockspecs: &[RockspecFile]) -> Option<Fault> {
    rockspecs.iter().find_map(|file| match &file.parsed {
        Ok(spec) => spec.commands_error.clone(),
        Err(error) if is_rockspec_at_fault(error) => Some(error.clone()),
        Err(_) => None,
    })
}

/// The error for a rockspec that the user named, if none of its plugins is in the tree.
pub(super) fn explain_empty_rockspec(spec: &Rockspec) -> Fault {
    // The files may be missing because the rockspec's commands would generate them.
    if let Some(error) = &spec.commands_error {
        return error.clone();
    }

    // No listed plugin was found, so name the first listed file as an example of what is missing.
    let first_plugin = spec.plugins().next();
    let first_file = first_plugin.and_then(|name| spec.files(name).next());
    match first_file {
        Some((_, file)) => missing_module_error(spec, file),
        None => {
            let message = format!("{}.rockspec lists no plugin's handler", spec.stem);
            Fault::new(Code::NO_PLUGIN_FOUND, message).hint(
                "give a plugin's rockspec or its directory; \
                 a library goes after the plugin that needs it",
            )
        }
    }
}

pub(super) fn missing_module_error(spec: &Rockspec, file: &str) -> Fault {
    let message = format!(
        "{}.rockspec lists {}, which does not exist",
        spec.stem,
        quote_name(file)
    );
    packing_error(Code::ROCKSPEC_MODULE_MISSING, message)
}
