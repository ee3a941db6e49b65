//! Finds extra modules, which are installed with a plugin although they are outside its directory:
//! those in its rock or rockspec, and those that its code requires from the same Lua root. Modules
//! that a release cannot hold are left out and reported.
//!
//! A Lua root is a directory on Lua's search path, here the one that contains `kong/plugins`.
//! Each module has two paths: the one below that root (`resty/jwt.lua`), and its `tree_path` in the
//! sources (`lib/resty/jwt.lua`).

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;

use super::search::{Search, join};
use crate::lua::Scan;
use crate::path;
use crate::path::{ENTRY_POINTS, plugin_of_entry_point};
use crate::rockspec::Rockspec;
use crate::tree::{Body, Files, Node, Tree, list_built_rock};
use crate::{check, extras};

/// The sources to search. `tree` is the user's directory or archive in memory, without the plugin's
/// own files, which were taken out of it.
#[derive(Debug)]
pub(super) struct Source<'a> {
    pub tree: &'a Tree,
    pub plugin: &'a PluginName,
    /// The plugin's own files by their tree paths. A rockspec may list one as an extra module too.
    pub own_files_by_tree_path: BTreeMap<&'a str, &'a [u8]>,
    /// The same files by their installed paths.
    pub own_files: &'a Files,
    /// The path before `kong/plugins/NAME` in the tree, with its slash; `None` if the plugin is not
    /// in such a folder.
    pub lua_root: Option<&'a str>,
    /// The directory around the plugin's folder. It stands for `kong/plugins`, whatever its name.
    pub plugins_dir: &'a str,
}

#[derive(Clone, Debug)]
pub(crate) struct ExtraModule {
    /// Below a Lua root.
    pub path: String,
    /// Its path in the tree.
    pub tree_path: String,
    pub bytes: Vec<u8>,
}

pub(super) struct FoundModules {
    /// The modules to pack with the plugin.
    pub packable: Vec<ExtraModule>,
    /// Also has the modules that a release cannot hold, so that the caller can report them.
    pub all_tree_paths: Vec<String>,
}

/// Finds the modules that the rock or rockspec lists, and those that the plugin's code requires.
pub(super) fn find(
    source: &Source<'_>,
    search: &Search,
    spec: Option<&Rockspec>,
) -> Result<FoundModules, Fault> {
    let mut candidates = source.find_listed(search, spec);
    // A rockspec may list one file as many modules, so limit the copies before they are made.
    check::check_copies(
        candidates
            .values()
            .map(|file| (file.tree_path.as_str(), file.bytes)),
    )?;
    let required = source.add_required_modules(&mut candidates);

    let mut packable = Vec::new();
    let mut all_tree_paths = Vec::new();
    for (path, file) in candidates {
        all_tree_paths.push(file.tree_path.clone());
        // No release can have a module at such a path, so it is only reported.
        if extras::check_module_path(source.plugin, &path).is_err() {
            continue;
        }
        // An invalid file, such as bytecode, is left out too. But if the code requires it, it
        // stays, so that packing fails with its error.
        if required.contains(&path) || check::check_installed_file(&path, file.bytes).is_ok() {
            packable.push(ExtraModule {
                path,
                tree_path: file.tree_path,
                bytes: file.bytes.to_vec(),
            });
        }
    }
    Ok(FoundModules {
        packable,
        all_tree_paths,
    })
}

struct TreeFile<'t> {
    tree_path: String,
    bytes: &'t [u8],
}

/// The modules found so far, by their path below a Lua root.
type Candidates<'t> = BTreeMap<String, TreeFile<'t>>;

impl<'t> Source<'t> {
    fn file(&self, tree_path: String) -> Option<TreeFile<'t>> {
        let bytes = match self.tree.nodes.get(&tree_path) {
            Some(Node::File(Body::Kept(bytes))) => bytes.as_slice(),
            _ => *self.own_files_by_tree_path.get(tree_path.as_str())?,
        };
        Some(TreeFile { tree_path, bytes })
    }

    /// The modules in the rock or rockspec, without the plugin's own and those of other plugins.
    fn find_listed(&self, search: &Search, spec: Option<&Rockspec>) -> Candidates<'t> {
        let modules = if self.tree.is_built_rock() {
            self.find_in_built_rock()
        } else if let Some(spec) = spec {
            self.find_in_rockspec(search, spec)
        } else {
            Candidates::new()
        };
        self.without_plugin_files(modules)
    }

    fn find_in_built_rock(&self) -> Candidates<'t> {
        let mut modules = Candidates::new();
        for (module, tree_path) in list_built_rock(self.tree) {
            let is_module = path::module_stem(&module).is_some();
            if is_module && let Some(file) = self.file(tree_path) {
                modules.insert(module, file);
            }
        }
        modules
    }

    fn find_in_rockspec(&self, search: &Search, spec: &Rockspec) -> Candidates<'t> {
        // The rockspec's paths may be relative to any of these directories.
        let bases = search.base_dirs(self.tree, spec);
        let libraries = spec
            .libraries
            .iter()
            .map(|(path, file)| (path.clone(), file.as_str()));

        let mut modules = Candidates::new();
        for (module, source) in spec.installed_modules().chain(libraries) {
            if let Some(file) = bases
                .iter()
                .find_map(|base| self.file(spec.resolve_path(base, source)?))
            {
                modules.insert(module, file);
            }
        }
        modules
    }

    /// Drops the files of all plugins. A `kong/plugins/NAME` without a handler or schema is no
    /// plugin, but a folder of shared modules.
    fn without_plugin_files(&self, mut modules: Candidates<'t>) -> Candidates<'t> {
        let mut plugin_names: BTreeSet<String> = modules
            .keys()
            .filter_map(|module| plugin_of_entry_point(module))
            .map(str::to_owned)
            .collect();
        plugin_names.insert(self.plugin.to_string());
        modules.retain(|module, _| match path::split_at_lua_root(module) {
            Some(place) => !plugin_names.contains(place.name),
            None => true,
        });
        modules
    }

    /// Follows `require` calls transitively, and adds the modules that they load to `candidates`.
    /// Returns the paths of all required modules.
    fn add_required_modules(&self, candidates: &mut Candidates<'t>) -> BTreeSet<String> {
        let mut required = BTreeSet::new();
        let mut unscanned: Vec<&[u8]> = self
            .own_files
            .iter()
            .filter(|(path, _)| path.ends_with(".lua"))
            .map(|(_, bytes)| bytes.as_slice())
            .collect();
        while let Some(source) = unscanned.pop() {
            for module in Scan::of_requires(source).modules() {
                let Some(path) = self.find_or_add_module(module, candidates) else {
                    continue;
                };
                let is_new = required.insert(path.clone());
                if is_new && path.ends_with(".lua") {
                    unscanned.push(candidates[&path].bytes);
                }
            }
        }
        required
    }

    /// The path that Lua would load for `module`. If that file is in the plugin's Lua root, but not
    /// yet among the `candidates`, this adds it.
    fn find_or_add_module(&self, module: &str, candidates: &mut Candidates<'t>) -> Option<String> {
        for path in path::module_files(module) {
            if candidates.contains_key(&path) {
                return Some(path);
            }
            if let Some(file) = self.find_in_lua_root(&path) {
                candidates.insert(path.clone(), file);
                return Some(path);
            }
        }
        None
    }

    /// Finds a required file beside `kong/plugins`, unless it is hidden, a test or a plugin's.
    fn find_in_lua_root(&self, file: &str) -> Option<TreeFile<'t>> {
        // A plugin's modules are installed with that plugin.
        if path::split_at_lua_root(file).is_some_and(|place| self.is_plugin(place.name)) {
            return None;
        }
        let is_normalized = path::normalize(file.as_bytes()).is_ok_and(|path| path == file);
        if !is_normalized || path::is_hidden(file) || path::is_ignored_module(file) {
            return None;
        }
        match file.strip_prefix("kong/plugins/") {
            Some(rest) => self.file(join(self.plugins_dir, rest)),
            None => self.file(format!("{}{file}", self.lua_root?)),
        }
    }

    /// Whether `kong/plugins/NAME` is a plugin, and not just a folder of shared modules.
    fn is_plugin(&self, name: &str) -> bool {
        name == self.plugin.as_str()
            || ENTRY_POINTS.iter().any(|file| {
                self.tree
                    .nodes
                    .contains_key(&join(self.plugins_dir, &format!("{name}/{file}")))
            })
    }
}
