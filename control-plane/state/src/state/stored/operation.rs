//! An operation: a requested change, its ordered steps, and its progress.
//!
//! A node may act in a step once it has a *grant*, the log position of that decision. `entities`
//! are the plugin's configurations in Kong. One node, the *applier*, deletes or re-creates them.
//!
//! | Operation | Steps | Undone by |
//! |---|---|---|
//! | Install, upgrade | `Stage` copies the files, and `Preflight` tests them | `Unstage` |
//! | | `Enable` makes Kong load the release | `Restore` |
//! | Removal | `Detach` deletes the entities | `Attach` |
//! | | `Disable` makes Kong unload the plugin | `Restore` |
//! | | `Purge` deletes the files | nothing |

mod details;
mod intervention;
mod place;
mod policy;
mod rehearsal;
mod step;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::method::Method;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::{Failure, Grant};
use kctl_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::churn::Churn;
use super::migrations::MigrationPlan;
use super::target::Target;

pub use intervention::{
    Excuse, Intervention, InterventionNote, Interventions, MAX_NOTES, NodeFailure, OperationPause,
    PauseCause, RequestKey,
};
pub use kctl_protocol::operation::{OperationKind, Phase, StepKind, StepPhase};
pub use place::decode_place;
pub use policy::{Accepted, OnFailure, Policy, Preflight, TrafficCheck};
pub use rehearsal::{RehearsalState, RehearsingNode};
pub use step::{NodeStep, NodeVerdict, OperationStep};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    pub id: OperationId,
    pub kind: OperationKind,
    pub plugin: PluginName,
    pub group: GroupName,
    pub target: Target,
    /// The release that is being installed or removed.
    pub release: Digest,
    /// The version of `release`, for display. The cluster may forget a release that never worked.
    pub version: String,
    pub previous_version: String,
    /// The release that the nodes had before, if any.
    pub previous: Option<Digest>,
    pub policy: Policy,
    pub request_id: String,
    /// Hash over the request's body, which tells a retry from a reused id.
    pub request_body: String,
    pub reason: String,
    pub created_at: Timestamp,
    pub finished_at: Option<Timestamp>,
    pub phase: Phase,
    pub error: Option<Failure>,
    /// Steps are only ever appended; history is never edited.
    pub steps: Vec<OperationStep>,
    /// Index of the step that runs or comes next; `steps.len()` when all are over.
    pub cursor: usize,
    pub applier: Option<Applier>,
    /// Plugin entities that may be deleted: an applier found them and the log recorded them. Maps
    /// each id to the text "SCOPE TARGET", which says what the entity is attached to.
    pub entities: BTreeMap<String, String>,
    /// How often the applier has found further entities after the first ones were recorded.
    pub rerecorded: u32,
    /// How `release` gets onto the nodes, or got there when it is being removed.
    #[serde(default)]
    pub method: Method,
    #[serde(default)]
    pub previous_method: Method,
    /// kctl takes over a plugin of this name that nodes already have listed.
    #[serde(default)]
    pub adopt: bool,
    /// Agents set the nginx directives that `release` needs.
    #[serde(default)]
    pub set_nginx: bool,
    #[serde(default)]
    pub previous_set_nginx: bool,
    /// Pauses, an abort, the nodes that the operation goes on without (excused), and the like.
    #[serde(default)]
    pub interventions: Interventions,
    /// Artifacts with complete, encrypted copies of `entities`, from which they can be re-created.
    #[serde(default)]
    pub saved: Vec<Digest>,
    /// Those of `entities` that Kong refused to re-create, with its message.
    #[serde(default)]
    pub refused: BTreeMap<String, Failure>,
    /// For an undo: the revision of the plugin's history that it brings back.
    #[serde(default)]
    pub undo_to: Option<u32>,
    /// The id of the request, if it has started several operations together.
    #[serde(default)]
    pub batch: Option<String>,
    /// The user allows a lower version than the installed one.
    #[serde(default)]
    pub allow_downgrade: bool,
    /// Install the release even if it rejects configurations that the plugin has in Kong.
    #[serde(default)]
    pub force_config: bool,
    /// Which ephemeral nodes have gone during the operation. `None` if it has had no such node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub churn: Option<Churn>,
    /// The comparison of both releases on test requests in temporary Kongs, if one is needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<RehearsalState>,
    /// Set if a group with a database gets another release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migrations: Option<Box<MigrationPlan>>,
}

/// The node that reads and deletes plugin entities for the operation, under a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applier {
    pub node: NodeId,
    /// Renewed whenever its task changes.
    pub grant: Grant,
    /// Former appliers, with the grant that replaced them. They may not know of it yet.
    #[serde(default)]
    pub replaced: BTreeMap<NodeId, Grant>,
}

/// After this many milliseconds, a node that failed in a step that must succeed tries again.
pub const RETRY_MS: u64 = 15_000;

/// What the applier does with entities.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntityWork {
    /// Delete the recorded entities.
    Detach,
    /// Only scan, and delete nothing any more.
    Scan,
    /// Re-create the recorded entities.
    Attach,
}

impl Operation {
    /// The request id of the command that started the operation, alone or in a batch.
    pub fn command_id(&self) -> &str {
        self.batch.as_ref().unwrap_or(&self.request_id)
    }

    /// Whether the preflight on this node tests the release in a second, temporary Kong.
    pub fn needs_scratch_kong_on(&self, node: &NodeId) -> bool {
        match self.policy.preflight {
            Preflight::Boot => true,
            Preflight::Parse => false,
            Preflight::Canary => {
                let first = self.steps_of(StepKind::Enable).next();
                first.is_some_and(|wave| wave.nodes.contains_key(node))
            }
        }
    }

    pub fn current_step(&self) -> Option<&OperationStep> {
        self.steps.get(self.cursor)
    }

    /// Whether a person has let the current step pass, so that it waits for no check.
    pub fn is_promoted(&self) -> bool {
        self.interventions.promoted == Some(self.cursor)
    }

    /// Whether the operation goes on without the node.
    pub fn is_excused(&self, node: &NodeId) -> bool {
        self.interventions.excused.contains_key(node)
    }

    /// Whether the operation has met nodes that come and go by themselves, such as pods.
    pub fn has_ephemeral_nodes(&self) -> bool {
        self.churn.is_some()
    }

    pub fn has_next_step(&self) -> bool {
        self.cursor + 1 < self.steps.len()
    }

    pub fn applier_node(&self) -> Option<&NodeId> {
        self.applier.as_ref().map(|applier| &applier.node)
    }

    pub fn steps_of(&self, kind: StepKind) -> impl DoubleEndedIterator<Item = &OperationStep> {
        self.steps.iter().filter(move |step| step.kind == kind)
    }

    /// The current step and those after it.
    pub fn open_steps(&self) -> impl Iterator<Item = &OperationStep> {
        self.steps.iter().filter(|step| !step.is_over())
    }

    pub fn is_in_any_step(&self, node: &NodeId) -> bool {
        self.steps.iter().any(|step| step.nodes.contains_key(node))
    }

    /// Whether all other nodes of the operation are excused.
    pub fn is_last_unexcused_node(&self, node: &NodeId) -> bool {
        self.nodes()
            .iter()
            .all(|other| other == node || self.is_excused(other))
    }

    /// The phase in which the operation ends once its steps are over.
    pub fn final_phase(&self) -> Phase {
        if self.phase != Phase::RollingBack {
            return Phase::Succeeded;
        }
        if !self.interventions.aborted {
            return Phase::Failed;
        }
        // An aborted removal ends as `Compensated` if it had to bring back the plugin or its
        // entities.
        let brings_back =
            |step: &OperationStep| matches!(step.kind, StepKind::Restore | StepKind::Attach);
        if self.kind == OperationKind::Remove && self.steps.iter().any(brings_back) {
            Phase::Compensated
        } else {
            Phase::Aborted
        }
    }

    /// The nodes that were dispatched (got a grant) in any step of these kinds.
    pub fn dispatched_nodes(&self, kinds: &[StepKind]) -> BTreeSet<NodeId> {
        let steps = self.steps.iter().filter(|step| kinds.contains(&step.kind));
        steps
            .flat_map(|step| step.nodes.iter())
            .filter(|(_, entry)| entry.grant.is_some())
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Whether `steps` are all rollback steps, and cover every node that this install has
    /// dispatched. The leader may have planned them before more nodes were dispatched.
    pub fn is_valid_rollback(&self, steps: &[OperationStep]) -> bool {
        if self.kind == OperationKind::Remove || steps.is_empty() {
            return false;
        }
        let nodes_in = |kind: StepKind| -> BTreeSet<_> {
            steps
                .iter()
                .filter(|step| step.kind == kind)
                .flat_map(|step| step.nodes.keys().cloned())
                .collect()
        };
        let has_only_rollback_steps = steps.iter().all(|step| {
            matches!(step.kind, StepKind::Restore | StepKind::Unstage) && !step.is_over()
        });
        let enabled = self.dispatched_nodes(&[StepKind::Enable]);
        let staged =
            self.dispatched_nodes(&[StepKind::Stage, StepKind::Preflight, StepKind::Enable]);
        has_only_rollback_steps
            && nodes_in(StepKind::Restore).is_superset(&enabled)
            && nodes_in(StepKind::Unstage).is_superset(&staged)
    }

    /// Whether the leader has aborted the removal because plugins or Kong's workers began to fail.
    pub fn is_aborted_for_harm(&self) -> bool {
        let is_harm = |error: &Failure| {
            matches!(
                error.code,
                Code::PLUGIN_THROWS | Code::PLUGIN_SERVER_DOWN | Code::WORKERS_CRASH
            )
        };
        self.kind == OperationKind::Remove && self.error.as_ref().is_some_and(is_harm)
    }

    /// Whether a removal has done nothing yet: no applier, no finished step, no recorded entity.
    pub fn is_untouched(&self) -> bool {
        self.applier.is_none() && self.cursor == 0 && self.entities.is_empty()
    }

    /// Whether the step `Attach` has begun to re-create entities. Their plugin must then stay.
    pub fn has_begun_to_recreate_entities(&self) -> bool {
        self.has_begun(StepKind::Attach)
    }

    /// What the applier does with entities now; `None` if the operation needs no applier.
    ///
    /// A removal keeps searching for entities until it deletes files, because a user may create a
    /// new one. After an abort, the applier first only scans. Its report on that task proves that
    /// it has stopped deleting, before anything is re-created.
    pub fn entity_work(&self) -> Option<EntityWork> {
        let step = self.current_step()?;
        if step.kind == StepKind::Attach {
            return Some(EntityWork::Attach);
        }

        let will_attach = self.steps[self.cursor..]
            .iter()
            .any(|step| step.kind == StepKind::Attach);
        if will_attach && self.phase == Phase::RollingBack {
            return Some(EntityWork::Scan);
        }

        if self.kind != OperationKind::Remove || self.is_past_point_of_no_return() {
            return None;
        }
        match step.kind {
            // A `Purge` gets here only while it is the next step, and has not started.
            StepKind::Detach | StepKind::Disable | StepKind::Purge => Some(EntityWork::Detach),
            _ => None,
        }
    }

    /// Whether the node is ephemeral, such as a container, and has gone after it finished a step.
    pub fn has_departed(&self, node: &NodeId) -> bool {
        self.churn
            .as_ref()
            .is_some_and(|churn| churn.departed.contains(node))
    }

    /// The ephemeral nodes that died after the current step told them to load the release.
    pub fn vanished(&self) -> Vec<&NodeId> {
        let all = self.churn.iter().flat_map(|churn| &churn.vanished);
        all.filter(|(step, _)| *step == self.cursor)
            .map(|(_, node)| node)
            .collect()
    }

    /// All nodes that any step names, except ephemeral ones that have gone.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.steps
            .iter()
            .flat_map(|step| step.nodes.keys())
            .filter(|node| !self.has_departed(node))
            .cloned()
            .collect()
    }

    /// Whether the operation has begun to delete files, so that it can no longer be undone.
    pub fn is_past_point_of_no_return(&self) -> bool {
        self.has_begun(StepKind::Purge)
    }

    fn has_begun(&self, kind: StepKind) -> bool {
        self.steps_of(kind).any(|step| step.started_at.is_some())
    }
}

/// Separates the parts of an [`OperationStep::summary`] such as "1/1 node runs it; traffic: 250
/// requests".
pub const TRAFFIC_SEPARATOR: &str = "; traffic: ";
