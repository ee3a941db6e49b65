//! Separates the rocks that come with Kong from rocks added to its tree later.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use kctl_conf_editor::dialect::{Dialect, KongVersion};
use kctl_package::visit_strings;
use kctl_shared::spec::KongRocks;

use super::modules::{plugin_of, without_init};

const KONG: &str = "kong";

/// A rock's name and version.
type Rock = (String, String);

#[derive(Default)]
pub struct Manifest {
    /// The rock whose copy of each module is in use.
    pub owners: BTreeMap<String, String>,
    /// The installed versions of each rock.
    versions: BTreeMap<String, Vec<String>>,
    /// The names in the `dependencies` of each rock.
    dependencies: BTreeMap<Rock, Vec<String>>,
    /// The version that LuaRocks chose for a dependency of Kong.
    chosen: BTreeMap<String, String>,
}

impl Manifest {
    pub fn parse(text: &[u8]) -> Option<Self> {
        let mut manifest = Self::default();
        let read = visit_strings(text, |path, value| match *path {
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
                let rock = value.split('/').next().unwrap_or_default();
                manifest
                    .owners
                    .entry(without_init(module).into())
                    .or_insert_with(|| rock.into());
            }
            _ => {}
        });
        read.is_ok().then_some(manifest)
    }

    /// The installed rock that meets a dependency of Kong; `None` for what LuaJIT or OpenResty provide.
    fn dependency(&self, name: &str) -> Option<Rock> {
        let versions = self.versions.get(name)?;
        let version = self
            .chosen
            .get(name)
            .filter(|chosen| versions.contains(chosen));
        Some((name.to_owned(), version.or(versions.first())?.clone()))
    }

    /// The rocks of Kong and of its bundled plugins, with their transitive dependencies; `None` if this tree lacks that Kong.
    pub fn shipped(&self, dialect: &Dialect) -> Option<KongRocks> {
        let with = |version| {
            self.versions
                .get(KONG)?
                .iter()
                .find(|rock| KongVersion::parse(rock) == Ok(version))
        };
        let kong = with(dialect.version).or_else(|| with(dialect.version.core()))?;
        let of_plugins = self.owners.iter().filter(|(module, _)| {
            module.ends_with(".handler")
                && plugin_of(module).is_some_and(|plugin| dialect.has(plugin))
        });

        let mut rocks = KongRocks::new();
        let mut todo: Vec<Rock> = of_plugins
            .filter_map(|(_, rock)| self.dependency(rock))
            .collect();
        todo.push((KONG.to_owned(), kong.clone()));
        while let Some(rock) = todo.pop() {
            if let Entry::Vacant(entry) = rocks.entry(rock.0.clone()) {
                let names = self.dependencies.get(&rock).into_iter().flatten();
                todo.extend(names.filter_map(|name| self.dependency(name)));
                entry.insert(rock.1);
            }
        }
        Some(rocks)
    }
}
