//! Warns while the newest change of a group has stopped halfway.

use std::collections::BTreeSet;

use super::{AttentionItem, Severity, join_names};
use crate::change::{ChangeOutcome, ChangeStepState};
use crate::codes::Code;
use crate::proto::v1::ChangeView;
use crate::suggestion::SuggestedCommand;

/// `changes` are those of all groups, newest first.
pub(super) fn find_incomplete(changes: &[ChangeView]) -> Vec<AttentionItem> {
    let mut seen_groups = BTreeSet::new();
    let newest = changes
        .iter()
        .filter(|change| seen_groups.insert(change.group.clone()));
    newest
        .filter(|change| lacks_step(change))
        .map(build_warning)
        .collect()
}

/// A node that was left out does not count: it catches up, or has a problem of its own.
fn lacks_step(change: &ChangeView) -> bool {
    change.outcome == ChangeOutcome::Partial
        && change.steps.iter().any(|step| {
            step.state == ChangeStepState::Skipped || step.state == ChangeStepState::Failed
        })
}

fn build_warning(change: &ChangeView) -> AttentionItem {
    let ChangeView { id, group, .. } = change;
    let missing = join_names(&change.missing);
    let message = format!("change {id} of group {group} is incomplete; missing: {missing}");
    let remedy = SuggestedCommand::new("history")
        .arg(id)
        .group(group)
        .to_string();
    AttentionItem::new(Severity::Warning, Code::CHANGE_INCOMPLETE, message, remedy)
        .with_subject(group)
}
