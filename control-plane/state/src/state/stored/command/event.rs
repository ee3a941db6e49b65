//! The events that result from applying a command of the Raft log.
//!
//! `step` is the index of a step in its operation. Entities are plugin configurations in Kong, and
//! an *applier* is the node that changes them. `refused` counts the entities that Kong rejected.
//! `verb` names the action that was taken, such as "pause".

use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::operation_id::OperationId;
use serde::{Deserialize, Serialize};

use crate::state::stored::operation::Phase;

/// What an accepted command has done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    NodeRegistered {
        node: NodeId,
        /// The node is new to the cluster.
        joined: bool,
    },
    ReleaseRegistered {
        plugin: String,
        version: String,
        digest: String,
    },
    ReleasesPruned {
        plugin: String,
        count: usize,
    },
    OperationStarted {
        operation: OperationId,
    },
    ChangeStarted {
        group: GroupName,
        change: u32,
    },
    ChangeAdvanced {
        group: GroupName,
        change: u32,
    },
    /// The nodes may now act.
    Dispatched {
        operation: OperationId,
        step: usize,
        nodes: Vec<NodeId>,
    },
    /// The results of the nodes are recorded.
    Settled {
        operation: OperationId,
        step: usize,
        nodes: Vec<NodeId>,
    },
    RehearsalConcluded {
        operation: OperationId,
    },
    /// The step is complete, and the operation moves on.
    BarrierPassed {
        operation: OperationId,
        step: usize,
    },
    /// The operation continues with other steps, such as those of a rollback.
    Rerouted {
        operation: OperationId,
        step: usize,
    },
    ApplierAssigned {
        operation: OperationId,
        node: NodeId,
    },
    /// Copies of the entities are saved, so a removal may delete them.
    EntitiesRecorded {
        operation: OperationId,
        count: usize,
    },
    /// Deleted entities were re-created.
    EntitiesAttached {
        operation: OperationId,
        refused: usize,
    },
    /// The cluster has created the key that encrypts its secrets.
    SealingKeyMinted,
    SealingKeyChanged,
    /// The plugin is pinned to `version`, or unpinned if that is `None`.
    Pinned {
        plugin: String,
        version: Option<String>,
    },
    OperationFinished {
        operation: OperationId,
        phase: Phase,
    },
    /// The nodes had succeeded, but have become unhealthy.
    #[serde(rename = "Relapsed")]
    VerifiedNodesFailed {
        operation: OperationId,
        step: usize,
        nodes: Vec<NodeId>,
    },
    /// The operation's policy has paused it.
    #[serde(rename = "Held")]
    Paused {
        operation: OperationId,
        step: usize,
    },
    Intervened {
        operation: OperationId,
        verb: String,
    },
    /// The node has caught up with a removal that it had missed.
    LeftoverForgotten {
        node: NodeId,
        plugin: String,
    },
    MemberAdmitted {
        id: u64,
    },
    MemberDismissed {
        id: u64,
    },
    NodeApproved {
        node: NodeId,
    },
    NodeChanged {
        node: NodeId,
        verb: String,
    },
    ConfigsSet {
        group: GroupName,
        revision: u32,
    },
    ConfigApplierAssigned {
        group: GroupName,
        node: NodeId,
    },
    ConfigsAmended {
        group: GroupName,
    },
    ConfigsApplied {
        group: GroupName,
        revision: u32,
        refused: usize,
    },
    /// The check of traffic for harm from this revision has ended.
    ConfigsWatched {
        group: GroupName,
        revision: u32,
    },
    DenialsAccepted {
        group: GroupName,
    },
    /// The node has restored configurations that were changed outside kctl.
    ConfigsHealed {
        group: GroupName,
        node: NodeId,
    },
    GroupChanged {
        group: GroupName,
        verb: String,
    },
    AccessChanged {
        verb: String,
    },
    ClockLeadRecorded,
    Migrated,
}
