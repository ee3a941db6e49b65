//! Decides which files of a tree are the plugin's, and takes them out of the tree.
//!
//! A [`Tree`] is the in-memory copy of the directory or archive that the user wants to pack.
//! Repositories, rocks and archives keep a plugin in many places. [`find`] has these steps:
//!
//! 1. [`search`] finds and runs the rockspecs; [`detect`] completes those that list no modules.
//! 2. [`candidates`] finds every plugin in the tree, and picks the wanted one.
//! 3. [`completeness`] checks that it needs no entry that reading the directory has skipped.
//! 4. [`extract`] moves its files out of the tree, and finds its extra modules: the Lua outside
//!    its directory that is installed with it.

mod bare;
mod candidates;
mod completeness;
mod detect;
mod extra_modules;
mod extract;
mod nearby;
mod own_rockspec;
mod plugin_files;
mod search;

use std::collections::BTreeSet;

use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;

use super::error::{native_library_error, no_plugin_error};
use super::rockspec::{Evaluator, Rockspec, RockspecFile};
use super::tree::{Body, Files, Listing, Node, Tree};
use super::{LoadOptions, naming, path, vault};
use candidates::Candidate;
pub(super) use completeness::check_listed_files;
pub(super) use extra_modules::ExtraModule;
use extract::{extract_plugin, take_file};
pub(super) use search::{MAX_ROCKSPECS, Search};

/// What the user gave as the source of a plugin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SourceKind {
    Directory,
    Archive,
}

/// What to look for, and what is known about the source besides its tree.
#[derive(Debug)]
pub(super) struct Query<'a> {
    pub options: &'a LoadOptions,
    /// The name of the given file or directory, without an archive's extension.
    pub stem: &'a str,
    pub kind: SourceKind,
    /// The only rockspec to use, if the user gave one.
    pub given_rockspec: Option<RockspecFile>,
    /// For an archive inside another, as in a source rock: the rockspecs of the outer one.
    pub outer_rockspecs: Vec<RockspecFile>,
}

impl<'a> Query<'a> {
    pub fn new(options: &'a LoadOptions, stem: &'a str, kind: SourceKind) -> Self {
        Self {
            options,
            stem,
            kind,
            given_rockspec: None,
            outer_rockspecs: Vec::new(),
        }
    }
}

/// The plugin to pack, with the files that were taken out of the tree.
#[derive(Clone, Debug)]
pub(super) struct ChosenPlugin {
    pub plugin: PluginName,
    pub files: Files,
    /// The installed path of each of `files`, such as `kong/plugins/x/handler.lua`, and its path in
    /// the tree.
    pub origins: Listing,
    pub extra_modules: Vec<ExtraModule>,
    /// The tree paths of files outside the plugin that it may need, including `extra_modules`. The
    /// user gets a warning for those that are not packed.
    pub nearby_files: Vec<String>,
    /// The plugin's rockspec.
    pub rockspec: Option<Rockspec>,
    /// It is in no `kong/plugins/NAME` and in no rockspec, so its name is a guess or the user's.
    pub is_bare: bool,
    pub version: Option<RockspecVersion>,
}

#[derive(Clone, Debug)]
pub(super) struct RockspecVersion {
    pub version: String,
    /// The rockspec lists the plugin. Otherwise it is merely the only one nearby.
    pub lists_plugin: bool,
}

/// What [`find`] found in a tree.
#[derive(Clone, Debug)]
pub(super) enum Outcome {
    Plugin(Box<ChosenPlugin>),
    /// The names of several plugins, of which the query chooses none.
    Several(Vec<String>),
    /// No plugin, but one archive that may hold it.
    InnerArchive {
        stem: String,
        bytes: Vec<u8>,
        rockspecs: Vec<RockspecFile>,
    },
}

/// Finds the wanted plugin in the tree, or else an inner archive that may contain it.
pub(super) fn find(tree: Tree, query: Query<'_>, lua: &dyn Evaluator) -> Result<Outcome, Fault> {
    let wanted = query.options.name.as_ref();
    let search = Search::new(&tree, query.kind);
    if !query.options.allow_native {
        reject_native_libraries(&tree, &search)?;
    }

    // One of Kong's custom vaults has a schema.lua too, and would pass for a plugin.
    vault::ensure_no_vault(&tree)?;

    let rockspecs = collect_rockspecs(&tree, &search, &query, lua);
    let candidates = find_candidates(&tree, &search, &query, &rockspecs)?;

    let names: BTreeSet<&str> = candidates.iter().map(|c| c.name.as_str()).collect();
    if names.len() > 1 && wanted.is_none() {
        return Ok(Outcome::Several(
            names.into_iter().map(str::to_owned).collect(),
        ));
    }
    let Some(chosen) = candidates::pick(&tree, &candidates, wanted)? else {
        return handle_missing_plugin(tree, rockspecs, &search, query.kind);
    };

    completeness::check_chosen_plugin(&tree.skipped, &query, chosen)?;
    let other_folders = list_other_folders(&candidates, chosen);
    let plugin = extract_plugin(tree, &search, &query, &rockspecs, chosen, &other_folders)?;
    Ok(Outcome::Plugin(Box::new(plugin)))
}

fn reject_native_libraries(tree: &Tree, search: &Search) -> Result<(), Fault> {
    for file in tree.nodes.keys() {
        if search.is_searchable(file) && path::is_native_library(file) {
            return Err(native_library_error(file));
        }
    }
    Ok(())
}

/// Collects the rockspecs to consider. The rockspec that the user gave replaces those of the tree.
/// Those of the outer archive come last, unless the tree has one of the same name.
fn collect_rockspecs(
    tree: &Tree,
    search: &Search,
    query: &Query<'_>,
    lua: &dyn Evaluator,
) -> Vec<RockspecFile> {
    let mut rockspecs = if query.options.ignore_rockspec {
        Vec::new()
    } else if let Some(rockspec) = &query.given_rockspec {
        vec![rockspec.clone()]
    } else {
        search.rockspecs(tree, lua)
    };
    let only_in_outer: Vec<RockspecFile> = query
        .outer_rockspecs
        .iter()
        .filter(|outer| rockspecs.iter().all(|file| file.stem != outer.stem))
        .cloned()
        .collect();
    rockspecs.extend(only_in_outer);

    for file in &mut rockspecs {
        if let Ok(rockspec) = &mut file.parsed {
            detect::detect_modules(tree, search, rockspec);
        }
    }
    rockspecs
}

/// Finds the plugins of the rockspec that the user gave, or else all plugins of the tree.
fn find_candidates(
    tree: &Tree,
    search: &Search,
    query: &Query<'_>,
    rockspecs: &[RockspecFile],
) -> Result<Vec<Candidate>, Fault> {
    let wanted = query.options.name.as_ref();
    let is_rockspec_given = query.given_rockspec.is_some() && !query.options.ignore_rockspec;
    // `collect_rockspecs` has then returned only that one.
    if is_rockspec_given && let [rockspec] = rockspecs {
        if let Some(spec) = rockspec.spec() {
            check_listed_files(&tree.skipped, spec)?;
        }
        return candidates::find_for_rockspec(tree, search, rockspec, wanted);
    }
    let readable: Vec<&Rockspec> = rockspecs.iter().filter_map(RockspecFile::spec).collect();
    Ok(candidates::find_all(tree, search, &readable, wanted))
}

/// The folders of the plugins that were not chosen.
fn list_other_folders<'c>(candidates: &'c [Candidate], chosen: &Candidate) -> Vec<&'c str> {
    candidates
        .iter()
        .map(|other| other.folder.as_str())
        // The empty folder is the tree's root, which would claim every file.
        .filter(|folder| !folder.is_empty() && *folder != chosen.folder)
        .collect()
}

/// For a tree without a plugin: fails if unreadable code or a rockspec's error may be the cause.
/// Otherwise returns the only archive inside an archive, because that may contain the plugin.
fn handle_missing_plugin(
    mut tree: Tree,
    rockspecs: Vec<RockspecFile>,
    search: &Search,
    kind: SourceKind,
) -> Result<Outcome, Fault> {
    tree.skipped.ensure_no_code()?;
    if let Some(error) = own_rockspec::find_rockspec_error(&rockspecs) {
        return Err(error);
    }
    if kind == SourceKind::Directory {
        return Err(explain_missing_plugin(&tree));
    }

    let files = tree
        .nodes
        .iter()
        .filter(|(_, node)| matches!(node, Node::File(Body::Kept(_) | Body::OverLimit(_))));
    let archives: Vec<&String> = files
        .map(|(path, _)| path)
        .filter(|path| search.is_searchable(path) && path::is_archive(path))
        .collect();
    let [only_archive] = archives[..] else {
        return Err(explain_missing_plugin(&tree));
    };

    let path = only_archive.clone();
    let stem = naming::stem(path::file_name(&path)).to_owned();
    Ok(Outcome::InnerArchive {
        stem,
        bytes: take_file(&mut tree, &path)?,
        rockspecs,
    })
}

/// The error for a tree without a plugin. It names what the tree seems to contain instead.
fn explain_missing_plugin(tree: &Tree) -> Fault {
    let has_file_ending = |end: &str| {
        tree.nodes
            .keys()
            .any(|path| path.ends_with(end) && !path::is_in_ignored_dir(path))
    };
    const WASM: &str = "Wasm";
    // The first match counts.
    let languages_by_suffix = [
        ("go.mod", "Go"),
        (".go", "Go"),
        ("package.json", "JavaScript"),
        (".py", "Python"),
        (".wasm", WASM),
        (".js", "JavaScript"),
        (".ts", "JavaScript"),
    ];
    match languages_by_suffix
        .iter()
        .find(|(end, _)| has_file_ending(end))
    {
        Some(&(_, WASM)) => {
            no_plugin_error("it contains no Lua plugin, only a Wasm filter")
                .hint("Kong loads filters through `wasm_filters_path`, not through `plugins`")
        }
        Some((_, language)) => no_plugin_error(&format!(
            "it contains no Lua plugin; it seems to be a plugin for a plugin server, in {language}"
        ))
        .hint("kctl installs Lua plugins and built Go executables; Kong runs others through `pluginserver_names`"),
        None => no_plugin_error("it contains neither a handler.lua nor a schema.lua of a plugin"),
    }
}
