//! Implements the agent's [`kctl_reconcile::gateway::Gateway`] for Kong. It uses only Kong's own
//! interfaces, so it works the same with a real Kong and with our imitation for tests.
//!
//! May use: `kctl-protocol`, `kctl-kong-config`, `kctl-package`, `kctl-net`, `kctl-conf-editor`,
//! `kctl-log-format`, `kctl-rehearsal`, `kctl-router`, `kctl-host`, `kctl-reconcile`, `kctl-kong`.
//!
//! [`Kong`] only creates one object for each job, and passes calls on to them. All jobs read Kong
//! through `node`.
//!
//! Kong's configuration exists in three places, which may differ: in kong.conf, in the *prepared*
//! files that `kong prepare` renders into the prefix, and in the running workers. A reload
//! (SIGHUP) loads the prepared files.
//!
//! Before a change, the *preflight* tests the plugins in a second, *scratch* Kong. After it, the
//! *proof* checks that the new workers run them.

pub mod adapter_state;
mod changes;
mod conf_edit;
mod entities;
mod health;
mod migrate;
mod node;
mod notices;
mod outside_loop;
mod preflight;
mod rehearse;
mod render;
mod runtime;
mod scratch_kong;
mod secrets;
mod servers;
mod traffic;

use std::sync::Arc;
use std::time::Duration;

use kctl_kong::conf::file;
use kctl_kong::config::KongConfig;
use kctl_kong::scratch;
use kctl_kong::scratch::preflight::SCRATCH_KONG_MEMORY;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::changes::enact::Changer;
use self::entities::{DataPlanes, FileWriter, Listings, PostedConfigWatch};
use self::migrate::Migrator;
use self::node::KongNode;
use self::notices::Notices;
use self::preflight::ScratchTester;
pub use self::preflight::boot_check::LoadVerdict;
use self::render::ConfRenderer;
use self::runtime::observe::Observer;
use self::runtime::upgrade_watch::UpgradeWatch;
use self::secrets::SecretReader;
use self::servers::PluginServers;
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
            command: Duration::from_mins(1),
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
    secrets: Arc<SecretReader>,
    renderer: Arc<ConfRenderer>,
    tester: Arc<ScratchTester>,
    servers: Arc<PluginServers>,
    migrator: Arc<Migrator>,
    observer: Observer,
    /// The lock allows one change at a time.
    changer: tokio::sync::Mutex<Changer>,
    /// Tells the change that holds that lock to stop waiting for its proof, and to roll back.
    proof_given_up: Arc<Notify>,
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
        let node = Arc::new(KongNode::open(config, limits));
        let notices = Arc::new(Mutex::new(Notices::default()));
        let upgrade = Arc::new(Mutex::new(UpgradeWatch::default()));
        let secrets = Arc::new(SecretReader::new(&node));
        let renderer = Arc::new(ConfRenderer::new(&node, &upgrade));
        let tester = Arc::new(ScratchTester::new(&node, &renderer, &notices));
        let servers = Arc::new(PluginServers::new(&node, &secrets));
        let migrator = Arc::new(Migrator::new(&node, &renderer));
        let changer = Changer::new(
            &node, &secrets, &renderer, &tester, &servers, &migrator, &notices,
        );
        Self {
            observer: Observer::new(&node, &renderer, &servers, &migrator, &notices, &upgrade),
            proof_given_up: changer.proof_given_up.clone(),
            changer: changer.into(),
            node,
            secrets,
            renderer,
            tester,
            servers,
            migrator,
            listings: Listings::default(),
            posted: PostedConfigWatch::default(),
            data_planes: DataPlanes::default(),
            file_writer: FileWriter::default(),
            traffic: TrafficState::default(),
        }
    }
}
