//! Finds the rockspec of the chosen plugin, and the files that it adds to those in the plugin's directory.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use super::super::DECLARATION;
use super::super::error::{refused, shown};
use super::super::path;
use super::super::rockspec::{Rockspec, RockspecFile};
use super::super::tree::Tree;
use super::candidates::{Candidate, Layout};
use super::search::{self, Search, join, over, parent};
use super::{Listing, MARKS, below};

/// The files of the plugin that was chosen, before they are taken out of the tree.
#[derive(Debug)]
pub(super) struct Sources {
    pub list: Listing,
    pub rockspec: Option<Rockspec>,
    /// The directory around `kong/plugins`, or that of the files where they lie elsewhere.
    pub above: String,
}

/// # Errors
/// `ROCKSPEC_MODULE_MISSING`, or the error of an unreadable rockspec that may be the plugin's.
pub(super) fn sources(
    tree: &Tree,
    search: &Search,
    rockspecs: &[RockspecFile],
    chosen: &Candidate,
) -> Result<Sources, Fault> {
    let Candidate { name, folder, .. } = chosen;
    match (chosen.layout, &chosen.rockspec) {
        (Layout::Placed, listing) => {
            let above = path::canonical(folder).map_or("", |c| c.above).to_owned();
            let rockspec = match listing {
                Some(spec) => Some(spec),
                None => fitting(rockspecs, name, &above)?,
            };
            let mut list = below(tree, folder, false);
            if let Some(spec) = rockspec {
                complete(tree, search, spec, name, &mut list)?;
            }
            Ok(Sources {
                list,
                rockspec: rockspec.cloned(),
                above,
            })
        }
        (Layout::Listed, Some(spec)) => {
            let list = listed(tree, search, spec, name)?;
            Ok(Sources {
                list,
                rockspec: Some(spec.clone()),
                above: folder.clone(),
            })
        }
        (Layout::Listed | Layout::Bare, _) => {
            let rockspec = fitting(rockspecs, "", folder)?.cloned();
            Ok(Sources {
                list: below(tree, folder, true),
                rockspec,
                above: folder.clone(),
            })
        }
    }
}

/// Finds the rockspec of a plugin whose handler no rockspec lists: the nearest one with modules of the plugin, or else
/// one above the files that lists no modules at all. `above` is the directory around the plugin's tree. A rockspec with
/// modules of others only belongs to a library or another plugin.
///
/// # Errors
/// The error of an unreadable rockspec that may be the plugin's.
fn fitting<'r>(
    rockspecs: &'r [RockspecFile],
    plugin: &str,
    above: &str,
) -> Result<Option<&'r Rockspec>, Fault> {
    let read = || rockspecs.iter().filter_map(|f| f.read.as_ref().ok());
    let around = |r: &&Rockspec| over(&r.dir, above) || over(parent(&r.dir), above);
    if let Some(spec) = read()
        .filter(|r| r.knows(plugin))
        .filter(around)
        .min_by_key(|r| search::rank(r))
    {
        return Ok(Some(spec));
    }
    let failed = rockspecs
        .iter()
        .filter(|f| over(&f.dir, above))
        .find_map(|f| f.read.as_ref().err());
    let silent = read()
        .filter(|r| over(&r.dir, above) && r.is_silent())
        .min_by_key(|r| search::rank(r));
    match (silent, failed) {
        (Some(spec), _) => Ok(Some(spec)),
        (None, Some(error)) if error.code != Code::ROCKSPEC_UNREAD => Err(error.clone()),
        (None, _) => Ok(None),
    }
}

/// The version in the rockspecs, and whether it is from one that lists the plugin. Old rockspecs often stay beside the
/// current one. If they list nothing, the version is clear only when there is a single one.
pub(super) fn version(
    rockspecs: &[RockspecFile],
    rockspec: Option<&Rockspec>,
    plugin: &str,
    above: &str,
) -> Option<(String, bool)> {
    if let Some(spec) = rockspec.filter(|r| r.knows(plugin)) {
        return spec.release().map(|version| (version, true));
    }
    let is_open = |f: &&RockspecFile| {
        over(&f.dir, above) && f.read.as_ref().map_or(true, Rockspec::is_silent)
    };
    let mut open = rockspecs.iter().filter(is_open);
    match (open.next(), open.next()) {
        (Some(one), None) => one.release().map(|version| (version, false)),
        _ => None,
    }
}

/// Why there may be no plugin: a rockspec that might list it cannot be read, or needs commands to make the files.
pub(super) fn hidden(rockspecs: &[RockspecFile]) -> Option<Fault> {
    let why = |f: &RockspecFile| match &f.read {
        Ok(spec) => spec.refusal.clone(),
        Err(error) => Some(error.clone()).filter(|e| e.code != Code::ROCKSPEC_UNREAD),
    };
    rockspecs.iter().find_map(why)
}

/// Why a given rockspec contains no plugin.
pub(super) fn nothing_listed(spec: &Rockspec) -> Fault {
    if let Some(refusal) = &spec.refusal {
        return refusal.clone();
    }
    match spec
        .plugins()
        .next()
        .and_then(|name| spec.files(name).next())
        .map(|(_, file)| file)
    {
        Some(file) => missing(spec, file),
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
fn complete(
    tree: &Tree,
    search: &Search,
    spec: &Rockspec,
    plugin: &str,
    list: &mut Listing,
) -> Result<(), Fault> {
    let bases = search.bases(tree, spec);
    for (rest, file) in spec.files(plugin) {
        if list
            .iter()
            .any(|(r, _)| *r == rest || *r == as_package(&rest))
        {
            continue;
        }
        let from = bases
            .iter()
            .find_map(|base| search::present(tree, spec, base, file));
        list.push((rest, from.ok_or_else(|| missing(spec, file))?));
    }
    Ok(())
}

/// The files that a rockspec lists, and other Lua files beside them, because rockspecs often lack modules that the code
/// needs.
///
/// # Errors
/// `ROCKSPEC_MODULE_MISSING`.
fn listed(tree: &Tree, search: &Search, spec: &Rockspec, plugin: &str) -> Result<Listing, Fault> {
    let mut list = Listing::new();
    let base = spec.dir.as_str();
    for (rest, file) in spec.files(plugin) {
        let full = search::present(tree, spec, base, file).ok_or_else(|| missing(spec, file))?;
        list.push((rest, full));
    }
    let mark = list.iter().find(|(rest, _)| MARKS.contains(&rest.as_str()));
    let Some(root) = mark.and_then(|(rest, full)| full.strip_suffix(rest.as_str())) else {
        return Ok(list);
    };
    let root = root.trim_end_matches('/');
    // Files that the rockspec installs under another name are not added again.
    let places = spec.modules.iter().filter_map(|(_, f)| spec.place(base, f));
    let accounted: Vec<String> = places.collect();
    let nested = |rest: &str| {
        let inside = |mark: &str| {
            let ends = rest.match_indices('/').map(|(at, _)| &rest[..at]);
            ends.into_iter().any(|dir| {
                tree.nodes
                    .contains_key(&join(root, &format!("{dir}/{mark}")))
            })
        };
        inside("handler.lua") || inside("schema.lua") && !rest.starts_with("handler/")
    };
    let more = below(tree, root, true).into_iter().filter(|(rest, full)| {
        (rest.ends_with(".lua") || rest == DECLARATION)
            && search.usable(full)
            && (path::canonical(full).is_none() || path::canonical(root).is_some())
            && !accounted.contains(full)
            && !nested(rest)
            && !list.iter().any(|(r, _)| r == rest)
    });
    let more: Vec<_> = more.collect();
    list.extend(more);
    Ok(list)
}

/// `a/b.lua` as `a/b/init.lua`.
fn as_package(rest: &str) -> String {
    format!("{}/init.lua", rest.strip_suffix(".lua").unwrap_or(rest))
}

fn missing(spec: &Rockspec, file: &str) -> Fault {
    let message = format!(
        "{}.rockspec lists {}, which does not exist",
        spec.stem,
        shown(file)
    );
    refused(Code::ROCKSPEC_MODULE_MISSING, message)
}
