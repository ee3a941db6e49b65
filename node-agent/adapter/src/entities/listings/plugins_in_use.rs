//! Tells cheaply which plugins have entities: in Kong, and in its declarative file.
//!
//! Kong names them in its answer to `GET /`, the [`AdminRoot`], but reads all plugin entities for
//! that. Parsing the file is as costly. So both results are cached.
//!
//! The answer holds while Kong's loaded version stays the same: the hash of its configuration, and
//! its workers. A Kong with a database has no such version.

use std::collections::BTreeSet;
use std::fs;
use std::time::SystemTime;

use kctl_kong::admin_api::{AdminApi, AdminRoot};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::declarative_plugins::DeclarativePlugins;
use kctl_kong_config::declarative::DeclarativeEdit;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use tokio::time::Instant;

use super::slow_root::Answer;
use super::{Listings, list_settled_workers, read_loaded_version};
use crate::entities::declared::{
    DeclaredText, declarative_file_path, hash_like_kong, read_declared_text,
};
use crate::node::KongNode;

/// The names of the plugins in the declarative file, or why it could not be read.
type Names = Result<BTreeSet<String>, Failure>;

#[derive(Debug)]
pub(super) struct FileNames {
    /// The file's modification time and size.
    stamp: (SystemTime, u64),
    names: Names,
}

impl Listings {
    /// Asks for `GET /`, unless the last answer still holds.
    pub async fn read_root(&self, node: &KongNode, api: &AdminApi) -> Result<AdminRoot, Failure> {
        let version = match read_loaded_version(node, api).await {
            Ok(Some(version)) => version,
            // `GET /` would only wait for the same silent API again.
            Err(failure) if failure.code == Code::ADMIN_API_UNREACHABLE => return Err(failure),
            Ok(None) => return self.read_unversioned_root(node, api).await,
            // The version only serves the cache, so ask Kong and cache nothing.
            Err(_) => return api.root().await,
        };

        if let Some((last_version, root)) = &*self.versioned_root.lock()
            && *last_version == version
        {
            return Ok(root.clone());
        }
        let root = api.root().await?;
        // Cache the answer only if Kong has loaded nothing else during the request.
        if read_loaded_version(node, api).await?.as_ref() == Some(&version) {
            *self.versioned_root.lock() = Some((version, root.clone()));
        }
        Ok(root)
    }

    /// Without a version, reuses an answer for some seconds, and only if Kong is slow to give one.
    async fn read_unversioned_root(
        &self,
        node: &KongNode,
        api: &AdminApi,
    ) -> Result<AdminRoot, Failure> {
        let Some(workers) = list_settled_workers(node) else {
            return api.root().await;
        };
        let asked_at = Instant::now();
        let recent_root = self.slow_root.lock().recall(&workers, asked_at);
        // A cheap request still shows whether the API and the database work.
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
        self.slow_root.lock().record(answer, Instant::now());
        Ok(root)
    }

    /// Keeps the last answer to `GET /` valid after Kong has loaded `edited` in place of `former`,
    /// unless the edit may have ended the use of a plugin.
    pub fn update_cache_after_edit(&self, edit: &DeclarativeEdit, former: &str, edited: &str) {
        // `withdraw` has the configurations of plugins that are being removed.
        let only_adds = edit.delete.is_empty() && edit.withdraw.is_empty();
        if only_adds
            && let Some((version, root)) = &mut *self.versioned_root.lock()
            && version.hash == hash_like_kong(former)
        {
            version.hash = hash_like_kong(edited);
            let written_plugins = edit.put.iter().map(|entry| entry.name.clone());
            root.enabled.extend(written_plugins);
        }
    }

    /// The plugins in the declarative file; `None` without such a file. Reads the file only if its
    /// modification time or size has changed.
    pub fn declared_names(&self, node: &KongNode, prepared: &KongEnv) -> Option<Names> {
        let metadata = fs::metadata(declarative_file_path(node, prepared)?).ok();
        let stamp = metadata.and_then(|metadata| Some((metadata.modified().ok()?, metadata.len())));
        let mut cache = self.file_names.lock();
        if let Some(cached) = &*cache
            && Some(cached.stamp) == stamp
        {
            return Some(cached.names.clone());
        }
        let names = self.read_declared_names(node, prepared);
        *cache = stamp.map(|stamp| FileNames {
            stamp,
            names: names.clone(),
        });
        Some(names)
    }

    fn read_declared_names(&self, node: &KongNode, prepared: &KongEnv) -> Names {
        let Some(DeclaredText { text, place }) = read_declared_text(node, prepared)? else {
            return Ok(BTreeSet::new());
        };
        // If Kong has loaded this very text and named its plugins, there is no need to parse it.
        if let Some((version, root)) = &*self.versioned_root.lock()
            && version.hash == hash_like_kong(&text)
        {
            return Ok(root.enabled.clone());
        }
        Ok(DeclarativePlugins::parse(text, place)?.names())
    }
}
