//! Warns of the changes that have stopped halfway, cannot go on for now, or were undone by kctl.

use super::{AttentionItem, Severity, join_names};
use crate::codes::Code;
use crate::proto::v1::{ChangeView, ErrorView, StatusView};
use crate::suggestion::SuggestedCommand;

/// A change is `incomplete` if it stopped halfway, and no later change has done the rest.
pub(super) fn find_incomplete(changes: &[ChangeView]) -> Vec<AttentionItem> {
    let incomplete = changes.iter().filter(|change| change.incomplete);
    incomplete.map(build_warning).collect()
}

pub(super) fn find_automatic_undos(changes: &[ChangeView]) -> impl Iterator<Item = AttentionItem> {
    let unanswered = changes.iter().filter(|change| change.unanswered);
    unanswered.map(|undo| {
        let remedy = format!(
            "correct the change, and make it again; details: {}",
            suggest_history(undo)
        );
        let message = undo.describe_automatic_undo();
        AttentionItem::new(Severity::Warning, Code::CHANGE_UNDONE, message, remedy)
            .with_subject(&undo.group)
    })
}

impl ChangeView {
    /// For an undo that kctl has begun by itself.
    pub fn describe_automatic_undo(&self) -> String {
        let verb = if self.is_running() {
            "is undoing"
        } else if self.error.is_some() {
            "could not undo"
        } else {
            "undid"
        };
        let Self {
            undoes,
            group,
            reason,
            ..
        } = self;
        format!("kctl {verb} change {undoes} of group {group}: {reason}")
    }
}

/// A warning for each change that is on its way back, or whose next step cannot start.
pub(super) fn find_waiting(view: &StatusView) -> impl Iterator<Item = AttentionItem> {
    view.changes.iter().filter_map(|change| {
        let ChangeView { id, group, .. } = change;
        let goes_back = change.is_running() && !change.way_back.is_empty();
        let own_group = view.groups.iter().find(|own| own.name == *group);
        let write = own_group.and_then(|group| group.configs_waiting.as_ref());
        let (reason, cause) = match (&change.obstacle, write) {
            // Losing a race is no obstacle.
            (Some(ErrorView { code, message }), _)
                if !matches!(Code::parse(code), Code::SUPERSEDED | Code::CONFIG_CHANGED) =>
            {
                (Code::parse(code), message.as_str())
            }
            _ if !goes_back => return None,
            (_, Some(write)) => (Code::parse(&write.reason), write.message.as_str()),
            (_, None) => (Code::IN_PROGRESS, "Kong has yet to get the former state"),
        };
        let subject = if goes_back {
            "the way back of change"
        } else {
            "change"
        };
        let message = format!("{subject} {id} of group {group} waits: {cause}");
        let remedy = format!(
            "kctl explain {reason}; follow it: {}",
            suggest_history(change)
        );
        let mut item =
            AttentionItem::new(Severity::Warning, Code::OPERATION_WAITING, message, remedy);
        if goes_back && let Some(error) = &change.error {
            item.details.push(format!("it failed: {}", error.message));
        }
        Some(
            item.with_subject(group)
                .with_detail(format!("reason: {reason}")),
        )
    })
}

fn build_warning(change: &ChangeView) -> AttentionItem {
    let ChangeView { id, group, .. } = change;
    let (label, parts) = match change.remains[..] {
        [] => ("missing", &change.missing),
        _ => ("remains", &change.remains),
    };
    let parts = join_names(parts);
    let message = format!("change {id} of group {group} is incomplete; {label}: {parts}");
    let remedy = suggest_history(change);
    AttentionItem::new(Severity::Warning, Code::CHANGE_INCOMPLETE, message, remedy)
        .with_subject(group)
}

fn suggest_history(change: &ChangeView) -> String {
    let command = SuggestedCommand::new("history").arg(change.id);
    command.group(&change.group).to_string()
}
