//! Lists the entities of a Kong without a database only once for each configuration that it loads.
//!
//! One change is compared several times, and a complete listing costs Kong half as much as loading
//! its whole file.
//!
//! A [`LoadedVersion`] identifies a loaded configuration. An answer is kept only if the version was
//! the same before and after the request. The *root* is Kong's answer to `GET /`, whose field
//! `enabled` names the plugins that have entities.

pub(super) mod slow_root;

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use kctl_conf_editor::dialect::KongVersion;
use kctl_kong::admin_api::{AdminApi, Root};
use kctl_kong::process::ProcessTree;
use kctl_kong_config::declarative::Edit;
use kctl_kong_config::exchange::{KongSnapshot, RequiredData};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{ConfigHome, Failure};
use tokio::time::Instant;

use self::slow_root::Answer;
use super::file_drift::hash_like_kong;
use super::state::{Listing, LoadedVersion};
use crate::Kong;

/// The slowest that Kong loads a declarative file, on a busy machine.
const LOADED_BYTES_PER_SECOND: u64 = 10_000;

impl Kong {
    /// A client that has time for Kong to load the declarative file. Any request may reach the
    /// worker that is busy with that.
    pub(super) fn api_with_load_timeout(&self) -> Result<AdminApi, Failure> {
        let file = self.declarative_file_path(&*self.node.read_prepared_cached()?);
        let bytes = file
            .and_then(|path| fs::metadata(path).ok())
            .map_or(0, |metadata| metadata.len());
        Ok(self
            .node
            .entities_api()?
            .with_extra_time(time_to_load(bytes)))
    }

    /// What Kong has loaded now; `None` if nothing tells whether Kong's entities have changed.
    pub(super) async fn read_loaded_version(
        &self,
        api: &AdminApi,
    ) -> Result<Option<LoadedVersion>, Failure> {
        let prepared = self.node.read_prepared_cached()?;
        // Before 3.0, Kong does not store the hash and the entities in one transaction.
        if prepared.home() == ConfigHome::Database
            || prepared.dialect.version < KongVersion::new(3, 0, 0)
        {
            return Ok(None);
        }
        // The version includes the workers, so there is none while Kong is replacing them.
        let Some(tree) = ProcessTree::of(self.node.prefix()).filter(ProcessTree::is_settled) else {
            return Ok(None);
        };
        let workers = tree.serving().collect();
        Ok(api
            .configuration_hash()
            .await?
            .map(|hash| LoadedVersion { hash, workers }))
    }

    /// Reuses the last answer to `GET /` if it still holds. Kong reads all plugin entities for it.
    pub(crate) async fn read_root(&self, api: &AdminApi) -> Result<Root, Failure> {
        let version = match self.read_loaded_version(api).await {
            Ok(Some(version)) => version,
            // `GET /` would only wait for the same silent API again.
            Err(failure) if failure.code == Code::ADMIN_API_UNREACHABLE => return Err(failure),
            Ok(None) => return self.read_unversioned_root(api).await,
            // The version only serves the cache, so ask Kong and cache nothing.
            Err(_) => return api.root().await,
        };

        if let Some((last_version, root)) = &*self.entities.last_root()
            && *last_version == version
        {
            return Ok(root.clone());
        }
        let root = api.root().await?;
        if self.read_loaded_version(api).await?.as_ref() == Some(&version) {
            *self.entities.last_root() = Some((version, root.clone()));
        }
        Ok(root)
    }

    /// See [`slow_root`].
    async fn read_unversioned_root(&self, api: &AdminApi) -> Result<Root, Failure> {
        let Some(tree) = ProcessTree::of(self.node.prefix()).filter(ProcessTree::is_settled) else {
            return api.root().await;
        };
        let workers = Vec::from_iter(tree.serving());
        let asked_at = Instant::now();
        let recent_root = self.entities.slow_root().recall(&workers, asked_at);
        if let Some(root) = recent_root
            && api.can_list_entities().await?
        {
            return Ok(root);
        }

        let root = api.root().await?;
        let answer = Answer {
            root: root.clone(),
            workers,
            asked_at,
        };
        self.entities.slow_root().record(answer, Instant::now());
        Ok(root)
    }

    /// Keeps the last answer to `GET /` valid after Kong has loaded `edited` in place of `former`,
    /// unless the edit may have ended the use of a plugin.
    pub(super) fn carry_root_over(&self, edit: &Edit, former: &str, edited: &str) {
        // `withdraw` has the configurations of plugins that are being removed.
        let removes_entries = !edit.delete.is_empty() || !edit.withdraw.is_empty();
        if removes_entries {
            return;
        }
        if let Some((version, root)) = &mut *self.entities.last_root()
            && version.hash == hash_like_kong(former)
        {
            version.hash = hash_like_kong(edited);
            root.enabled
                .extend(edit.put.iter().map(|entry| entry.name.clone()));
        }
    }

    /// The plugins that `text` configures, if Kong has loaded this text and named them.
    pub(super) fn recall_plugins_of(&self, text: &str) -> Option<BTreeSet<String>> {
        let last = self.entities.last_root();
        let (version, root) = last.as_ref()?;
        (version.hash == hash_like_kong(text)).then(|| root.enabled.clone())
    }

    /// Reads the entities that `needs` names. Reuses the last listing if it still holds.
    pub(super) async fn read_snapshot(
        &self,
        needs: &RequiredData,
    ) -> Result<KongSnapshot, Failure> {
        let api = self.api_with_load_timeout()?;
        let Some(version) = self.read_loaded_version(&api).await? else {
            return api.configuration(needs).await;
        };

        let mut last = self.entities.last_listing().await;
        if let Some(listing) = &*last
            && listing.version == version
            && listing.needs == *needs
        {
            return Ok(listing.snapshot.clone());
        }
        let snapshot = match last.take().filter(|listing| listing.version == version) {
            // The listing still holds, but was made for other needs. Read only what it lacks.
            Some(mut listing) => {
                api.complete(&mut listing.snapshot, needs).await?;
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
