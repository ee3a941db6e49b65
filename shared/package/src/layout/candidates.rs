//! Finds every plugin in a tree: those that rockspecs list, each `kong/plugins/NAME`, and *bare* folders, which have a
//! handler.lua outside any `kong/plugins`. A tree may mix these layouts. Where a rockspec lists a handler, it decides
//! the plugin's name and which of several copies counts, as it does for LuaRocks.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;

use super::search::{Search, below, depth, over, parent, present, rank, same};
use super::{MARKS, choose};
use crate::error::{shown, shown_all};
use crate::rockspec::{Rockspec, RockspecFile};
use crate::tree::{Body, Node, Tree};
use crate::{naming, path};

/// How deep a bare plugin may lie: an archive's wrapping directory, and `src` or the like.
const MAX_BARE_DEPTH: usize = 4;

/// What decides which files are the plugin's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// All files in its `…/kong/plugins/NAME`. Lua also finds modules around that.
    Placed,
    /// The files that its rockspec lists, and the Lua beside them.
    Listed,
    /// All Lua files in a folder outside any `kong/plugins`.
    Bare,
}

#[derive(Clone, Debug)]
pub(super) struct Candidate {
    /// The name that Kong will look for. For a bare folder: a name that distinguishes it from others.
    pub name: String,
    pub layout: Layout,
    /// The folder of its handler.
    pub folder: String,
    /// Where its sources start.
    home: String,
    /// The rockspec that lists its handler or schema. Its paths are relative to its `dir`, wherever the rockspec itself
    /// is.
    pub rockspec: Option<Rockspec>,
}

/// All plugins. `wanted` may also be a directory's name that a rockspec replaces with another one.
pub(super) fn all(
    tree: &Tree,
    search: &Search,
    rockspecs: &[&Rockspec],
    wanted: Option<&PluginName>,
) -> Vec<Candidate> {
    let mut found = listed(tree, search, rockspecs);
    let canonical = canonical(tree, search, &found, wanted);
    found.extend(canonical);
    let bare = bare(tree, search, &found);
    found.extend(bare);
    found
}

/// The plugins of a given rockspec. One that lists no modules stands for its whole directory.
///
/// # Errors
/// Why the rockspec cannot be read; `ROCKSPEC_MODULE_MISSING` or `NO_PLUGIN_FOUND` if none of its plugins is in the
/// tree.
pub(super) fn of_rockspec(
    tree: &Tree,
    search: &Search,
    rockspec: &RockspecFile,
    wanted: Option<&PluginName>,
) -> Result<Vec<Candidate>, Fault> {
    let rockspec = rockspec.read.as_ref().map_err(Clone::clone)?;
    if rockspec.is_silent() {
        return Ok(all(tree, search, &[rockspec], wanted));
    }
    match listed(tree, search, &[rockspec]) {
        found if found.is_empty() => Err(choose::nothing_listed(rockspec)),
        found => Ok(found),
    }
}

/// Plugins that rockspecs list and whose files are in the tree.
fn listed(tree: &Tree, search: &Search, rockspecs: &[&Rockspec]) -> Vec<Candidate> {
    // In a built rock the files are already where the rockspec placed them.
    if tree.is_built_rock() {
        return Vec::new();
    }
    let mut rockspecs = rockspecs.to_vec();
    rockspecs.sort_by_cached_key(|r| rank(r));
    let mut found: Vec<(usize, Candidate)> = Vec::new();
    for (number, rockspec) in rockspecs.iter().enumerate() {
        for name in rockspec.plugins().collect::<BTreeSet<_>>() {
            let Some(candidate) = locate(tree, search, rockspec, name) else {
                continue;
            };
            // Rockspecs of old versions often stay beside the current one.
            let is_old = found.iter().any(|(by, other)| {
                let package = |number: usize| rockspecs[number].package.to_lowercase();
                *by != number
                    && other.home == candidate.home
                    && (other.name == name || package(*by) == package(number))
            });
            if !is_old {
                found.push((number, candidate));
            }
        }
    }
    found.into_iter().map(|(_, candidate)| candidate).collect()
}

fn locate(tree: &Tree, search: &Search, rockspec: &Rockspec, name: &str) -> Option<Candidate> {
    let files: Vec<(String, &str)> = rockspec.files(name).collect();
    let near = search.bases(tree, rockspec);
    let far = std::iter::successors(Some(parent(&rockspec.dir)), |dir| {
        (!dir.is_empty()).then(|| parent(dir))
    });
    let far: Vec<String> = far.map(str::to_owned).collect();

    let at = |base: &str, file: &str| present(tree, rockspec, base, file);
    let mark = |base: &str| {
        let listed = MARKS
            .iter()
            .filter_map(|mark| files.iter().find(|(rest, _)| rest == mark));
        listed
            .into_iter()
            .find_map(|(rest, file)| Some((rest.as_str(), at(base, file)?)))
    };

    let complete = near
        .iter()
        .chain(&far)
        .find(|base| files.iter().all(|(_, file)| at(base, file).is_some()));
    let base = complete.or_else(|| near.iter().find(|base| mark(base).is_some()))?;
    let (rest, file) = mark(base)?;

    let folder = match file.strip_suffix(rest) {
        Some(folder) if folder.is_empty() || folder.ends_with('/') => folder.trim_end_matches('/'),
        _ => parent(&file),
    };
    // All modules are where Kong would look for them, except perhaps for the plugin's name.
    let in_place = |(rest, listed): &(String, &str)| {
        at(base, listed).is_none_or(|path| {
            path.strip_prefix(folder)
                .is_none_or(|p| p.strip_prefix('/') == Some(rest))
        })
    };
    let whole =
        path::canonical(&file).is_some_and(|c| c.rest == rest) && files.iter().all(in_place);

    Some(Candidate {
        name: name.to_owned(),
        layout: if whole {
            Layout::Placed
        } else {
            Layout::Listed
        },
        folder: folder.to_owned(),
        home: base.clone(),
        rockspec: Some(Rockspec {
            dir: base.clone(),
            ..rockspec.clone()
        }),
    })
}

/// Finds the plugins in directories named `kong/plugins/NAME`. Skips a directory if a rockspec already lists that plugin, or
/// lists the directory under another name.
fn canonical(
    tree: &Tree,
    search: &Search,
    listed: &[Candidate],
    wanted: Option<&PluginName>,
) -> Vec<Candidate> {
    let mut found: BTreeMap<&str, Candidate> = BTreeMap::new();
    for file in search.files(tree) {
        let Some(place) = path::canonical(file).filter(|c| MARKS.contains(&c.rest)) else {
            continue;
        };
        let folder = &file[..file.len() - place.rest.len() - 1];
        let named = |c: &&Candidate| c.name == place.name;
        let is_settled = match listed.iter().find(named) {
            Some(_) => listed
                .iter()
                .filter(named)
                .any(|c| over(&c.home, place.above)),
            None if wanted.is_some_and(|w| w.as_str() == place.name) => false,
            None => listed.iter().any(|c| c.folder == folder),
        };
        if !is_settled {
            found.entry(folder).or_insert_with(|| Candidate {
                name: place.name.to_owned(),
                layout: Layout::Placed,
                folder: folder.to_owned(),
                home: place.above.to_owned(),
                rockspec: None,
            });
        }
    }
    found.into_values().collect()
}

/// Folders with a handler.lua or schema.lua outside any `kong/plugins`. If there are other plugins, a folder needs both
/// files and must not be a part, a copy or an example of those.
fn bare(tree: &Tree, search: &Search, others: &[Candidate]) -> Vec<Candidate> {
    let mut scores: BTreeMap<&str, u8> = BTreeMap::new();
    for file in search.files(tree).filter(|f| path::canonical(f).is_none()) {
        for mark in MARKS {
            let folder = file
                .strip_suffix(mark)
                .filter(|d| d.is_empty() || d.ends_with('/'));
            let folder = folder.map(|d| d.trim_end_matches('/'));
            if let Some(folder) = folder.filter(|d| depth(d) <= MAX_BARE_DEPTH) {
                *scores.entry(folder).or_default() |=
                    if mark.starts_with("handler") { 2 } else { 1 };
            }
        }
    }

    // A schema.lua alone is no plugin if there is a handler elsewhere.
    let least = if others.is_empty() {
        scores.values().copied().max().unwrap_or(0)
    } else {
        3
    };
    scores.retain(|_, score| *score >= least);
    let is_inner = |folder: &str| {
        scores
            .keys()
            .any(|outer| *outer != folder && over(outer, folder))
    };
    let outermost: Vec<&str> = scores
        .keys()
        .copied()
        .filter(|folder| !is_inner(folder))
        .collect();

    let is_linked = |folder: &str| tree.linked.iter().any(|link| over(link, folder));
    // Whether a link gives the same files another name.
    let is_copy = |folder: &str| {
        let mut known = others
            .iter()
            .map(|c| c.folder.as_str())
            .filter(|o| is_linked(folder) || is_linked(o));
        let mut real = outermost
            .iter()
            .filter(|other| is_linked(folder) && !is_linked(other));
        known.any(|other| same(tree, folder, other)) || real.any(|other| same(tree, folder, other))
    };
    let apart = |folder: &str| {
        !others
            .iter()
            .any(|c| over(&c.folder, folder) || over(folder, &c.folder))
    };
    let is_new = |folder: &str, name: &str| {
        let known = |name: &str| others.iter().any(|c| c.name == name);
        let schema = naming::is_plain_folder(folder)
            .then(|| schema_name(tree, folder))
            .flatten();
        !path::is_example(folder)
            && !name.is_empty()
            && !known(name)
            && !schema.is_some_and(|s| known(&s))
    };

    let named = outermost
        .iter()
        .filter(|folder| !is_copy(folder))
        .map(|f| (*f, naming::folder_name(f)));
    let taken =
        named.filter(|(folder, name)| others.is_empty() || apart(folder) && is_new(folder, name));
    let candidate = |(folder, name): (&str, &str)| Candidate {
        name: name.to_owned(),
        layout: Layout::Bare,
        folder: folder.to_owned(),
        home: folder.to_owned(),
        rockspec: None,
    };
    taken.map(candidate).collect()
}

/// The plugin's name in the schema of a folder.
fn schema_name(tree: &Tree, folder: &str) -> Option<String> {
    let files = below(&tree.nodes, folder).filter_map(|(_, rest, node)| match node {
        Node::File(Body::Kept(bytes)) if rest.starts_with("schema") => {
            Some((rest.to_owned(), bytes.clone()))
        }
        _ => None,
    });
    naming::schema_name(&files.collect::<Vec<_>>())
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
    if let [
        only @ Candidate {
            layout: Layout::Bare,
            ..
        },
    ] = all
    {
        return Ok(Some(only));
    }

    let is_called = |c: &Candidate, name: &str| {
        c.name == name || c.layout == Layout::Bare && path::file_name(&c.folder) == name
    };
    let mut meant: Vec<&Candidate> = all
        .iter()
        .filter(|c| wanted.is_none_or(|wanted| is_called(c, wanted.as_str())))
        .collect();
    if let (Some(wanted), [], false) = (wanted, meant.as_slice(), all.is_empty()) {
        let names: BTreeSet<&str> = all.iter().map(|c| c.name.as_str()).collect();
        let message = format!("it does not contain {wanted}, only {}", shown_all(names));
        return Err(
            Fault::new(Code::NAME_MISMATCH, message).hint("give one of these names, or none")
        );
    }

    // Copies in examples and test setups are deeper in the tree. Different copies at the same depth are ambiguous.
    let least = meant.iter().map(|c| depth(&c.home)).min().unwrap_or(0);
    meant.retain(|c| depth(&c.home) == least);
    let [first, others @ ..] = meant.as_slice() else {
        return Ok(None);
    };
    match others
        .iter()
        .find(|o| !same(tree, &first.folder, &o.folder))
    {
        None => Ok(Some(*first)),
        Some(other) => {
            let message = format!(
                "it contains two different copies, {} and {}",
                shown(&first.folder),
                shown(&other.folder)
            );
            Err(Fault::new(Code::PLUGIN_TWICE, message).hint("give the directory of one of them"))
        }
    }
}
