//! Names and lists the directories in which the agent keeps releases. There is one directory, a
//! slot, for each [`Placement`]: a release together with the method that installs it.
//!
//! | Slot below `lua_dir` | Content |
//! |---|---|
//! | `store/<plugin>/<sha256>` | The release's files, in `kong/plugins/<plugin>` |
//! | `luarocks/<plugin>/<sha256>` | A separate LuaRocks tree for the release |
//! | `luarocks/<plugin>/<sha256>.<hash of options>` | The sources for a shared tree, laid out as for `store` |
//! | `path/<plugin>/<sha256>.<hash of options>` | Only `release.json`, no plugin files |
//!
//! The file `release.json`, a [`SlotNote`], has the method's options and the release's extra
//! modules. A slot with neither has no such file.
//!
//! A slot is made in the staging directory and then renamed, together with its note. So an existing
//! slot is always complete.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use kctl_host::durable::read_json;
use kctl_protocol::digest::Digest;
use kctl_protocol::method::Method;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Placement;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

const NOTE_FILE: &str = "release.json";
/// Length of the hash over a method in a slot's name, in hexadecimal digits. It only has to
/// distinguish a few methods.
const OPTIONS_HASH_DIGITS: usize = 16;

/// The directory of Lua modules in a LuaRocks tree.
pub const TREE_LUA_DIR: &str = "share/lua/5.1";

/// The directory with the records of a LuaRocks tree.
pub const TREE_RECORDS_DIR: &str = "lib/luarocks";

/// The note in a slot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SlotNote {
    pub method: Method,
    /// With method `path`: the plugin's own directory, where it was found.
    #[serde(default)]
    pub found: Option<PathBuf>,
    /// Modules beside the plugin's own directory, relative to a Lua root.
    #[serde(default)]
    pub extras: Vec<String>,
}

impl SlotNote {
    pub fn read(slot: &Path) -> Option<Self> {
        read_json(&slot.join(NOTE_FILE))
    }

    /// Name and content of the note; `None` if the slot needs none.
    pub fn to_file(&self) -> Option<(&'static str, Vec<u8>)> {
        if has_no_options(&self.method) && self.extras.is_empty() {
            return None;
        }
        Some((NOTE_FILE, serde_json::to_vec(self).unwrap_or_default()))
    }
}

/// Lists the modules that the release in `slot` has beside the plugin's own directory. They are
/// part of its digest.
pub fn read_extras(slot: &Path) -> Vec<String> {
    SlotNote::read(slot)
        .map(|note| note.extras)
        .unwrap_or_default()
}

/// Whether the method has only default options. The path of its slot then identifies it.
fn has_no_options(method: &Method) -> bool {
    matches!(
        method,
        Method::Store
            | Method::Luarocks {
                tree: None,
                make: false
            }
    )
}

/// The path of the slot, relative to the Lua directory.
pub fn slot_path(plugin: &PluginName, placement: &Placement) -> PathBuf {
    let mut name = placement.digest.hex();
    if !has_no_options(&placement.method) {
        let text = serde_json::to_vec(&placement.method).unwrap_or_default();
        name.push('.');
        name.push_str(&hex::encode(Sha256::digest(text))[..OPTIONS_HASH_DIGITS]);
    }
    [placement.method.name(), plugin.as_str(), &name]
        .iter()
        .collect()
}

/// The directory of Lua modules, relative to the slot; empty for the slot itself.
pub fn modules_dir(method: &Method) -> &'static str {
    match method {
        Method::Luarocks { tree: None, .. } => TREE_LUA_DIR,
        _ => "",
    }
}

/// The plugin's own directory of a release with the method `store`.
pub(crate) fn stored_dir(lua_dir: &Path, plugin: &PluginName, digest: Digest) -> PathBuf {
    let placement = Placement {
        digest,
        method: Method::Store,
    };
    lua_dir
        .join(slot_path(plugin, &placement))
        .join("kong/plugins")
        .join(plugin.as_str())
}

/// All placements, according to the names and notes of slots. Does not check the files.
pub fn list_placements(lua_dir: &Path) -> BTreeMap<PluginName, BTreeSet<Placement>> {
    let mut placements: BTreeMap<PluginName, BTreeSet<Placement>> = BTreeMap::new();
    for method_name in Method::NAMES {
        let method_dir = lua_dir.join(method_name);
        for plugin_name in entry_names(&method_dir) {
            let Ok(plugin) = PluginName::parse(&plugin_name) else {
                continue;
            };
            let plugin_dir = method_dir.join(plugin.as_str());
            for slot_name in entry_names(&plugin_dir) {
                if let Some(placement) = read_placement(method_name, &plugin_dir, &slot_name) {
                    placements
                        .entry(plugin.clone())
                        .or_default()
                        .insert(placement);
                }
            }
        }
    }
    placements
}

/// The inverse of [`slot_path`]. `None` for a directory that is no slot.
fn read_placement(method_name: &str, plugin_dir: &Path, slot_name: &str) -> Option<Placement> {
    let digest = slot_name.split('.').next()?;
    let has_options_hash = slot_name.contains('.');
    let method = match method_name {
        "store" if !has_options_hash => Method::Store,
        "luarocks" if !has_options_hash => Method::Luarocks {
            tree: None,
            make: false,
        },
        _ => SlotNote::read(&plugin_dir.join(slot_name))?.method,
    };
    Some(Placement {
        digest: digest.parse().ok()?,
        method,
    })
}

fn entry_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kctl_protocol::digest::Digest;

    #[test]
    fn every_placement_has_its_own_slot_and_is_found_again() {
        let root = tempfile::tempdir().unwrap();
        let plugin = PluginName::parse("hello").unwrap();
        let digest = Digest::of(b"1");
        let tree = |tree: Option<&str>, make| Method::Luarocks {
            tree: tree.map(str::to_owned),
            make,
        };
        let methods = [
            Method::Store,
            tree(None, false),
            tree(None, true),
            tree(Some("/usr/local"), false),
            tree(Some("/opt/tree"), false),
            Method::Path { dir: None },
            Method::Path {
                dir: Some("/srv/lua".into()),
            },
        ];
        let placements: BTreeSet<_> = methods
            .into_iter()
            .map(|method| Placement { digest, method })
            .collect();
        let slots: BTreeSet<_> = placements.iter().map(|p| slot_path(&plugin, p)).collect();
        assert_eq!(slots.len(), placements.len());

        for placement in &placements {
            let dir = root.path().join(slot_path(&plugin, placement));
            fs::create_dir_all(&dir).unwrap();
            let note = SlotNote {
                method: placement.method.clone(),
                found: None,
                extras: Vec::new(),
            };
            if let Some((name, bytes)) = note.to_file() {
                fs::write(dir.join(name), bytes).unwrap();
            }
        }
        assert_eq!(
            list_placements(root.path()),
            BTreeMap::from([(plugin, placements)])
        );
    }
}
