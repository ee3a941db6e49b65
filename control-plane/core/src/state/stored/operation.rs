//! An operation: a requested change, its ordered steps, and its progress.
//!
//! Each [`Step`] has an entry ([`NodeStep`]) for each of its nodes. A node is *dispatched* once its
//! entry has a grant, and *open* until it has a [`Verdict`]. When no node is open, the step's
//! *barrier* can pass, and the *cursor* moves on. An *entity* is one of the plugin's configurations
//! in Kong.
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
mod policy;
mod rehearsal;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::method::Method;
use kctl_shared::name::{GroupName, NodeId, PluginName};
use kctl_shared::operation_id::OperationId;
use kctl_shared::spec::{Failure, Grant};
use kctl_shared::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::churn::Churn;
use super::target::Target;

pub use intervention::{
    Excuse, Intervention, InterventionNote, Interventions, MAX_NOTES, NodeFailure, OperationPause,
    PauseCause, RequestKey,
};
pub use kctl_shared::operation::{OperationKind, Phase, StepKind, StepPhase};
pub use policy::{Accepted, OnFailure, Policy, Preflight, TrafficCheck};
pub use rehearsal::{Rehearsal, Rehearser};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    pub id: OperationId,
    pub kind: OperationKind,
    pub plugin: PluginName,
    pub group: GroupName,
    pub target: Target,
    /// The release that is being installed or removed.
    pub release: Digest,
    /// Version of `release`; the next field is that of `previous`. Kept here for people, because
    /// the catalogue may forget a release that never worked.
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
    pub steps: Vec<Step>,
    /// Index of the step that runs or comes next; `steps.len()` when all are over.
    pub cursor: usize,
    pub applier: Option<Applier>,
    /// Plugin entities that may be deleted: an applier found them and the log recorded them. Maps
    /// each id to the text "SCOPE TARGET", which says what the entity is attached to.
    pub entities: BTreeMap<String, String>,
    /// How often entities had to be recorded after the first time.
    pub rerecorded: u32,
    /// How `release` gets onto the nodes, or got there when it is being removed.
    #[serde(default)]
    pub method: Method,
    #[serde(default)]
    pub previous_method: Method,
    /// kctl takes over a plugin of this name that nodes already have listed.
    #[serde(default)]
    pub adopt: bool,
    /// Agents set the nginx directives that `release` needs; the next field says the same of
    /// `previous`.
    #[serde(default)]
    pub set_nginx: bool,
    #[serde(default)]
    pub previous_set_nginx: bool,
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
    /// Operations with the same batch id began together, by the request of that id.
    #[serde(default)]
    pub batch: Option<String>,
    /// The user allows a lower version than the installed one.
    #[serde(default)]
    pub allow_downgrade: bool,
    /// Install the release even if it rejects configurations that the plugin has in Kong.
    #[serde(default)]
    pub force_config: bool,
    /// Which ephemeral nodes have gone during the operation. `None` if it has met no such node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub churn: Option<Churn>,
    /// `None` if the operation needs no rehearsal. From feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<Rehearsal>,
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    pub kind: StepKind,
    /// Number of the wave from 1, for kinds of steps that come in waves; otherwise 0.
    pub wave: u32,
    pub phase: StepPhase,
    pub started_at: Option<Timestamp>,
    pub finished_at: Option<Timestamp>,
    /// Nodes that got their grants together, and their verdicts too, share one `NodeStep`.
    pub nodes: BTreeMap<NodeId, Arc<NodeStep>>,
    pub summary: String,
    /// The part of `summary` that says what was checked on traffic. From feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checked: Option<String>,
    /// Number of nodes whose entries were dropped long after the operation ended, because nothing
    /// went wrong there.
    #[serde(default)]
    pub forgotten: usize,
}

impl Step {
    pub fn new(kind: StepKind, wave: u32, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let fresh = Arc::<NodeStep>::default();
        Self {
            kind,
            wave,
            phase: StepPhase::Pending,
            started_at: None,
            finished_at: None,
            nodes: nodes
                .into_iter()
                .map(|node| (node, fresh.clone()))
                .collect(),
            summary: String::new(),
            checked: None,
            forgotten: 0,
        }
    }

    pub fn is_over(&self) -> bool {
        matches!(
            self.phase,
            StepPhase::Done | StepPhase::Failed | StepPhase::Skipped
        )
    }

    /// Excuses a node that is not verified, so that the barrier no longer waits for it.
    pub fn excuse(&mut self, node: &NodeId, at: Timestamp) {
        if let Some(entry) = self
            .nodes
            .get_mut(node)
            .filter(|entry| entry.verdict != Some(Verdict::Verified))
        {
            let entry = Arc::make_mut(entry);
            entry.verdict = Some(Verdict::Excused);
            entry.finished_at = Some(at);
        }
    }

    /// The nodes and their entries, in order of their ids.
    pub fn entries(&self) -> impl Iterator<Item = (&NodeId, &NodeStep)> {
        self.nodes.iter().map(|(node, entry)| (node, &**entry))
    }

    /// Nodes without a verdict.
    pub fn open_nodes(&self) -> impl Iterator<Item = (&NodeId, &NodeStep)> {
        self.entries().filter(|(_, entry)| entry.verdict.is_none())
    }

    pub(crate) fn has_open_nodes(&self) -> bool {
        self.open_nodes().next().is_some()
    }

    pub(crate) fn has_verified_nodes(&self) -> bool {
        self.verified_nodes().next().is_some()
    }

    /// The grant with which this step was dispatched to the node, if it was.
    pub(crate) fn grant_of(&self, node: &NodeId) -> Option<Grant> {
        self.nodes.get(node)?.grant
    }

    pub(crate) fn last_verdict_at(&self) -> Option<Timestamp> {
        self.nodes
            .values()
            .filter_map(|entry| entry.finished_at)
            .max()
    }

    /// Nodes that were dispatched and have no verdict.
    pub fn acting_nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.open_nodes()
            .filter(|(_, entry)| entry.grant.is_some())
            .map(|(node, _)| node)
    }

    pub fn verified_nodes(&self) -> impl Iterator<Item = (&NodeId, &NodeStep)> {
        self.entries()
            .filter(|(_, entry)| entry.verdict == Some(Verdict::Verified))
    }

    pub fn failed_nodes(&self) -> impl Iterator<Item = (&NodeId, &Failure)> {
        self.nodes
            .iter()
            .filter_map(|(node, entry)| match &entry.verdict {
                Some(Verdict::Failed(failure)) => Some((node, failure)),
                _ => None,
            })
    }
}

/// After this many milliseconds, a node that failed in a step that must succeed tries again.
pub const RETRY_MS: u64 = 15_000;

/// What the applier does with entities.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntityWork {
    /// Delete the recorded entities.
    Detach,
    /// Only scan, and delete nothing any more.
    Watch,
    /// Re-create the recorded entities.
    Attach,
}

/// The progress of one node in one step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStep {
    /// Set once the node may act; its spec shows the step from then on.
    pub grant: Option<Grant>,
    pub started_at: Option<Timestamp>,
    /// When the current grant was given; later than `started_at` after a repeated dispatch.
    pub dispatched_at: Option<Timestamp>,
    pub finished_at: Option<Timestamp>,
    pub verdict: Option<Verdict>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    Verified,
    Failed(Failure),
    /// The barrier passes without this node: a person decided so, or the change waits for its
    /// Kong's next start.
    Excused,
}

impl Operation {
    /// Whether the preflight on this node starts a scratch Kong.
    pub fn needs_scratch_kong_on(&self, node: &NodeId) -> bool {
        match self.policy.preflight {
            Preflight::Boot => true,
            Preflight::Parse => false,
            Preflight::Canary => {
                let first = self.steps.iter().find(|step| step.kind == StepKind::Enable);
                first.is_some_and(|wave| wave.nodes.contains_key(node))
            }
        }
    }

    pub fn current_step(&self) -> Option<&Step> {
        self.steps.get(self.cursor)
    }

    pub fn steps_of(&self, kind: StepKind) -> impl Iterator<Item = &Step> {
        self.steps.iter().filter(move |step| step.kind == kind)
    }

    /// The current step and those after it.
    pub fn open_steps(&self) -> impl Iterator<Item = &Step> {
        self.steps.iter().filter(|step| !step.is_over())
    }

    pub(crate) fn is_in_any_step(&self, node: &NodeId) -> bool {
        self.steps.iter().any(|step| step.nodes.contains_key(node))
    }

    /// Whether all other nodes of the operation are excused.
    pub(crate) fn is_last_unexcused_node(&self, node: &NodeId) -> bool {
        let excused = &self.interventions.excused;
        self.nodes()
            .iter()
            .all(|other| other == node || excused.contains_key(other))
    }

    /// The phase in which the operation ends once its steps are over.
    pub fn final_phase(&self) -> Phase {
        let has_compensating_steps = self
            .steps
            .iter()
            .any(|step| matches!(step.kind, StepKind::Restore | StepKind::Attach));
        if self.phase != Phase::RollingBack {
            Phase::Succeeded
        } else if !self.interventions.aborted {
            Phase::Failed
        } else if self.kind == OperationKind::Remove && has_compensating_steps {
            Phase::Compensated
        } else {
            Phase::Aborted
        }
    }

    /// Nodes that were dispatched in any step of these kinds.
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
    pub fn is_valid_rollback(&self, steps: &[Step]) -> bool {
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
        self.kind != OperationKind::Remove
            && !steps.is_empty()
            && has_only_rollback_steps
            && nodes_in(StepKind::Restore).is_superset(&enabled)
            && nodes_in(StepKind::Unstage).is_superset(&staged)
    }

    /// Whether the leader has aborted the removal for the harm that it did.
    pub fn is_aborted_for_harm(&self) -> bool {
        let is_harm = |error: &Failure| {
            matches!(
                error.code,
                Code::PLUGIN_THROWS | Code::PLUGIN_SERVER_DOWN | Code::WORKERS_CRASH
            )
        };
        self.kind == OperationKind::Remove && self.error.as_ref().is_some_and(is_harm)
    }

    /// Whether the removal has not searched for entities yet.
    pub fn is_untouched(&self) -> bool {
        self.applier.is_none() && self.cursor == 0 && self.entities.is_empty()
    }

    /// Whether entities are being re-created. From then on, the plugin that they need must stay.
    pub fn has_begun_to_attach(&self) -> bool {
        self.steps
            .iter()
            .any(|step| step.kind == StepKind::Attach && step.started_at.is_some())
    }

    /// What the applier does with entities now; `None` if the operation needs no applier.
    ///
    /// A removal keeps searching for entities until it deletes files, because a user may create a
    /// new one. After an abort, the applier first only watches. Its report on that task proves that
    /// it has stopped deleting, before anything is re-created.
    pub fn entity_work(&self) -> Option<EntityWork> {
        let step = self.current_step()?;
        let will_attach = self.steps[self.cursor..]
            .iter()
            .any(|step| step.kind == StepKind::Attach);
        let is_removing = self.kind == OperationKind::Remove && !self.is_past_point_of_no_return();
        match step.kind {
            StepKind::Attach => Some(EntityWork::Attach),
            _ if will_attach && self.phase == Phase::RollingBack => Some(EntityWork::Watch),
            StepKind::Detach | StepKind::Disable | StepKind::Purge if is_removing => {
                Some(EntityWork::Detach)
            }
            _ => None,
        }
    }

    pub fn has_departed(&self, node: &NodeId) -> bool {
        self.churn
            .as_ref()
            .is_some_and(|churn| churn.departed.contains(node))
    }

    /// The nodes that vanished in the current wave.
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
        self.steps
            .iter()
            .any(|step| step.kind == StepKind::Purge && step.started_at.is_some())
    }
}

/// Stands in [`Step::summary`] before the sentence about what was checked on traffic. Below feature
/// level 5, members find the sentence by it, so it must not change.
pub const TRAFFIC_SEPARATOR: &str = "; traffic: ";
