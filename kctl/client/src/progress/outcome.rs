//! Says what a change has not done, and decides on the exit code.

use kctl_protocol::attention::MAX_NAMED;
use kctl_protocol::change::{ChangeOutcome, ChangeStepState};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::ChangeView;
use kctl_protocol::suggestion::SuggestedCommand;

use crate::output::set_next_command;
use crate::{CliError, CommandContext, CommandOutcome, note};

/// Prints what is still to come, or is missing. Prints nothing for a change that has succeeded.
pub fn print_remainder(ctx: &CommandContext, change: &ChangeView) {
    if let Some(text) = describe_remainder(change, ctx.client.is_local) {
        // The text suggests a command itself, so drop the one that a failed step has queued.
        set_next_command(None);
        note!("{text}");
    }
}

pub fn describe_remainder(change: &ChangeView, is_local: bool) -> Option<String> {
    let id = change.id;
    let mut text = match ChangeOutcome::parse(&change.outcome)? {
        ChangeOutcome::Succeeded => return None,
        ChangeOutcome::Running if is_local => format!("▲ Change {id} has not ended"),
        ChangeOutcome::Running if !change.way_back.is_empty() => {
            format!("▲ Change {id} failed, and the control plane is taking it back")
        }
        ChangeOutcome::Running => format!("▲ Change {id} goes on in the control plane"),
        ChangeOutcome::Partial => format!("▲ Change {id} is only partly in effect"),
        ChangeOutcome::Failed if !change.way_back.is_empty() => {
            format!("↺ Change {id} failed and is taken back; everything is as before")
        }
        ChangeOutcome::Failed => format!("✖ Change {id} failed"),
        ChangeOutcome::Undone => format!("↺ Change {id} was undone"),
    };
    if !change.remains.is_empty() {
        text += &format!("; remains: {}", join_tasks(&change.remains));
    }
    if let Some(why) = &change.undo_error {
        text += &format!("; not taken back, because {}", why.message);
    }
    if !change.missing.is_empty() && change.way_back.is_empty() {
        let label = if change.is_running() {
            "still to do"
        } else {
            "missing"
        };
        text += &format!("; {label}: {}", join_tasks(&change.missing));
    }
    let next = match change.suggest_undo() {
        Some(undo) if change.outcome == ChangeOutcome::Partial => format!("undo: {undo}"),
        _ => format!(
            "details: {}",
            SuggestedCommand::new("history")
                .arg(id)
                .group(&change.group)
        ),
    };
    Some(format!("{text}.\n  {next}"))
}

/// Joins the first tasks with semicolons, because they contain commas, and counts the others.
pub fn join_tasks(tasks: &[String]) -> String {
    match tasks.split_at_checked(MAX_NAMED) {
        Some((named, others @ [_, ..])) => {
            format!("{}; and {} more", named.join("; "), others.len())
        }
        _ => tasks.join("; "),
    }
}

/// Fails unless the ended change has succeeded. A step that the leader rejected has the exit code
/// of its error, as if the command had sent the request itself.
pub fn ensure_change_succeeded(change: &ChangeView) -> CommandOutcome {
    if change.outcome == ChangeOutcome::Succeeded {
        return Ok(());
    }
    Err(find_rejection(change).map_or(CliError::OperationFailed, CliError::Fault))
}

/// The error that kept a step from starting, if no operation or revision explains the outcome.
pub fn find_rejection(change: &ChangeView) -> Option<Fault> {
    let has_failed_step = change.steps.iter().any(|step| {
        step.state == ChangeStepState::Failed || step.state == ChangeStepState::Partial
    });
    let error = change.error.as_ref()?;
    if has_failed_step || error.code == Code::ABORTED {
        return None;
    }
    Some(Fault::new(Code::parse(&error.code), &error.message).hint(change.hint.clone()))
}

#[cfg(test)]
mod tests {
    use kctl_protocol::proto::v1::{ChangeStepView, ErrorView};

    use super::*;

    #[test]
    fn only_a_rejected_step_has_the_exit_code_of_its_error() {
        for (state, code, exit_code) in [
            (ChangeStepState::Skipped, Code::PLUGIN_BUSY, 6),
            (ChangeStepState::Skipped, Code::ABORTED, 3),
            (ChangeStepState::Failed, Code::CONFIG_BREAKS, 3),
        ] {
            let change = ChangeView {
                outcome: ChangeOutcome::Failed.into(),
                error: Some(ErrorView {
                    code: code.into(),
                    message: String::new(),
                }),
                steps: vec![ChangeStepView {
                    state: state.into(),
                    ..ChangeStepView::default()
                }],
                ..ChangeView::default()
            };
            assert_eq!(
                ensure_change_succeeded(&change).map_err(|error| error.exit_code()),
                Err(exit_code)
            );
        }
    }
}
