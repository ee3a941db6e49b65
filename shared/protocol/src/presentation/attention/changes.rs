//! Warns of the changes that have stopped halfway.

use super::{AttentionItem, Severity, join_names};
use crate::codes::Code;
use crate::proto::v1::ChangeView;
use crate::suggestion::SuggestedCommand;

/// A change is `incomplete` if it stopped halfway, and no later change has done the rest.
pub(super) fn find_incomplete(changes: &[ChangeView]) -> Vec<AttentionItem> {
    let incomplete = changes.iter().filter(|change| change.incomplete);
    incomplete.map(build_warning).collect()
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
