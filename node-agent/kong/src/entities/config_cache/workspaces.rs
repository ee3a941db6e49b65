//! Reads entities of any kind from a data plane's cache, such as the routes for a rehearsal.

use std::collections::BTreeMap;
use std::path::Path;

use kctl_router::entities::{EntityKind, EntityStore};

use super::{DATABASE, key_prefixes, locate_data_plane_lmdb, lua_value, read_consistently};
use crate::conf::kong_env::KongEnv;

/// Limits the memory for consumers, and for each kind of their data. There may be millions.
const MAX_CONSUMER_ROWS: usize = 50_000;

/// The entities of these kinds, by workspace. `None` if the cache shows no entity at all, because
/// it may then be encrypted or in an unknown format.
///
/// [`EntityKind::PartialLinks`] must come last in `kinds`: it goes to the workspaces found so far.
pub fn read_workspaces(
    prefix: &Path,
    prepared: &KongEnv,
    kinds: &[EntityKind],
) -> Option<Vec<EntityStore>> {
    let (_, workspaces) =
        read_consistently(&locate_data_plane_lmdb(prefix, prepared)?, |snapshot| {
            let mut workspaces = BTreeMap::new();
            for &kind in kinds {
                for key_prefix in key_prefixes(kind.table()) {
                    snapshot.for_each_value(DATABASE, &key_prefix, &mut |value| {
                        add_row(&mut workspaces, kind, value)
                    })?;
                }
            }
            Some(workspaces)
        })?;
    (!workspaces.is_empty()).then(|| workspaces.into_values().collect())
}

fn add_row(workspaces: &mut BTreeMap<String, EntityStore>, kind: EntityKind, value: &[u8]) {
    let is_limited =
        kind.is_credential() || matches!(kind, EntityKind::Consumers | EntityKind::Acls);
    let counts = workspaces.values().map(|store| store.count(kind));
    if is_limited && counts.sum::<usize>() >= MAX_CONSUMER_ROWS {
        return;
    }
    // Kong keeps its indexes under similar keys.
    let Some(row) = lua_value::decode(value).filter(|row| row["id"].is_string()) else {
        return;
    };
    if kind == EntityKind::PartialLinks {
        // This row links a plugin to a partial of Kong Enterprise, and may name no workspace. So
        // every workspace gets it; it affects only the one that has its plugin's id.
        for store in workspaces.values_mut() {
            store.insert(kind, row.clone());
        }
    } else {
        workspaces
            .entry(row["ws_id"].to_string())
            .or_default()
            .insert(kind, row);
    }
}
