//! Decides which files of a tree are the plugin's, and takes them out of the tree.
//!
//! A [`Tree`] is the in-memory copy of the directory or archive that the user wants to pack.
//! Repositories, rocks and archives keep a plugin in many places. [`find`] has these steps:
//!
//! 1. [`search`] finds and runs the rockspecs; [`detect`] completes those that list no modules.
//! 2. [`candidates`] finds every plugin in the tree, and picks the wanted one.
//! 3. [`plugin_files`] lists its files, which are then moved out of the tree.
//! 4. [`extra_modules`] finds the modules outside its directory that are installed with it.
//!
//! An *entry point* is a plugin's handler or schema. A *bare* plugin is a folder with an entry
//! point that is in no `kong/plugins/NAME` and that no rockspec lists. A *Lua root* is a directory
//! on Lua's search path; the plugin is installed as `kong/plugins/NAME` below it.

mod bare;
mod candidates;
mod detect;
mod extra_modules;
mod plugin_files;
mod search;

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;

use super::error::{corrupt, file_too_large, native_library_error, no_plugin_error, quote_name};
use super::path::{ENTRY_POINTS, full_path};
use super::rockspec::{Evaluator, Rockspec, RockspecFile};
use super::tree::{Body, Files, Listing, Node, Tree, link_in_plugin_error};
use super::{LoadOptions, naming, path, vault};
use candidates::{Candidate, Layout};
pub(super) use extra_modules::ExtraModule;
use plugin_files::PluginSources;
pub(super) use search::{MAX_ROCKSPECS, Search};

const ELF_MAGIC: &[u8] = b"\x7fELF";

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
    pub rockspec: Option<RockspecFile>,
    /// Rockspecs of the archive around this one.
    pub outer: Vec<RockspecFile>,
}

impl<'a> Query<'a> {
    pub fn new(options: &'a LoadOptions, stem: &'a str, kind: SourceKind) -> Self {
        Self {
            options,
            stem,
            kind,
            rockspec: None,
            outer: Vec::new(),
        }
    }
}

/// The plugin to pack, with the files that were taken out of the tree.
#[derive(Clone, Debug)]
pub(super) struct ChosenPlugin {
    pub plugin: PluginName,
    pub files: Files,
    /// (path below a Lua root, path in the tree) of `files`.
    pub origins: Listing,
    pub extra_modules: Vec<ExtraModule>,
    /// The tree paths of files outside the plugin that it may need, including `extra_modules`. The
    /// user gets a warning for those that are not packed.
    pub nearby_files: Vec<String>,
    /// The plugin's rockspec.
    pub rockspec: Option<Rockspec>,
    /// Whether it is a bare plugin, whose name had to be guessed or given by the user.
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
    Inner {
        stem: String,
        bytes: Vec<u8>,
        rockspecs: Vec<RockspecFile>,
    },
}

/// Finds the wanted plugin in the tree, or else an inner archive that may contain it.
pub(super) fn find(tree: Tree, query: Query<'_>, lua: &dyn Evaluator) -> Result<Outcome, Fault> {
    let options = query.options;
    let wanted = query.options.name.as_ref();
    let search = Search::new(&tree, query.kind);
    if !options.allow_native {
        reject_native_libraries(&tree, &search)?;
    }

    vault::ensure_no_vault(&tree)?;

    let is_rockspec_given = query.rockspec.is_some() && !options.ignore_rockspec;
    let rockspecs = collect_rockspecs(&tree, &search, &query, lua);
    let candidates = match rockspecs.as_slice() {
        [rockspec] if is_rockspec_given => {
            candidates::find_for_rockspec(&tree, &search, rockspec, wanted)?
        }
        files => {
            let parsed: Vec<&Rockspec> = files.iter().filter_map(RockspecFile::spec).collect();
            candidates::find_all(&tree, &search, &parsed, wanted)
        }
    };

    let names: BTreeSet<&str> = candidates.iter().map(|c| c.name.as_str()).collect();
    if names.len() > 1 && wanted.is_none() {
        return Ok(Outcome::Several(
            names.into_iter().map(str::to_owned).collect(),
        ));
    }
    let Some(chosen) = candidates::pick(&tree, &candidates, wanted)? else {
        // The tree has no plugin. A broken rockspec or an inner archive may be the reason.
        return match plugin_files::find_rockspec_error(&rockspecs) {
            Some(error) => Err(error),
            None if query.kind == SourceKind::Archive => {
                take_inner_archive(tree, rockspecs, &search)
            }
            None => Err(explain_missing_plugin(&tree)),
        };
    };

    let other_folders: Vec<&str> = candidates
        .iter()
        .map(|other| other.folder.as_str())
        // The empty folder is the tree's root, which would claim every file.
        .filter(|folder| !folder.is_empty() && *folder != chosen.folder)
        .collect();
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
    } else if let Some(rockspec) = &query.rockspec {
        vec![rockspec.clone()]
    } else {
        search.rockspecs(tree, lua)
    };
    let only_in_outer: Vec<RockspecFile> = query
        .outer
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

/// Takes the chosen plugin's files out of the tree, and finds its name, version and extra modules.
fn extract_plugin(
    mut tree: Tree,
    search: &Search,
    query: &Query<'_>,
    rockspecs: &[RockspecFile],
    chosen: &Candidate,
    other_folders: &[&str],
) -> Result<ChosenPlugin, Fault> {
    let PluginSources {
        list,
        rockspec,
        base_dir,
    } = plugin_files::list_sources(&tree, search, rockspecs, chosen)?;
    // A rockspec has a `refusal` if its build or its hooks would run commands.
    if let Some(refusal) = rockspec.as_ref().and_then(|r| r.refusal.clone()) {
        return Err(refusal);
    }
    // From here on, `tree` has only the files that are not the plugin's own. The searches for extra
    // modules and nearby files rely on that.
    let files = take_listed(&mut tree, &list)?;

    let is_bare = chosen.layout == Layout::Bare;
    let plugin = if !is_bare {
        query.options.parse_name(&chosen.name)?
    } else if let Some(name) = &query.options.name {
        name.clone()
    } else {
        guess_name(search, query, rockspecs, &base_dir, &files)?
    };

    // A native library can hide under any file name.
    if !query.options.allow_native
        && let Some((file, _)) = files.iter().find(|(_, bytes)| bytes.starts_with(ELF_MAGIC))
    {
        return Err(native_library_error(file));
    }

    // Only the directory around a `kong/plugins` is a Lua root, where `require` finds more modules.
    let base_prefix = search::join(&base_dir, "");
    let root = (chosen.layout == Layout::KongPlugins).then_some(base_prefix.as_str());
    let source = extra_modules::Source {
        tree: &tree,
        plugin: &plugin,
        list: &list,
        files: &files,
        root,
        plugins_dir: search::parent(&chosen.folder),
    };
    let found = extra_modules::find(&source, search, rockspec.as_ref());

    let bare_dir = is_bare.then_some(base_dir.as_str());
    let mut nearby_files = find_nearby_files(&tree, search, bare_dir, other_folders);
    nearby_files.extend(found.all_tree_paths);
    nearby_files.sort_unstable();
    nearby_files.dedup();

    let origins = list
        .into_iter()
        .map(|(installed_path, tree_path)| (full_path(&plugin, &installed_path), tree_path))
        .collect();
    let version =
        plugin_files::find_version(rockspecs, rockspec.as_ref(), plugin.as_str(), &base_dir);
    Ok(ChosenPlugin {
        plugin,
        files,
        extra_modules: found.packable,
        origins,
        nearby_files,
        rockspec,
        is_bare,
        version,
    })
}

/// Lists the files that remain in the tree although the plugin may need them. `bare_dir` is the
/// folder of a bare plugin, and `other_folders` are those of the tree's other plugins.
fn find_nearby_files(
    tree: &Tree,
    search: &Search,
    bare_dir: Option<&str>,
    other_folders: &[&str],
) -> Vec<String> {
    let mut nearby_files = Vec::new();
    for file in search.files(tree) {
        let is_of_other_plugin = other_folders
            .iter()
            .any(|folder| search::is_at_or_above(folder, file));
        if (may_belong_to_plugin(file, bare_dir) || is_in_common_folder(tree, file))
            && !is_of_other_plugin
        {
            nearby_files.push(file.to_owned());
        }
    }
    nearby_files
}

/// Whether the file is in a `kong/plugins/NAME` that is no plugin.
fn is_in_common_folder(tree: &Tree, file: &str) -> bool {
    let Some(place) = path::split_plugin_path(file).filter(|place| !place.rest.is_empty()) else {
        return false;
    };
    let folder = file.strip_suffix(place.rest).unwrap_or_default();
    !ENTRY_POINTS
        .iter()
        .any(|entry_point| tree.nodes.contains_key(&format!("{folder}{entry_point}")))
}

/// Names the bare plugin in `folder` after its code, or the directories and rockspecs around it.
fn guess_name(
    search: &Search,
    query: &Query<'_>,
    rockspecs: &[RockspecFile],
    folder: &str,
    files: &Files,
) -> Result<PluginName, Fault> {
    let mut dir_names = vec![
        path::file_name(folder),
        search.wrapping_dir.as_str(),
        query.stem,
    ];
    dir_names.retain(|name| !name.is_empty());
    let enclosing_specs: Vec<&Rockspec> = rockspecs
        .iter()
        .filter(|file| search::is_at_or_above(&file.dir, folder))
        .filter_map(RockspecFile::spec)
        .collect();
    naming::guess_name(&dir_names, &enclosing_specs, files, query.options)
}

/// Takes the listed files out of the tree. One file may be listed as two modules.
fn take_listed(tree: &mut Tree, list: &Listing) -> Result<Files, Fault> {
    let mut files: Files = Vec::new();
    let mut index_by_path: BTreeMap<&String, usize> = BTreeMap::new();
    for (installed_path, path) in list {
        let bytes = match index_by_path.get(path) {
            Some(&index) => files[index].1.clone(),
            None => take_file(tree, path)?,
        };
        index_by_path.entry(path).or_insert(files.len());
        files.push((installed_path.clone(), bytes));
    }
    Ok(files)
}

fn take_file(tree: &mut Tree, path: &str) -> Result<Vec<u8>, Fault> {
    match tree.nodes.remove(path) {
        Some(Node::File(Body::Kept(bytes))) => Ok(bytes),
        Some(Node::File(Body::OverLimit(size))) => Err(file_too_large(path, size)),
        Some(Node::Link) => Err(link_in_plugin_error(path)),
        Some(Node::Directory | Node::File(Body::Irrelevant)) | None => Err(corrupt(format!(
            "{} is not a file of the plugin",
            quote_name(path)
        ))),
    }
}

/// The only archive inside this one, which may contain the plugin.
fn take_inner_archive(
    mut tree: Tree,
    rockspecs: Vec<RockspecFile>,
    search: &Search,
) -> Result<Outcome, Fault> {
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
    Ok(Outcome::Inner {
        stem,
        bytes: take_file(&mut tree, &path)?,
        rockspecs,
    })
}

/// Whether a file beside the plugin may have been meant to be part of it.
fn may_belong_to_plugin(path: &str, bare_dir: Option<&str>) -> bool {
    if path::split_plugin_path(path).is_some() {
        return false;
    }
    if path.ends_with(".lua") || path::is_native_library(path) || path::is_declaration(path) {
        return true;
    }

    // In a bare plugin's folder, data files count too, but not those like README.md and LICENSE.
    let name = path::file_name(path);
    let is_metadata = [".md", ".rockspec", ".rock"]
        .iter()
        .any(|suffix| name.ends_with(suffix))
        || !name.contains('.');
    !is_metadata && bare_dir.is_some_and(|dir| path.starts_with(&search::join(dir, "")))
}

/// The error for a tree without a plugin. It names what the tree seems to contain instead.
fn explain_missing_plugin(tree: &Tree) -> Fault {
    let has_file_ending = |end: &str| {
        tree.nodes
            .keys()
            .any(|path| path.ends_with(end) && !path::is_in_ignored_dir(path))
    };
    let languages_by_suffix = [
        ("go.mod", "Go"),
        (".go", "Go"),
        ("package.json", "JavaScript"),
        (".py", "Python"),
        (".wasm", "a Wasm filter"),
        (".js", "JavaScript"),
        (".ts", "JavaScript"),
    ];
    match languages_by_suffix
        .iter()
        .find(|(end, _)| has_file_ending(end))
    {
        Some((_, "a Wasm filter")) => {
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
