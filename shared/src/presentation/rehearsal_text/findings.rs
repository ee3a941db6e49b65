//! Lists the *findings* of a rehearsal: its differences, its gaps, and the lines that did not run.

use std::fmt;

use super::lines;
use crate::plural;
use crate::proto::v1::{DifferenceView, OperationView, RehearsalView};
use crate::rehearsal::Severity;

/// Begins a line that holds only a shell command. People copy it, so it has to stay whole.
pub const PROMPT: &str = "$ ";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Such as `✖ route pay, GET: 401 → 200`.
    pub text: String,
    /// Repeats the request of a failure or a warning; otherwise empty.
    pub command: String,
}

impl Finding {
    fn without_command(text: String) -> Self {
        Self {
            text,
            command: String::new(),
        }
    }
}

/// The command gets a second line.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)?;
        if !self.command.is_empty() {
            write!(f, "\n    {PROMPT}{}", self.command)?;
        }
        Ok(())
    }
}

pub fn list_findings(operation: &OperationView) -> Vec<Finding> {
    operation
        .rehearsal
        .as_ref()
        .map(list_findings_of)
        .unwrap_or_default()
}

pub fn list_findings_of(rehearsal: &RehearsalView) -> Vec<Finding> {
    let mut remarks = Vec::new();
    if rehearsal.omitted > 0 {
        let omitted = plural::count(rehearsal.omitted, "more difference");
        remarks.push(format!("~ and {omitted}"));
    }
    for gap in &rehearsal.gaps {
        remarks.push(format!("– {}", gap.message));
    }
    if let Some(changed_lines) = &rehearsal.changed_lines {
        remarks.extend(lines::list_not_run(changed_lines));
    }
    rehearsal
        .differences
        .iter()
        .map(describe_difference)
        .chain(remarks.into_iter().map(Finding::without_command))
        .collect()
}

fn describe_difference(difference: &DifferenceView) -> Finding {
    let message = &difference.message;
    let mark = match Severity::parse(&difference.severity) {
        Some(Severity::Failure) => "✖",
        // A severity that this kctl does not know is shown as a warning.
        Some(Severity::Warning) | None => "▲",
        Some(Severity::Note) => return Finding::without_command(format!("~ {message}")),
    };
    Finding {
        text: format!("{mark} {message}"),
        command: difference.command.clone(),
    }
}
