//! Reads the modules of a published rock, such as a plugin's dependency, as LuaRocks would install
//! them: the rockspec at its top decides, and rockspecs in the sources are ignored.
//!
//! A built rock has its modules below `lua`. A source rock has its sources beside the rockspec, as
//! a directory, an archive or a single file. A directory or an archive with a rockspec is read like
//! a source rock.
//!
//! The rock is first read into a [`Tree`] in memory. A `Listing` then pairs the path at which each
//! file is installed with its path in that tree.

mod listing;

use std::fs::{self, File};
use std::io::Cursor;
use std::path::Path;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::check::check_copies;
use super::error::{file_too_large, native_library_error, quote_name, read_error};
use super::layout::{Search, SourceKind};
use super::limits::MAX_UNPACKED;
use super::path::plugin_of_entry_point;
use super::rockspec::{Evaluator, Rockspec, RockspecFile, version_key};
use super::tree::{Body, Node, Tree, list_built_rock};
use super::{archive, directory, path, vault};
use listing::{list_entry_points, list_from_rockspec};

/// Where LuaRocks looks for the modules of a rockspec that lists none.
const MODULE_DIRS: [&str; 3] = ["src", "lua", "lib"];

/// The modules that a rock installs, in Lua or compiled.
#[derive(Clone, Debug)]
pub struct RockContents {
    /// The installed path of each module, such as `resty/jwt.lua`, and its content.
    pub modules: Vec<(String, Vec<u8>)>,
    /// Files that LuaRocks installs beside the modules, such as data and hidden files.
    pub left_out: Vec<String>,
}

impl RockContents {
    /// Reads a rock, a source archive or a directory. Without a rockspec, only handlers and schemas
    /// count as modules.
    ///
    /// # Errors
    /// Those of reading an archive or a rockspec; `ROCKSPEC_BUILD_TYPE`, `ROCKSPEC_MODULE_MISSING`,
    /// `NATIVE_NOT_ALLOWED`.
    pub fn read(source: &Path, lua: &dyn Evaluator) -> Result<Self, Fault> {
        let (tree, rockspec) = open(source, lua)?;
        let listing = if tree.is_built_rock() {
            list_built_rock(&tree)
        } else if let Some(file) = rockspec {
            list_from_rockspec(&tree, &file.parsed?)?
        } else {
            vault::ensure_no_vault(&tree)?;
            list_entry_points(&tree)
        };
        // A rockspec may list one file as many modules, so limit the copies before they are made.
        check_copies(tree.list_contents(&listing))?;

        let mut modules = Vec::new();
        let mut left_out = Vec::new();
        for (installed_path, tree_path) in listing {
            let is_module = path::module_stem(&installed_path).is_some();
            if !is_module {
                left_out.push(installed_path);
                continue;
            }
            match tree.nodes.get(&tree_path) {
                Some(Node::File(Body::Kept(bytes))) => {
                    modules.push((installed_path, bytes.clone()));
                }
                Some(Node::File(Body::OverLimit(size))) => {
                    return Err(file_too_large(&tree_path, *size));
                }
                // The tree has not kept its content, as for a hidden file.
                _ => left_out.push(installed_path),
            }
        }
        Ok(Self { modules, left_out })
    }

    /// # Errors
    /// `NATIVE_NOT_ALLOWED` if the rock has a compiled library.
    pub fn ensure_only_lua(&self) -> Result<(), Fault> {
        let mut files = self
            .modules
            .iter()
            .map(|(module, _)| module)
            .chain(&self.left_out);
        match files.find(|file| path::is_native_library(file)) {
            Some(library) => Err(native_library_error(library)),
            None => Ok(()),
        }
    }

    /// The names of the plugins among the modules.
    pub fn plugins(&self) -> Vec<&str> {
        let mut names: Vec<&str> = self
            .modules
            .iter()
            .filter_map(|(module, _)| plugin_of_entry_point(module))
            .collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Returns the modules, or `NOT_A_DEPENDENCY` if they contain a plugin.
    pub(super) fn into_library_modules(self) -> Result<Vec<(String, Vec<u8>)>, Fault> {
        let Some(plugin) = self.plugins().first().map(|name| quote_name(name)) else {
            return Ok(self.modules);
        };
        Err(Fault::new(
            Code::NOT_A_DEPENDENCY,
            format!("a dependency contains a plugin ({plugin})"),
        )
        .hint("install each plugin separately; only modules can be packed with a plugin"))
    }
}

/// The file name and text of the rockspec of a rock, an archive or a directory: the newest of those
/// nearest to the root.
///
/// # Errors
/// Those of reading an archive or a directory.
pub fn rockspec_of(source: &Path) -> Result<Option<(String, Vec<u8>)>, Fault> {
    let (tree, _unpack_budget) = read_tree(source)?;
    let found = nearest_rockspec(&tree);
    Ok(found.map(|(path, text)| (path::file_name(path).to_owned(), text.to_vec())))
}

/// Whether a rock has its modules in place, and not their sources.
///
/// # Errors
/// Those of reading an archive.
pub fn is_built_rock(rock: &Path) -> Result<bool, Fault> {
    read_tree(rock).map(|(tree, _)| tree.is_built_rock())
}

/// Reads a rock into a tree, and unpacks the archive inside a source rock. Also returns the
/// rockspec that says which files to install; a built rock needs none.
pub(super) fn open(
    source: &Path,
    lua: &dyn Evaluator,
) -> Result<(Tree, Option<RockspecFile>), Fault> {
    let (mut tree, mut unpack_budget) = read_tree(source)?;
    if tree.is_built_rock() {
        return Ok((tree, None));
    }
    let Some(mut rockspec) =
        nearest_rockspec(&tree).map(|(path, text)| RockspecFile::read(path, text, lua))
    else {
        return Ok((tree, None));
    };

    if let Some(sources) = find_sources_entry(&tree, &rockspec) {
        unpack_inner_archive(&mut tree, &sources, &mut unpack_budget)?;
        point_at_sources(&mut rockspec, &tree);
    }
    Ok((tree, Some(rockspec)))
}

/// A source rock has two entries at its top: the rockspec and the sources. Returns the name of the
/// latter, or `None` for a tree of any other form.
fn find_sources_entry(tree: &Tree, rockspec: &RockspecFile) -> Option<String> {
    let is_rockspec_at_top = rockspec.dir.is_empty();
    match top_level_entries(tree)[..] {
        [sources] if is_rockspec_at_top => Some(sources.clone()),
        _ => None,
    }
}

/// Makes the paths of a source rock's rockspec relative to the unpacked sources. If it lists no
/// modules, they are detected there.
fn point_at_sources(rockspec: &mut RockspecFile, tree: &Tree) {
    let Ok(spec) = &mut rockspec.parsed else {
        return;
    };
    spec.dir = sources_root(tree, spec);
    rockspec.dir.clone_from(&spec.dir);
    if spec.autodetects_modules {
        spec.modules = detect_modules(tree, &spec.dir);
        // The rockspec now lists its modules, so no later step may detect them again.
        spec.autodetects_modules = false;
    }
}

/// If the entry `sources` is an archive, replaces the whole tree by the content of that archive.
fn unpack_inner_archive(
    tree: &mut Tree,
    sources: &str,
    unpack_budget: &mut u64,
) -> Result<(), Fault> {
    let is_unsupported = [".bz2", ".xz", ".zst"]
        .iter()
        .any(|ending| sources.ends_with(ending));
    if is_unsupported {
        return Err(Fault::new(
            Code::NOT_AN_ARCHIVE,
            format!("kctl cannot unpack its sources {}", quote_name(sources)),
        )
        .hint("build it with `luarocks build --pack-binary-rock`, and name that file"));
    }
    if !path::is_archive(sources) {
        return Ok(());
    }

    match tree.nodes.remove(sources) {
        Some(Node::File(Body::Kept(bytes))) => {
            *tree = Tree::new();
            archive::read(Cursor::new(bytes), tree, unpack_budget)
        }
        Some(Node::File(Body::OverLimit(size))) => Err(file_too_large(sources, size)),
        _ => Ok(()),
    }
}

/// The files and directories at the top, without rockspecs.
fn top_level_entries(tree: &Tree) -> Vec<&String> {
    tree.nodes
        .keys()
        .filter(|path| !path.contains('/') && !path.ends_with(".rockspec"))
        .collect()
}

/// The tree, and the bytes that an archive in it may still unpack to.
fn read_tree(source: &Path) -> Result<(Tree, u64), Fault> {
    let read_error = |e: std::io::Error| read_error(&e, &source.to_string_lossy());
    let mut tree = Tree::new();
    let mut unpack_budget = MAX_UNPACKED;
    if fs::metadata(source).map_err(read_error)?.is_dir() {
        directory::read(source, &mut tree)?;
    } else {
        archive::read(
            File::open(source).map_err(read_error)?,
            &mut tree,
            &mut unpack_budget,
        )?;
    }
    Ok((tree, unpack_budget))
}

/// The path and text of the newest rockspec among those nearest to the root.
fn nearest_rockspec(tree: &Tree) -> Option<(&str, &[u8])> {
    let search = Search::new(tree, SourceKind::Archive);
    let rockspecs = tree.nodes.iter().filter_map(|(path, node)| match node {
        Node::File(Body::Kept(text))
            if path.ends_with(".rockspec") && search.is_searchable(path) =>
        {
            Some((path.as_str(), text.as_slice()))
        }
        _ => None,
    });
    rockspecs.max_by_key(|(file, _)| {
        (
            std::cmp::Reverse(path::parts(file).count()),
            version_key(file),
        )
    })
}

/// The directory that the rockspec names, else the only one at the top, else the tree's root, whose
/// path is empty.
fn sources_root(tree: &Tree, spec: &Rockspec) -> String {
    let is_directory = |dir: &String| matches!(tree.nodes.get(dir), Some(Node::Directory));
    let tree_root = "";
    if let Some(named_dir) = &spec.source_dir
        && let Some(dir) = spec.resolve_path(tree_root, named_dir)
        && is_directory(&dir)
    {
        return dir;
    }

    let mut entries = top_level_entries(tree);
    entries.retain(|entry| !path::is_hidden(entry));
    match entries[..] {
        [only] if is_directory(only) => only.clone(),
        _ => tree_root.to_owned(),
    }
}

/// Finds the modules of a rockspec that lists none. Returns each module's name and its file below
/// `root`, such as `("resty.jwt", "lib/resty/jwt.lua")`.
fn detect_modules(tree: &Tree, root: &str) -> Vec<(String, String)> {
    // Both prefixes, `root` and `module_dir`, are empty or end with a slash.
    let root = if root.is_empty() {
        String::new()
    } else {
        format!("{root}/")
    };
    let module_dir = MODULE_DIRS
        .iter()
        .find(|dir| tree.nodes.contains_key(&format!("{root}{dir}")));
    let module_dir = module_dir.map_or_else(String::new, |dir| format!("{dir}/"));

    let mut modules = Vec::new();
    for file in tree
        .nodes
        .keys()
        .filter_map(|path| path.strip_prefix(&root))
    {
        let Some(module) = file.strip_circumfix(&module_dir, ".lua") else {
            continue;
        };
        // Lua would read a dot in the name as a directory separator.
        if !path::is_hidden(file) && !path::is_ignored_module(module) && !module.contains('.') {
            modules.push((module.replace('/', "."), file.to_owned()));
        }
    }
    modules
}
