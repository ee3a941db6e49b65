//! `retry`: runs the interrupted step again, and the steps after it.
//!
//! The retry appends these steps to the operation. Verified nodes stay verified.

use kctl_shared::codes::Code;
use kctl_shared::operation_id::OperationId;

use super::release;
use crate::state::command::{LogStamp, Rejection};
use crate::state::interning;
use crate::state::maintenance;
use crate::state::model::ClusterState;
use crate::state::operation::{NodeStep, Operation, Phase, Step, StepPhase};
use crate::state::progress::{at_step, edit, turn};
use crate::state::rejections::outdated;

pub(super) fn retry(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    from: usize,
    mut steps: Vec<Step>,
) -> Result<(), Rejection> {
    let operation = at_step(state, id, from)?;
    if operation.phase != Phase::Paused {
        return Err(Rejection::new(
            Code::OPERATION_NOT_PAUSED,
            format!("operation {id} is not paused"),
        )
        .hint(format!(
            "kctl operation pause {id}, or wait until it ends and install again"
        )));
    }
    if steps
        .first()
        .is_none_or(|first| first.nodes == operation.steps[from].nodes)
    {
        let message = format!("no node of operation {id} needs a retry");
        return Err(Rejection::new(Code::NOTHING_TO_RETRY, message)
            .hint(format!("kctl operation resume {id}")));
    }
    if !continues(operation, from, &steps) {
        return Err(
            outdated(format!("operation {id} has moved on in the meantime")).hint("try again"),
        );
    }
    interning::steps(&state.nodes, &mut steps);
    let operation = edit(state, id)?;
    turn(operation, at, from, steps);
    release(operation);
    maintenance::leave_out(state, id);
    state.generation = at.index;
    Ok(())
}

/// Whether `steps` are the remaining steps on the same nodes. In the first, each node keeps its entry or starts over.
fn continues(operation: &Operation, from: usize, steps: &[Step]) -> bool {
    let rest = &operation.steps[from..];
    let same = |(index, (new, old)): (usize, (&Step, &Step))| {
        let entries = new.nodes.iter().zip(&old.nodes);
        new.kind == old.kind
            && new.wave == old.wave
            && new.nodes.len() == old.nodes.len()
            && new.phase == StepPhase::Pending
            && entries.into_iter().all(|((new, entry), (old, before))| {
                new == old && (**entry == NodeStep::default() || (index == 0 && entry == before))
            })
    };
    rest.len() == steps.len() && steps.iter().zip(rest).enumerate().all(same)
}
