//! Implements the agent's [`kctl_reconcile::gateway::Gateway`] for Kong. It uses only Kong's own
//! interfaces, so it works the same with a real Kong and with our imitation for tests.
//!
//! May use: `kctl-protocol`, `kctl-kong-config`, `kctl-package`, `kctl-net`, `kctl-conf-editor`,
//! `kctl-log-format`, `kctl-rehearsal`, `kctl-router`, `kctl-host`, `kctl-reconcile`, `kctl-kong`.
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
mod api_clients;
mod changes;
mod conf_edit;
mod entities;
mod installation;
mod notices;
mod runtime;
mod secrets;
mod traffic;

use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::dialect::ReloadMethod;
use kctl_conf_editor::kong_conf::ManagedLuaPath;
use kctl_kong::conf::file;
use kctl_kong::config::{Apply, KongConfig};
use kctl_kong::process::{ProcessTree, supervised};
use kctl_kong::scratch::{self, preflight};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use parking_lot::Mutex;

use self::adapter_state::AdapterStateFile;
pub use self::changes::boot_check::LoadVerdict;
use self::changes::state::ChangeState;
use self::entities::state::EntityState;
use self::installation::state::InstallationState;
use self::notices::Notices;
use self::runtime::state::RuntimeState;
use self::secrets::SecretState;
use self::traffic::state::TrafficState;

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

            scratch_memory: preflight::SCRATCH_KONG_MEMORY,
        }
    }
}

/// The adapter for one node's Kong.
#[derive(Debug)]
pub struct Kong {
    config: KongConfig,
    limits: Limits,
    /// What the adapter must still know after a restart of the agent.
    state_file: AdapterStateFile,
    /// Recognizes kctl's entries in `lua_package_path`.
    managed_path: ManagedLuaPath,
    notices: Notices,
    secrets: Mutex<SecretState>,

    installation: InstallationState,
    changes: ChangeState,
    runtime: RuntimeState,
    entities: EntityState,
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
        let managed_path =
            ManagedLuaPath::new(&config.lua_dir).with_former(config.former_lua_dir.as_deref());
        let state_file = AdapterStateFile::open(&config.state_dir);
        Self {
            installation: InstallationState::open(&config.state_dir),
            config,
            limits,
            state_file,
            managed_path,
            notices: Notices::default(),
            secrets: Mutex::default(),
            changes: ChangeState::default(),
            runtime: RuntimeState::default(),
            entities: EntityState::default(),
            traffic: TrafficState::default(),
        }
    }

    fn prefix(&self) -> &Path {
        &self.config.prefix
    }

    /// Kong's processes, or an error if it is down or stopped.
    fn running_processes(&self) -> Result<ProcessTree, Failure> {
        match ProcessTree::of(self.prefix()) {
            None => Err(Failure::new(
                Code::KONG_DOWN,
                "Kong is not running on this node; start it",
            )),
            Some(tree) if tree.stopped => Err(Failure::new(
                Code::KONG_STOPPED,
                "Kong's master process is stopped (SIGSTOP or a debugger); resume it",
            )),
            Some(tree) => Ok(tree),
        }
    }

    /// Returns `outcome`, but blocks while Kong's container shuts down. The agent must not report a
    /// failure that the shutdown caused; see [`supervised::wait_if_stopping`].
    async fn unless_stopping<T, E>(&self, outcome: Result<T, E>) -> Result<T, E> {
        supervised::wait_if_stopping(self.prefix(), outcome.is_err()).await;
        outcome
    }

    /// Whether Kong restarts to load a change.
    fn must_restart(&self) -> bool {
        self.config.apply == Apply::Restart || self.dialect().reload_method == ReloadMethod::Restart
    }
}
