//! Builds the undo with which the leader ends a [`Breakdown`].

use kctl_protocol::proto::v1;
use kctl_rollout::traffic::later::breakdown::{self, Breakdown};
use kctl_views::ViewSources;

use crate::request::derive_request_id;

/// The undos that are due. Each takes back a whole change, or only the plugin that throws if
/// another part may conflict with a later change.
pub fn list_due_undos(sources: ViewSources<'_>) -> Vec<v1::UndoChangeRequest> {
    let breakdowns = breakdown::list(sources.state, sources.fleet, sources.now);
    let undos = breakdowns.into_iter();
    undos
        .filter_map(|found| request_undo(sources, found))
        .collect()
}

fn request_undo(sources: ViewSources<'_>, found: Breakdown) -> Option<v1::UndoChangeRequest> {
    let group = sources.state.groups.get(&found.group)?;
    let change = group.change(found.change)?;
    // One try is all: after that, a person decides.
    let mut changes = group.changes.iter();
    if changes.any(|undo| undo.is_undo_of(change.number) && undo.touches(&found.plugin)) {
        return None;
    }
    let history = sources.undo_planner(&found.group, group, &group.changes);
    let request_id = derive_request_id(&change.request.id, "breakdown", &found.plugin);
    let mut choices = [Vec::new(), vec![found.plugin]].into_iter();
    Some(v1::UndoChangeRequest {
        request_id,
        group: found.group.to_string(),
        id: change.number,
        plugins: choices.find(|plugins| history.is_certain(change, plugins))?,
        reason: found.reason,
        ..v1::UndoChangeRequest::default()
    })
}
