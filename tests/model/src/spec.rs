//! The model's `node_spec`: computes the desired state of a node from the replicated state.
//!
//! The model has one plugin. A node is *dispatched* for a step when the leader gives it a *grant*,
//! the number of that decision. *Entities* are the plugin's configurations in Kong, and the
//! *applier* is the one node that deletes and re-creates them.
//!
//! | Operation | Steps | Steps of its rollback |
//! |---|---|---|
//! | Install | `Stage` the files, `Enable` | `Restore`, `Unstage` |
//! | Removal | `Detach` the entities, `Disable`, `Purge` the files | `Restore`, `Reattach` |
//!
//! A [`Mutant`] is a planted bug that the model checker must find.

use crate::cluster::{Cluster, Kind, NO_GRANT, Operation, Phase, StepKind, StepPhase};
use crate::mask::Mask;
use crate::setup::{Mutant, Setup};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Spec {
    pub generation: u8,
    /// Identifies the decision behind the spec. 0 if the spec does not name the plugin, which the
    /// agent then leaves alone.
    pub grant: u8,
    /// The plugin's files should be on the node.
    pub staged: bool,
    /// Kong should have loaded the plugin.
    pub enabled: bool,
    /// Present only in the applier's spec.
    pub task: Option<Task>,
}

/// Work on plugin entities.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Task {
    pub grant: u8,
    /// The entities to delete or to re-create.
    pub entities: Mask,
    /// Whether to re-create the entities instead of deleting them.
    pub recreates: bool,
}

impl Spec {
    /// Whether another spec requests the same, regardless of its generation.
    pub fn has_same_content(&self, other: &Self) -> bool {
        let at_same_generation = Self {
            generation: self.generation,
            ..*other
        };
        *self == at_same_generation
    }
}

/// Starts from the group's state, and applies each step for which the node was dispatched.
pub fn node_spec(setup: &Setup, cluster: &Cluster, node: usize) -> Spec {
    let mut spec = Spec {
        generation: cluster.generation,
        ..Spec::default()
    };
    if !cluster.is_registered(node) {
        return spec;
    }
    let operation = cluster.running_operation().map(|(_, operation)| operation);
    if cluster.is_leaving(node) {
        // A leaving node removes everything, but can still work on entities, which belong to the
        // group.
        spec.grant = cluster.leaving[node];
        spec.task = operation.and_then(|operation| entity_task(operation, node));
        return spec;
    }

    if cluster.installed {
        spec.grant = cluster.idle_grant;
        spec.staged = true;
        spec.enabled = true;
    }
    let Some(operation) = operation else {
        return spec;
    };
    if is_past_unload_barrier(operation)
        && !setup.has_mutant(Mutant::JoinerEnabledAfterUnloadBarrier)
    {
        // A node that joins when all others have dropped the plugin does not get it.
        spec.staged = false;
        spec.enabled = false;
    }

    for step in &operation.steps {
        let grant = step.grants[node];
        if grant == NO_GRANT {
            continue;
        }
        spec.grant = grant;
        match step.kind {
            StepKind::Stage => spec.staged = true,
            StepKind::Enable | StepKind::Disable => {
                spec.staged = true;
                spec.enabled = step.kind == StepKind::Enable;
            }
            StepKind::Purge | StepKind::Unstage => {
                spec.staged = false;
                spec.enabled = false;
            }
            StepKind::Restore => {
                // Kong had the plugin before a removal, and lacked it before an install.
                spec.enabled = operation.kind == Kind::Remove;
                spec.staged = true;
            }
            StepKind::Detach | StepKind::Reattach => {}
        }
    }
    spec.task = entity_task(operation, node);
    spec
}

/// Whether all nodes have dropped the plugin, so that only its files are left.
fn is_past_unload_barrier(operation: &Operation) -> bool {
    operation.kind == Kind::Remove
        && operation.phase == Phase::Progressing
        && operation
            .current_step()
            .is_none_or(|step| step.kind == StepKind::Purge)
        && operation.has_passed(StepKind::Disable)
}

/// The node's work on entities, if it is the applier and the current step needs any.
fn entity_task(operation: &Operation, node: usize) -> Option<Task> {
    let applier = operation.applier.filter(|applier| applier.node == node)?;
    let step = operation.current_step()?;
    let recreates = step.kind == StepKind::Reattach;
    let is_running = step.phase == StepPhase::Running;
    let has_work = match step.kind {
        StepKind::Reattach => is_running,
        // Users may create entities again, so the applier goes on until files are being deleted.
        StepKind::Detach | StepKind::Disable | StepKind::Purge => !operation.is_irreversible(),
        _ => false,
    };
    has_work.then_some(Task {
        grant: applier.grant,
        entities: operation.recorded,
        recreates,
    })
}
