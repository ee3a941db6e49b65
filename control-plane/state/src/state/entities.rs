//! Applies the commands about a plugin's configurations in Kong (`entities`) during a removal or
//! its reversal: which node (the *applier*) works on them, which may be deleted, and when all are
//! re-created.
//!
//! A removal can be undone, so it goes in this order: the applier scans Kong for entities, a
//! majority of members stores their copies, the log records their ids, and the applier deletes
//! them.
//!
//! The applier works under a *grant*, the log position of its present task. Its reports quote the
//! grant, so a new grant makes all earlier scans void.
//!
//! The step that deletes entities is `Detach`, and the one that re-creates them `Attach`.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::NodeId;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::{Failure, Grant};

use super::command::{Event, LogStamp, Rejection};
use super::cursor::{operation_at_step, operation_mut, pass_barrier};
use super::model::{ClusterState, SealingKey};
use super::operation::{Applier, Operation, Phase, StepKind, StepPhase};
use super::rejections::superseded;

/// Most entities that one operation may record; more than this needs a person's attention.
const MAX_ENTITIES: usize = 100_000;

/// Makes `node` the applier, in place of the one with the grant `replaces`.
pub(super) fn assign_applier(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    node: NodeId,
    replaces: Option<Grant>,
) -> Result<Vec<Event>, Rejection> {
    if !can_assign_applier(state, state.operation(id)?, &node, replaces) {
        return Err(superseded(format!(
            "node {node} cannot work on entities for operation {id}"
        )));
    }

    if let Some(operation) = state.operations.get_mut(id) {
        let mut former_appliers = retire_applier(operation, at);
        // Before it re-creates entities, an applier waits until the former ones have stopped
        // deleting. It may be a former one itself, and must not wait for itself.
        former_appliers.remove(&node);
        if operation.has_ephemeral_nodes() {
            // An ephemeral node that has left the cluster can no longer write, so do not wait for
            // it.
            former_appliers.retain(|former, _| state.nodes.contains_key(former));
        }
        operation.applier = Some(Applier {
            node: node.clone(),
            grant: at.grant(),
            replaced: former_appliers,
        });
        start_detach_or_attach(operation, at);
    }

    state.mark_specs_changed(at);
    Ok(vec![Event::ApplierAssigned {
        operation: id.to_owned(),
        node,
    }])
}

fn can_assign_applier(
    state: &ClusterState,
    operation: &Operation,
    node: &NodeId,
    replaces: Option<Grant>,
) -> bool {
    let needs_applier = operation.entity_work().is_some() && !operation.phase.has_ended();
    // The leader may have decided before it learned that the former applier works again.
    let is_decision_current = operation.applier.as_ref().map(|applier| applier.grant) == replaces;
    let is_eligible = state
        .nodes
        .get(node)
        .is_some_and(|record| record.group == operation.group && record.facts.has_admin_api);
    needs_applier && is_decision_current && is_eligible
}

/// Takes the applier out of the operation. Returns all former appliers, each with the log position
/// at which it was replaced.
fn retire_applier(operation: &mut Operation, at: LogStamp) -> BTreeMap<NodeId, Grant> {
    let Some(applier) = operation.applier.take() else {
        return BTreeMap::new();
    };
    let mut former_appliers = applier.replaced;
    former_appliers.insert(applier.node, at.grant());
    former_appliers
}

/// Gives the applier a new grant, because its task has changed. Reports about the former task prove
/// nothing any more. If the current step is a detach or an attach, also marks it as running.
pub(super) fn renew_applier_grant(operation: &mut Operation, at: LogStamp) {
    let Some(applier) = &mut operation.applier else {
        return;
    };
    applier.grant = at.grant();
    start_detach_or_attach(operation, at);
}

/// Other steps begin with their first wave. These have no waves, so they begin when the applier
/// gets its task.
fn start_detach_or_attach(operation: &mut Operation, at: LogStamp) {
    if let Some(step) = operation.steps.get_mut(operation.cursor)
        && matches!(step.kind, StepKind::Detach | StepKind::Attach)
    {
        step.phase = StepPhase::Running;
        step.started_at.get_or_insert(at.proposed_at);
    }
}

/// Requests a new scan once all nodes have dropped the plugin from Kong's `plugins`, in the step
/// `Disable`. Until then, others can create entities that an earlier scan has missed. Returns
/// whether it has requested one.
pub(super) fn request_scan_if_wave_complete(
    operation: &mut Operation,
    at: LogStamp,
    step: usize,
) -> bool {
    let is_dropped_everywhere = operation
        .steps
        .get(step)
        .is_some_and(|step| step.kind == StepKind::Disable && !step.has_open_nodes());
    if is_dropped_everywhere {
        renew_applier_grant(operation, at);
    }
    is_dropped_everywhere
}

/// Allows the applier to delete `entities`, whose copies are in the artifact `saved`. The map has
/// the id of each entity, and a text that says what it is attached to.
pub(super) fn record(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    step: usize,
    entities: BTreeMap<String, String>,
    saved: Option<Digest>,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_at_step(state, id, step)?;
    if operation.phase == Phase::Paused {
        return Err(superseded(format!("operation {id} is paused")));
    }
    if operation.steps[step].kind != StepKind::Detach || operation.applier.is_none() {
        return Err(superseded(format!(
            "operation {id} is not at a detach step"
        )));
    }
    let Some(saved) = saved else {
        let message = format!(
            "the entities of operation {id} were not saved, so they could not be re-created later"
        );
        return Err(superseded(message).hint("update the agents"));
    };
    if operation.entities.len() + entities.len() > MAX_ENTITIES {
        return Err(Rejection::new(
            Code::RESOURCE_EXHAUSTED,
            format!("an operation can delete at most {MAX_ENTITIES} plugin configurations"),
        )
        .hint("delete plugin configurations in Kong first"));
    }

    let count = entities.len();
    let operation = operation_mut(state, id)?;
    // The leader limits these repeats, in case something keeps re-creating the entities.
    let has_recorded_before = !operation.entities.is_empty();
    if has_recorded_before {
        operation.rerecorded += 1;
    }
    operation.entities.extend(entities);
    operation.saved.push(saved);
    renew_applier_grant(operation, at);
    state.mark_specs_changed(at);
    Ok(vec![Event::EntitiesRecorded {
        operation: id.to_owned(),
        count,
    }])
}

/// Ends the attach step: all recorded entities exist again, except those that Kong `refused`.
pub(super) fn conclude_attach(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    step: usize,
    refused: BTreeMap<String, Failure>,
    summary: String,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_at_step(state, id, step)?;
    let is_attaching = operation.phase != Phase::Paused
        && operation.steps[step].kind == StepKind::Attach
        && operation.applier.is_some();
    let is_recorded = |entity_id: &String| operation.entities.contains_key(entity_id);
    if !is_attaching || !refused.keys().all(is_recorded) {
        return Err(superseded(format!(
            "operation {id} is not at an attach step"
        )));
    }

    let count = refused.len();
    let operation = operation_mut(state, id)?;
    operation.refused = refused;
    // Mark the step as done, and move on to the next one.
    pass_barrier(operation, at, step, summary);
    // If that was the last step, agents may have to compare the managed configurations with Kong.
    super::configs::begin_finishing(state, at, id);
    state.mark_specs_changed(at);
    Ok(vec![Event::EntitiesAttached {
        operation: id.to_owned(),
        refused: count,
    }])
}

/// Stores the key that encrypts saved entities, unless the cluster has one: in its state
/// (`sealing_key`), or in a file on each member (`sealing`).
pub(super) fn mint_key(state: &mut ClusterState, key: SealingKey) -> Result<Vec<Event>, Rejection> {
    if state.sealing_key.is_some() || state.sealing.is_some() {
        return Err(superseded(
            "the cluster already has a key for saved entities",
        ));
    }
    state.sealing_key = Some(key);
    Ok(vec![Event::SealingKeyMinted])
}
