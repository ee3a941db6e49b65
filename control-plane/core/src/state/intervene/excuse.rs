//! `excuse`: barriers no longer wait for a node. Scans for plugin configurations concern the whole group, so they are
//! still required.
//!
//! An excuse is a verdict in every unfinished step. A plugin that the operation could not remove from the node becomes
//! a leftover of the group, and part of that node's spec.

use kctl_shared::codes::Code;
use kctl_shared::operation_id::OperationId;

use super::see_status;
use crate::state::command::{LogStamp, Rejection};
use crate::state::entities;
use crate::state::model::ClusterState;
use crate::state::operation::{Excuse, Operation, Step, Verdict};
use crate::state::progress::edit;

pub(super) fn excuse(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    node: &kctl_shared::name::NodeId,
    reason: String,
) -> Result<(), Rejection> {
    let operation = state.operation(id)?;
    if !operation.nodes().contains(node) {
        let message = format!("node {node} is not part of operation {id}");
        return Err(see_status(id, Code::NODE_NOT_FOUND, message));
    }
    if !waited_for(operation, node) {
        let message = format!("operation {id} does not wait for {node}");
        return Err(see_status(id, Code::NOTHING_TO_EXCUSE, message));
    }
    let excused = &operation.interventions.excused;
    if operation
        .nodes()
        .iter()
        .all(|other| other == node || excused.contains_key(other))
    {
        let message = format!(
            "{node} is the last node of operation {id}; without it, the operation has nothing to do"
        );
        return Err(Rejection::new(Code::EXCUSE_LAST_NODE, message)
            .hint(format!("kctl operation abort {id}")));
    }

    let operation = edit(state, id)?;
    let excuse = Excuse {
        reason,
        at: at.proposed_at,
    };
    operation.interventions.excused.insert(node.clone(), excuse);
    let open = operation.steps.iter_mut().filter(|step| !step.is_over());
    open.for_each(|step| step.excuse(node, at.proposed_at));
    if entities::scan_anew(operation, at, operation.cursor) {
        state.generation = at.index;
    }
    Ok(())
}

/// Whether a step that is not over waits for the node, or has a failure of it.
fn waited_for(operation: &Operation, node: &kctl_shared::name::NodeId) -> bool {
    let waits = |step: &Step| {
        let entry = step.nodes.get(node);
        entry.is_some_and(|e| !matches!(e.verdict, Some(Verdict::Verified | Verdict::Excused)))
    };
    operation
        .steps
        .iter()
        .any(|step| !step.is_over() && waits(step))
}
