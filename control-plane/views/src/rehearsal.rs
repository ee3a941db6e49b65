//! The view of an operation's rehearsal.

use kctl_protocol::proto::v1;
use kctl_rollout::fleet::Fleet;
use kctl_rollout::rehearsal::{OLDER_MEMBER, began_before_members_could_rehearse};
use kctl_state::state::operation::{Operation, RehearsalState};

use crate::text_or_empty;

pub(super) fn rehearsal(fleet: &Fleet, operation: &Operation) -> Option<v1::RehearsalView> {
    // An upgrade has no rehearsal if a member was too old for one when it began. Show that as a
    // skipped rehearsal, but not for operations that ended under an earlier leader: that may have
    // been a kctl without rehearsals, and an ended operation must keep its view.
    let ran_under_this_leader = operation
        .finished_at
        .is_none_or(|at| at >= fleet.leader_since);
    if ran_under_this_leader && began_before_members_could_rehearse(operation) {
        return Some(build_view(&RehearsalState::skipped(OLDER_MEMBER)));
    }
    operation.rehearsal.as_ref().map(build_view)
}

fn build_view(rehearsal: &RehearsalState) -> v1::RehearsalView {
    // The node is empty until one is chosen, and the result until the rehearsal has ended.
    let node = text_or_empty(rehearsal.rehearser().map(|rehearser| &rehearser.node));
    let result = rehearsal
        .report()
        .map(v1::RehearsalView::from)
        .unwrap_or_default();
    v1::RehearsalView { node, ..result }
}
