//! What the adapter keeps in memory between observations of the running Kong.
//!
//! A *plugin server* is the process of a plugin that is not written in Lua.

use std::collections::BTreeMap;

use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, FoundServer};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::post_watch::PostWatch;
use super::rejection_watch::RejectionWatch;
use super::upgrade_watch::UpgradeWatch;

#[derive(Debug, Default)]
pub(crate) struct RuntimeState {
    server_outages: tokio::sync::Mutex<ServerOutages>,
    found_servers: tokio::sync::Mutex<FoundServers>,
    /// Whether another version of Kong was installed while this one runs.
    upgrade: Mutex<UpgradeWatch>,
    rejections: Mutex<RejectionWatch>,
    posts: Mutex<PostWatch>,
}

/// The last check for plugin servers that are down.
#[derive(Debug, Default)]
pub(super) struct ServerOutages {
    pub checked_at: Option<Instant>,
    pub failures: Vec<Failure>,
}

/// The last search for plugin servers that the user has set up without kctl.
#[derive(Debug, Default)]
pub(super) struct FoundServers {
    pub searched_at: Option<Instant>,
    /// Kong's workers at that time. Kong reads priorities only at a reload, so `priorities` are
    /// valid for as long as these workers run.
    pub worker_pids: Vec<i32>,
    pub priorities: BTreeMap<PluginName, Priority>,
    pub servers: BTreeMap<PluginName, FoundServer>,
}

/// The priority of the plugin of such a server.
#[derive(Clone, Copy, Debug)]
pub(super) enum Priority {
    Known(i32),
    /// The server was asked without the variables of Kong's master, which may change its answer.
    Likely(i32),
    Unknown,
}

impl RuntimeState {
    /// Rewords `failure` if its cause is that another version of Kong was installed meanwhile.
    pub(crate) fn explain_by_upgrade(&self, failure: Failure) -> Failure {
        self.upgrade.lock().explain(failure)
    }

    pub(super) fn rejections(&self) -> MutexGuard<'_, RejectionWatch> {
        self.rejections.lock()
    }

    pub(super) fn posts(&self) -> MutexGuard<'_, PostWatch> {
        self.posts.lock()
    }

    pub(super) fn upgrade(&self) -> MutexGuard<'_, UpgradeWatch> {
        self.upgrade.lock()
    }

    pub(super) async fn server_outages(&self) -> tokio::sync::MutexGuard<'_, ServerOutages> {
        self.server_outages.lock().await
    }

    pub(super) async fn found_servers(&self) -> tokio::sync::MutexGuard<'_, FoundServers> {
        self.found_servers.lock().await
    }
}
