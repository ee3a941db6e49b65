//! Decides which files of a tree are the plugin's, and takes them out of the tree.

mod candidates;
mod choose;
mod detect;
mod extra_modules;
mod search;

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;

use super::error::{plugin_name, refused, shown};
use super::rockspec::{Evaluator, Rockspec, RockspecFile};
use super::tree::{Body, Node, Tree, link_inside};
use super::{LoadOptions, archive, artifact, naming, path};
use candidates::Layout;
use choose::Sources;
use extra_modules::ExtraModule;
pub(super) use search::{MAX_ROCKSPECS, Search};

/// A directory with one of these is a plugin's. Kong needs both parts and reports a missing one itself.
pub(super) const MARKS: [&str; 4] = [
    "handler.lua",
    "handler/init.lua",
    "schema.lua",
    "schema/init.lua",
];
const ELF: &[u8] = b"\x7fELF";

type Files = Vec<(String, Vec<u8>)>;
/// (path below `kong/plugins/NAME` or a Lua root, path in the tree)
pub(super) type Listing = Vec<(String, String)>;

#[derive(Debug)]
pub(super) struct Query<'a> {
    pub options: &'a LoadOptions,
    /// The name of the given file or directory, without an archive's extension.
    pub stem: &'a str,
    pub archive: bool,
    /// The only rockspec to use, if the user gave one.
    pub rockspec: Option<RockspecFile>,
    /// Rockspecs of the archive around this one.
    pub outer: Vec<RockspecFile>,
}

#[derive(Clone, Debug)]
pub(super) struct ChosenPlugin {
    pub plugin: PluginName,
    pub files: Files,
    /// (path below a Lua root, path in the tree) of `files`.
    pub origins: Listing,
    pub beside: Vec<ExtraModule>,
    /// Paths in the tree of files that may have been meant to be part of it, including those of `beside`.
    pub nearby: Vec<String>,
    /// The plugin's rockspec.
    pub rockspec: Option<Rockspec>,
    /// Only its files show that it is a plugin, so its name is a guess.
    pub is_bare: bool,
    /// The version in a rockspec, and whether that one lists the plugin.
    pub version: Option<(String, bool)>,
}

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
pub(super) fn find(
    mut tree: Tree,
    mut query: Query<'_>,
    lua: &dyn Evaluator,
) -> Result<Outcome, Fault> {
    let options = query.options;
    let wanted = query.options.name.as_ref();
    let search = Search::new(&tree, query.archive);
    if !options.allow_native
        && let Some(file) = tree
            .nodes
            .keys()
            .find(|p| search.usable(p) && path::native(p))
    {
        return Err(native(file));
    }

    let named = query.rockspec.is_some() && !options.ignore_rockspec;
    let mut rockspecs = match query.rockspec.take() {
        _ if options.ignore_rockspec => Vec::new(),
        Some(one) => vec![one],
        None => search.rockspecs(&tree, lua),
    };
    query
        .outer
        .retain(|outer| rockspecs.iter().all(|r| r.stem != outer.stem));
    rockspecs.append(&mut query.outer);
    rockspecs
        .iter_mut()
        .filter_map(|f| f.read.as_mut().ok())
        .for_each(|r| detect::modules(&tree, &search, r));

    let found = match rockspecs.as_slice() {
        [one] if named => candidates::of_rockspec(&tree, &search, one, wanted)?,
        all => {
            let read: Vec<&Rockspec> = all.iter().filter_map(|f| f.read.as_ref().ok()).collect();
            candidates::all(&tree, &search, &read, wanted)
        }
    };
    let names: BTreeSet<&str> = found.iter().map(|c| c.name.as_str()).collect();
    if names.len() > 1 && wanted.is_none() {
        return Ok(Outcome::Several(
            names.into_iter().map(str::to_owned).collect(),
        ));
    }
    let Some(chosen) = candidates::pick(&tree, &found, wanted)? else {
        return match choose::hidden(&rockspecs) {
            Some(error) => Err(error),
            None if query.archive => inner(tree, rockspecs, &search),
            None => Err(nothing(&tree)),
        };
    };

    let others = found
        .iter()
        .map(|c| c.folder.as_str())
        .filter(|f| !f.is_empty() && *f != chosen.folder);
    let others: Vec<&str> = others.collect();
    let Sources {
        list,
        rockspec,
        above,
    } = choose::sources(&tree, &search, &rockspecs, chosen)?;
    if let Some(refusal) = rockspec.as_ref().and_then(|r| r.refusal.clone()) {
        return Err(refusal);
    }
    let files = take_listed(&mut tree, &list)?;

    let is_bare = chosen.layout == Layout::Bare;
    let plugin = match wanted {
        _ if !is_bare => plugin_name(&chosen.name)?,
        Some(wanted) => wanted.clone(),
        None => {
            let mut around = vec![
                path::file_name(&above),
                search.wrapping.as_str(),
                query.stem,
            ];
            around.retain(|n| !n.is_empty());
            let over = rockspecs.iter().filter(|f| search::over(&f.dir, &above));
            let read: Vec<&Rockspec> = over.filter_map(|f| f.read.as_ref().ok()).collect();
            naming::guess(&around, &read, &files)?
        }
    };

    let elf = files.iter().find(|(_, bytes)| bytes.starts_with(ELF));
    if let (false, Some((file, _))) = (options.allow_native, elf) {
        return Err(native(file));
    }

    let root = search::join(&above, "");
    let root = (chosen.layout == Layout::Placed).then_some(root.as_str());
    let source = extra_modules::Source {
        tree: &tree,
        plugin: &plugin,
        list: &list,
        files: &files,
        root,
    };
    let (beside, mut nearby) = extra_modules::find(&source, &search, rockspec.as_ref());

    let bare = is_bare.then_some(above.as_str());
    let told = tree
        .nodes
        .iter()
        .filter(|(p, n)| matches!(n, Node::File(_)) && search.usable(p) && worth_telling(p, bare))
        // Files of another plugin were not meant to be part of this one.
        .filter(|(p, _)| !others.iter().any(|folder| search::over(folder, p)));
    nearby.extend(told.map(|(p, _)| p.clone()));
    nearby.sort_unstable();
    nearby.dedup();

    let origins = list
        .into_iter()
        .map(|(rest, from)| (artifact::full_path(&plugin, &rest), from))
        .collect();
    let version = choose::version(&rockspecs, rockspec.as_ref(), plugin.as_str(), &above);
    Ok(Outcome::Plugin(Box::new(ChosenPlugin {
        plugin,
        files,
        beside,
        origins,
        nearby,
        rockspec,
        is_bare,
        version,
    })))
}

/// The plugin whose handler or schema has this path below a Lua root.
pub(super) fn marked_plugin(module: &str) -> Option<&str> {
    path::in_root(module)
        .filter(|c| MARKS.contains(&c.rest))
        .map(|c| c.name)
}

/// For artifacts: the files of one `kong/plugins/NAME` at the root, and modules beside it.
pub(super) fn only_plugin(tree: Tree) -> Result<(PluginName, Files, Files), Fault> {
    let mut names: Vec<&str> = tree.nodes.keys().filter_map(|p| marked_plugin(p)).collect();
    names.dedup();
    let plugin = match names.as_slice() {
        [] => {
            return Err(none(
                "it contains neither a handler.lua nor a schema.lua of a plugin",
            ));
        }
        [one] => plugin_name(one)?,
        _ => return Err(artifact::not_canonical("it contains two plugins")),
    };

    let own = format!("kong/plugins/{plugin}/");
    let mut files = Files::new();
    let mut extras = Files::new();
    for (file, node) in tree.nodes {
        match (node, file.strip_prefix(&own)) {
            (Node::Directory, _) => {}
            (Node::Link, _) => return Err(link_inside(&file)),
            (Node::File(Body::Dropped(size)), _) => return Err(too_large(&file, size)),
            (Node::File(Body::Kept(bytes)), Some(rest)) => files.push((rest.to_owned(), bytes)),
            (Node::File(Body::Kept(bytes)), None) if file.ends_with(".lua") => {
                extras.push((file, bytes))
            }
            _ => {
                return Err(artifact::not_canonical(
                    "it contains files that are not the plugin's",
                ));
            }
        }
    }
    Ok((plugin, files, extras))
}

/// All files below `root` except dotfiles; in a bare directory only Lua and libraries, without tests.
fn below(tree: &Tree, root: &str, bare: bool) -> Listing {
    let below = search::below(&tree.nodes, root).filter(|(_, rest, node)| {
        let skipped = path::hidden(rest) || bare && path::is_in_ignored_dir(rest);
        let lua = rest.ends_with(".lua") || path::native(rest) || *rest == super::DECLARATION;
        !skipped && !matches!(node, Node::Directory) && (!bare || lua || matches!(node, Node::Link))
    });
    below
        .map(|(path, rest, _)| (rest.to_owned(), path.to_owned()))
        .collect()
}

/// Takes the listed files out of the tree. One file may be listed as two modules.
fn take_listed(tree: &mut Tree, list: &Listing) -> Result<Files, Fault> {
    let mut files: Files = Vec::new();
    let mut taken = BTreeMap::new();
    for (rest, path) in list {
        let bytes = match taken.get(path) {
            Some(at) => files
                .get(*at)
                .map(|(_, b): &(String, Vec<u8>)| b.clone())
                .unwrap_or_default(),
            None => take(tree, path)?,
        };
        taken.entry(path).or_insert(files.len());
        files.push((rest.clone(), bytes));
    }
    Ok(files)
}

fn take(tree: &mut Tree, path: &str) -> Result<Vec<u8>, Fault> {
    match tree.nodes.remove(path) {
        Some(Node::File(Body::Kept(bytes))) => Ok(bytes),
        Some(Node::File(Body::Dropped(size))) => Err(too_large(path, size)),
        Some(Node::Link) => Err(link_inside(path)),
        Some(Node::Directory | Node::File(Body::Foreign)) | None => Err(archive::corrupt(format!(
            "{} is not a file of the plugin",
            shown(path)
        ))),
    }
}

/// The only archive inside this one, which may contain the plugin.
fn inner(mut tree: Tree, rockspecs: Vec<RockspecFile>, search: &Search) -> Result<Outcome, Fault> {
    let files = tree
        .nodes
        .iter()
        .filter(|(_, n)| matches!(n, Node::File(Body::Kept(_) | Body::Dropped(_))));
    let mut archives = files
        .map(|(p, _)| p)
        .filter(|p| search.usable(p) && path::archive(p));
    let (Some(path), None) = (archives.next().cloned(), archives.next()) else {
        return Err(nothing(&tree));
    };
    let stem = naming::stem(path::file_name(&path)).to_owned();
    Ok(Outcome::Inner {
        stem,
        bytes: take(&mut tree, &path)?,
        rockspecs,
    })
}

/// Whether a file beside the plugin may have been meant to be part of it.
fn worth_telling(path: &str, bare: Option<&str>) -> bool {
    if path::canonical(path).is_some() {
        return false;
    }
    let code = path.ends_with(".lua") || path::native(path) || path::declaration(path);
    code || bare.is_some_and(|root| {
        let name = path::file_name(path);
        let document = [".md", ".rockspec", ".rock"]
            .iter()
            .any(|e| name.ends_with(e))
            || !name.contains('.');
        !document && path.starts_with(&search::join(root, ""))
    })
}

/// The error for a tree without a plugin. It names what the tree seems to contain instead.
fn nothing(tree: &Tree) -> Fault {
    let has = |end: &str| {
        tree.nodes
            .keys()
            .any(|p| p.ends_with(end) && !path::is_in_ignored_dir(p))
    };
    let server = [
        ("go.mod", "Go"),
        (".go", "Go"),
        ("package.json", "JavaScript"),
        (".py", "Python"),
        (".wasm", "a Wasm filter"),
        (".js", "JavaScript"),
        (".ts", "JavaScript"),
    ];
    match server.iter().find(|(end, _)| has(end)) {
        Some((_, "a Wasm filter")) => none("it contains no Lua plugin, only a Wasm filter")
            .hint("Kong loads filters through `wasm_filters_path`, not through `plugins`"),
        Some((_, language)) => none(&format!(
            "it contains no Lua plugin; it seems to be a plugin for a plugin server, in {language}"
        ))
        .hint("kctl installs only Lua plugins; Kong runs others through `pluginserver_names`"),
        None => none("it contains neither a handler.lua nor a schema.lua of a plugin"),
    }
}

fn none(why: &str) -> Fault {
    refused(Code::NO_PLUGIN_FOUND, why)
}

fn native(path: &str) -> Fault {
    refused(
        Code::NATIVE_NOT_ALLOWED,
        format!("{} is a native library", shown(path)),
    )
}

pub(super) fn too_large(path: &str, size: u64) -> Fault {
    refused(
        Code::ARCHIVE_TOO_LARGE,
        format!("{} ({size} bytes) is too large for a release", shown(path)),
    )
}
