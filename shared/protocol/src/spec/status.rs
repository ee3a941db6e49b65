//! The status that an agent reports to the leader: what it observed or proved on its node.
//!
//! Each part names the [`Grant`] that it answers, which is the position of the log entry that
//! allowed the work. So the leader can ignore stale reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    DiskSpace, EntityTask, Failure, Grant, KongFacts, KongLibraries, LatePlane, ReleaseRef, Stage,
    StepWord,
};
use crate::codes::Code;
use crate::configs::ConfigReport;
use crate::digest::Digest;
use crate::method::Method;
use crate::name::PluginName;
use crate::operation_id::OperationId;
use crate::rehearsal::RehearsalReport;
use crate::traffic::TrafficReport;
use crate::word_enum;

/// The state that the agent last proved.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The version number of the spec that this status answers.
    pub observed_generation: u64,
    /// Hash of the spec that this status answers; empty before the first one.
    pub spec_hash: String,
    pub kong: KongFacts,
    /// In an `Arc`, so that the leader stores equal reports of thousands of nodes only once.
    pub plugins: Arc<BTreeMap<PluginName, PluginStatus>>,
    /// The progress in deleting or re-creating a plugin's entities, if this node has that task.
    pub task: Option<EntityReport>,
    /// The same for the spec's `more_tasks`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_tasks: Vec<EntityReport>,
    /// Problems and notes about the node as a whole.
    pub conditions: Vec<Failure>,
    /// Plugins on the node that this cluster does not manage.
    pub found: Vec<FoundPlugin>,
    /// The node is out of its load balancer.
    #[serde(default)]
    pub drained: bool,
    /// The agent is ready to compare and write plugin configurations.
    #[serde(default)]
    pub configures: bool,
    #[serde(default)]
    pub configs: Option<ConfigReport>,
    #[serde(default)]
    pub traffic: Option<TrafficReport>,
    /// The file systems that the agent and Kong write to.
    #[serde(default)]
    pub disks: Vec<DiskSpace>,
    /// The Lua libraries that come with Kong. Set only inside the agent, which sends them once with
    /// a heartbeat instead of with every status.
    #[serde(skip)]
    pub shipped: Arc<KongLibraries>,
}

impl NodeStatus {
    pub fn entity_reports(&self) -> impl Iterator<Item = &EntityReport> {
        self.task.iter().chain(&self.more_tasks)
    }

    pub fn entity_report_of(&self, operation: &OperationId) -> Option<&EntityReport> {
        self.entity_reports()
            .find(|report| report.operation == *operation)
    }

    /// Takes the reports in the order of the spec's tasks.
    pub fn set_entity_reports(&mut self, reports: impl IntoIterator<Item = EntityReport>) {
        let mut reports = reports.into_iter();
        self.task = reports.next();
        self.more_tasks = reports.collect();
    }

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
    /// The release's version if kctl installed the plugin, else the one that Kong reports. Empty if
    /// the plugin is not loaded.
    pub version: String,
    /// Digest of the files where Lua finds them.
    pub digest: Option<Digest>,
    pub dir: String,
    pub loaded: bool,
    /// How kctl placed it, if it did: with `--local`, or before the cluster was restored from an
    /// older backup.
    #[serde(default)]
    pub placed: Option<Method>,
    /// It has no Lua files, because a plugin server runs it.
    #[serde(default)]
    pub external: bool,
    /// kctl wrote its nginx settings into kong.conf.
    #[serde(default)]
    pub set_nginx: bool,
    /// How its plugin server runs. Set if kctl could replace that server with a release in Go.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<FoundServer>,
}

/// How a plugin server runs that was set up without kctl.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundServer {
    pub priority: Option<i32>,
    /// Without `-kong-prefix`. A value that may be a secret is masked.
    pub args: Vec<String>,
    /// The agent found the arguments, and masked none.
    pub has_all_args: bool,
    /// Sentences about what else a takeover may change.
    pub warnings: Vec<String>,
}

word_enum! {
    /// The check that a passed preflight really ran. It may differ from the requested one: a node
    /// may lack the memory or the licence for a scratch Kong, or start one because parsing failed.
    #[derive(Default, Serialize, Deserialize)]
    pub enum PreflightCheck {
        /// No preflight has passed.
        #[default]
        Unknown = "",
        /// No check could run.
        Skipped = "skipped",
        /// `kong config parse` loaded the plugins. It runs no `init_worker`.
        Parsed = "parsed",
        /// A scratch Kong started with the plugins.
        Booted = "booted",
        /// As `Booted`, but an `init_worker` ended early, because it needs the node's database.
        BootedWithoutDatabase = "booted_without_database",
    }
}

impl PreflightCheck {
    fn is_unknown(&self) -> bool {
        *self == Self::Unknown
    }
}

/// The proven state of one managed plugin on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginStatus {
    /// The grant that this status answers. The leader ignores a status for another grant.
    pub grant: Grant,
    pub stage: Stage,
    /// The release that is proven loaded.
    pub loaded: Option<ReleaseRef>,
    /// Releases whose files are on disk, re-hashed after they were synced.
    pub staged: BTreeSet<ReleaseRef>,
    /// The release that passed the preflight under this grant.
    pub preflighted: Option<ReleaseRef>,
    /// The check that `preflighted` passed.
    #[serde(default, skip_serializing_if = "PreflightCheck::is_unknown")]
    pub preflight_check: PreflightCheck,
    /// The result of the rehearsal under this grant. Boxed, because few statuses have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<Box<RehearsalReport>>,
    /// What the agent is doing with the plugin.
    pub word: StepWord,
    /// Set when the agent gave up on this grant. The node is back in its former state unless the
    /// message says otherwise.
    pub failure: Option<Failure>,
    /// Set while something outside the agent blocks it. The agent retries by itself.
    pub waiting: Option<Failure>,
    /// Workers that may still run code of this plugin after it was disabled, or code of a former
    /// release.
    pub old_workers: u32,
}

/// The agent's progress on an [`EntityTask`], which deletes or re-creates a plugin's
/// configurations in Kong.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntityReport {
    pub grant: Grant,
    pub operation: OperationId,
    pub plugin: Option<PluginName>,
    /// Complete scans under this grant, after all its deletions.
    pub scans: u64,
    /// How many of the latest scans in a row found no entity.
    pub empty_in_a_row: u64,
    /// Entities that the latest complete scan found.
    pub entities: Vec<Entity>,
    pub waiting: Option<Failure>,
    /// Before entities are deleted, the control plane saves a copy for an undo. This is the digest
    /// of the copy of those `entities` that the task does not yet ask to delete.
    pub saved: Option<Digest>,
    /// How many of the latest scans in a row showed every entity to re-create, or Kong's refusal to
    /// accept it.
    pub attached_in_a_row: u64,
    /// Entities that Kong refuses to accept again, by id, with its error messages.
    pub refused: BTreeMap<String, Failure>,
    /// Data planes that do not run the current configuration yet.
    #[serde(default)]
    pub late: Vec<LatePlane>,
}

impl EntityReport {
    /// The entities count as deleted after this many complete scans in a row have found none.
    const REQUIRED_EMPTY_SCANS: u64 = 2;

    pub fn proves_deletion(&self) -> bool {
        self.entities.is_empty() && self.empty_in_a_row >= Self::REQUIRED_EMPTY_SCANS
    }

    /// An empty report for a task that begins.
    pub fn for_task(task: &EntityTask) -> Self {
        Self {
            grant: task.grant,
            operation: task.operation.clone(),
            plugin: Some(task.plugin.clone()),
            ..Self::default()
        }
    }

    /// Whether both belong to the same task. The grant alone does not tell: one decision may
    /// request scans for several operations.
    pub fn is_for_same_task(&self, other: &Self) -> bool {
        self.grant == other.grant
            && self.operation == other.operation
            && self.plugin == other.plugin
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
