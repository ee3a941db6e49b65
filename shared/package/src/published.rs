//! Reads a rock as LuaRocks installs it: the rockspec at its top decides, and rockspecs in the sources are ignored.
//!
//! A built rock has its modules below `lua`. A source rock has its sources beside the rockspec, as a directory, an archive or
//! a single file. A directory or an archive with a rockspec is read like a source rock.

use std::fs::{self, File};
use std::io::Cursor;
use std::path::Path;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use super::error::{refused, shown};
use super::layout::{Listing, MARKS, Search, marked_plugin, too_large};
use super::limits::MAX_UNPACKED;
use super::rockspec::{Evaluator, Rockspec, RockspecFile, version_key};
use super::tree::{Body, Node, Tree};
use super::{archive, directory, path};

/// Where LuaRocks looks for the modules of a rockspec that lists none.
const MODULE_DIRS: [&str; 3] = ["src", "lua", "lib"];

/// The Lua modules that a rock installs.
#[derive(Clone, Debug)]
pub struct RockContents {
    /// (path below a Lua root, content)
    pub modules: Vec<(String, Vec<u8>)>,
    /// Files that LuaRocks installs beside the modules, but that are not Lua or are hidden.
    pub left_out: Vec<String>,
}

impl RockContents {
    /// Reads a rock, a source archive or a directory. Without a rockspec, only handlers and schemas count as modules.
    ///
    /// # Errors
    /// Those of reading an archive or a rockspec; `ROCKSPEC_BUILD_TYPE`, `ROCKSPEC_MODULE_MISSING`, `NATIVE_NOT_ALLOWED`.
    pub fn read(source: &Path, lua: &dyn Evaluator) -> Result<Self, Fault> {
        let (tree, rockspec) = open(source, lua)?;
        let listing = match rockspec {
            _ if tree.is_built_rock() => built(&tree)?,
            Some(file) => listed(&tree, &file.read?)?,
            None => marks(&tree),
        };

        let mut modules = Vec::new();
        let mut left_out = Vec::new();
        for (module, path) in listing {
            match tree.nodes.get(&path) {
                _ if !module.ends_with(".lua") => left_out.push(module),
                Some(Node::File(Body::Kept(bytes))) => modules.push((module, bytes.clone())),
                Some(Node::File(Body::Dropped(size))) => return Err(too_large(&path, *size)),
                _ => left_out.push(module),
            }
        }
        Ok(Self { modules, left_out })
    }

    /// The names of the plugins among the modules.
    pub fn plugins(&self) -> Vec<&str> {
        let mut names: Vec<&str> = self
            .modules
            .iter()
            .filter_map(|(module, _)| marked_plugin(module))
            .collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// The modules, unless they contain a plugin.
    pub(super) fn library(self) -> Result<Vec<(String, Vec<u8>)>, Fault> {
        let Some(plugin) = self.plugins().first().map(|name| shown(name)) else {
            return Ok(self.modules);
        };
        Err(Fault::new(
            Code::NOT_A_DEPENDENCY,
            format!("a dependency contains a plugin ({plugin})"),
        )
        .hint("install each plugin separately; only modules can be packed with a plugin"))
    }
}

/// The file name and text of the rockspec of a rock, an archive or a directory: the newest of those nearest to the root.
///
/// # Errors
/// Those of reading an archive or a directory.
pub fn rockspec_of(source: &Path) -> Result<Option<(String, Vec<u8>)>, Fault> {
    let tree = read(source)?.0;
    let found = nearest_rockspec(&tree);
    Ok(found.map(|(path, text)| (path::file_name(path).to_owned(), text.to_vec())))
}

/// Whether a rock has its modules in place, and not their sources.
///
/// # Errors
/// Those of reading an archive.
pub fn is_built_rock(rock: &Path) -> Result<bool, Fault> {
    read(rock).map(|(tree, _)| tree.is_built_rock())
}

/// The files of a built rock; or else the sources, and the rockspec with the directory that its paths are relative to.
pub(super) fn open(
    source: &Path,
    lua: &dyn Evaluator,
) -> Result<(Tree, Option<RockspecFile>), Fault> {
    let (mut tree, mut unpacked) = read(source)?;
    let found = nearest_rockspec(&tree).filter(|_| !tree.is_built_rock());
    let Some(mut rockspec) = found.map(|(path, text)| RockspecFile::read(path, text, lua)) else {
        return Ok((tree, None));
    };

    let mut top = tree
        .nodes
        .keys()
        .filter(|p| !p.contains('/') && !p.ends_with(".rockspec"));
    let (Some(sources), None, "") = (top.next().cloned(), top.next(), rockspec.dir.as_str()) else {
        return Ok((tree, Some(rockspec)));
    };
    if [".bz2", ".xz", ".zst"]
        .iter()
        .any(|ending| sources.ends_with(ending))
    {
        return Err(Fault::new(
            Code::NOT_AN_ARCHIVE,
            format!("kctl cannot unpack its sources {}", shown(&sources)),
        )
        .hint("build it with `luarocks build --pack-binary-rock`, and name that file"));
    }
    if path::archive(&sources) {
        match tree.nodes.remove(&sources) {
            Some(Node::File(Body::Kept(bytes))) => {
                tree = Tree::new();
                archive::read(Cursor::new(bytes), &mut tree, &mut unpacked)?;
            }
            Some(Node::File(Body::Dropped(size))) => return Err(too_large(&sources, size)),
            _ => {}
        }
    }

    if let Ok(spec) = &mut rockspec.read {
        spec.dir = sources_root(&tree, spec);
        rockspec.dir.clone_from(&spec.dir);
        if spec.detects {
            spec.modules = detected(&tree, &spec.dir);
            spec.detects = false;
        }
    }
    Ok((tree, Some(rockspec)))
}

/// The tree, and the bytes that an archive in it may still unpack to.
fn read(source: &Path) -> Result<(Tree, u64), Fault> {
    let unreadable = |e: std::io::Error| archive::unreadable(&e, &source.to_string_lossy());
    let mut tree = Tree::new();
    let mut unpacked = MAX_UNPACKED;
    if fs::metadata(source).map_err(unreadable)?.is_dir() {
        directory::read(source, &mut tree)?;
    } else {
        archive::read(
            File::open(source).map_err(unreadable)?,
            &mut tree,
            &mut unpacked,
        )?;
    }
    Ok((tree, unpacked))
}

fn nearest_rockspec(tree: &Tree) -> Option<(&str, &[u8])> {
    let search = Search::new(tree, true);
    let rockspecs = tree.nodes.iter().filter_map(|(path, node)| match node {
        Node::File(Body::Kept(text)) if path.ends_with(".rockspec") && search.usable(path) => {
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

/// The directory that the rockspec names, else the only one at the top.
fn sources_root(tree: &Tree, spec: &Rockspec) -> String {
    let named = spec.source_dir.as_ref().and_then(|dir| spec.place("", dir));
    let mut top = tree
        .nodes
        .keys()
        .filter(|p| !p.contains('/') && !p.ends_with(".rockspec") && !path::hidden(p));
    let only = top.next().filter(|_| top.next().is_none()).cloned();
    let is_directory = |dir: &String| matches!(tree.nodes.get(dir), Some(Node::Directory));
    named
        .filter(is_directory)
        .or(only.filter(is_directory))
        .unwrap_or_default()
}

/// (module, file below `root`) for a rockspec that lists no modules.
fn detected(tree: &Tree, root: &str) -> Vec<(String, String)> {
    let root = if root.is_empty() {
        String::new()
    } else {
        format!("{root}/")
    };
    let start = MODULE_DIRS
        .iter()
        .find(|dir| tree.nodes.contains_key(&format!("{root}{dir}")));
    let start = start.map_or_else(String::new, |dir| format!("{dir}/"));

    let module = |path: &String| {
        let file = path.strip_prefix(&root)?;
        let module = file.strip_prefix(&start)?.strip_suffix(".lua")?;
        let is_module =
            !path::hidden(file) && !path::is_ignored_module(module) && !module.contains('.');
        is_module.then(|| (module.replace('/', "."), file.to_owned()))
    };
    tree.nodes.keys().filter_map(module).collect()
}

fn marks(tree: &Tree) -> Listing {
    let mark = |file: &String| {
        let place = path::canonical(file)
            .filter(|c| MARKS.contains(&c.rest) && !path::is_in_ignored_dir(file))?;
        Some((
            format!("kong/plugins/{}/{}", place.name, place.rest),
            file.clone(),
        ))
    };
    tree.nodes.keys().filter_map(mark).collect()
}

fn built(tree: &Tree) -> Result<Listing, Fault> {
    if let Some(native) = tree
        .nodes
        .keys()
        .find(|p| p.starts_with("lib/") && path::native(p))
    {
        let message = format!("{} is a native library", shown(native));
        return Err(refused(Code::NATIVE_NOT_ALLOWED, message));
    }
    let lua = tree
        .nodes
        .iter()
        .filter(|(_, node)| matches!(node, Node::File(_)));
    Ok(lua
        .filter_map(|(p, _)| Some((p.strip_prefix("lua/")?.to_owned(), p.clone())))
        .collect())
}

/// The modules that a rockspec lists. All of them must exist and be Lua.
fn listed(tree: &Tree, spec: &Rockspec) -> Result<Listing, Fault> {
    if let Some(refusal) = &spec.refusal {
        return Err(refusal
            .clone()
            .hint("build it with luarocks, `luarocks pack` it, and give that rock"));
    }
    if let Some(module) = &spec.native {
        let message = format!("its module {} is built from C", shown(module));
        return Err(refused(Code::NATIVE_NOT_ALLOWED, message));
    }

    let bases = Search::new(tree, true).bases(tree, spec);
    let place = |(module, file): (String, &str)| {
        let places = bases.iter().filter_map(|base| spec.place(base, file));
        let there = places
            .into_iter()
            .find(|p| matches!(tree.nodes.get(p), Some(Node::File(_))));
        there.map(|path| (module, path)).ok_or_else(|| {
            let message = format!("the rockspec lists {}, which does not exist", shown(file));
            refused(Code::ROCKSPEC_MODULE_MISSING, message)
        })
    };
    let named = spec.unnamed.iter().filter(|file| !file.ends_with('/'));
    let named = named.map(|file| (path::file_name(file).to_owned(), file.as_str()));
    let mut listing: Listing = spec.placed().map(place).collect::<Result<_, _>>()?;
    listing.extend(named.filter_map(|file| place(file).ok()));

    if let Some(copied) = spec
        .place(&spec.dir, "lua")
        .filter(|_| spec.unnamed.iter().any(|file| file == "lua/"))
    {
        let files = tree
            .nodes
            .iter()
            .filter(|(_, node)| matches!(node, Node::File(_)));
        listing.extend(files.filter_map(|(p, _)| {
            Some((p.strip_prefix(&format!("{copied}/"))?.to_owned(), p.clone()))
        }));
    }
    Ok(listing)
}
