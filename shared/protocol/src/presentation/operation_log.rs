//! Flattens the views of operations into a chronological log: the start, each step on each node,
//! the interventions of people, and the end.

use prost_types::Timestamp;
use serde::Serialize;

use crate::proto::v1::{OperationView, StepView};

/// One event.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct EventLine {
    #[serde(with = "crate::time::rfc3339")]
    pub at: Option<Timestamp>,
    /// Empty for the operation as a whole.
    pub node: String,
    /// "enable wave 2"; empty for the operation as a whole.
    pub step: String,
    /// What happened, such as "begins", a node's result, or the verb of an intervention.
    pub what: String,
    /// The error code; empty if nothing went wrong.
    pub code: String,
    pub message: String,
}

/// The events of one operation, or of all operations of a batch.
pub fn collect_lines(views: &[OperationView]) -> Vec<EventLine> {
    let is_batch = views.len() > 1;
    let mut lines = Vec::new();
    for view in views {
        lines.push(start_line(view));
        for step in &view.steps {
            let title = if is_batch {
                format!("{} {}", view.plugins.join(","), step_title(step))
            } else {
                step_title(step)
            };
            lines.extend(step_lines(step, &title));
        }
        lines.extend(view.notes.iter().map(|note| EventLine {
            at: note.created_at,
            node: note.node.clone(),
            what: note.verb.clone(),
            message: note.reason.clone(),
            ..EventLine::default()
        }));
        if view.finished_at.is_some() {
            lines.push(end_line(view));
        }
    }

    // The sort is stable: events of the same moment keep the order of the steps.
    lines.sort_by_key(|line| line.at.map(|time| (time.seconds, time.nanos)));
    lines
}

fn start_line(view: &OperationView) -> EventLine {
    let request = format!(
        "{} {} {}",
        view.verb(),
        view.plugins.join(","),
        view.version
    );
    EventLine {
        at: view.created_at,
        what: request.trim().into(),
        message: view.reason.clone(),
        ..EventLine::default()
    }
}

fn end_line(view: &OperationView) -> EventLine {
    let error = view.error.clone().unwrap_or_default();
    EventLine {
        at: view.finished_at,
        what: view.phase.clone(),
        code: error.code,
        message: error.message,
        ..EventLine::default()
    }
}

/// The start and the end of the step on each node, then the end of the whole step.
fn step_lines(step: &StepView, title: &str) -> Vec<EventLine> {
    let mut lines = Vec::new();
    for node in &step.nodes {
        lines.push(EventLine {
            at: node.started_at,
            node: node.node.clone(),
            step: title.into(),
            what: "begins".into(),
            ..EventLine::default()
        });
        lines.push(EventLine {
            at: node.finished_at,
            node: node.node.clone(),
            step: title.into(),
            what: node.status.clone(),
            code: node.code.clone(),
            message: node.message.clone(),
        });
    }
    lines.push(EventLine {
        at: step.finished_at,
        step: title.into(),
        what: step.phase.to_lowercase(),
        message: step.summary.clone(),
        ..EventLine::default()
    });

    // An event without a time has not happened yet.
    lines.retain(|line| line.at.is_some());
    lines
}

/// The title of a step, such as "enable wave 2".
pub fn step_title(step: &StepView) -> String {
    let runs_in_waves = step.wave > 0;
    if runs_in_waves {
        format!("{} wave {}", step.name, step.wave)
    } else {
        step.name.clone()
    }
}
