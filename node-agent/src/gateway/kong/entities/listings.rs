//! Lists the entities of a Kong without a database only once for each configuration that it loads.
//!
//! One change is compared several times, and a complete listing costs Kong half as much as loading
//! its whole file.

use std::fs;
use std::time::Duration;

use kctl_conf_editor::dialect::KongVersion;
use kctl_kong_config::exchange::{KongSnapshot, RequiredData};
use kctl_shared::spec::{ConfigHome, Failure};

use crate::gateway::admin_api::AdminApi;
use crate::gateway::kong::Kong;
use crate::gateway::process::{ProcessId, ProcessTree};

/// The slowest that Kong loads a declarative file, on a busy machine.
const LOADED_BYTES_PER_SECOND: u64 = 10_000;

/// Identifies the entities that Kong lists.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct LoadedVersion {
    hash: String,
    /// New workers may have other schemas, and so show other defaults for the same text.
    workers: Vec<ProcessId>,
}

#[derive(Debug, Default)]
pub(crate) struct Listings(tokio::sync::Mutex<Option<Listing>>);

#[derive(Debug)]
struct Listing {
    version: LoadedVersion,
    needs: RequiredData,
    snapshot: KongSnapshot,
}

impl Kong {
    /// A client that has time for Kong to load the declarative file. Any request may reach the
    /// worker that is busy with that.
    pub(super) fn patient_api(&self) -> Result<AdminApi, Failure> {
        let file = self.declarative_file_path(&self.read_prepared()?);
        let bytes = file
            .and_then(|path| fs::metadata(path).ok())
            .map_or(0, |metadata| metadata.len());
        Ok(self.entities_api()?.with_extra_time(time_to_load(bytes)))
    }

    /// `None` if nothing tells whether Kong's entities have changed.
    pub(super) async fn read_loaded_version(
        &self,
        api: &AdminApi,
    ) -> Result<Option<LoadedVersion>, Failure> {
        let prepared = self.read_prepared()?;
        // Before 3.0, Kong does not store the hash and the entities in one transaction.
        if prepared.home() == ConfigHome::Database
            || prepared.dialect.version < KongVersion::new(3, 0, 0)
        {
            return Ok(None);
        }
        let Some(tree) = ProcessTree::of(self.prefix()).filter(ProcessTree::is_settled) else {
            return Ok(None);
        };
        let workers = tree.serving().collect();
        Ok(api
            .configuration_hash()
            .await?
            .map(|hash| LoadedVersion { hash, workers }))
    }

    /// Reuses the last listing if it still holds.
    pub(super) async fn read_snapshot(
        &self,
        needs: &RequiredData,
    ) -> Result<KongSnapshot, Failure> {
        let api = self.patient_api()?;
        let Some(version) = self.read_loaded_version(&api).await? else {
            return api.configuration(needs).await;
        };

        let mut last = self.entity_state.listings.0.lock().await;
        let snapshot = match last.take().filter(|listing| listing.version == version) {
            Some(mut listing) => {
                if listing.needs != *needs {
                    api.complete(&mut listing.snapshot, needs).await?;
                }
                listing.snapshot
            }
            None => api.configuration(needs).await?,
        };
        if self.read_loaded_version(&api).await?.as_ref() == Some(&version) {
            *last = Some(Listing {
                version,
                needs: needs.clone(),
                snapshot: snapshot.clone(),
            });
        }
        Ok(snapshot)
    }
}

pub(super) fn time_to_load(bytes: u64) -> Duration {
    Duration::from_secs(bytes / LOADED_BYTES_PER_SECOND)
}
