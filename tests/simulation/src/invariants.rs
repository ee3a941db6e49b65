//! Checks the invariants of invariants.md after every event of the simulation.
//!
//! An *entity* is a plugin configuration in Kong, and a *barrier* is the check that ends a step of
//! an operation. A *nonce* identifies one installation of an agent. A removal deletes the entities
//! (*detach*), drops the plugin from the nodes with an Admin API and then from the others
//! (*disable*), and deletes its files (*purge*).
//!
//! This file checks each command that the log accepts:
//!
//! - I6: the replicated state is consistent (`state::invariants`).
//! - I7: steps begin in order, and a barrier passes only if its condition is true on the nodes.
//! - I8 and I15: an agent's spec and its registered start never go back.
//! - I9: an abort re-creates the entities.
//! - The *Admin API fence*: no entity exists once every Admin API has dropped the plugin.
//! - The *unload barrier*: no entity and no old worker is left before files are deleted.
//! - The *purge barrier*: no node has anything of the plugin when its removal succeeds.
//!
//! [`agent_events`] checks what agents do. `node_lifecycle.rs` has the invariants of nodes that are
//! held, leave or return, and `churn.rs` those of ephemeral nodes.
//!
//! Not checked here: I4 is about consensus (`control-plane/raft/tests/raft_cluster.rs`), I13 is in
//! `control-plane/state/tests/decisions`, I5 is about migrations, and I11 about edits of kong.conf
//! (`node-agent/conf-editor/tests/kong_conf.rs`, `crash_points.rs` in `tests/inside`). I3 and
//! I12 are about hashes and incomplete files; here files are always complete or absent, and Kong
//! rejects a list with missing files.

mod agent_events;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_state::state::ephemeral::EphemeralChange;
use kctl_state::state::maintenance::NodeChange;
use kctl_state::state::operation::{
    NodeVerdict, Operation, OperationKind, OperationStep, Phase, StepKind, StepPhase,
};
use kctl_state::state::{ClusterState, Command, invariants};

use super::agent::Fence;
use super::churn::ChurnChecker;
use super::control::group;
use super::machine::Machine;
use super::node_lifecycle::LifecycleChecker;
use super::pods::is_pod;

const ADMIN_API_FENCE: &str = "Admin API fence";
const UNLOAD_BARRIER: &str = "unload barrier";
const PURGE_BARRIER: &str = "purge barrier";

/// A violated invariant: its name, and what was observed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub name: &'static str,
    pub detail: String,
}

impl Violation {
    pub fn new(name: &'static str, detail: String) -> Self {
        Self { name, detail }
    }
}

pub type CheckResult = Result<(), Violation>;

/// Fails with a violation of the named invariant unless the condition holds.
pub fn require(name: &'static str, holds: bool, detail: impl FnOnce() -> String) -> CheckResult {
    if holds {
        Ok(())
    } else {
        Err(Violation::new(name, detail()))
    }
}

/// Checks events, and keeps the history that the checks need beyond the state of the world.
#[derive(Debug, Default)]
pub struct Checker {
    /// Entities that a removal has recorded in the log, which allows their deletion.
    recorded_entities: BTreeSet<String>,
    /// Entities of which an agent has saved a copy.
    saved_entities: BTreeSet<String>,
    pub deleted_by_hand: BTreeSet<String>,
    /// The spec that each installation of an agent follows, by its nonce.
    spec_versions: BTreeMap<String, Fence>,
    /// The registered start of each installation, by its nonce.
    boots: BTreeMap<String, u64>,
    node_lifecycle: LifecycleChecker,
    pub churn: ChurnChecker,
    /// A logical clock that ticks with each event on a node. The next two fields use it.
    event_clock: u64,
    /// When a node with an Admin API last dropped each plugin.
    last_admin_drop: BTreeMap<PluginName, u64>,
    /// When a scan last found no entity of each plugin.
    last_empty_scan: BTreeMap<PluginName, u64>,
    /// Nodes with a known Admin API when the operation was requested. The order of its steps
    /// depends on them.
    pub admin_nodes: BTreeMap<OperationId, BTreeSet<NodeId>>,
}

/// The real state of the cluster, the nodes and the entities at the moment of a check.
pub struct Snapshot<'a> {
    pub cluster: &'a ClusterState,
    pub machines: BTreeMap<&'a NodeId, &'a Machine>,
    pub entities: &'a BTreeMap<String, PluginName>,
}

impl Snapshot<'_> {
    /// The plugin's running operation, or else the one that ended last.
    fn latest_operation(&self, plugin: &PluginName) -> Option<&Operation> {
        if let Some(live) = self.cluster.operation_on(&group(), plugin) {
            return Some(live);
        }
        let ended = self
            .cluster
            .ended
            .iter()
            .rev()
            .filter_map(|id| self.cluster.operations.get(id));
        ended
            .into_iter()
            .find(|operation| &operation.plugin == plugin)
    }

    /// The machines that the cluster has accepted, and that are neither leaving nor silent.
    fn known_machines(&self) -> impl Iterator<Item = (&NodeId, &Machine)> {
        self.machines
            .iter()
            .map(|(node, machine)| (*node, *machine))
            .filter(|(node, machine)| self.is_known(node, machine))
    }

    /// Whether the node belongs to the cluster, and its current workers have the plugin.
    fn has_loaded(&self, node: &NodeId, plugin: &PluginName) -> bool {
        self.machines.get(node).is_some_and(|machine| {
            self.is_known(node, machine) && machine.kong.loaded.contains_key(plugin)
        })
    }

    fn has_admin_api(&self, node: &NodeId) -> bool {
        // The facts of a lost machine still count, even if a new one with its name awaits approval.
        let record = self.cluster.nodes.get(node);
        record.is_some_and(|record| record.facts.has_admin_api)
            || self
                .machines
                .get(node)
                .is_some_and(|machine| machine.has_admin_api)
    }
}

impl Checker {
    /// Records the epoch and generation (`fence`) of the spec that an agent follows now, and checks
    /// that they have not gone back (I8).
    pub fn track_spec_version(&mut self, node: &NodeId, nonce: &str, fence: Fence) -> CheckResult {
        let former = self
            .spec_versions
            .insert(nonce.to_owned(), fence)
            .unwrap_or_default();
        require("I8", former <= fence, || {
            format!("{node} went from generation {former:?} back to {fence:?}")
        })?;
        self.node_lifecycle
            .check_spec(node, nonce, fence.generation)
    }

    /// Allows an installation to go back, because its disk was restored from an image.
    pub fn forget_spec_version(&mut self, nonce: &str) {
        self.spec_versions.remove(nonce);
    }

    /// Checks a command that was accepted. `snapshot` has the state after it, and the nodes at that
    /// moment.
    pub fn check_command(&mut self, command: &Command, snapshot: &Snapshot<'_>) -> CheckResult {
        if let Some(violation) = invariants::check(snapshot.cluster).first() {
            return Err(Violation::new(
                "I6",
                format!("{}: {}", violation.invariant, violation.detail),
            ));
        }
        if let Some(newcomer) = self.node_lifecycle.newcomer(command) {
            // Running operations did not plan their order with this node, even if they did with a
            // former node of the same name.
            for nodes in self.admin_nodes.values_mut() {
                nodes.remove(newcomer);
            }
        }
        self.node_lifecycle.check_command(command, snapshot)?;
        self.churn.check_command(command, snapshot)?;
        self.track_agent_starts(command)?;
        self.track_operations(command, snapshot)
    }

    /// Records the registered start of each installation, and checks that an ordinary registration
    /// never goes back to an earlier one (I15).
    fn track_agent_starts(&mut self, command: &Command) -> CheckResult {
        match command {
            Command::ChangeEphemeral {
                change: EphemeralChange::Arrive { agent, .. },
                ..
            } => {
                self.boots
                    .insert(agent.start.nonce.clone(), agent.start.boot);
            }
            Command::ChangeNode {
                change: NodeChange::Readmit { nonce, boot, .. },
                ..
            } => {
                self.boots.insert(nonce.clone(), *boot);
            }
            Command::RegisterNode {
                node, nonce, boot, ..
            } => {
                let former = self.boots.insert(nonce.clone(), *boot).unwrap_or_default();
                require("I15", former <= *boot, || {
                    format!("{node}: start {boot} of its agent came after {former}")
                })?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Records the entities that a removal may delete, and checks each move of an operation.
    fn track_operations(&mut self, command: &Command, snapshot: &Snapshot<'_>) -> CheckResult {
        let operations = &snapshot.cluster.operations;
        match command {
            Command::RecordEntities { entities, .. } => {
                self.recorded_entities.extend(entities.keys().cloned())
            }
            Command::Dispatch {
                operation, step, ..
            } => check_dispatch(&operations[operation], *step)?,
            Command::AdvanceCursor {
                operation, from, ..
            } => self.check_barrier(&operations[operation], *from, snapshot)?,
            Command::Intervene { operation, .. } => check_abort_is_in_time(&operations[operation])?,
            Command::ConcludeAttach {
                operation, refused, ..
            } => {
                // Every recorded entity must be back, unless Kong refused it or a user deleted it.
                let operation = &operations[operation];
                let lost = operation
                    .entities
                    .keys()
                    .filter(|id| !refused.contains_key(*id) && !self.deleted_by_hand.contains(*id))
                    .find(|id| !snapshot.entities.contains_key(*id));
                require("I9", lost.is_none(), || {
                    format!("{} ended, but {lost:?} is missing", operation.id)
                })?;
            }
            Command::FinishOperation { operation, .. } => {
                check_purge_barrier(&operations[operation], snapshot)?
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks the barrier that was passed at the end of step `from`, if that disabled the plugin.
    fn check_barrier(
        &self,
        operation: &Operation,
        from: usize,
        snapshot: &Snapshot<'_>,
    ) -> CheckResult {
        let step = &operation.steps[from];
        if step.kind != StepKind::Disable {
            return Ok(());
        }
        let plugin = &operation.plugin;
        let offender = step
            .nodes
            .iter()
            .filter(|(_, entry)| entry.verdict == Some(NodeVerdict::Verified))
            .map(|(node, _)| node)
            .find(|node| snapshot.has_loaded(node, plugin));
        require("I7", offender.is_none(), || {
            format!("the barrier was passed while {offender:?} runs {plugin}")
        })?;

        match operation.steps.get(from + 1) {
            Some(next) if next.kind == StepKind::Purge => {
                self.check_no_entities(UNLOAD_BARRIER, plugin, snapshot)?;
                check_no_old_workers(operation, snapshot)
            }
            Some(next) if disables_nodes_without_admin_api(operation, next, snapshot) => {
                self.check_no_entities(ADMIN_API_FENCE, plugin, snapshot)
            }
            _ => Ok(()),
        }
    }

    /// Checks that the plugin has no entity, and that a scan has found none since the last node
    /// with an Admin API dropped the plugin.
    fn check_no_entities(
        &self,
        barrier: &'static str,
        plugin: &PluginName,
        snapshot: &Snapshot<'_>,
    ) -> CheckResult {
        // `None` (never) sorts before every time.
        let has_fresh_scan = self.last_admin_drop.get(plugin) <= self.last_empty_scan.get(plugin);
        require(barrier, has_fresh_scan, || {
            format!("no scan since the last Admin API dropped {plugin}")
        })?;
        let id = snapshot
            .entities
            .iter()
            .find(|(_, name)| *name == plugin)
            .map(|(id, _)| id);
        require(barrier, id.is_none(), || {
            format!("{id:?} refers to {plugin}, which some nodes no longer have")
        })
    }
}

fn is_aborted_removal(operation: &Operation) -> bool {
    operation.kind == OperationKind::Remove && operation.phase == Phase::RollingBack
}

fn check_abort_is_in_time(operation: &Operation) -> CheckResult {
    let is_too_late = is_aborted_removal(operation) && operation.is_past_point_of_no_return();
    require(UNLOAD_BARRIER, !is_too_late, || {
        format!(
            "{} rolls back although files are being deleted",
            operation.id
        )
    })
}

/// Checks that it is this step's turn.
fn check_dispatch(operation: &Operation, step: usize) -> CheckResult {
    let id = &operation.id;
    let earlier_steps = &operation.steps[..step];
    require(
        "I7",
        earlier_steps.iter().all(OperationStep::is_over),
        || format!("{id} began step {step} before an earlier barrier was passed"),
    )?;
    require("I7", operation.cursor == step, || {
        format!("{id} began step {step}, which is not its current one")
    })?;

    let kind = operation.steps[step].kind;
    if !matches!(kind, StepKind::Disable | StepKind::Purge) {
        return Ok(());
    }
    let last_detach = earlier_steps
        .iter()
        .rfind(|step| step.kind == StepKind::Detach);
    let is_detached = last_detach.is_some_and(|step| step.phase == StepPhase::Done);
    require("I7", is_detached, || {
        format!(
            "{id} began to {} before the plugin was detached",
            kind.as_str()
        )
    })
}

/// Such a step comes after every node with an Admin API has dropped the plugin.
fn disables_nodes_without_admin_api(
    operation: &Operation,
    step: &OperationStep,
    snapshot: &Snapshot<'_>,
) -> bool {
    // A wave whose ephemeral nodes have all gone drops nothing.
    let has_ephemeral_nodes = operation.churn.is_some();
    let is_deserted = has_ephemeral_nodes && step.nodes.is_empty();
    step.kind == StepKind::Disable
        && !is_deserted
        && !step.nodes.keys().any(|node| snapshot.has_admin_api(node))
}

fn check_no_old_workers(operation: &Operation, snapshot: &Snapshot<'_>) -> CheckResult {
    let plugin = &operation.plugin;
    let offender = snapshot
        .known_machines()
        .filter(|(node, _)| operation.nodes().contains(*node))
        .find(|(_, machine)| {
            machine
                .kong
                .old_workers
                .iter()
                .any(|old| old.plugins.contains_key(plugin))
        })
        .map(|(node, _)| node);
    require(UNLOAD_BARRIER, offender.is_none(), || {
        format!("old workers run {plugin} on {offender:?}")
    })
}

/// Checks that after a removal no node has anything of the plugin, not even one that joined late.
fn check_purge_barrier(operation: &Operation, snapshot: &Snapshot<'_>) -> CheckResult {
    if operation.kind != OperationKind::Remove || operation.phase != Phase::Succeeded {
        return Ok(());
    }
    let plugin = &operation.plugin;
    // A pod that arrives after the last barrier takes no part. It drops the plugin as a leftover.
    let leftovers = snapshot.cluster.groups[&group()].leftovers.get(plugin);
    let offender = snapshot
        .known_machines()
        .filter(|(node, _)| !(is_pod(node) && leftovers.is_some_and(|all| all.contains_key(*node))))
        .find(|(_, machine)| machine.runs(plugin) || machine.stored.contains_key(plugin))
        .map(|(node, _)| node);
    require(PURGE_BARRIER, offender.is_none(), || {
        format!("{} ended and {offender:?} still has {plugin}", operation.id)
    })
}
