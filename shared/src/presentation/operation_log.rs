//! The events of operations in chronological order.

use prost_types::Timestamp;
use serde::Serialize;

use crate::proto::v1::{OperationView, StepView};

/// One event.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Line {
    #[serde(with = "crate::time::rfc3339")]
    pub at: Option<Timestamp>,
    /// Empty for the operation as a whole.
    pub node: String,
    /// "enable wave 2"; empty for the operation as a whole.
    pub step: String,
    pub what: String,
    pub code: String,
    pub message: String,
}

/// The events of one operation, or of all operations of a batch.
pub fn of(views: &[OperationView]) -> Vec<Line> {
    let mut lines: Vec<_> = views
        .iter()
        .flat_map(|view| lines(view, views.len() > 1))
        .collect();
    // The sort is stable: events of the same moment keep the order of the steps.
    lines.sort_by_key(|l| l.at.map(|t| (t.seconds, t.nanos)));
    lines
}

/// The events of an operation. With `named`, each step names its plugin.
fn lines(view: &OperationView, named: bool) -> Vec<Line> {
    let line =
        |at: Option<Timestamp>, step: &str, node: &str, what: &str, code: &str, message: &str| {
            Line {
                at,
                node: node.into(),
                step: step.into(),
                what: what.into(),
                code: code.into(),
                message: message.into(),
            }
        };

    let what = format!("{} {} {}", view.kind, view.plugins.join(","), view.version);
    let mut lines = vec![line(view.created_at, "", "", what.trim(), "", &view.reason)];

    for step in &view.steps {
        let title = if named {
            format!("{} {}", view.plugins.join(","), title(step))
        } else {
            title(step)
        };
        let of_nodes = step.nodes.iter().flat_map(|node| {
            [
                line(node.started_at, &title, &node.node, "begins", "", ""),
                line(
                    node.finished_at,
                    &title,
                    &node.node,
                    &node.status,
                    &node.code,
                    &node.message,
                ),
            ]
        });
        let end = line(
            step.finished_at,
            &title,
            "",
            &step.phase.to_lowercase(),
            "",
            &step.summary,
        );
        lines.extend(of_nodes.chain([end]).filter(|line| line.at.is_some()));
    }

    for note in &view.notes {
        lines.push(line(
            note.created_at,
            "",
            &note.node,
            &note.verb,
            "",
            &note.reason,
        ));
    }
    if view.finished_at.is_some() {
        let (code, message) = view
            .error
            .as_ref()
            .map_or(("", ""), |e| (e.code.as_str(), e.message.as_str()));
        lines.push(line(view.finished_at, "", "", &view.phase, code, message));
    }
    lines
}

/// "enable wave 2".
pub fn title(step: &StepView) -> String {
    if step.wave > 0 {
        format!("{} wave {}", step.name, step.wave)
    } else {
        step.name.clone()
    }
}
