//! Words the plan that a user sees before confirming a change: one line for each release and each
//! plugin configuration that would change.

use super::{Mark, ReportLine};
use crate::change::Action;
use crate::preview;
use crate::proto::v1::{
    ChangeStepDetails, ChangeStepView, ChangeView, ConfigChange, OperationAccepted,
};
use crate::text::abbreviate;

/// Enough to recognise a change. `kctl history` has the rest.
const MAX_REASON_CHARS: usize = 32;

/// Stands for a whole configuration among the paths of fields in [`ConfigChange::overwrites`].
const WHOLE_CONFIG: &str = "";

/// `from` is empty for a first install.
pub fn describe_release(plugin: &str, from: &str, to: &str) -> ReportLine {
    match from {
        "" => ReportLine::new(Mark::Add, format!("{plugin} {to}")),
        _ => ReportLine::new(Mark::Edit, format!("{plugin} {from} → {to}")),
    }
}

/// Names the configuration. The details list its fields, unless it is deleted.
pub fn describe_config(change: &ConfigChange) -> ReportLine {
    let warning = warn_of_overwrite(change, WHOLE_CONFIG);
    let title = format!("{}, {}{warning}", change.plugin, change.scope);
    let fields = change.fields.iter();
    match Action::parse(&change.action) {
        Some(Action::Delete) => ReportLine::new(Mark::Remove, title),
        Some(Action::Create) => {
            let values = fields.map(|field| format!("{}: {}", field.path, field.new));
            ReportLine::new(Mark::Add, title).with_details(values)
        }
        Some(Action::Update) | None => {
            let edits = fields.map(|field| {
                let warning = warn_of_overwrite(change, &field.path);
                format!("{}: {} → {}{warning}", field.path, field.old, field.new)
            });
            ReportLine::new(Mark::Edit, title).with_details(edits)
        }
    }
}

/// Empty unless another tool has set the present value at `path`.
fn warn_of_overwrite(change: &ConfigChange, path: &str) -> &'static str {
    if change.overwrites.iter().any(|marked| marked == path) {
        "   ▲ overwrites a change made without kctl"
    } else {
        ""
    }
}

/// Such as `Undo of change 12 by ci, "Raise the quota"`.
pub fn title_undo(undo: &ChangeView, undone: &ChangeView) -> String {
    let mut title = format!("Undo of change {}", undone.id);
    if !undone.author.is_empty() {
        title += &format!(" by {}", undone.author_name());
    }
    if !undone.reason.is_empty() {
        let reason = abbreviate(undone.reason.clone(), MAX_REASON_CHARS);
        title += &format!(", \"{reason}\"");
    }
    // `rescue` marks an undo that began while clients were harmed.
    if undo.rescue {
        title += ", which harms clients";
    }
    title
}

/// The lines of a step that has not begun. `details` is the result of the leader's dry run of it.
pub fn describe_step(step: &ChangeStepView, details: &ChangeStepDetails) -> Vec<ReportLine> {
    let mut lines: Vec<_> = details
        .operations
        .iter()
        .filter_map(describe_operation)
        .collect();
    lines.extend(details.configs.iter().map(describe_config));
    // A step that aborts running operations has no dry run, nor has one that waits for such an
    // abort. Show the step's own description then.
    if lines.is_empty() {
        for text in &step.what {
            lines.push(ReportLine::new(Mark::Edit, text));
        }
    }
    lines
}

fn describe_operation(plan: &OperationAccepted) -> Option<ReportLine> {
    // Only a removal has a preview.
    let line = match &plan.preview {
        Some(preview) => preview::summarize_removal(preview),
        None => {
            let view = plan.operation.as_ref()?;
            let plugin = view.plugins.join(" ");
            describe_release(&plugin, &view.previous_version, &view.version)
        }
    };
    Some(line.with_details(plan.note.lines()))
}
