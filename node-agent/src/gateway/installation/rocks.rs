//! Separates the rocks that come with Kong from rocks added to its tree later.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use kctl_package::visit_strings;
use kctl_shared::spec::KongRocks;

use crate::gateway::dialect::KongVersion;

const KONG: &str = "kong";

/// A rock's name and version.
type Rock = (String, String);

#[derive(Default)]
struct Manifest {
    /// The installed versions of each rock.
    versions: BTreeMap<String, Vec<String>>,
    /// The names in the `dependencies` of each rock.
    dependencies: BTreeMap<Rock, Vec<String>>,
    /// The version that LuaRocks chose for a dependency of Kong.
    chosen: BTreeMap<String, String>,
}

impl Manifest {
    fn parse(text: &[u8]) -> Option<Self> {
        let mut manifest = Self::default();
        let read = visit_strings(text, |path, value| match *path {
            ["repository", name, version, "", "arch"] => {
                manifest.versions.entry(name.into()).or_default().push(version.into());
            }
            ["repository", KONG, _, "", "dependencies", name] => {
                manifest.chosen.insert(name.into(), value.into());
            }
            ["dependencies", name, version, "", "name"] => {
                manifest.dependencies.entry((name.into(), version.into())).or_default().push(value.into());
            }
            _ => {}
        });
        read.is_ok().then_some(manifest)
    }

    /// The installed rock that meets a dependency of Kong; `None` for what LuaJIT or OpenResty provide.
    fn dependency(&self, name: &str) -> Option<Rock> {
        let versions = self.versions.get(name)?;
        let version = self.chosen.get(name).filter(|chosen| versions.contains(chosen));
        Some((name.to_owned(), version.or(versions.first())?.clone()))
    }
}

/// The rock `kong` and its transitive dependencies; `None` if the tree of this manifest lacks that version of Kong.
pub fn shipped(manifest: &[u8], version: KongVersion) -> Option<KongRocks> {
    let manifest = Manifest::parse(manifest)?;
    let kong = manifest.versions.get(KONG)?.iter().find(|rock| KongVersion::parse(rock) == Ok(version))?;

    let mut rocks = KongRocks::new();
    let mut todo = vec![(KONG.to_owned(), kong.clone())];
    while let Some(rock) = todo.pop() {
        if let Entry::Vacant(entry) = rocks.entry(rock.0.clone()) {
            let names = manifest.dependencies.get(&rock).into_iter().flatten();
            todo.extend(names.filter_map(|name| manifest.dependency(name)));
            entry.insert(rock.1);
        }
    }
    Some(rocks)
}
