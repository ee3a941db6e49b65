//! Orders the operations that share an *applier*, the node that scans and changes their plugins'
//! configurations in Kong. It works for one operation at a time.
//!
//! Within a batch, the operation that is furthest behind comes first. So all removals of a batch
//! get through their detach steps, and can wait for each other before a wave. All nodes use the
//! same order, which rules out a deadlock between batches.

use kctl_shared::level::Level;

use super::command::{Event, LogStamp};
use super::model::ClusterState;
use super::operation::{EntityWork, Operation, Phase, StepKind};

/// Whether all members use the order of this module. Older ones go by the plugins' names, and two
/// leaders must derive the same spec.
pub(crate) fn is_ordered(state: &ClusterState) -> bool {
    state.feature_level >= Level::FIVE
}

/// The operation with the lowest rank gets the applier.
pub(crate) fn rank(operation: &Operation) -> impl Ord {
    let is_paused = operation.phase == Phase::Paused;
    // The way back never waits for a removal.
    let is_removing = operation.entity_work() == Some(EntityWork::Detach);
    let waves_begun = match operation.current_step() {
        Some(step) if step.kind == StepKind::Detach => 0,
        Some(step) if step.kind == StepKind::Disable => step.wave,
        _ => u32::MAX,
    };
    (
        is_paused,
        is_removing,
        operation.created_at,
        &operation.batch,
        waves_begun,
    )
}

/// Marks the specs as changed after the events that change ranks, but no other part of a spec.
pub(super) fn mark_reordering(state: &mut ClusterState, at: LogStamp, events: &[Event]) {
    let may_reorder = events.iter().any(|event| {
        matches!(
            event,
            Event::Held { .. } | Event::Intervened { .. } | Event::FeatureLevelRaised { .. }
        )
    });
    if !may_reorder || !is_ordered(state) {
        return;
    }
    let queued = state
        .live_operations()
        .filter(|operation| operation.applier.is_some())
        .count();
    if queued > 1 {
        state.generation = at.index;
    }
}
