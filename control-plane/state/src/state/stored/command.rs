//! The commands in the log, and the events and rejections that result from applying them.
//!
//! In a command, `step` and `from` are the index of the step that the leader saw as the current
//! one. `apply` rejects the command if the operation has moved on since.
//!
//! `entities` are plugin configurations in Kong, and the *applier* is the node that changes them.
//!
//! A [`Grant`] is the log position of the command that allowed a node to act. The node quotes it in
//! its report, and a field `answer` holds that quoted grant.

mod event;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::configs::HealReport;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::spec::{Failure, Grant};
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic_notes::TrafficNotes;
use serde::{Deserialize, Serialize};

use super::access_change::AccessChange;
use super::changes::{ChangeRecord, ChangeStep};
use super::configs::{ConfigRevision, WatchOutcome};
use super::ephemeral::EphemeralChange;
use super::maintenance::{GroupChange, NodeChange};
use super::members::MemberAddress;
use super::model::{NodeFacts, Release, SealingKey};
use super::operation::{
    Intervention, NodeVerdict, Operation, OperationStep, PauseCause, Phase, RehearsingNode,
    RequestKey,
};
use super::pruning::PruneRecord;
use super::sealing::Sealing;
use crate::state::format_migration::FormatMigration;

pub use event::Event;

/// The position of a command in the log, and the time at which it was proposed. `apply` never lets
/// that time go back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogStamp {
    pub index: u64,
    /// Position within the log entry, 0-based.
    pub offset: u32,
    pub proposed_at: Timestamp,
}

impl LogStamp {
    /// This position as a *grant*: the mark of a permission to act, which the agent quotes in its
    /// reports.
    pub fn grant(&self) -> Grant {
        Grant {
            index: self.index,
            offset: self.offset,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// An agent presented itself, restarted, or its Kong's facts changed.
    RegisterNode {
        node: NodeId,
        group: GroupName,
        /// The random id of the agent's installation.
        nonce: String,
        /// The number of this start of the agent.
        boot: u64,
        facts: NodeFacts,
    },
    /// A majority of members has stored the release's files, so it enters the catalogue.
    RegisterRelease { release: Release },
    /// Deletes releases of a plugin from the catalogue, all or none.
    PruneReleases {
        plugin: PluginName,
        /// Their versions, by digest.
        releases: BTreeMap<Digest, String>,
        /// The user accepts that the next undo becomes impossible.
        gives_up_undo: bool,
        reason: String,
    },
    /// Like `PruneReleases`, but for all plugins of a request, whose id the state remembers.
    PruneBatch {
        record: PruneRecord,
        gives_up_undo: bool,
        reason: String,
    },
    /// Starts an operation. The leader has already expanded it into steps, so that a later
    /// version replays the same steps.
    StartOperation { operation: Box<Operation> },
    /// Starts all of these operations, or none.
    StartBatch { operations: Vec<Operation> },
    /// Records a change whose steps the leader will start.
    StartChange {
        group: GroupName,
        change: Box<ChangeRecord>,
        /// For an undo: how many operations and revisions the undone change had when the leader
        /// planned the undo. `apply` rejects the command if that number has changed.
        undone_parts: usize,
    },
    /// The leader has started this step of a change. With a `failure`, it has given the step up,
    /// and starts no later one but those of `way_back`.
    AdvanceChange {
        group: GroupName,
        change: u32,
        step: usize,
        failure: Option<Fault>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        way_back: Vec<ChangeStep>,
    },
    /// Lets nodes of the current step act.
    Dispatch {
        operation: OperationId,
        step: usize,
        nodes: Vec<NodeId>,
    },
    /// Chooses the node that compares the former and the new release in temporary Kongs. That is
    /// part of the step that tests the release, so a node that has passed the step repeats it.
    AssignRehearsal {
        operation: OperationId,
        step: usize,
        node: NodeId,
    },
    /// Stores the report of `rehearser`. If that is `None`, the report says why no node rehearsed.
    ConcludeRehearsal {
        operation: OperationId,
        step: usize,
        rehearser: Option<RehearsingNode>,
        report: RehearsalReport,
    },
    /// Records the verdicts on nodes of the current step.
    Settle {
        operation: OperationId,
        step: usize,
        verdicts: BTreeMap<NodeId, NodeVerdict>,
        /// Sum of the start numbers (`boot`) of the agents whose reports these verdicts rest on.
        /// Start numbers only grow, so the sum changes if any of them starts again. `None` in older
        /// logs.
        #[serde(default)]
        starts: Option<u64>,
    },
    /// Ends step `from`.
    AdvanceCursor {
        operation: OperationId,
        from: usize,
        summary: String,
        /// The part of `summary` that says what was checked on traffic.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        checked: Option<String>,
        /// The figures behind `checked`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        traffic_notes: Option<Box<TrafficNotes>>,
        /// The grant under which the applier scanned Kong and found no entity of the plugin. If the
        /// step needs a newer scan, the command is rejected. `None` skips that check.
        #[serde(default)]
        scanned: Option<Grant>,
    },
    /// Interrupts the current step and continues with other steps: a rollback, or a removal that
    /// starts over, because a new entity of its plugin has appeared.
    Reroute {
        operation: OperationId,
        from: usize,
        phase: Phase,
        error: Option<Failure>,
        steps: Vec<OperationStep>,
    },
    /// Chooses the node that works on plugin entities. It replaces the applier that has the grant
    /// `replaces`.
    AssignApplier {
        operation: OperationId,
        node: NodeId,
        #[serde(default)]
        replaces: Option<Grant>,
    },
    /// Allows deleting these entities. The map says for each id what the entity is attached to. A
    /// majority of members holds encrypted copies of them, in the file with the digest `saved`.
    RecordEntities {
        operation: OperationId,
        step: usize,
        entities: BTreeMap<String, String>,
        #[serde(default)]
        saved: Option<Digest>,
    },
    /// Ends the step `Attach`, which re-creates deleted entities. All of them exist again, except
    /// those in `refused`, which has Kong's error for each id.
    ConcludeAttach {
        operation: OperationId,
        from: usize,
        refused: BTreeMap<String, Failure>,
        summary: String,
    },
    /// Pins the plugin to a version, so that it cannot change to another one. `None`: unpins it.
    Pin {
        group: GroupName,
        plugin: PluginName,
        version: Option<String>,
    },
    /// Stores a generated key that encrypts saved entities if members are not configured with one.
    MintSealingKey { key: SealingKey },
    /// Ends an operation whose steps are all over.
    FinishOperation {
        operation: OperationId,
        phase: Phase,
        /// The plugin's configurations that Kong does not serve, by id, each with the reason. The
        /// id is an empty string if it is unknown which configuration is affected.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        unserved: BTreeMap<String, Failure>,
    },
    /// Marks verified nodes of the current wave as failed, because they became unhealthy before the
    /// barrier was passed.
    #[serde(rename = "Relapse")]
    FailVerifiedNodes {
        operation: OperationId,
        step: usize,
        failures: BTreeMap<NodeId, Failure>,
    },
    /// The policy pauses the operation: after a wave, or because nodes failed.
    #[serde(rename = "Hold")]
    Pause {
        operation: OperationId,
        from: usize,
        cause: PauseCause,
        /// The node whose failure is the cause.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        failed_node: Option<NodeId>,
    },
    /// A person intervenes in the operation.
    Intervene {
        operation: OperationId,
        request: RequestKey,
        reason: String,
        what: Intervention,
    },
    /// The node has removed a leftover: a plugin that the group lost in an operation which skipped
    /// this node.
    ForgetLeftover {
        group: GroupName,
        plugin: PluginName,
        node: NodeId,
        /// Set for an ephemeral node, such as a container. It tells the reporting node from a later
        /// one of the same name, which may still have the plugin.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        answer: Option<Grant>,
    },
    /// A person adds a member.
    AdmitMember {
        id: u64,
        address: MemberAddress,
        reason: String,
    },
    /// A person removes a member permanently.
    DismissMember { id: u64, reason: String },
    /// A person allows a node to move here from another cluster, which `epoch` identifies.
    ApproveNode {
        node: NodeId,
        epoch: u64,
        reason: String,
    },
    /// A person changes how a node is treated, or the leader forgets a node that has finished
    /// leaving.
    ChangeNode {
        node: NodeId,
        change: NodeChange,
        reason: String,
    },
    /// An ephemeral node, such as a container, comes or goes.
    ChangeEphemeral {
        node: NodeId,
        change: EphemeralChange,
    },
    /// A person changes the plugin configurations that kctl manages in a group. `revision`
    /// describes the whole new set, not only the difference.
    SetConfigs {
        group: GroupName,
        revision: Box<ConfigRevision>,
    },
    /// Chooses the node that writes a group's configurations. It replaces the one that has the
    /// grant `replaces`.
    AssignConfigApplier {
        group: GroupName,
        node: NodeId,
        replaces: Option<Grant>,
    },
    /// Replaces the set of the newest revision by one with the values that Kong has stored for
    /// it. The node answered the grant `answer`.
    AmendConfigs {
        group: GroupName,
        answer: Grant,
        set: Digest,
    },
    /// Kong has the newest configurations, except those that it rejected. The node answered the
    /// grant `answer`.
    ConcludeConfigs {
        group: GroupName,
        answer: Grant,
        refused: BTreeMap<String, Failure>,
        /// The plugins that the node skipped, because they are being removed or not installed.
        except: BTreeSet<String>,
    },
    /// Records whether a revision of the configurations has harmed traffic.
    ConcludeWatch {
        group: GroupName,
        revision: u32,
        outcome: WatchOutcome,
    },
    /// Records that these revisions of the configurations deny requests on purpose.
    AcceptDenials {
        group: GroupName,
        revisions: BTreeSet<u32>,
        reason: String,
    },
    /// A node restored configurations that others had changed. It answered the grant `answer`.
    RecordHealed {
        group: GroupName,
        node: NodeId,
        answer: Grant,
        healed: HealReport,
    },
    /// A person changes the settings of a group.
    ChangeGroup {
        group: GroupName,
        change: GroupChange,
        reason: String,
    },
    /// Changes who may use the control plane.
    ChangeAccess {
        change: Box<AccessChange>,
        reason: String,
    },
    /// From now on, the cluster's clock is this far ahead of the leader's wall clock.
    RecordClockLead { lead_ms: i64 },
    /// Brings the state of an earlier release to the current format.
    Migrate { migration: FormatMigration },
    /// All members have a new key in their `sealing_key_file`.
    ChangeSealingKey {
        sealing: Sealing,
        /// Identifies the recorded key that the new one replaces.
        replaces: Option<String>,
        /// Whether the new key also replaces the one from [`Self::MintSealingKey`].
        minted: bool,
    },
}

/// Why a command was rejected; clients see the same type.
pub type Rejection = Fault;
