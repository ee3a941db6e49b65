//! The lines of a plan: what changes in releases and configurations.

use super::{Mark, ReportLine};
use crate::change::Action;
use crate::preview;
use crate::proto::v1::{
    ChangeStepDetails, ChangeStepView, ChangeView, ConfigChange, OperationAccepted,
};
use crate::text::abbreviate;

/// Enough to recognise a change. `kctl history` has the rest.
const MAX_REASON_CHARS: usize = 32;

/// `from` is empty for a first install.
pub fn describe_release(plugin: &str, from: &str, to: &str) -> ReportLine {
    match from {
        "" => ReportLine::new(Mark::Add, format!("{plugin} {to}")),
        _ => ReportLine::new(Mark::Edit, format!("{plugin} {from} → {to}")),
    }
}

pub fn describe_config(change: &ConfigChange) -> ReportLine {
    let mark = match Action::parse(&change.action) {
        Some(Action::Create) => Mark::Add,
        Some(Action::Delete) => Mark::Remove,
        _ => Mark::Edit,
    };
    let warn = |path: &str| {
        if change.overwrites.iter().any(|marked| marked == path) {
            "   ▲ overwrites a change made without kctl"
        } else {
            ""
        }
    };
    let fields = change.fields.iter().filter_map(|field| match mark {
        Mark::Edit => Some(format!(
            "{}: {} → {}{}",
            field.path,
            field.old,
            field.new,
            warn(&field.path)
        )),
        Mark::Add => Some(format!("{}: {}", field.path, field.new)),
        _ => None,
    });
    let whole_configuration = "";
    let text = format!(
        "{}, {}{}",
        change.plugin,
        change.scope,
        warn(whole_configuration)
    );
    ReportLine::new(mark, text).with_details(fields)
}

/// Such as `Undo of change 12 by ci, "Raise the quota"`.
pub fn title_undo(undo: &ChangeView, undone: &ChangeView) -> String {
    let mut title = format!("Undo of change {}", undone.id);
    if !undone.author.is_empty() {
        title += &format!(" by {}", undone.author_name());
    }
    if !undone.reason.is_empty() {
        title += &format!(
            ", \"{}\"",
            abbreviate(undone.reason.clone(), MAX_REASON_CHARS)
        );
    }
    if undo.rescue {
        title += ", which harms clients";
    }
    title
}

/// The lines of a step that has not begun.
pub fn describe_step(step: &ChangeStepView, details: &ChangeStepDetails) -> Vec<ReportLine> {
    let mut lines: Vec<_> = details
        .operations
        .iter()
        .filter_map(describe_operation)
        .collect();
    lines.extend(details.configs.iter().map(describe_config));
    // The leader cannot try an abort, or a step that has to wait for one.
    if lines.is_empty() {
        lines.extend(
            step.what
                .iter()
                .map(|task| ReportLine::new(Mark::Edit, task)),
        );
    }
    lines
}

fn describe_operation(plan: &OperationAccepted) -> Option<ReportLine> {
    let line = match &plan.preview {
        Some(preview) => preview::summarize_removal(preview),
        None => {
            let view = plan.operation.as_ref()?;
            describe_release(
                &view.plugins.join(" "),
                &view.previous_version,
                &view.version,
            )
        }
    };
    Some(line.with_details(plan.note.lines()))
}
