//! Finds extra modules, which are installed with a plugin although they are outside its directory: those in its rock or
//! rockspec, and those that its code requires from the same Lua root. Modules that a release cannot hold are left out
//! and reported.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::name::PluginName;

use super::super::lua::Scan;
use super::super::path;
use super::super::rockspec::Rockspec;
use super::super::tree::{Body, Node, Tree};
use super::super::{check, extras};
use super::search::Search;
use super::{Files, Listing, MARKS, marked_plugin};

/// A tree, and the plugin's own files, already taken out of it.
#[derive(Debug)]
pub(super) struct Source<'a> {
    pub tree: &'a Tree,
    pub plugin: &'a PluginName,
    pub list: &'a Listing,
    pub files: &'a Files,
    /// The path before `kong/plugins/NAME` in the tree, with its slash; `None` in other layouts.
    pub root: Option<&'a str>,
}

#[derive(Clone, Debug)]
pub(crate) struct ExtraModule {
    /// Below a Lua root.
    pub path: String,
    /// Its path in the tree.
    pub from: String,
    pub bytes: Vec<u8>,
}

/// Returns the modules that a release can hold, and the paths in the tree of all modules.
pub(super) fn find(
    source: &Source<'_>,
    search: &Search,
    spec: Option<&Rockspec>,
) -> (Vec<ExtraModule>, Vec<String>) {
    let mut candidates = source.given(search, spec);
    let required = source.required(&mut candidates);

    let all = candidates.values().map(|(from, _)| from.clone()).collect();
    // Modules that the code requires are checked like the plugin's own files, with an error if they are invalid.
    candidates.retain(|path, (_, bytes)| {
        extras::fits(source.plugin, path).is_ok()
            && (required.contains(path) || check::extra(path, bytes).is_ok())
    });
    let module = |(path, (from, bytes)): (String, (String, &[u8]))| ExtraModule {
        path,
        from,
        bytes: bytes.to_vec(),
    };
    (candidates.into_iter().map(module).collect(), all)
}

/// Path below a Lua root -> (path in the tree, content).
type Candidates<'t> = BTreeMap<String, (String, &'t [u8])>;

impl<'t> Source<'t> {
    /// The content of a file of the tree, or of a file of the plugin, which was taken out of the tree.
    fn content(&self, path: &str) -> Option<&'t [u8]> {
        match self.tree.nodes.get(path) {
            Some(Node::File(Body::Kept(bytes))) => Some(bytes),
            _ => {
                let at = self.list.iter().position(|(_, from)| from == path)?;
                self.files.get(at).map(|(_, bytes)| bytes.as_slice())
            }
        }
    }

    /// The modules in the rock or rockspec, without the plugin's own and those of other plugins.
    fn given(&self, search: &Search, spec: Option<&Rockspec>) -> Candidates<'t> {
        let mut found = Candidates::new();
        if self.tree.is_built_rock() {
            let lua = self.tree.nodes.keys().filter(|p| p.ends_with(".lua"));
            for (module, path) in lua.filter_map(|p| Some((p.strip_prefix("lua/")?, p))) {
                if let Some(bytes) = self.content(path) {
                    found.insert(module.to_owned(), (path.clone(), bytes));
                }
            }
        } else if let Some(spec) = spec {
            let bases = search.bases(self.tree, spec);
            for (module, file) in spec.placed() {
                let places = bases.iter().filter_map(|b| spec.place(b, file));
                if let Some(there) = places
                    .into_iter()
                    .find_map(|p| self.content(&p).map(|b| (p, b)))
                {
                    found.insert(module, there);
                }
            }
        }
        let mut others: BTreeSet<String> = found
            .keys()
            .filter_map(|m| marked_plugin(m))
            .map(str::to_owned)
            .collect();
        others.insert(self.plugin.to_string());
        found.retain(|module, _| {
            path::in_root(module).is_none_or(|place| !others.contains(place.name))
        });
        found
    }

    /// The modules among `candidates` that the code requires; adds those that lie in the plugin's Lua root.
    fn required(&self, candidates: &mut Candidates<'t>) -> BTreeSet<String> {
        let mut required = BTreeSet::new();
        let mut todo: Vec<&[u8]> = self
            .files
            .iter()
            .filter(|(p, _)| p.ends_with(".lua"))
            .map(|(_, b)| b.as_slice())
            .collect();
        while let Some(source) = todo.pop() {
            for module in Scan::of(source).modules() {
                let path = module.replace('.', "/");
                for file in [format!("{path}.lua"), format!("{path}/init.lua")] {
                    if !candidates.contains_key(&file) {
                        let Some(there) = self.in_root(&file) else {
                            continue;
                        };
                        candidates.insert(file.clone(), there);
                    }
                    if let (true, Some((_, bytes))) =
                        (required.insert(file.clone()), candidates.get(&file))
                    {
                        todo.push(bytes);
                    }
                    break;
                }
            }
        }
        required
    }

    fn in_root(&self, file: &str) -> Option<(String, &'t [u8])> {
        let root = self.root?;
        // Another plugin's modules are installed with that plugin.
        let place = path::in_root(file);
        let marked = |name: &str| {
            MARKS.iter().any(|mark| {
                self.tree
                    .nodes
                    .contains_key(&format!("{root}kong/plugins/{name}/{mark}"))
            })
        };
        if place.is_some_and(|c| c.name == self.plugin.as_str() || marked(c.name)) {
            return None;
        }
        let from = format!("{root}{file}");
        let plain = path::clean(file.as_bytes()).is_ok_and(|p| p == file);
        let bytes = self
            .content(&from)
            .filter(|_| plain && !path::hidden(file) && !path::is_ignored_module(file))?;
        Some((from, bytes))
    }
}
