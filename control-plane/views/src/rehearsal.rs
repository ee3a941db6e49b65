//! The view of an operation's rehearsal.

use kctl_core::state::operation::{Operation, Rehearsal};
use kctl_rollout::rehearsal::{OLDER_MEMBER, began_before_members_could_rehearse};
use kctl_shared::proto::v1;
use kctl_shared::rehearsal::{Difference, Gap};

use crate::ViewSources;

impl ViewSources<'_> {
    pub(super) fn rehearsal(&self, operation: &Operation) -> Option<v1::RehearsalView> {
        // An earlier leader may have run a kctl without rehearsals, and the views of its operations
        // must not change. If it knew them, the summary of the preflight has the note.
        let ran_under_this_leader = operation
            .finished_at
            .is_none_or(|at| at >= self.fleet.leader_since);
        if ran_under_this_leader && began_before_members_could_rehearse(operation) {
            return Some(build_view(&Rehearsal::skipped(OLDER_MEMBER)));
        }
        operation.rehearsal.as_ref().map(build_view)
    }
}

fn build_view(rehearsal: &Rehearsal) -> v1::RehearsalView {
    let node = rehearsal
        .rehearser()
        .map(|rehearser| rehearser.node.to_string())
        .unwrap_or_default();
    let Some(report) = rehearsal.report() else {
        return v1::RehearsalView {
            node,
            ..Default::default()
        };
    };
    v1::RehearsalView {
        finished: true,
        node,
        configurations: report.configurations,
        rehearsed: report.rehearsed,
        differences: report.differences.iter().map(difference_view).collect(),
        omitted: report.omitted,
        gaps: report.gaps.iter().map(gap_view).collect(),
    }
}

fn difference_view(difference: &Difference) -> v1::DifferenceView {
    v1::DifferenceView {
        severity: difference.severity.into(),
        kind: difference.kind.into(),
        place: difference.place.clone(),
        request: difference.request.clone(),
        change: difference.change.clone(),
        repeats: difference.repeats,
        message: difference.to_string(),
    }
}

fn gap_view(gap: &Gap) -> v1::GapView {
    v1::GapView {
        place: gap.place.clone(),
        reason: gap.reason.clone(),
        message: gap.to_string(),
    }
}
