//! Separates the LuaRocks packages that come with Kong from rocks added to its tree later.
//!
//! It reads the tree's LuaRocks manifest, and follows the dependencies of the rock `kong`.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use kctl_conf_editor::dialect::{Dialect, KongVersion};
use kctl_package::lua::visit_strings;
use kctl_protocol::spec::KongRocks;

use super::modules::{plugin_of, without_init};

const KONG: &str = "kong";

/// A rock's name and version.
type Rock = (String, String);

#[derive(Default)]
pub struct TreeManifest {
    /// The rock whose copy of each module is in use.
    pub owners: BTreeMap<String, String>,
    /// The installed versions of each rock.
    versions: BTreeMap<String, Vec<String>>,
    /// The names in the `dependencies` of each rock.
    dependencies: BTreeMap<Rock, Vec<String>>,
    /// The version that LuaRocks chose for a dependency of Kong.
    chosen: BTreeMap<String, String>,
}

impl TreeManifest {
    /// Reads three tables of a manifest, which is a Lua file:
    ///
    /// ```text
    /// repository = { kong = { ["3.9.1-0"] = {
    ///   { arch = "installed", dependencies = { penlight = "1.14.0-2" } }
    /// } } }
    /// dependencies = { kong = { ["3.9.1-0"] = { { name = "penlight" } } } }
    /// modules = { ["pl.path"] = { "penlight/1.14.0-2" } }
    /// ```
    pub fn parse(text: &[u8]) -> Option<Self> {
        let mut manifest = Self::default();
        // `path` has the keys that lead to each string of the Lua table; "" stands for an item of a
        // list.
        let result = visit_strings(text, |path, value| match *path {
            // Every installed version has one `arch`, so this meets each version once.
            ["repository", name, version, "", "arch"] => {
                manifest
                    .versions
                    .entry(name.into())
                    .or_default()
                    .push(version.into());
            }
            ["repository", KONG, _, "", "dependencies", name] => {
                manifest.chosen.insert(name.into(), value.into());
            }
            ["dependencies", name, version, "", "name"] => {
                manifest
                    .dependencies
                    .entry((name.into(), version.into()))
                    .or_default()
                    .push(value.into());
            }
            ["modules", module, ""] => {
                // The items are `ROCK/VERSION`, and the first one is in use.
                let rock = value.split('/').next().unwrap_or_default();
                manifest
                    .owners
                    .entry(without_init(module).into())
                    .or_insert_with(|| rock.into());
            }
            _ => {}
        });
        result.is_ok().then_some(manifest)
    }

    /// The installed rock of this name, in the version that Kong uses. `None` for a dependency that
    /// is no rock, because LuaJIT or OpenResty provides it.
    fn find_installed(&self, name: &str) -> Option<Rock> {
        let versions = self.versions.get(name)?;
        let version = match self.chosen.get(name) {
            Some(chosen) if versions.contains(chosen) => chosen,
            // `chosen` covers only Kong's direct dependencies. Other rocks get their first version.
            _ => versions.first()?,
        };
        Some((name.to_owned(), version.clone()))
    }

    /// The version of the rock, such as `3.9.1-0`, that has this version of Kong.
    fn find_kong_rock(&self, version: KongVersion) -> Option<&String> {
        let mut installed = self.versions.get(KONG)?.iter();
        installed.find(|rock| KongVersion::parse(rock) == Ok(version))
    }

    /// The rocks of Kong and of its bundled plugins, with their transitive dependencies; `None` if
    /// this tree lacks that Kong.
    pub fn shipped(&self, dialect: &Dialect) -> Option<KongRocks> {
        // Kong Enterprise may name its rock after the open-source version that it builds on.
        let kong = self
            .find_kong_rock(dialect.version)
            .or_else(|| self.find_kong_rock(dialect.version.core()))?;
        let bundled_handlers = self.owners.iter().filter(|(module, _)| {
            module.ends_with(".handler")
                && plugin_of(module).is_some_and(|plugin| dialect.bundles(plugin))
        });

        let mut top_level: Vec<Rock> = bundled_handlers
            .filter_map(|(_, rock)| self.find_installed(rock))
            .collect();
        top_level.push((KONG.to_owned(), kong.clone()));
        Some(self.collect_with_dependencies(top_level))
    }

    /// The rocks in `to_visit`, and all that they depend on.
    fn collect_with_dependencies(&self, mut to_visit: Vec<Rock>) -> KongRocks {
        let mut rocks = KongRocks::new();
        while let Some(rock) = to_visit.pop() {
            let (name, version) = &rock;
            if let Entry::Vacant(entry) = rocks.entry(name.clone()) {
                entry.insert(version.clone());
                let names = self.dependencies.get(&rock).into_iter().flatten();
                to_visit.extend(names.filter_map(|name| self.find_installed(name)));
            }
        }
        rocks
    }
}
