//! Plugin entities: which node works on them, which ids may be deleted, and when all have been re-created.
//!
//! An entity may be deleted only after its id is recorded. It is recorded only after a majority of members stores the
//! whole entity; the record has its digest.

use std::collections::BTreeMap;

use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::name::NodeId;
use kctl_shared::operation_id::OperationId;
use kctl_shared::spec::{Failure, Grant};

use super::command::{Event, LogStamp, Rejection};
use super::model::{ClusterState, SealingKey};
use super::operation::{Applier, Operation, Phase, Step, StepKind, StepPhase};
use super::progress::{at_step, edit, pass};
use super::rejections::outdated;

/// Most entities that one operation may record; more than this needs a person's attention.
const MAX_ENTITIES: usize = 100_000;

pub(super) fn assign_applier(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    node: NodeId,
    replaces: Option<Grant>,
) -> Result<Vec<Event>, Rejection> {
    let operation = state.operation(id)?;
    // The leader may have decided before it learned that the former applier works again.
    let fits = operation.entity_work().is_some()
        && operation.applier.as_ref().map(|a| a.grant) == replaces
        && !operation.phase.has_ended()
        && state
            .nodes
            .get(&node)
            .is_some_and(|n| n.group == operation.group && n.facts.has_admin_api);
    if !fits {
        return Err(outdated(format!(
            "node {node} cannot work on entities for operation {id}"
        )));
    }

    if let Some(operation) = state.operations.get_mut(id) {
        let former = operation.applier.take();
        let mut replaced = former.map_or_else(BTreeMap::new, |a| {
            let last = (a.node, at.grant());
            a.replaced.into_iter().chain([last]).collect()
        });
        replaced.remove(&node);
        // An ephemeral node that is forgotten has no lease any more.
        replaced.retain(|former, _| operation.churn.is_none() || state.nodes.contains_key(former));
        operation.applier = Some(Applier {
            node: node.clone(),
            grant: at.grant(),
            replaced,
        });
        hand_on(operation, at);
    }

    state.generation = at.index;
    Ok(vec![Event::ApplierAssigned {
        operation: id.to_owned(),
        node,
    }])
}

/// Gives the applier a new grant, because its task has changed. Reports about the former task prove nothing any more.
pub(super) fn hand_on(operation: &mut Operation, at: LogStamp) {
    let Some(applier) = &mut operation.applier else {
        return;
    };
    applier.grant = at.grant();
    let own = |step: &&mut Step| matches!(step.kind, StepKind::Detach | StepKind::Attach);
    if let Some(step) = operation.steps.get_mut(operation.cursor).filter(own) {
        step.phase = StepPhase::Running;
        step.started_at.get_or_insert(at.proposed_at);
    }
}

/// Requests a new scan if the last node of step `step` has dropped the plugin; returns whether it did. An earlier scan
/// may have missed entities that were created until then, so only a scan under a new grant counts.
pub(super) fn scan_anew(operation: &mut Operation, at: LogStamp, step: usize) -> bool {
    let over = |s: &Step| s.kind == StepKind::Disable && s.open_nodes().next().is_none();
    let last = operation.steps.get(step).is_some_and(over);
    if last {
        hand_on(operation, at);
    }
    last
}

pub(super) fn record(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    step: usize,
    entities: BTreeMap<String, String>,
    saved: Option<Digest>,
) -> Result<Vec<Event>, Rejection> {
    let operation = at_step(state, id, step)?;
    if operation.phase == Phase::Paused {
        return Err(outdated(format!("operation {id} is paused")));
    }
    if operation.steps[step].kind != StepKind::Detach || operation.applier.is_none() {
        return Err(outdated(format!("operation {id} is not at a detach step")));
    }
    let Some(saved) = saved else {
        let message = format!(
            "the entities of operation {id} were not saved, so they could not be re-created later"
        );
        return Err(outdated(message).hint("update the agents"));
    };
    if operation.entities.len() + entities.len() > MAX_ENTITIES {
        return Err(Rejection::new(
            Code::RESOURCE_EXHAUSTED,
            format!("an operation can delete at most {MAX_ENTITIES} plugin configurations"),
        )
        .hint("delete plugin configurations in Kong first"));
    }

    let count = entities.len();
    let operation = edit(state, id)?;
    if !operation.entities.is_empty() {
        operation.rerecorded += 1;
    }
    operation.entities.extend(entities);
    operation.saved.push(saved);
    hand_on(operation, at);
    state.generation = at.index;
    Ok(vec![Event::EntitiesRecorded {
        operation: id.to_owned(),
        count,
    }])
}

pub(super) fn conclude_attach(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    from: usize,
    refused: BTreeMap<String, Failure>,
    summary: String,
) -> Result<Vec<Event>, Rejection> {
    let operation = at_step(state, id, from)?;
    let fits = operation.phase != Phase::Paused
        && operation.steps[from].kind == StepKind::Attach
        && operation.applier.is_some()
        && refused.keys().all(|id| operation.entities.contains_key(id));
    if !fits {
        return Err(outdated(format!("operation {id} is not at an attach step")));
    }
    let count = refused.len();
    let operation = edit(state, id)?;
    operation.refused = refused;
    pass(operation, at, from, summary);
    super::configs::begin_finishing(state, at, id);
    state.generation = at.index;
    Ok(vec![Event::EntitiesAttached {
        operation: id.to_owned(),
        refused: count,
    }])
}

pub(super) fn mint_key(state: &mut ClusterState, key: SealingKey) -> Result<Vec<Event>, Rejection> {
    if state.sealing_key.is_some() || state.sealing.is_some() {
        return Err(outdated("the cluster already has a key for saved entities"));
    }
    state.sealing_key = Some(key);
    Ok(vec![Event::SealingKeyMinted])
}
