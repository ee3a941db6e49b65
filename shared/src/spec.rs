//! The desired state of a node, and the state that its agent last proved.
//!
//! A [`NodeSpec`] is always complete, so a lost, repeated or delayed one is harmless. A [`NodeStatus`] contains only
//! what was observed or proven, never what was merely requested.

mod config_home;
pub mod configs;
mod kong_role;
pub mod method;
pub mod nginx;
pub mod probe;
mod purpose;
mod runtime;
mod shipped;
mod step_word;
pub mod timeline;
pub mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::codes::Code;
use crate::configs::{ConfigReport, ConfigTask, DroppedValues, Finishing, SecretFields};
use crate::digest::Digest;
use crate::fault::Fault;
use crate::level::Level;
use crate::method::Method;
use crate::name::{NodeId, PluginName};
use crate::nginx::NginxSetting;
use crate::operation_id::OperationId;
use crate::probe::Probe;
use crate::traffic::TrafficReport;
use crate::word_enum;
pub use config_home::ConfigHome;
pub use kong_role::KongRole;
pub use purpose::Purpose;
pub use runtime::{Architecture, DUMP, Runtime};
pub use shipped::{KongRocks, Shipped};
pub use step_word::StepWord;

/// Log position of the entry that authorised an action: unique, ordered, never reused. Several commands may share one
/// log entry, hence the offset.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Grant {
    pub index: u64,
    pub offset: u32,
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.index, self.offset)
    }
}

/// A release and how it is placed. Digest and method identify it; the version is for people.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReleaseRef {
    pub version: String,
    pub digest: Digest,
    // Omitted when it is the default, so that specs written and hashed before methods existed stay the same.
    #[serde(default, skip_serializing_if = "Method::is_store")]
    pub method: Method,
    /// The nginx settings that it needs, as the release declares them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub nginx: BTreeSet<NginxSetting>,
    /// Add these settings to kong.conf while the release is enabled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub set_nginx: bool,
    #[serde(default, skip_serializing_if = "Runtime::is_lua")]
    pub runtime: Runtime,
}

/// A release placed by one method. The agent stores each placement separately.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Placement {
    pub digest: Digest,
    pub method: Method,
}

impl ReleaseRef {
    /// Placed by the default method.
    pub fn new(version: impl Into<String>, digest: Digest) -> Self {
        Self {
            version: version.into(),
            digest,
            method: Method::default(),
            nginx: BTreeSet::new(),
            set_nginx: false,
            runtime: Runtime::Lua,
        }
    }

    #[must_use]
    pub fn by(self, method: Method) -> Self {
        Self { method, ..self }
    }

    pub fn placement(&self) -> Placement {
        Placement {
            digest: self.digest,
            method: self.method.clone(),
        }
    }

    /// The settings that the agent adds to kong.conf for it.
    pub fn sets(&self) -> impl Iterator<Item = &NginxSetting> {
        self.nginx.iter().filter(|_| self.set_nginx)
    }

    /// Whether both are the same files, placed by the same method, with the same settings. Versions are not compared.
    pub fn is(&self, other: &Self) -> bool {
        self.digest == other.digest && self.method == other.method && self.sets().eq(other.sets())
    }
}

word_enum! {
    /// How far a plugin is on a node.
    #[derive(Default, PartialOrd, Ord, Serialize, Deserialize)]
    pub enum Stage {
        /// Neither files of ours nor an entry in `plugins`.
        #[default]
        Absent = "Absent",
        /// Files in place, not listed or not proven loaded.
        Installed = "Installed",
        /// Listed in `plugins` and proven loaded by the running workers.
        Enabled = "Enabled",
    }
}

/// The desired state of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    pub node: NodeId,
    /// Epoch of the cluster. It changes when the cluster is restored from a backup. The agent rejects specs of another
    /// epoch.
    pub epoch: u64,
    /// Epoch of the node's former cluster, if the node was approved to move from there to `epoch`.
    #[serde(default)]
    pub supersedes: Option<u64>,
    /// Log index of the last entry that changed any spec. The agent rejects a lower one.
    pub generation: u64,
    pub plugins: BTreeMap<PluginName, PluginSpec>,
    pub task: Option<EntityTask>,
    /// Set while the node is held.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<HoldSpec>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub configs: Option<ConfigTask>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: SecretFields,
    #[serde(default, skip_serializing_if = "SignaturePolicy::is_empty")]
    pub signed: SignaturePolicy,
    /// Plugins to watch on traffic, with their probes. This changes only with a grant, so the hash can leave it out, and
    /// agents that cannot watch accept the spec.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub watch: BTreeMap<PluginName, Vec<Probe>>,
    /// The node leaves the cluster with its plugins: the boot gate changes nothing any more. The hash leaves it out too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub released: bool,
    /// The plugins whose grant is for more than an ordinary change. The hash leaves it out, like `watch`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub purposes: BTreeMap<PluginName, Purpose>,
    /// A plugin enters it only with a new grant for `configs`, so the hash leaves it out too.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub finishing: Finishing,
}

/// Who may sign releases, and the signatures of those that the spec names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignaturePolicy {
    /// Public keys. If there are any, the agent uses only releases that one of them signed.
    pub keys: BTreeSet<String>,
    pub signatures: BTreeMap<Digest, BTreeSet<String>>,
}

impl SignaturePolicy {
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.signatures.is_empty()
    }

    /// Checks a release against these keys and, if there are any, also against the node's `own`.
    ///
    /// # Errors
    /// As [`crate::signature::check`].
    pub fn check(
        &self,
        own: &BTreeSet<String>,
        plugin: &PluginName,
        digest: &Digest,
    ) -> Result<(), Fault> {
        let signatures = || {
            self.signatures
                .get(digest)
                .into_iter()
                .flatten()
                .map(String::as_str)
        };
        crate::signature::check(own, signatures(), plugin, digest)?;
        crate::signature::check(&self.keys, signatures(), plugin, digest)
    }
}

/// The agent begins no change. It finishes changes and rollbacks that it has begun.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldSpec {
    /// The node is also taken out of its load balancer.
    pub drain: bool,
}

impl NodeSpec {
    /// A spec that asks for nothing.
    pub fn empty(node: NodeId, epoch: u64, generation: u64) -> Self {
        Self {
            node,
            epoch,
            supersedes: None,
            generation,
            plugins: BTreeMap::new(),
            task: None,
            hold: None,
            configs: None,
            secrets: BTreeMap::new(),
            signed: Default::default(),
            watch: Default::default(),
            released: false,
            purposes: BTreeMap::new(),
            finishing: BTreeMap::new(),
        }
    }

    pub fn purpose(&self, plugin: &PluginName) -> Purpose {
        self.purposes.get(plugin).copied().unwrap_or_default()
    }

    /// The spec without the parts that an agent of `level` does not know. It would compute another hash and reject the spec.
    #[must_use]
    pub fn at_level(mut self, level: Level) -> Self {
        if level < Level::TWO {
            (self.configs, self.secrets, self.signed) = Default::default();
            self.plugins
                .values_mut()
                .for_each(|plugin| plugin.force_config = false);
        }
        if level < Level::FOUR {
            // Such an agent then rejects the artifact of a release in Go, and follows the rest of the spec.
            for plugin in self.plugins.values_mut() {
                let as_lua = |release| ReleaseRef {
                    runtime: Runtime::Lua,
                    ..release
                };
                plugin.enabled = plugin.enabled.take().map(as_lua);
                plugin.preflight = plugin.preflight.take().map(as_lua);
                plugin.staged = std::mem::take(&mut plugin.staged)
                    .into_iter()
                    .map(as_lua)
                    .collect();
            }
        }
        self
    }

    /// Hash over everything but the generation, hex: equal hash, equal spec.
    pub fn hash(&self) -> String {
        let mut hasher = Sha256::new();
        let body = (&self.node, self.epoch, &self.plugins, &self.task);
        // Ordered maps and no floats: the encoding is deterministic and cannot fail.
        hasher.update(serde_json::to_vec(&body).unwrap_or_default());
        // Hashed separately, so that specs without a hold have the same hash as before holds existed.
        if let Some(hold) = &self.hold {
            hasher.update(serde_json::to_vec(hold).unwrap_or_default());
        }
        // Likewise.
        if let Some(configs) = &self.configs {
            hasher.update(serde_json::to_vec(configs).unwrap_or_default());
        }
        if !self.secrets.is_empty() {
            hasher.update(serde_json::to_vec(&self.secrets).unwrap_or_default());
        }
        if !self.signed.is_empty() {
            hasher.update(serde_json::to_vec(&self.signed).unwrap_or_default());
        }
        Digest(hasher.finalize().into()).hex()
    }
}

/// The desired state of one plugin on a node. The agent does not touch plugins that the spec does not name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginSpec {
    pub grant: Grant,
    /// The operation behind the grant; empty at rest.
    pub operation: OperationId,
    /// Must be listed in `plugins` and proven loaded; `None`: must not be listed.
    pub enabled: Option<ReleaseRef>,
    /// Files that must be on the node. Always includes `enabled`. Other releases of this plugin are deleted as soon as
    /// neither the directive nor a living worker needs them.
    pub staged: BTreeSet<ReleaseRef>,
    /// Prove in a scratch Kong that the node's list loads with this release in it; nothing running is touched.
    pub preflight: Option<ReleaseRef>,
    /// Start a scratch Kong for the preflight even if the list loads without an error.
    #[serde(default)]
    pub boot: bool,
    /// Take over a plugin of this name that is already in `plugins`, without changing it.
    #[serde(default)]
    pub adopt: bool,
    /// The preflight does not check the plugin's configurations in Kong against the new release.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force_config: bool,
}

/// Work on Kong's plugin entities for one node of a group: delete or re-create the listed ids, then scan and keep
/// scanning. The node works only while it holds the lease (see the agent protocol's `Welcome.lease_ms`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntityTask {
    pub grant: Grant,
    pub operation: OperationId,
    pub plugin: PluginName,
    pub delete: BTreeSet<String>,
    /// Ids of saved entities that the agent re-creates unchanged where they are missing.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub attach: BTreeSet<String>,
    /// Only scan: delete, save and re-create nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scan_only: bool,
}

/// The state that the agent last proved.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub observed_generation: u64,
    /// Hash of the spec that this status answers; empty before the first one.
    pub spec_hash: String,
    pub kong: KongFacts,
    /// Shared: thousands of nodes report the same.
    pub plugins: Arc<BTreeMap<PluginName, PluginStatus>>,
    pub task: Option<EntityReport>,
    /// Things a person should know, as (code, sentence).
    pub conditions: Vec<Failure>,
    pub found: Vec<FoundPlugin>,
    /// The node is out of its load balancer.
    #[serde(default)]
    pub drained: bool,
    /// The agent is of a version that can compare and write plugin configurations.
    #[serde(default)]
    pub configures: bool,
    #[serde(default)]
    pub configs: Option<ConfigReport>,
    /// `None` from agents of older versions.
    #[serde(default)]
    pub traffic: Option<TrafficReport>,
    /// Known only in the agent. It sends this once, with a heartbeat, and not with every status.
    #[serde(skip)]
    pub shipped: Arc<Shipped>,
}

impl NodeStatus {
    /// The condition that Kong cannot reach its database.
    pub fn database_outage(&self) -> Option<&Failure> {
        self.conditions
            .iter()
            .find(|condition| condition.code == Code::DATABASE_UNREACHABLE)
    }
}

/// A plugin that is listed in `plugins` or loaded, but not managed by this cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundPlugin {
    pub plugin: PluginName,
    /// That of the release if kctl placed it, else as Kong reports it; empty when it is not loaded.
    pub version: String,
    /// Digest of the files where Lua finds them.
    pub digest: Option<Digest>,
    pub dir: String,
    pub loaded: bool,
    /// How kctl placed it, if it did: with `--local`, or before the cluster was restored from an older backup.
    #[serde(default)]
    pub placed: Option<Method>,
    /// It has no Lua files, because a plugin server runs it.
    #[serde(default)]
    pub external: bool,
    /// kctl wrote its nginx settings into kong.conf.
    #[serde(default)]
    pub set_nginx: bool,
}

word_enum! {
    #[derive(Default, Serialize, Deserialize)]
    pub enum KongState {
        Running = "running",
        /// No master process lives.
        Down = "down",
        /// The master lives but does not run (SIGSTOP, traced).
        Stopped = "stopped",
        #[default]
        Unknown = "unknown",
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KongFacts {
    pub version: String,
    pub state: KongState,
    pub ready: bool,
    pub has_admin_api: bool,
    pub database: String,
    /// Hash over pg_host, port, database and schema; empty without a database.
    pub datastore: String,
    /// Workers of earlier configurations that still serve requests.
    pub old_workers: u32,
    /// For how many milliseconds, at most, a reloaded Kong may still see a deleted entity.
    pub propagation_ms: u64,
    pub master_pid: u32,
    pub role: KongRole,
    /// Hash over the certificate that the Kongs of a hybrid cluster share; else empty.
    #[serde(default)]
    pub cluster: String,
    /// Plugins that did not come with Kong and that configurations use; empty without an Admin API to ask.
    #[serde(default)]
    pub in_use: BTreeSet<String>,
    /// The id under which a data plane reports to its control plane; else empty.
    #[serde(default)]
    pub plane: String,
    #[serde(default)]
    pub lost_planes: Vec<LostPlane>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub posted: Option<PostedConfig>,
    /// The value of `plugins` that Kong runs with; empty if unknown.
    #[serde(default)]
    pub plugins: String,
    /// Where that value is set, for people.
    #[serde(default)]
    pub plugins_origin: String,
    /// How often the agent has reloaded or restarted Kong since the agent started.
    #[serde(default)]
    pub reloads: u64,
    /// The node's processor; see [`Architecture::own_name`]. Empty from agents that run no plugins in Go.
    #[serde(default)]
    pub architecture: String,
    /// Milliseconds until this Kong learns of an entity that another node has written.
    #[serde(default)]
    pub poll_ms: u64,
    /// Milliseconds from then until all its workers use the entity.
    #[serde(default)]
    pub rebuild_ms: u64,
    #[serde(default)]
    pub dropped: Vec<DroppedValues>,
}

impl KongFacts {
    /// Whether Kong is unready only because it has never had a configuration.
    pub fn awaits_config(&self) -> bool {
        self.posted.as_ref().is_some_and(|posted| posted.awaited)
    }

    /// Whether Kong runs and is as ready as it can be. Without an Admin API there may be no way to ask it.
    pub fn is_healthy(&self) -> bool {
        self.state == KongState::Running
            && (self.ready || !self.has_admin_api || self.awaits_config())
    }
}

/// The configuration of a Kong with neither a database nor a declarative file: it is posted to `/config`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PostedConfig {
    /// None has arrived yet, so Kong is unready by design.
    pub awaited: bool,
    /// By plugin of [`KongFacts::in_use`]: a sentence that names the Kubernetes objects to delete.
    pub advice: BTreeMap<String, String>,
}

/// A data plane that gets no configuration from the reporting node, its control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostPlane {
    /// As in [`KongFacts::plane`].
    pub id: String,
    /// As in [`LatePlane::name`].
    pub name: String,
    /// It reported within the last minutes, so its machine probably still exists.
    pub recent: bool,
    /// Kong's `sync_status`, if it is connected but cannot run the configuration.
    pub incompatible: Option<String>,
}

/// A data plane of Kong's hybrid mode that has not shown its control plane that it runs the present configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatePlane {
    /// As in [`KongFacts::plane`].
    pub id: String,
    /// Host name and address, as the control plane knows them.
    pub name: String,
    /// It reported to its control plane a short time ago.
    pub connected: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginStatus {
    /// The grant that this status answers. Barriers ignore a status for another grant.
    pub grant: Grant,
    pub stage: Stage,
    /// The release that is proven loaded.
    pub loaded: Option<ReleaseRef>,
    /// Releases whose files are on disk, re-hashed after they were synced.
    pub staged: BTreeSet<ReleaseRef>,
    /// The release that passed the preflight under this grant.
    pub preflighted: Option<ReleaseRef>,
    pub word: StepWord,
    /// Set when the agent gave up on this grant. The node is back in its former state unless the message says
    /// otherwise.
    pub failure: Option<Failure>,
    /// Set while something outside the agent blocks it. The agent retries by itself.
    pub waiting: Option<Failure>,
    /// Workers that may still run code of this plugin after it was disabled, or code of a former release.
    pub old_workers: u32,
}

/// A stable code and an error message, where possible that of Kong or the system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{code}: {message}")]
pub struct Failure {
    pub code: Code,
    pub message: String,
}

impl Failure {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
        }
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        Self::new(fault.code, fault.message)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntityReport {
    pub grant: Grant,
    pub operation: OperationId,
    pub plugin: Option<PluginName>,
    /// Complete scans under this grant, after all its deletions.
    pub scans: u64,
    pub empty_in_a_row: u64,
    /// Entities that the latest complete scan found.
    pub entities: Vec<Entity>,
    pub waiting: Option<Failure>,
    /// Digest under which the control plane saved those `entities` that the task does not list.
    pub saved: Option<Digest>,
    /// How many of the latest scans in a row showed every entity to re-create, or Kong's refusal to accept it.
    pub attached_in_a_row: u64,
    /// Entities that Kong refuses to accept again, by id, with its error messages.
    pub refused: BTreeMap<String, Failure>,
    #[serde(default)]
    pub late: Vec<LatePlane>,
}

impl EntityReport {
    /// An empty report for a task that begins.
    pub fn of(task: &EntityTask) -> Self {
        Self {
            grant: task.grant,
            operation: task.operation.clone(),
            plugin: Some(task.plugin.clone()),
            ..Self::default()
        }
    }

    /// Whether both belong to the same task. The grant alone does not tell: one decision may request scans for several
    /// operations.
    pub fn is_of_same(&self, other: &Self) -> bool {
        (self.grant, &self.operation, &self.plugin)
            == (other.grant, &other.operation, &other.plugin)
    }
}

/// One configured instance of a plugin, as Kong stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Entity {
    pub id: String,
    /// `global`, `service`, `route`, `consumer`, or several joined by `+`.
    pub scope: String,
    /// `route=<id>` and the like, joined by `,`; empty for a global one.
    pub target: String,
    /// Kong's JSON; empty in a report.
    pub body: String,
    /// Name of the workspace it is in; empty where Kong has none.
    #[serde(default)]
    pub workspace: String,
}
