//! Reads the plugin entities in a data plane's cache of its configuration. A data plane has no API
//! that tells them.
//!
//! Kong 3 keeps the cache in LMDB, with values in LuaJIT's serialization. Neither is a promised
//! interface, and Kong Enterprise can encrypt the file. So an entity that is found here is certain,
//! but finding none proves nothing.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod lmdb;
mod lua_value;
mod workspaces;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kctl_kong_config::scope::ScopeKind;
use kctl_kong_config::unknown_fields::is_unknown;
use kctl_protocol::spec::{Entity, KongRole};
use parking_lot::Mutex;
use serde_json::Value;

use crate::admin_api;
use crate::conf::kong_env::KongEnv;
pub use lmdb::CacheVersion;
use lmdb::Snapshot;
pub use workspaces::read_workspaces;

/// The database within the LMDB file that holds Kong's entities.
const DATABASE: &str = "_default";
/// The fields of a plugin entity that kctl needs, besides its service, route and so on.
const FIELDS: [&str; 5] = ["id", "name", "config", "protocols", "enabled"];
/// Kong may write a new configuration while the former one is read.
const TRIES: usize = 3;
/// The cache of Kong 2.
const LEGACY_FILE: &str = "config.cache.json.gz";

/// Remembers the plugins' names until Kong writes another [`CacheVersion`] of its file.
#[derive(Debug, Default)]
pub struct ConfigCache {
    names: Mutex<Option<(CacheVersion, BTreeSet<String>)>>,
}

impl ConfigCache {
    /// The plugins that have entities; empty if the node is no data plane.
    pub fn names(&self, prefix: &Path, prepared: &KongEnv) -> BTreeSet<String> {
        let Some(path) = locate_data_plane_lmdb(prefix, prepared) else {
            return BTreeSet::new();
        };
        let version = Snapshot::open(&path).map(|snapshot| snapshot.version);

        let mut cache = self.names.lock();
        let cached_version = cache.as_ref().map(|(version, _)| *version);
        if cached_version != version {
            *cache = read_plugin_names(&path);
        }
        let (_, names) = cache.clone().unwrap_or_default();
        names
    }
}

fn read_plugin_names(path: &Path) -> Option<(CacheVersion, BTreeSet<String>)> {
    let (version, rows) = read_rows(path)?;
    let names = rows.values().filter_map(|row| row["name"].as_str());
    Some((version, names.map(str::to_owned).collect()))
}

/// The entities of `plugin`; empty if the node is no data plane.
pub fn entities(prefix: &Path, prepared: &KongEnv, plugin: &str) -> Vec<Entity> {
    let (_, rows) = locate_data_plane_lmdb(prefix, prepared)
        .and_then(|path| read_rows(&path))
        .unwrap_or_default();
    let no_workspace = "";
    let plugin_rows = rows.iter().filter(|(_, row)| row["name"] == plugin);
    plugin_rows
        .map(|(id, row)| admin_api::entity_from_row(id, row, no_workspace))
        .collect()
}

/// All plugin entities of a Kong without a database, by id, as they are stored. The Admin API hides
/// the values that the running release has no field for. `None` if the cache is not readable.
pub fn read_stored(prefix: &Path, prepared: &KongEnv) -> Option<BTreeMap<String, Value>> {
    let path = locate_lmdb(prefix, prepared)?;
    // Every configuration has a workspace, so a cache that shows none is encrypted.
    let (_, workspaces) = read_table(&path, "workspaces")?;
    let (_, rows) = read_rows(&path)?;
    (!workspaces.is_empty()).then_some(rows)
}

/// `None` if the node is no data plane, or has no readable cache.
pub fn read_version(prefix: &Path, prepared: &KongEnv) -> Option<CacheVersion> {
    Some(Snapshot::open(&locate_data_plane_lmdb(prefix, prepared)?)?.version)
}

/// When a Kong without a database last stored a configuration. This works for an encrypted cache
/// too.
pub fn read_write_time(prefix: &Path, prepared: &KongEnv) -> Option<SystemTime> {
    let path = locate_lmdb(prefix, prepared).unwrap_or_else(|| prefix.join(LEGACY_FILE));
    path.metadata().ok()?.modified().ok()
}

fn locate_data_plane_lmdb(prefix: &Path, prepared: &KongEnv) -> Option<PathBuf> {
    if prepared.role() != KongRole::DataPlane {
        return None;
    }
    locate_lmdb(prefix, prepared)
}

fn locate_lmdb(prefix: &Path, prepared: &KongEnv) -> Option<PathBuf> {
    let directory = prepared.get("lmdb_environment_path")?;
    Some(prefix.join(directory).join("data.mdb"))
}

/// All plugin entities, by id.
fn read_rows(path: &Path) -> Option<(CacheVersion, BTreeMap<String, Value>)> {
    read_table(path, "plugins")
}

fn read_table(path: &Path, table: &str) -> Option<(CacheVersion, BTreeMap<String, Value>)> {
    read_consistently(path, |snapshot| {
        let mut rows = BTreeMap::new();
        for prefix in key_prefixes(table) {
            snapshot.for_each_value(DATABASE, &prefix, &mut |value| {
                rows.extend(decode_row(value))
            })?;
        }
        Some(rows)
    })
}

/// How the keys of a table's entities begin: up to Kong 3.8, in 3.9, and later.
fn key_prefixes(table: &str) -> [String; 3] {
    [
        format!("{table}:"),
        format!("{table}|"),
        format!("I|{table}|"),
    ]
}

/// Repeats `read` if Kong writes meanwhile, because the result may then be inconsistent.
fn read_consistently<T>(
    path: &Path,
    read: impl Fn(&Snapshot) -> Option<T>,
) -> Option<(CacheVersion, T)> {
    (0..TRIES).find_map(|_| {
        let snapshot = Snapshot::open(path)?;
        let result = read(&snapshot)?;
        let is_unchanged = Snapshot::open(path)?.version == snapshot.version;
        is_unchanged.then_some((snapshot.version, result))
    })
}

/// Decodes an entity, and returns it with its id; `None` for the indexes that Kong keeps under
/// similar keys.
fn decode_row(value: &[u8]) -> Option<(String, Value)> {
    let Value::Object(mut row) = lua_value::decode(value)? else {
        return None;
    };
    let scopes = ScopeKind::ALL.map(ScopeKind::as_str);
    // Fields that kctl does not know stay too, because they may change what the plugin does.
    row.retain(|field, _| {
        FIELDS.contains(&field.as_str()) || scopes.contains(&field.as_str()) || is_unknown(field)
    });
    Some((row.get("id")?.as_str()?.to_owned(), row.into()))
}

#[cfg(test)]
mod tests;
