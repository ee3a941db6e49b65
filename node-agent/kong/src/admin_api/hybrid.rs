//! Reads the state of a hybrid cluster from the Admin API of its Kong control plane: the list of
//! its data planes, and a digest of the plugin entities that it sends them.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use kctl_protocol::spec::Failure;
use reqwest::{Method, StatusCode};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::{AdminApi, to_printable_line};

/// A data plane is connected if it reported within this time. It reports its configuration every 30
/// seconds, and at once after a change.
const MAX_SILENCE: Duration = Duration::from_mins(1);

/// A Kong that gets its configuration from a control plane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataPlane {
    pub id: String,
    /// Host name and address.
    pub name: String,
    /// Hash of the configuration that it ran when it last reported.
    pub config_hash: String,
    /// The time since then.
    pub silent_for: Duration,
    /// Kong's `sync_status`, if this data plane cannot run the configuration. The control plane
    /// then sends it nothing.
    pub incompatible: Option<String>,
}

impl DataPlane {
    pub fn is_connected(&self) -> bool {
        self.silent_for <= MAX_SILENCE
    }
}

impl AdminApi {
    /// All data planes that reported to the control plane in the last weeks; empty when this Kong
    /// keeps no such list.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn data_planes(&self) -> Result<Vec<DataPlane>, Failure> {
        const PATH: &str = "/clustering/data-planes";
        let (status, _) = self.request(Method::GET, &format!("{PATH}?size=1")).await?;
        // A Kong without this endpoint answers 404, and one that is no control plane 400.
        if matches!(status, StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST) {
            return Ok(Vec::new());
        }

        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut planes = Vec::new();
        self.for_each_row(PATH, |id, row| planes.push(parse_data_plane(id, row, now)))
            .await?;
        Ok(planes)
    }

    /// A digest of the plugin entities that data planes get: not the disabled ones, nor those of a
    /// disabled service. It depends only on their content, as the hash of a data plane does.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn exported_digest(&self) -> Result<String, Failure> {
        let mut excluded_ids = BTreeSet::<String>::new();
        let mut hashes = BTreeSet::<[u8; 32]>::new();
        for workspace in self.open_workspaces().await? {
            // In this order, a service or route is excluded before the entities that refer to it.
            for kind in ["services", "routes", "plugins"] {
                // A route is excluded only with its service, so this scan would find nothing.
                if kind == "routes" && excluded_ids.is_empty() {
                    continue;
                }
                workspace
                    .for_each_row(kind, |id, row| {
                        if is_excluded(row, &excluded_ids) {
                            excluded_ids.insert(id.to_owned());
                        } else if kind == "plugins" {
                            hashes.insert(hash_row(row));
                        }
                    })
                    .await?;
            }
        }

        let hasher = hashes.iter().fold(Sha256::new(), Sha256::chain_update);
        Ok(hex::encode(hasher.finalize()))
    }
}

/// `now` is the time since the Unix epoch.
fn parse_data_plane(id: &str, row: &Value, now: Duration) -> DataPlane {
    let text = |key: &str| to_printable_line(row[key].as_str().unwrap_or_default());
    let last_seen = Duration::from_secs(row["last_seen"].as_u64().unwrap_or_default());
    let status = text("sync_status");
    DataPlane {
        id: id.to_owned(),
        name: format!("{} ({})", text("hostname"), text("ip")),
        config_hash: text("config_hash"),
        silent_for: now.saturating_sub(last_seen),
        incompatible: status.ends_with("_incompatible").then_some(status),
    }
}

/// Whether data planes do not get this entity: it is disabled, or its service or route is excluded.
fn is_excluded(row: &Value, excluded_ids: &BTreeSet<String>) -> bool {
    let mut parents = ["service", "route"]
        .into_iter()
        .filter_map(|kind| row[kind]["id"].as_str());
    row["enabled"] == false || parents.any(|parent| excluded_ids.contains(parent))
}

/// Hashes an entity, whatever the order of its keys.
fn hash_row(row: &Value) -> [u8; 32] {
    let mut row = row.clone();
    row.sort_all_objects();
    Sha256::digest(row.to_string()).into()
}
