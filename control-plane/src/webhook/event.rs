//! The JSON that the webhook gets.

use kctl_protocol::proto::v1::{ChangeView, OperationView};
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_protocol::time::Timestamp;
use serde::Serialize;

/// Most entries of a list that can grow with the number of nodes.
const MAX_ENTRIES: usize = 20;
/// Most characters of Kong's or an agent's message in `text`.
const MAX_MESSAGE_CHARS: usize = 500;

#[derive(Debug, Serialize)]
pub(super) struct Event {
    /// The same on every member and in every retry.
    pub id: String,
    event: &'static str,
    /// A summary for chats, escaped as Slack requires.
    text: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    operation: Option<OperationView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    change: Option<ChangeView>,
}

impl Event {
    pub(super) fn ended(operation: &OperationView) -> Self {
        let mut summary = format!("ended: {}", operation.phase);
        if operation.partial {
            summary.push_str(", but not on every node");
        }
        if let Some(error) = &operation.error {
            summary.push_str(&detail_line(&error.code, &error.message));
        }
        Self::new(
            format!("{}/ended", operation.id),
            "operation.ended",
            &summary,
            operation,
        )
    }

    pub(super) fn stalled(operation: &OperationView, since: Timestamp, now: Timestamp) -> Self {
        let waited = jiff::SignedDuration::from_secs((now.since(since) / 1000).cast_signed());
        let mut summary = format!("has made no progress for {waited:#}");
        if let Some((first, others)) = operation.waiting_on.split_first() {
            summary.push_str(&detail_line(&first.reason, &first.message));
            if !others.is_empty() {
                summary.push_str(&format!(" (and {} more)", others.len()));
            }
        }
        Self::new(
            format!("{}/stalled/{}", operation.id, since.0),
            "operation.stalled",
            &summary,
            operation,
        )
    }

    pub(super) fn undone(undo: &ChangeView) -> Self {
        let details = SuggestedCommand::new("history")
            .arg(undo.id)
            .group(&undo.group);
        Self {
            id: format!("{}/{}/undone", undo.group, undo.undoes),
            event: "change.undone",
            text: escape(&format!("{}\n{details}", undo.describe_automatic_undo())),
            operation: None,
            change: Some(undo.clone()),
        }
    }

    fn new(id: String, event: &'static str, summary: &str, operation: &OperationView) -> Self {
        let OperationView {
            kind,
            plugins,
            version,
            group,
            ..
        } = operation;
        let text = format!(
            "kctl: {kind} {} {version} in group {group} {summary}\n{}",
            plugins.join(", "),
            operation.label().suggest("status")
        );

        // Keep the event small in a large cluster. The steps list every node, so they are left out.
        let mut operation = OperationView {
            steps: Vec::new(),
            ..operation.clone()
        };
        operation.waiting_on.truncate(MAX_ENTRIES);
        operation.excused.truncate(MAX_ENTRIES);
        operation.departed.truncate(MAX_ENTRIES);
        operation.absent.truncate(MAX_ENTRIES);
        operation.refused.truncate(MAX_ENTRIES);
        Self {
            id,
            event,
            text: escape(&text),
            operation: Some(operation),
            change: None,
        }
    }
}

/// Otherwise a plugin's error message could mention a whole channel or hide a link.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

/// A line with a code and its message, which is truncated if it is long.
fn detail_line(code: &str, message: &str) -> String {
    let mut rest = message.chars();
    let excerpt: String = rest.by_ref().take(MAX_MESSAGE_CHARS).collect();
    format!(
        "\n{code}: {excerpt}{}",
        if rest.next().is_some() { "…" } else { "" }
    )
}
