//! The view of an operation's rehearsal.

use kctl_protocol::proto::v1;
use kctl_state::state::operation::RehearsalState;

use crate::text_or_empty;

pub(super) fn build_view(rehearsal: &RehearsalState) -> v1::RehearsalView {
    // The node is empty until one is chosen, and the result until the rehearsal has ended.
    let node = text_or_empty(rehearsal.rehearser().map(|rehearser| &rehearser.node));
    let result = rehearsal
        .report()
        .map(v1::RehearsalView::from)
        .unwrap_or_default();
    v1::RehearsalView { node, ..result }
}
