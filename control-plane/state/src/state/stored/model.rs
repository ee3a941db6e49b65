//! The replicated state, [`ClusterState`], with its groups, nodes, plugins and releases.
//!
//! It holds only decisions. Heartbeats and the agents' reports stay in the leader's memory. A
//! [`Grant`] is the log position of a decision that lets a node act.
//!
//! A removal saves the plugin configurations (`entities`) that it deletes, so that an undo can
//! re-create them. They are encrypted with the [`SealingKey`], in an artifact: a file outside of
//! this state that is named by its digest.

mod node;
mod release;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::method::Method;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::operation_label::OperationLabel;
use kctl_protocol::spec::Grant;
use kctl_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::access::AccessState;
use super::audit::Audit;
use super::changes::ChangeRecord;
use super::command::LogStamp;
use super::configs::Configs;
use super::history::HistoryEntry;
use super::members::Member;
use super::migrations::AppliedMigration;
use super::operation::Operation;
use super::pruning::PruneRecord;
use super::sealing::Sealing;
use super::target::Target;
use super::window::Window;
use crate::state::format_migration::FormerFormat;

pub use node::{
    Decommissioning, Ephemeral, Node, NodeFacts, NodeTombstone, has_admin_api,
    has_node_with_admin_api, has_node_without_admin_api,
};
pub use release::{Release, RockOrigin};

/// Ended operations that are kept for `operation list`; the oldest go first, and their request ids
/// with them. An older one stays while a kept change refers to it.
pub const KEPT_OPERATIONS: usize = 500;
/// Of those, the newest ones that keep what each node did in each step. Older ones keep only what
/// went wrong.
pub const DETAILED_OPERATIONS: usize = 20;
/// Most releases in the catalogue.
pub const MAX_RELEASES: usize = 10_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    /// Raised when a cluster is restored from a backup: agents refuse anything older.
    pub epoch: u64,
    /// Log index of the last entry that changed the desired state of any node.
    pub generation: u64,
    /// The latest time of any command, by the cluster's clock; it never goes back.
    pub clock: Timestamp,
    pub groups: BTreeMap<GroupName, Group>,
    pub nodes: BTreeMap<NodeId, Node>,
    pub releases: BTreeMap<Digest, Release>,
    pub operations: BTreeMap<OperationId, Operation>,
    /// Ended operations, oldest first.
    pub ended: Vec<OperationId>,
    /// By request id.
    pub requests: BTreeMap<String, RequestRecord>,
    /// The key that seals saved entities if members are not configured with one.
    #[serde(default)]
    pub sealing_key: Option<SealingKey>,
    /// All members by id, including removed ones.
    #[serde(default)]
    pub members: BTreeMap<u64, Member>,
    /// Nodes approved to move here from another cluster, with that cluster's epoch.
    #[serde(default)]
    pub approved: BTreeMap<NodeId, u64>,
    #[serde(default)]
    pub audit: Audit,
    /// Decommissioned nodes, so that their former agents cannot return without approval.
    #[serde(default)]
    pub gone: BTreeMap<NodeId, NodeTombstone>,
    #[serde(default)]
    pub access: AccessState,
    /// A snapshot has the format in its first byte.
    #[serde(skip)]
    pub former_format: FormerFormat,
    /// Set once all members have the same key in a file. `sealing_key` is empty then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealing: Option<Sealing>,
    /// The newest requests to delete releases, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub prunes: Vec<PruneRecord>,
    /// The `clock` of the backup, if the cluster was restored from one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_clock: Option<Timestamp>,
    /// From each of these times on, the cluster's clock was so many milliseconds ahead of the
    /// leader's wall clock.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub clock_leads: BTreeMap<Timestamp, i64>,
}

/// A person's decision that a node or group must not be changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    pub reason: String,
    pub since: Timestamp,
    /// For a node: it is also taken out of its load balancer.
    #[serde(default)]
    pub drain: bool,
}

/// The key for saved entities. Its `Debug` output hides the bytes, so that no log shows them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealingKey(pub [u8; 32]);

impl std::fmt::Debug for SealingKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SealingKey")
    }
}

impl Default for ClusterState {
    fn default() -> Self {
        Self {
            epoch: 1,
            generation: 0,
            clock: Timestamp(0),
            groups: BTreeMap::new(),
            nodes: BTreeMap::new(),
            releases: BTreeMap::new(),
            operations: BTreeMap::new(),
            ended: Vec::new(),
            requests: BTreeMap::new(),
            sealing_key: None,
            members: BTreeMap::new(),
            approved: BTreeMap::new(),
            audit: Audit::default(),
            gone: BTreeMap::new(),
            access: AccessState::default(),
            former_format: FormerFormat::default(),
            sealing: None,
            prunes: Vec::new(),
            restored_clock: None,
            clock_leads: BTreeMap::new(),
        }
    }
}

/// Nodes that share one Kong configuration store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    pub plugins: BTreeMap<PluginName, Plugin>,
    /// Plugins that were removed from the group, but not from these nodes: the removal went on
    /// without them. Each has the grant under which it removes the plugin once it can.
    #[serde(default)]
    pub leftovers: BTreeMap<PluginName, BTreeMap<NodeId, Grant>>,
    /// The successful operations on each plugin, oldest first; removed plugins are included.
    #[serde(default)]
    pub history: BTreeMap<PluginName, Vec<HistoryEntry>>,
    /// While set, operations begin nothing new on the group's nodes.
    #[serde(default)]
    pub hold: Option<Hold>,
    /// When running plugins may be changed; empty: always.
    #[serde(default)]
    pub windows: Vec<Window>,
    /// How many nodes the group should have. No operation begins while kctl knows of more or fewer.
    #[serde(default)]
    pub expected_nodes: Option<u32>,
    /// Another group uses the same database on purpose.
    #[serde(default)]
    pub shares_database: bool,
    /// The plugin configurations that kctl manages.
    #[serde(default)]
    pub configs: Configs,
    /// Public keys. If there are any, only releases that one of them signed may be installed.
    #[serde(default)]
    pub signers: BTreeSet<String>,
    /// The migrations that have run in the database; removed plugins are included.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub migrations: BTreeMap<PluginName, Vec<AppliedMigration>>,
    /// What the latest commands did, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<ChangeRecord>,
    /// Limits each wait for traffic, unless a change has its own limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_watch_ms: Option<u64>,
}

impl Group {
    pub fn change(&self, number: u32) -> Option<&ChangeRecord> {
        self.changes.iter().rfind(|change| change.number == number)
    }

    pub fn change_of_operation(&self, id: &OperationId) -> Option<&ChangeRecord> {
        self.changes
            .iter()
            .rfind(|change| change.operations().any(|own| own == id))
    }

    pub fn change_of_revision(&self, number: u32) -> Option<&ChangeRecord> {
        self.changes
            .iter()
            .rfind(|change| change.revisions().any(|own| own == number))
    }
}

/// A plugin in a group: the release that nodes have while no operation runs, and the operation that
/// has locked it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plugin {
    /// The release that target nodes have enabled while no operation runs; `None` during the first
    /// install.
    pub release: Option<Digest>,
    pub target: Target,
    /// The grant of that release: the log entry that ended the latest operation.
    pub grant: Grant,
    /// The lock: one live operation per plugin and group.
    pub operation: Option<OperationId>,
    pub installed_at: Timestamp,
    /// How `release` got onto the nodes.
    #[serde(default)]
    pub method: Method,
    /// Agents set the nginx directives that `release` needs.
    #[serde(default)]
    pub set_nginx: bool,
    /// The version that the plugin is pinned to.
    #[serde(default)]
    pub pinned: Option<String>,
}

/// Remembers a request, so that a retry gets the result of the first try.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRecord {
    /// Hash over the request's body.
    pub body: String,
    pub operation: OperationId,
}

impl ClusterState {
    /// Whether no command has changed the state yet.
    pub fn is_new(&self) -> bool {
        self.audit.count == 0
    }

    /// Notes that the command at `at` may have changed the desired state of some node.
    pub(crate) fn mark_specs_changed(&mut self, at: LogStamp) {
        self.generation = at.index;
    }

    pub fn plugin(&self, group: &GroupName, plugin: &PluginName) -> Option<&Plugin> {
        self.groups.get(group)?.plugins.get(plugin)
    }

    /// Whether agents write kctl's plugin configurations into the declarative files of the group's
    /// nodes.
    pub fn has_configs_in_files(&self, group: &GroupName) -> bool {
        self.groups
            .get(group)
            .is_some_and(|group| group.configs.in_files)
    }

    /// Nodes of a group, in order of their ids.
    pub fn nodes_of<'a>(
        &'a self,
        group: &'a GroupName,
    ) -> impl Iterator<Item = (&'a NodeId, &'a Node)> {
        self.nodes
            .iter()
            .filter(move |(_, record)| &record.group == group)
    }

    /// Whether the node is registered, and is neither being decommissioned, nor a container that
    /// has stopped reporting. Operations include only such nodes.
    pub fn is_staying(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(Node::is_staying)
    }

    /// Whether the node comes and goes without a person, as a container does.
    pub fn is_ephemeral(&self, node: &NodeId) -> bool {
        self.nodes
            .get(node)
            .is_some_and(|record| record.ephemeral.is_some())
    }

    pub fn is_held(&self, node: &NodeId) -> bool {
        self.nodes
            .get(node)
            .is_some_and(|record| record.hold.is_some())
    }

    pub fn is_group_held(&self, group: &GroupName) -> bool {
        self.groups
            .get(group)
            .is_some_and(|record| record.hold.is_some())
    }

    /// Nodes of a group that [stay](Node::is_staying), in order of their ids.
    pub fn staying_nodes_of<'a>(
        &'a self,
        group: &'a GroupName,
    ) -> impl Iterator<Item = (&'a NodeId, &'a Node)> {
        self.nodes_of(group)
            .filter(|(_, record)| record.is_staying())
    }

    /// Operations that have not ended.
    pub fn live_operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations
            .values()
            .filter(|operation| !operation.phase.has_ended())
    }

    /// Artifacts with saved entities that may still be needed: those of operations in the list, and
    /// of removals that can be undone.
    pub fn saved_entities(&self) -> BTreeSet<Digest> {
        let history_entries = self
            .groups
            .values()
            .flat_map(|group| group.history.values().flatten());
        let operations = self
            .operations
            .values()
            .flat_map(|operation| &operation.saved);
        operations
            .chain(history_entries.flat_map(|entry| &entry.saved))
            .copied()
            .collect()
    }

    /// All artifacts that a member must store: releases in the catalogue, and saved entities and
    /// sets of configurations.
    pub fn artifacts(&self) -> BTreeSet<Digest> {
        self.releases
            .keys()
            .copied()
            .chain(self.sealed_artifacts())
            .collect()
    }

    /// The encrypted artifacts, which are those with values of configurations: saved entities, each
    /// revision's whole set and its edits, and the requests for the steps of unfinished changes.
    pub fn sealed_artifacts(&self) -> BTreeSet<Digest> {
        let mut digests = self.saved_entities();
        for group in self.groups.values() {
            for revision in &group.configs.revisions {
                digests.insert(revision.set);
                digests.extend(revision.edits.as_ref().map(|edits| edits.values));
            }
            digests.extend(group.changes.iter().filter_map(|change| change.requests));
        }
        digests
    }

    /// Whether taking the operation back needs an `Attach` step, which re-creates the plugin
    /// configurations that it has deleted. kctl deletes them only from a database.
    pub fn must_recreate_entities(&self, operation: &Operation) -> bool {
        let nodes = || self.nodes_of(&operation.group);
        let has_database = nodes().any(|(_, record)| !record.facts.datastore.is_empty());
        // If the nodes were containers and have all gone, assume that they had a database.
        let have_all_gone = operation.has_ephemeral_nodes() && nodes().next().is_none();
        !operation.entities.is_empty() && (has_database || have_all_gone)
    }

    /// The running operation that has locked `plugin` in `group`.
    pub fn operation_on(&self, group: &GroupName, plugin: &PluginName) -> Option<&Operation> {
        self.running_operation(self.plugin(group, plugin)?)
    }

    /// The operation that holds the lock on this plugin.
    pub(crate) fn running_operation(&self, plugin: &Plugin) -> Option<&Operation> {
        self.operations.get(plugin.operation.as_ref()?)
    }

    /// The operation that holds the lock on this plugin, unless it only rehearses.
    pub fn running_change(&self, plugin: &Plugin) -> Option<&Operation> {
        self.running_operation(plugin)
            .filter(|operation| !operation.policy.rehearsal_only)
    }

    /// How messages and suggested commands name the operation.
    pub fn label(&self, operation: &Operation) -> OperationLabel {
        let group = self.groups.get(&operation.group);
        let change = group.and_then(|group| group.change_of_operation(&operation.id));
        OperationLabel {
            group: operation.group.to_string(),
            plugin: operation.plugin.to_string(),
            change: change.map(|change| change.number),
        }
    }

    /// Looks up a running or ended operation.
    ///
    /// # Errors
    /// `OPERATION_NOT_FOUND`.
    pub fn operation(&self, id: &OperationId) -> Result<&Operation, Fault> {
        self.operations.get(id).ok_or_else(|| {
            Fault::new(
                Code::OPERATION_NOT_FOUND,
                format!("there is no operation {id}"),
            )
            .hint("kctl operation list")
        })
    }
}
