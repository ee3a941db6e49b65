//! Implements the agent's [`kctl_reconcile::gateway::Gateway`] for Kong. It uses only Kong's own
//! interfaces, so it works the same with a real Kong and with our imitation for tests.
//!
//! May use: `kctl-protocol`, `kctl-kong-config`, `kctl-package`, `kctl-net`, `kctl-conf-editor`,
//! `kctl-log-format`, `kctl-rehearsal`, `kctl-host`, `kctl-reconcile`, `kctl-kong`.
//!
//! `changes`, `entities`, `runtime` and `traffic` each implement the traits of one job, and
//! `installation` tells them how to run Kong. Each of the five keeps its locks in its own
//! `state.rs`, where no other job can reach them. `api_clients`, `conf_edit` and `secrets` serve
//! all jobs.
//!
//! Kong's configuration exists in three places, which may differ: in kong.conf, in the *prepared*
//! files that `kong prepare` renders into the prefix, and in the running workers. A reload
//! (SIGHUP) loads the prepared files.
//!
//! Before a change, the *preflight* tests the plugins in a second, *scratch* Kong. After it, the
//! *proof* checks that the new workers run them. The *dialect* has the features of Kong's version.

pub mod adapter_state;
mod changes;
mod conf_edit;
mod entities;
mod health;
mod migrate;
mod node;
mod notices;
mod preflight;
mod rehearse;
mod render;
mod runtime;
mod secrets;
mod servers;
mod traffic;

use std::sync::Arc;
use std::time::Duration;

use kctl_conf_editor::dialect::Dialect;
use kctl_kong::conf::file;
use kctl_kong::config::KongConfig;
use kctl_kong::identity::Identity;
use kctl_kong::scratch::{self, preflight::SCRATCH_KONG_MEMORY};
use kctl_protocol::spec::Failure;
use parking_lot::Mutex;

use self::changes::state::ChangeState;
use self::entities::{DataPlanes, FileWriter, Listings, PostedConfigWatch};
use self::node::KongNode;
use self::notices::Notices;
pub use self::preflight::boot_check::LoadVerdict;
use self::runtime::state::RuntimeState;
use self::secrets::SecretState;
use self::traffic::TrafficState;

/// Limits on time and memory.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// One of Kong's commands; a start with a port clash alone takes several seconds.
    pub command: Duration,
    /// From the HUP until a complete new set of workers is proven.
    pub proof: Duration,
    /// One HTTP answer.
    pub http: Duration,
    /// Bytes of memory that must be free in the agent's cgroup to start a scratch Kong.
    pub scratch_memory: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            command: Duration::from_secs(60),
            proof: Duration::from_secs(30),
            http: Duration::from_secs(5),

            scratch_memory: SCRATCH_KONG_MEMORY,
        }
    }
}

/// The adapter for one node's Kong.
#[derive(Debug)]
pub struct Kong {
    node: Arc<KongNode>,
    notices: Notices,
    secrets: Mutex<SecretState>,

    changes: ChangeState,
    runtime: RuntimeState,
    listings: Listings,
    posted: PostedConfigWatch,
    data_planes: DataPlanes,
    file_writer: FileWriter,
    traffic: TrafficState,
}

impl Kong {
    pub fn new(config: KongConfig) -> Self {
        Self::with_limits(config, Limits::default())
    }

    /// Creates the adapter, and deletes the temporary files that a killed agent has left.
    pub fn with_limits(config: KongConfig, limits: Limits) -> Self {
        scratch::remove_leftovers(&config.prefix);
        file::remove_leftover(&config.conf);
        Self::without_cleanup(config, limits)
    }

    /// For use beside an agent that may be working on the same node: does not delete that agent's
    /// temporary files.
    pub fn without_cleanup(config: KongConfig, limits: Limits) -> Self {
        Self {
            node: Arc::new(KongNode::open(config, limits)),
            notices: Notices::default(),
            secrets: Mutex::default(),
            changes: ChangeState::default(),
            runtime: RuntimeState::default(),
            listings: Listings::default(),
            posted: PostedConfigWatch::default(),
            data_planes: DataPlanes::default(),
            file_writer: FileWriter::default(),
            traffic: TrafficState::default(),
        }
    }

    /// The user and the variables of Kong's master.
    pub fn identity(&self) -> Arc<Identity> {
        self.node.identity()
    }

    /// Runs `kong version` and nothing else, without the cache.
    ///
    /// # Errors
    /// Those of running Kong; `KONG_VERSION_UNKNOWN`, `KONG_VERSION_UNSUPPORTED`.
    pub async fn run_version(&self) -> Result<Dialect, Failure> {
        self.node.run_version().await
    }

    /// Fills the caches, so that a command with `--local` starts faster. Ignores errors; they show
    /// when the agent asks again.
    ///
    /// If the command changes plugins or rehearses (`for_change`), this also starts to render
    /// Kong's settings in the background, because the change will need them.
    pub async fn warm_up(self: &Arc<Self>, for_change: bool) {
        let on_version = || {
            if for_change {
                let kong = self.clone();
                tokio::spawn(async move { kong.render_ahead().await });
            }
        };
        self.node.warm_up(on_version).await;
    }
}
