//! The interface to Kong: everything the agent needs from a gateway, in the agent's terms.
//!
//! The crate `kctl-kong-adapter` implements it for Kong; simulations have their own.
//!
//! These terms occur throughout:
//!
//! - The *prepared* configuration is what `kong prepare` last wrote into Kong's prefix. Kong loads
//!   it when its master gets SIGHUP (a *HUP*).
//! - A *link directory* holds links to the releases that one configuration of Kong loads.
//! - To *prove* a change means to verify that Kong's workers run the wanted releases.
//! - An *entity* is one configuration of a plugin, as Kong stores it.
//! - A *preflight* tests a list of plugins in a temporary Kong. A *rehearsal* also sends requests
//!   through it, to compare the new releases with the former ones.
//! - *Old workers* are those from before a reload that still finish their requests.
//! - A *grant* is the control plane's permission for this node to make one change.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use kctl_conf_editor::dialect::Dialect;
use kctl_kong_config::declarative::Edit;
use kctl_kong_config::exchange::{KongSnapshot, RequiredData};
use kctl_kong_config::schema::Schema;
use kctl_shared::configs::SecretFields;
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;
use kctl_shared::nginx::NginxSetting;
use kctl_shared::operation_id::OperationId;
use kctl_shared::probe::Probe;
use kctl_shared::rehearsal::{RehearsalReport, RehearsalTask};
use kctl_shared::routes::{RouteCounts, RouteKey, RouteSet, RouteWatches};
use kctl_shared::spec::{
    Entity, Failure, FoundServer, KongFacts, KongLibraries, LatePlane, PreflightCheck, Purpose,
    StepWord,
};
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::Counts;
use kctl_shared::traffic::BlindSpots;
use tokio_util::sync::CancellationToken;

use crate::wanted::WantedPlugins;

/// Name, for messages, of a declarative configuration that is in no file.
pub const POSTED_CONFIG_NAME: &str = "the configuration that was posted to this node's /config";

/// The state of a node's Kong, read without changing anything.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KongObservation {
    pub facts: KongFacts,
    /// How this version of Kong differs from others, for example in the syntax of kong.conf.
    pub dialect: Dialect,
    /// The Lua libraries that come with the installed Kong.
    pub shipped: Arc<KongLibraries>,
    /// Names in the conf file's directive as the next `prepare` would read them (`bundled`
    /// included); `None` when the file cannot be read or parsed, with the reason in `trouble`.
    pub conf_plugins: Option<Vec<String>>,
    /// Names in the prefix's `.kong_env`: what the next HUP loads.
    pub prepared_plugins: Option<Vec<String>>,
    /// Our link directory in the conf file's and in the prepared `lua_package_path`.
    pub conf_link_dir: Option<PathBuf>,
    pub prepared_link_dir: Option<PathBuf>,
    /// The nginx settings in the conf file; `None` when it cannot be read.
    pub conf_nginx: Option<BTreeSet<NginxSetting>>,
    /// The releases in Go that the conf file gives Kong a server for.
    pub conf_servers: BTreeSet<Digest>,
    /// The nginx settings of the last `prepare`, from the file or the environment.
    pub prepared_nginx: BTreeSet<NginxSetting>,
    /// Names and versions that the running Kong reports (`plugins.available_on_server`); without an
    /// Admin API, the names that its workers were started with. `None` when neither is known.
    pub loaded: Option<BTreeMap<String, Option<String>>>,
    /// The plugins that have entities, as Kong reports under this name; `None` if unknown.
    pub enabled_in_cluster: Option<BTreeSet<String>>,
    /// Kong has plugin servers, so some of its plugins have no Lua files.
    pub has_plugin_servers: bool,
    /// The user's servers that a release in Go can take over.
    pub found_servers: BTreeMap<PluginName, FoundServer>,
    /// The user's part of `lua_package_path`, entries absolute; `None` when Kong was never
    /// prepared.
    pub lua_path: Option<String>,
    /// Link directories that old workers may still read from.
    pub old_link_dirs: BTreeSet<PathBuf>,
    /// How many complete sets of workers the old ones amount to, rounded up.
    pub old_worker_sets: usize,
    /// While the old workers run, Kong's memory limit has no room for two more sets of workers: one
    /// for a change, and one for its rollback.
    pub lacks_memory: bool,
    /// What keeps the agent from reading or changing this Kong.
    pub trouble: Option<Failure>,
    /// Kong's workers cannot use a plugin server that kctl manages, although it may listen.
    pub has_unusable_server: bool,
    /// Its workers crash or hang, so its APIs told nothing.
    pub is_unresponsive: bool,
    /// Kong is down because a restart by the agent did not finish.
    pub stopped_by_us: bool,
    /// Names that the agent's last edit added or removed, while that edit is neither proven nor
    /// rolled back. The running workers may differ from the files in these names.
    pub unproven: BTreeSet<String>,
    /// What else users should know, such as a Kong that must restart for every change, or a plugin
    /// server that is down.
    pub warnings: Vec<Failure>,
}

/// What the spec says about a change, besides its plugins.
#[derive(Clone, Debug, Default)]
pub struct Intent {
    pub purpose: Purpose,
    /// The plugins that change, each with its operation.
    pub operations: BTreeMap<PluginName, OperationId>,
    pub secrets: SecretFields,
}

/// Why [`Changes::enact`] could not make the running Kong load the wanted plugins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EnactError {
    /// The running Kong did not change (no HUP was sent) and the files are as before. Final for
    /// this grant.
    Refused(Failure),
    /// A HUP was sent but the result could not be proven. The former configuration was restored and
    /// proven. Final for this grant.
    RolledBack(Failure),
    /// A HUP was sent but the result could not be proven, and the rollback has not succeeded yet.
    /// [`Changes::roll_back`] retries it.
    RollbackPending(Failure),
    /// Nothing was changed, because something else must change first (Kong down, database
    /// unreachable, an entity in the way). Retry later.
    Waiting(Failure),
}

/// How thoroughly a list of plugins is tested before the running Kong changes; ordered by
/// thoroughness.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Preflight {
    /// Runs `kong config parse`. Starts a temporary Kong too if that fails or is not enough: for
    /// example, if the node has a stream listener, or its Kong lacks the command.
    #[default]
    Parse,
    /// Always starts a temporary Kong too.
    Boot,
}

/// What Kong's workers did since the previous sample.
#[derive(Clone, Debug, Default)]
pub struct TrafficSample {
    /// The caller fills in the time, the Lua errors and the crashes.
    pub counts: Counts,
    /// The agent can count requests.
    pub is_counted: bool,
    /// The lowest reading of the requests in flight.
    pub least_in_flight: Option<u64>,
    pub errors: Vec<UncaughtError>,
    /// Some of the warnings and errors that plugins logged themselves.
    pub logged: Vec<UncaughtError>,
    pub crashes: Vec<Crash>,
    pub exits: Vec<ServerExit>,
    /// The pids of the workers that take new connections.
    pub serving: BTreeSet<i32>,
    /// The pids of old workers that finish their requests.
    pub draining: BTreeSet<i32>,
    /// The processes that the agent's latest reload replaces.
    pub predecessors: BTreeSet<i32>,
    /// Bytes of private memory of the serving workers.
    pub memory: u64,
    /// The logs from before the agent's start. Only the first sample has them.
    pub history: Option<LogHistory>,
    /// Why an error log cannot be read, so that `errors` may be incomplete.
    pub unreadable: Option<String>,
    /// Kong restarts for every change.
    pub restarts: bool,
    /// How long workers may still use an entity after it has changed in the database.
    pub config_delay_ms: u64,
    /// The responses of `counts` again, by route. The agent's own requests are left out.
    pub answers: Vec<Answers>,
    pub blind_spots: BlindSpots,
    /// Requests are counted before their status is known.
    pub are_statuses_delayed: bool,
}

/// Responses of one route.
#[derive(Clone, Copy, Debug, Default)]
pub struct Answers {
    /// `None` if the route is unknown.
    pub route: Option<RouteKey>,
    pub counts: RouteCounts,
    /// The earliest time at which they may have been sent, if that may be before the last sample.
    pub sent_at: Option<Timestamp>,
}

/// The routes of each change, or why they are unknown, by the keys of [`RouteWatches`].
pub type RouteSets = BTreeMap<String, Result<Arc<RouteSet>, String>>;

/// An error of a plugin, with its place in the plugin's code and without data of the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UncaughtError {
    /// The process that logged it.
    pub pid: i32,
    /// Empty if a timer of Kong 3 fails outside the files of any plugin. Kong logs no stack trace
    /// then, so the plugin is unknown.
    pub plugin: String,
    /// Empty if Lua named no file.
    pub file: String,
    pub line: u32,
    pub message: String,
}

/// A worker that ended abnormally.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Crash {
    pub pid: i32,
    /// Such as `on signal 11`.
    pub cause: String,
}

/// An exit of the server of a release in Go.
#[derive(Clone, Debug)]
pub struct ServerExit {
    pub plugin: PluginName,
    pub release: Digest,
    pub message: String,
}

/// What Kong's logs tell of the time before the agent started. Each list is in the order of its
/// log.
#[derive(Clone, Debug, Default)]
pub struct LogHistory {
    /// The responses of each second, with the beginning of that second.
    pub answers: Vec<(Timestamp, Counts)>,
    pub errors: Vec<(Timestamp, UncaughtError)>,
    /// When kctl last reloaded this Kong.
    pub reloaded_at: Option<Timestamp>,
}

/// The node's situation, which decides how often its traffic is measured. Later variants cost more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pace {
    /// The node has no traffic.
    Idle,
    /// The node has traffic, and no operation runs.
    Busy,
    /// The node has traffic during an operation, which may compare it with that of changed nodes.
    Compared,
    /// The node has just been changed, but has no traffic.
    ChangedIdle,
    /// The node has just been changed, and has traffic.
    Changed,
}

/// The plugins whose configurations a preflight checks.
pub type ConfigChecks = BTreeMap<PluginName, ConfigCheck>;

#[derive(Clone, Debug, Default)]
pub struct ConfigCheck {
    /// The preflight masks these fields, in addition to the schema's secrets.
    pub secrets: BTreeSet<String>,
    /// The change returns to a former release.
    pub goes_back: bool,
    /// The release may drop any value. Otherwise it may drop only defaults.
    pub may_drop_values: bool,
}

/// The upgrades that a preflight rehearses.
#[derive(Clone, Copy, Debug)]
pub struct Rehearsal<'a> {
    /// The list with the former releases.
    pub before: &'a WantedPlugins,
    pub tasks: &'a BTreeMap<PluginName, RehearsalTask>,
    /// Ends the rehearsal at once, without reports.
    pub cancel: &'a CancellationToken,
}

pub type RehearsalReports = BTreeMap<PluginName, RehearsalReport>;

/// Callback that receives the current step.
pub type Progress<'a> = &'a (dyn Fn(StepWord) + Send + Sync);

/// All jobs of a gateway. No method has a default, so a simulated Kong has to say what it does for
/// each.
pub trait Gateway: Runtime + Changes + Configurations + Traffic {}

impl<T: Runtime + Changes + Configurations + Traffic> Gateway for T {}

/// Observes the running Kong.
#[async_trait]
pub trait Runtime: Send + Sync {
    /// Reads the state of Kong. Cheap enough to call every few seconds. Never fails: errors are
    /// part of the answer.
    async fn observe(&self) -> KongObservation;

    /// Number of old workers that still run. Much cheaper than [`Self::observe`].
    fn old_workers(&self) -> u32;

    /// Proves that the *running* Kong matches `wanted`: all workers are younger than the prepared
    /// configuration, `GET /` on fresh connections shows the expected names, and the files that Lua
    /// resolves match the digests. Changes nothing.
    async fn prove_running(&self, wanted: &WantedPlugins) -> Result<(), Failure>;
}

/// Changes Kong's list of plugins.
#[async_trait]
pub trait Changes: Send + Sync {
    /// Test-loads the plugin list of `wanted` in a scratch prefix, and checks the configurations
    /// that `plugins` have in Kong against the schemas of their new releases. The running Kong does
    /// not change. Returns the check that ran.
    ///
    /// # Errors
    /// The code names the cause (`PREFLIGHT_FAILED`, `MISSING_DEPENDENCY`, `NODE_ALREADY_BROKEN`,
    /// `CONFIG_BREAKS`, `EFFECTIVE_CONFIG_DIFFERS`, …), the message quotes Kong.
    async fn preflight(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        plugins: &ConfigChecks,
    ) -> Result<PreflightCheck, Failure>;

    /// Like [`Self::preflight`], and also sends the same requests through the former and the new
    /// releases. Only the preflight can fail; the reports have the rehearsal's verdicts.
    async fn preflight_with_rehearsal(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        plugins: &ConfigChecks,
        rehearsal: Rehearsal<'_>,
    ) -> Result<(PreflightCheck, RehearsalReports), Failure>;

    /// Like [`Self::preflight`], for a change of `plugin` while Kong is down. Other plugins may be
    /// broken too.
    async fn preflight_start(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        plugin: &PluginName,
    ) -> Result<PreflightCheck, Failure>;

    /// While Kong is down: tests a change of `plugin`, and makes Kong's next start load `wanted`.
    ///
    /// # Errors
    /// `KONG_RUNNING`, and those of the preflight and of migrations. kong.conf is unchanged after
    /// each.
    async fn arrange_start(
        &self,
        wanted: &WantedPlugins,
        plugin: &PluginName,
    ) -> Result<(), Failure>;

    /// Makes the running Kong match `wanted` and proves it: edit conf, prepare, reload, prove.
    /// Steps that are already done are skipped, so a retry after a crash sends at most one more
    /// HUP. If the proof fails, it rolls back to `before`, the last proven state.
    async fn enact(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        intent: &Intent,
        progress: Progress<'_>,
    ) -> Result<(), EnactError>;

    /// Keeps a plugin server running while workers may use it, and removes unused servers. Cheap
    /// enough to call before every observation.
    async fn maintain_servers(&self);

    /// Makes an [`Self::enact`] that waits for its proof roll back at once.
    fn give_up_proof(&self);

    /// Rolls back to `before` (see [`EnactError::RollbackPending`]): adds and removes names in the
    /// current file, then prepares, reloads and proves.
    async fn roll_back(
        &self,
        before: &WantedPlugins,
        progress: Progress<'_>,
    ) -> Result<(), Failure>;

    /// Finishes the migrations that this node began. Call it once no node of the database runs a
    /// former release.
    ///
    /// # Errors
    /// `MIGRATIONS_FAILED`, `MIGRATIONS_NOT_OURS`.
    async fn finish_migrations(&self) -> Result<(), Failure>;
}

/// Reads and writes Kong's plugin entities one by one.
#[async_trait]
pub trait Entities: Send + Sync {
    /// All entities of `plugin`, every page, every workspace.
    async fn scan(&self, plugin: &PluginName) -> Result<Vec<Entity>, Failure>;

    /// Where [`Self::scan`] reads entities on a node without a database; `None` where it asks Kong.
    fn declarative_source(&self) -> Option<String>;

    /// The name of a service, route, consumer or consumer group (`kind`, in the singular); `None`
    /// when it has none. For display only.
    async fn name_of(
        &self,
        workspace: &str,
        kind: &str,
        id: &str,
    ) -> Result<Option<String>, Failure>;

    /// Checks that a removal may go on after a scan that found `entities`. It may not while a
    /// declarative configuration has them. Returns the data planes that may still run a
    /// configuration with the plugin.
    ///
    /// # Errors
    /// `DECLARED_IN_FILE`, `DATA_PLANE_BEHIND`; both may be temporary, so retry.
    async fn check_can_detach(
        &self,
        plugin: &PluginName,
        entities: &[Entity],
    ) -> Result<Vec<LatePlane>, Failure>;

    /// Deletes one entity by id. A missing entity counts as success.
    async fn delete_entity(&self, id: &str) -> Result<(), Failure>;

    /// Creates an entity again with its former id and body.
    ///
    /// # Errors
    /// `ENTITY_REFUSED` when Kong rejects the entity for good; other errors may be temporary.
    async fn put_entity(&self, entity: &Entity) -> Result<(), Failure>;

    /// Records what the data planes run, if this Kong is a control plane. Call it before writing
    /// entities.
    async fn record_data_planes(&self) -> Result<(), Failure>;

    /// The data planes that do not run the present plugin entities yet.
    async fn find_late_data_planes(&self) -> Result<Vec<LatePlane>, Failure>;
}

/// Compares all of Kong's plugin entities with the configurations that kctl manages.
#[async_trait]
pub trait Configurations: Entities {
    /// All plugin entities with their bodies, and what is needed to compare them with
    /// configurations.
    ///
    /// # Errors
    /// As [`Entities::scan`].
    async fn configuration(&self, needs: &RequiredData) -> Result<KongSnapshot, Failure>;

    /// One plugin entity of the default workspace; `None` if Kong lacks it or does not answer.
    async fn read_entity(&self, id: &str) -> Option<serde_json::Value>;

    /// The schema of a release that this node has run or tested.
    fn schema_of(&self, release: &Digest) -> Option<Schema>;

    /// A number that changes when any plugin entity changes. Reads them page by page and keeps
    /// none.
    async fn configuration_digest(&self) -> Result<u64, Failure>;

    /// Runs Kong's validator on the body of a plugin entity. Returns its errors by the path of the
    /// field.
    async fn validate(&self, body: &serde_json::Value)
    -> Result<BTreeMap<String, String>, Failure>;

    /// Checks that [`Self::declare`] would change nothing but what the edit names.
    ///
    /// # Errors
    /// `CONFIG_UNSUPPORTED`, `DECLARATIVE_CONFIG_INVALID`, `DECLARATIVE_CONFIG_DIFFERS`.
    async fn check_can_declare(&self, edit: &Edit) -> Result<(), Failure>;

    /// On a node without a database, edits the declarative file and loads it. Returns the entries
    /// that Kong rejects, by id.
    ///
    /// Set `differs` if the running Kong lacks a part of the edit. The file is then loaded even if
    /// its text stays the same.
    async fn declare(
        &self,
        edit: &Edit,
        differs: bool,
    ) -> Result<BTreeMap<String, Failure>, Failure>;
}

/// Measures what Kong's clients get.
#[async_trait]
pub trait Traffic: Send + Sync {
    /// Asks Kong for the figures that its logs lack. The next [`Self::sample_traffic`] has them,
    /// and the time that Kong took.
    async fn read_gauges(&self, pace: Pace);

    /// What happened since the last call; `None` while Kong does not run. It asks Kong nothing.
    fn sample_traffic(&self) -> Option<TrafficSample>;

    /// Reads Kong's routes if the first sample will have recent requests from the log.
    async fn read_routes_for_history(&self);

    /// Reads Kong's routes if the last samples or `watches` call for it.
    async fn refresh_routes(&self, watches: &RouteWatches);

    /// The routes of those `watches` that [`Self::refresh_routes`] has looked up. It asks Kong
    /// nothing.
    fn select_routes(&self, watches: &RouteWatches) -> RouteSets;

    /// The outage of Kong's database that may make requests fail now. It asks Kong nothing.
    fn database_outage(&self) -> Option<Failure>;

    /// Asks Kong about its database, for [`Self::database_outage`].
    async fn check_database(&self);

    /// Sends the probe through Kong's proxy; the error says what was wrong. `None` on a node
    /// without a proxy, or before its first posted configuration.
    async fn probe(&self, probe: &Probe) -> Option<Result<(), String>>;
}
