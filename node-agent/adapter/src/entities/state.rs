//! What the adapter keeps in memory about Kong's plugin configurations (*entities*).
//!
//! Most of it saves work on a Kong without a database. Such a Kong loads its entities from a
//! *declarative file*, or gets them *posted* to `/config`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use kctl_kong::admin_api::Root;
use kctl_kong::entities::config_cache::ConfigCache;
use kctl_kong::process::ProcessId;
use kctl_kong_config::declarative::Edit;
use kctl_kong_config::exchange::{KongSnapshot, RequiredData};
use kctl_protocol::spec::Failure;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::detach_watches::DetachWatches;
use super::listings::slow_root::SlowRoot;

#[derive(Debug, Default)]
pub(crate) struct EntityState {
    /// For how long each plugin that is being removed has had no entities.
    detach_watches: DetachWatches,
    /// Serializes writes of `data-planes.json`, which records what each data plane runs.
    data_planes_lock: tokio::sync::Mutex<()>,
    /// The plugins that are named in Kong's own cache of its configuration.
    config_cache: ConfigCache,
    declared_names: Mutex<Option<CachedNames>>,
    last_edit: Mutex<Option<LastEdit>>,
    /// Kong's workers are known to have rebuilt their caches from the last posted configuration. It
    /// starts as false, because a new agent cannot know that.
    is_rebuild_over: AtomicBool,
    /// Kong has been ready at least once since the agent started.
    has_been_ready: AtomicBool,
    last_scan: tokio::sync::Mutex<Option<Scan>>,
    last_listing: tokio::sync::Mutex<Option<Listing>>,
    /// The last answer to `GET /`, which names the plugins in use.
    last_root: Mutex<Option<(LoadedVersion, Root)>>,
    /// The same, where the configuration has no version.
    slow_root: Mutex<SlowRoot>,
}

/// The names of the plugins in the declarative file, or why it could not be read.
pub(super) type Names = Result<BTreeSet<String>, Failure>;

/// The result of the last reading of the declarative file.
#[derive(Debug)]
pub(super) struct CachedNames {
    /// The file's modification time and size.
    pub stamp: (SystemTime, u64),
    pub names: Names,
}

/// The last edit of the declarative file, with the text before and after it. One change applies the
/// same edit three times: to check it, to make it, and to verify it. Without this cache, each would
/// parse the whole file.
#[derive(Debug)]
pub(super) struct LastEdit {
    pub edit: Edit,
    pub former: String,
    pub edited: String,
}

/// With the ingress controller, entities come from Kubernetes objects. This is the last search for
/// the objects that configure `plugins`.
#[derive(Debug)]
pub(super) struct Scan {
    pub at: Instant,
    /// Kong's hash of its configuration at that time.
    pub hash: Option<String>,
    pub plugins: BTreeSet<String>,
    /// What the user must delete, by plugin.
    pub advice: BTreeMap<String, String>,
}

/// The cache key for Kong's answers, which stay the same until its configuration or workers change.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct LoadedVersion {
    /// Kong's hash of its configuration.
    pub hash: String,
    /// New workers may have other schemas, and so show other defaults for the same text.
    pub workers: Vec<ProcessId>,
}

/// The entities that Kong listed, and which of them the caller needed.
#[derive(Debug)]
pub(super) struct Listing {
    pub version: LoadedVersion,
    pub needs: RequiredData,
    pub snapshot: KongSnapshot,
}

impl EntityState {
    pub(super) fn detach_watches(&self) -> &DetachWatches {
        &self.detach_watches
    }

    pub(super) fn config_cache(&self) -> &ConfigCache {
        &self.config_cache
    }

    pub(super) fn begin_rebuild(&self) {
        self.is_rebuild_over.store(false, Ordering::Relaxed);
    }

    pub(super) fn end_rebuild(&self) {
        self.is_rebuild_over.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_rebuild_over(&self) -> bool {
        self.is_rebuild_over.load(Ordering::Relaxed)
    }

    pub(super) fn record_ready(&self) {
        self.has_been_ready.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_been_ready(&self) -> bool {
        self.has_been_ready.load(Ordering::Relaxed)
    }

    pub(super) async fn lock_data_planes(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.data_planes_lock.lock().await
    }

    pub(super) fn declared_names(&self) -> MutexGuard<'_, Option<CachedNames>> {
        self.declared_names.lock()
    }

    pub(super) fn last_edit(&self) -> MutexGuard<'_, Option<LastEdit>> {
        self.last_edit.lock()
    }

    pub(super) async fn last_scan(&self) -> tokio::sync::MutexGuard<'_, Option<Scan>> {
        self.last_scan.lock().await
    }

    pub(super) async fn last_listing(&self) -> tokio::sync::MutexGuard<'_, Option<Listing>> {
        self.last_listing.lock().await
    }

    pub(super) fn last_root(&self) -> MutexGuard<'_, Option<(LoadedVersion, Root)>> {
        self.last_root.lock()
    }

    pub(super) fn slow_root(&self) -> MutexGuard<'_, SlowRoot> {
        self.slow_root.lock()
    }
}
