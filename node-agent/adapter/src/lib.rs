//! Implements the agent's [`kctl_agent_core::gateway::Gateway`] for Kong. It uses only Kong's own
//! interfaces, so it works the same with a real Kong and with our imitation for tests.
//!
//! May use: `kctl-shared`, `kctl-kong-config`, `kctl-package`, `kctl-net`, `kctl-conf-editor`,
//! `kctl-log-format`, `kctl-rehearsal`, `kctl-host`, `kctl-agent-core`, `kctl-kong`.
//!
//! This file has the adapter's state, and the accessors that all jobs share. `changes`, `entities`,
//! `runtime` and `traffic` each implement the traits of one job. `api_clients` and `conf_edit` have
//! helpers for them.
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
mod runtime;
mod traffic;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use kctl_conf_editor::dialect::ReloadMethod;
use kctl_conf_editor::kong_conf::ManagedLuaPath;
use kctl_kong::admin_api::LastOutage;
use kctl_kong::conf::effective::EnvironmentCache;
use kctl_kong::conf::file::{self, ConfFile};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::conf::targets::KnownTargets;
use kctl_kong::config::{Apply, KongConfig};
use kctl_kong::entities::config_cache::ConfigCache;
use kctl_kong::identity::{Identity, IdentityCache};
use kctl_kong::installation::cli::Cli;
use kctl_kong::installation::{self, locate};
use kctl_kong::process::{self, ProcessTree, supervised, working_directory};
use kctl_kong::scratch::{self, preflight};
use kctl_shared::codes::Code;
use kctl_shared::configs::DroppedValues;
use kctl_shared::spec::Failure;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::adapter_state::AdapterStateFile;
pub use self::changes::boot_check::LoadVerdict;
use self::changes::migrate;
use self::changes::servers::ServerGroups;
use self::entities::{declare, detach, memory_only};
use self::runtime::{dialect, servers, upgrade, users_servers};
use self::traffic::gauges;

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

/// The adapter for one node's Kong. Apart from `state_file` and `targets`, its state is in memory.
#[derive(Debug)]
pub struct Kong {
    config: KongConfig,
    limits: Limits,
    /// What the adapter must still know after a restart of the agent.
    state_file: AdapterStateFile,

    // How Kong is installed and started.
    /// The user and the variables of Kong's master.
    identity: IdentityCache,
    working_dir_cache: working_directory::WorkingDirCache,
    /// The `KONG_*` variables that Kong's commands need to render the running settings.
    environment_cache: EnvironmentCache,
    /// Kong's settings, with the stamp of the file that they were read from.
    prepared_cache: Mutex<Option<(u64, Arc<KongEnv>)>>,
    /// The cached result of `kong version`.
    version_answer: Mutex<Option<dialect::VersionAnswer>>,
    /// Where the links to kong.conf and to the declarative file lead.
    targets: KnownTargets,

    // Changing the list of plugins (`changes`).
    /// Allows one change at a time.
    change_lock: tokio::sync::Mutex<()>,
    /// Recognizes kctl's entries in `lua_package_path`.
    managed_path: ManagedLuaPath,
    /// Wakes a change that waits for its proof, so that it rolls back.
    proof_given_up: Notify,
    passed_nginx_test: Mutex<Option<changes::nginx_test::PassedTest>>,
    /// Reloads and restarts since the agent started.
    reloads: AtomicU64,
    /// What earlier attempts to migrate found out about the database.
    migration_facts: Mutex<migrate::MigrationFacts>,
    /// The agent's moves of plugin servers, the processes of plugins in Go, between cgroups.
    server_groups: Mutex<ServerGroups>,

    // Observing the running Kong (`runtime`).
    /// When Kong last said that it is ready, unless it was reloaded since.
    ready_at: Mutex<Option<Instant>>,
    /// The latest outage of the database that a request to Kong's APIs has met.
    database_outage: LastOutage,
    /// The last check of the plugin servers, and the failures that it found.
    server_outages: servers::OutageCache,
    found_servers: users_servers::FoundServerCache,
    /// Whether another version of Kong was installed while this one runs.
    upgrade: Mutex<upgrade::UpgradeWatch>,
    notices: Notices,

    // Finding and changing the configurations of plugins (`entities`).
    entity_state: EntityState,

    // Measuring requests (`traffic`).
    /// The open sources of traffic samples, and how far each was read.
    sampler: Mutex<traffic::Sampler>,
    /// The figures that Kong's APIs have given since the last sample.
    gauges: Mutex<gauges::Readings>,
    /// Kong's routes, to which requests are attributed.
    routes: Mutex<traffic::routes::Routes>,
}

/// Findings of earlier changes and preflights, which later observations report to users.
#[derive(Debug, Default)]
struct Notices {
    /// What still keeps Kong from starting after the last fix.
    start_obstacle: Mutex<Option<Failure>>,
    /// What the last preflight could not check.
    skipped_checks: Mutex<Option<Failure>>,
    /// The configured values for which the latest releases have no field, to report to users.
    dropped_values: Mutex<Vec<DroppedValues>>,
    /// The last change was the first on this node, and Kong's start command was not visible. The
    /// agent then warns that a `KONG_PLUGINS` in that command could override kong.conf.
    start_unseen: AtomicBool,
}

/// What is known about plugin configurations (*entities*) on data planes, in files and in memory.
#[derive(Debug, Default)]
struct EntityState {
    /// The progress of each removal that waits for data planes.
    detach_watches: detach::DetachWatches,
    /// The result of the last reading of the declarative file.
    declared_names_cache: Mutex<Option<declare::CachedNames>>,
    last_edit: Mutex<Option<declare::LastEdit>>,
    /// The workers have the last posted configuration. A new agent does not know that.
    is_rebuild_over: AtomicBool,
    /// Findings about a Kong whose configuration was posted to its Admin API.
    posted_cache: memory_only::PostedCache,
    /// The plugins that are named in Kong's own cache of its configuration.
    config_cache: ConfigCache,
    listings: entities::listings::Listings,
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
            identity: IdentityCache::default(),
            targets: KnownTargets::open(&config.state_dir),
            config,
            limits,
            managed_path,
            environment_cache: EnvironmentCache::default(),
            state_file,
            prepared_cache: Mutex::default(),
            version_answer: Mutex::default(),
            entity_state: EntityState::default(),
            working_dir_cache: working_directory::WorkingDirCache::default(),
            sampler: Mutex::default(),
            gauges: Mutex::default(),
            routes: Mutex::default(),
            ready_at: Mutex::default(),
            database_outage: LastOutage::default(),
            proof_given_up: Notify::new(),
            migration_facts: Mutex::default(),
            notices: Notices::default(),
            server_outages: servers::OutageCache::default(),
            found_servers: users_servers::FoundServerCache::default(),
            server_groups: Mutex::default(),
            upgrade: Mutex::default(),
            passed_nginx_test: Mutex::default(),
            reloads: AtomicU64::new(0),
            change_lock: tokio::sync::Mutex::default(),
        }
    }

    fn prefix(&self) -> &Path {
        &self.config.prefix
    }

    /// Working directory of the node's Kong, or its last one.
    fn working_dir(&self) -> PathBuf {
        self.working_dir_cache.of(self.prefix())
    }

    /// Reads kong.conf, and checks that no other user has redirected its path.
    fn read_conf(&self) -> Result<ConfFile, Failure> {
        let path = &self.config.conf;
        let grammar = self.dialect().grammar;
        // Only a file at a default path may be missing. Any other path was configured and would be
        // wrong.
        let read = if locate::is_default_conf_path(path) {
            ConfFile::read_or_new
        } else {
            ConfFile::read
        };
        let file = read(path, grammar)?;

        // The path may be a link. If it leads elsewhere than last time, the new target is checked.
        if let Some(place) = file.resolved_place() {
            self.targets
                .check_and_record(path, place)
                .map_err(|error| Failure::new(Code::CONF_OWNER, error.to_string()))?;
        }
        file.check_readable_by(|| self.identity())?;
        Ok(file)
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

    /// The user and the variables of Kong's master.
    pub fn identity(&self) -> Arc<Identity> {
        self.identity
            .of(&self.config, ProcessTree::of(self.prefix()).as_ref())
    }

    /// Kong's command line, for commands that need neither the node's prefix nor its template.
    fn plain_cli(&self) -> Cli {
        Cli::new(&self.config.bin, self.identity())
    }

    /// Reads the configuration that the next reload loads. If a killed `kong prepare` has left a
    /// running Kong without one, reads the agent's copy of the former one.
    fn read_prepared(&self) -> Result<KongEnv, Failure> {
        let dialect = self.dialect();
        if dialect.prepared_file.is_none() {
            // nginx reads the node's own file.
            return KongEnv::from_legacy_conf(&self.read_conf()?, self.prefix(), dialect);
        }
        KongEnv::read(self.prefix(), &dialect).or_else(|failure| match failure.code {
            Code::NOT_PREPARED if ProcessTree::of(self.prefix()).is_some() => {
                KongEnv::from_file(&self.state_file.prepared, &dialect).map_err(|_| failure)
            }
            _ => Err(failure),
        })
    }

    /// As [`Self::read_prepared`], for what runs many times a second: parses the file only after it
    /// changed.
    fn read_prepared_cached(&self) -> Result<Arc<KongEnv>, Failure> {
        let dialect = self.dialect();
        let file = dialect
            .prepared_file
            .map_or_else(|| self.config.conf.clone(), |name| self.prefix().join(name));
        let stamp = installation::stamp([file]);

        let mut cache = self.prepared_cache.lock();
        if let Some((cached_stamp, prepared)) = cache.as_ref()
            && *cached_stamp == stamp
            && prepared.dialect == dialect
        {
            return Ok(prepared.clone());
        }

        // Clear the outdated entry first, in case the file cannot be read.
        *cache = None;
        let prepared = Arc::new(self.read_prepared()?);
        *cache = Some((stamp, prepared.clone()));
        Ok(prepared)
    }

    /// Kong's command line, with the user and the limits that this prefix needs.
    fn cli(&self, tree: Option<&ProcessTree>) -> Result<Cli, Failure> {
        let agent_user = rustix::process::geteuid().as_raw();
        let cli = Cli::new(&self.config.bin, self.identity.of(&self.config, tree));
        let user = cli.identity.rights.user;
        if agent_user != 0 && agent_user != user {
            let message = format!(
                "the Kong in {} belongs to user {user}, and the agent runs as {agent_user}; \
                 run the agent as that user or as root",
                self.prefix().display()
            );
            return Err(Failure::new(Code::WRONG_USER, message));
        }
        cli.check_can_read(&self.config.conf)?;

        let open_files = tree.and_then(|tree| process::open_files_limit(tree.master.pid));
        let template = self.find_template(tree);
        Ok(Cli {
            open_files,
            template,
            node_prefix: Some(self.prefix().to_owned()),
            ..cli
        })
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
