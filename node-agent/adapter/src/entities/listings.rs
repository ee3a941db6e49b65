//! Lists the entities of a Kong without a database only once for each configuration that it loads.
//!
//! One change is compared several times, and a complete listing costs Kong half as much as loading
//! its whole file. An answer is kept only if the [`LoadedVersion`] was the same before and after
//! the request.

mod plugins_in_use;
mod slow_root;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use kctl_conf_editor::dialect::KongVersion;
use kctl_host::guarded;
use kctl_kong::admin_api::{AdminApi, AdminRoot};
use kctl_kong::installation::resolve::resolve;
use kctl_kong::process::{ProcessId, ProcessTree};
use kctl_kong_config::declarative;
use kctl_kong_config::exchange::{DeclaredConfigs, KongSnapshot, RequiredData};
use kctl_protocol::spec::{ConfigHome, Failure};
use parking_lot::Mutex;

use self::plugins_in_use::FileNames;
use self::slow_root::SlowRoot;
use super::declared::{
    api_with_load_timeout, hash_like_kong, read_declared_text, require_declarative_file,
};
use crate::node::KongNode;

/// Caches that all tasks share.
#[derive(Debug, Default)]
pub(crate) struct Listings {
    last_listing: tokio::sync::Mutex<Option<Listing>>,
    /// The last answer to `GET /`, which names the plugins in use.
    versioned_root: Mutex<Option<(LoadedVersion, AdminRoot)>>,
    /// The last answer to `GET /` of a Kong that has no [`LoadedVersion`], as with a database.
    slow_root: Mutex<SlowRoot>,
    /// The names of the plugins in Kong's declarative file, which is costly to parse.
    file_names: Mutex<Option<FileNames>>,
    /// The configurations in the file that Kong has loaded, with Kong's hash of it.
    loaded_file: Mutex<Option<(String, Arc<DeclaredConfigs>)>>,
}

/// Kong's answers stay the same until its configuration or its workers change.
#[derive(Debug, PartialEq, Eq, Hash)]
struct LoadedVersion {
    /// Kong's hash of its configuration.
    hash: String,
    /// New workers may have other schemas, and so show other defaults for the same text.
    workers: Vec<ProcessId>,
}

/// The entities that Kong listed, and which of them the caller needed.
#[derive(Debug)]
struct Listing {
    version: LoadedVersion,
    needs: RequiredData,
    snapshot: KongSnapshot,
}

impl Listings {
    /// Reads the entities that `needs` names.
    pub(super) async fn read_snapshot(
        &self,
        node: &KongNode,
        needs: &RequiredData,
    ) -> Result<KongSnapshot, Failure> {
        node.detect_version().await?;
        let declarative = node.read_prepared_cached()?.home() != ConfigHome::Database;
        let api = api_with_load_timeout(node)?;
        let mut snapshot = match read_loaded_version(node, &api).await? {
            Some(version) => self.reuse_or_list(node, &api, version, needs).await?,
            None => api.configuration(needs).await?,
        };
        snapshot.declarative = declarative;
        mark_transformed(node, &mut snapshot)?;
        if declarative && let Some(file) = self.read_loaded_file(node, &api).await? {
            snapshot.use_declared(&file);
        }
        Ok(snapshot)
    }

    /// The configurations in the text that Kong runs; `None` if that is not its declarative file.
    async fn read_loaded_file(
        &self,
        node: &KongNode,
        api: &AdminApi,
    ) -> Result<Option<Arc<DeclaredConfigs>>, Failure> {
        let Some(hash) = api.configuration_hash().await? else {
            return Ok(None);
        };
        let mut last = self.loaded_file.lock();
        // The cache also serves after an edit of the file that Kong has not loaded.
        if last.as_ref().is_none_or(|(known, _)| *known != hash) {
            *last = None;
            if let Ok(Some(declared)) = read_declared_text(node, &*node.read_prepared_cached()?)
                && hash_like_kong(&declared.text) == hash
                && let Ok(root) = declarative::read(&declared.text)
            {
                *last = Some((hash, Arc::new(DeclaredConfigs::of_file(&root))));
            }
        }
        Ok(last.as_ref().map(|(_, file)| file.clone()))
    }

    async fn reuse_or_list(
        &self,
        node: &KongNode,
        api: &AdminApi,
        version: LoadedVersion,
        needs: &RequiredData,
    ) -> Result<KongSnapshot, Failure> {
        let mut last = self.last_listing.lock().await;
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
        if read_loaded_version(node, api).await?.as_ref() == Some(&version) {
            *last = Some(Listing {
                version,
                needs: needs.clone(),
                snapshot: snapshot.clone(),
            });
        }
        Ok(snapshot)
    }
}

fn mark_transformed(node: &KongNode, snapshot: &mut KongSnapshot) -> Result<(), Failure> {
    let lua_path = node.running_lua_path(&*node.read_prepared_cached()?);
    let directory = node.working_dir();
    for (plugin, schema) in &mut snapshot.schemas {
        if let Some(file) = resolve(
            &lua_path,
            &directory,
            &format!("kong.plugins.{plugin}.schema"),
        ) && let Ok(source) = guarded::read_to_string(file)
        {
            schema.mark_transformed(&source);
        }
    }
    Ok(())
}

/// A hash that changes with Kong's plugin entities, and with its declarative file.
pub(super) async fn read_digest(node: &KongNode) -> Result<u64, Failure> {
    let api = api_with_load_timeout(node)?;
    if node.read_prepared_cached()?.home() == ConfigHome::Database {
        return api.configuration_digest().await;
    }
    let mut hasher = DefaultHasher::new();
    // If Kong can tell which configuration it has loaded, that saves reading all entities.
    match read_loaded_version(node, &api).await? {
        Some(version) => version.hash(&mut hasher),
        None => api.configuration_digest().await?.hash(&mut hasher),
    }
    let content = node
        .identity()
        .rights
        .read(&require_declarative_file(node)?);
    content.unwrap_or_default().hash(&mut hasher);
    Ok(hasher.finish())
}

/// What Kong has loaded now; `None` if nothing tells whether Kong's entities have changed.
async fn read_loaded_version(
    node: &KongNode,
    api: &AdminApi,
) -> Result<Option<LoadedVersion>, Failure> {
    let prepared = node.read_prepared_cached()?;
    // Before 3.0, Kong does not store the hash and the entities in one transaction.
    let is_hash_reliable = prepared.dialect.version >= KongVersion::new(3, 0, 0);
    if prepared.home() == ConfigHome::Database || !is_hash_reliable {
        return Ok(None);
    }
    let Some(workers) = list_settled_workers(node) else {
        return Ok(None);
    };
    let hash = api.configuration_hash().await?;
    Ok(hash.map(|hash| LoadedVersion { hash, workers }))
}

/// `None` while Kong is down, or is replacing its workers.
fn list_settled_workers(node: &KongNode) -> Option<Vec<ProcessId>> {
    let tree = ProcessTree::of(node.prefix()).filter(ProcessTree::is_settled)?;
    Some(tree.serving().collect())
}
