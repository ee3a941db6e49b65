//! The view of an operation's rehearsal.

use kctl_protocol::proto::v1;
use kctl_rollout::fleet::Fleet;
use kctl_rollout::rehearsal::{OLDER_MEMBER, began_before_members_could_rehearse};
use kctl_state::state::operation::{Operation, RehearsalState};

use crate::text_or_empty;

pub(super) fn rehearsal(fleet: &Fleet, operation: &Operation) -> Option<v1::RehearsalView> {
    // An earlier leader may have run a kctl without rehearsals, and the views of its operations
    // must not change. If it knew them, the summary of the preflight has the note.
    let ran_under_this_leader = operation
        .finished_at
        .is_none_or(|at| at >= fleet.leader_since);
    if ran_under_this_leader && began_before_members_could_rehearse(operation) {
        return Some(build_view(&RehearsalState::skipped(OLDER_MEMBER)));
    }
    operation.rehearsal.as_ref().map(build_view)
}

fn build_view(rehearsal: &RehearsalState) -> v1::RehearsalView {
    let node = text_or_empty(rehearsal.rehearser().map(|rehearser| &rehearser.node));
    let result = rehearsal
        .report()
        .map(v1::RehearsalView::from)
        .unwrap_or_default();
    v1::RehearsalView { node, ..result }
}
