//! Orders the operations that share an applier, the node that scans and changes their plugins'
//! configurations in Kong. An applier normally works for all of them at once. It works only for the
//! first if it is leaving.
//!
//! The operations of a batch succeed or fail together, and wait for each other before a wave. The
//! one that is furthest behind comes first, or it would wait for the applier while the others wait
//! for it. The order is the same for all appliers, which rules out a deadlock between batches.

use kctl_protocol::time::Timestamp;

use super::command::{Event, LogStamp};
use super::model::ClusterState;
use super::operation::{EntityWork, Operation, Phase, StepKind};

/// An operation's place in the queue. The fields are compared in this order, and `false` is first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'a> {
    is_paused: bool,
    /// An abort or undo, which re-creates configurations, never waits for a deletion.
    deletes_configs: bool,
    created_at: Timestamp,
    batch: Option<&'a str>,
    waves_begun: u32,
}

/// The operation with the lowest rank gets the applier.
pub(crate) fn rank(operation: &Operation) -> impl Ord {
    Rank {
        is_paused: operation.phase == Phase::Paused,
        deletes_configs: operation.entity_work() == Some(EntityWork::Detach),
        created_at: operation.created_at,
        batch: operation.batch.as_deref(),
        // A removal deletes the configurations (`Detach`), then unloads the plugin in waves. Any
        // other step ranks behind those.
        waves_begun: match operation.current_step() {
            Some(step) if step.kind == StepKind::Detach => 0,
            Some(step) if step.kind == StepKind::Disable => step.wave,
            _ => u32::MAX,
        },
    }
}

/// Marks the nodes' specs as changed if `events` may have reordered the queue. A spec names the
/// applier's first task, and these events change nothing else in it.
pub(super) fn mark_reordering(state: &mut ClusterState, at: LogStamp, events: &[Event]) {
    let may_reorder = events
        .iter()
        .any(|event| matches!(event, Event::Paused { .. } | Event::Intervened { .. }));
    if !may_reorder {
        return;
    }
    let queued = state
        .live_operations()
        .filter(|operation| operation.applier.is_some())
        .count();
    // The order matters only if at least two operations have an applier.
    if queued > 1 {
        state.mark_specs_changed(at);
    }
}
