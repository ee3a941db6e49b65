//! Builds the report with which a command ends once its operations are done.

use kctl_client::output::{detail, render};
use kctl_client::progress::{is_paused_as_requested, read_clock};
use kctl_client::query::fetch_change;
use kctl_client::{CommandContext, confirmation};
use kctl_protocol::operation::{OperationKind, Phase};
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{OperationAccepted, OperationView};
use kctl_protocol::report::change::{Achievement, describe_pause};
use kctl_protocol::report::{Mark, ReportLine};
use kctl_protocol::suggestion::SuggestedCommand;

/// What only the command knows about its result.
#[derive(Debug, Default)]
pub struct Wording {
    /// The whole text if no operation was needed.
    pub unchanged: String,
    /// Replaces the list of what was done.
    pub title: Option<String>,
}

impl Wording {
    pub fn of_install(release: &str) -> Self {
        Self {
            unchanged: format!("✔ {release} is already installed; nothing to do.\n"),
            ..Self::default()
        }
    }
}

/// Adds the operations that have succeeded, or have paused as requested. `answers` have the
/// leader's notes about them.
pub fn add_operations(
    done: &mut Achievement,
    views: &[OperationView],
    answers: &[OperationAccepted],
) {
    for view in views
        .iter()
        .filter(|view| view.phase == Phase::Succeeded || is_paused_as_requested(view))
    {
        let is_own = |answer: &&OperationAccepted| {
            answer
                .operation
                .as_ref()
                .is_some_and(|own| own.id == view.id)
        };
        let note = answers
            .iter()
            .find(is_own)
            .map_or("", |answer| answer.note.as_str());
        let remarks = list_remarks(view, note).into_iter();
        done.remarks
            .extend(remarks.map(|line| (line, view.plugins.join(" "))));
        done.operations.push(view.clone());
    }
}

fn list_remarks(view: &OperationView, note: &str) -> Vec<ReportLine> {
    let is_removal = view.kind == OperationKind::Remove;
    let mut lines = Vec::new();
    // Report the configurations that a removal has deleted, or that its undo has restored. Skip
    // that if the user has just seen them in the removal's confirmation prompt.
    if view.configurations > 0 && !(is_removal && confirmation::has_asked()) {
        let accepted_by_kong = (view.configurations as usize).saturating_sub(view.refused.len());
        let configs = plural::count(accepted_by_kong, "configuration");
        let mark = if is_removal { Mark::Remove } else { Mark::Add };
        lines.push(ReportLine::new(
            mark,
            format!("{configs} of {}", view.plugins.join(" ")),
        ));
    }
    // While some nodes lack the plugin, advice on using it would be unsafe.
    if is_removal || !view.partial {
        lines.extend(note.lines().map(|text| ReportLine::new(Mark::Remark, text)));
    }
    let assumes_configs_gone = view
        .policy
        .as_ref()
        .is_some_and(|policy| policy.configs_gone);
    // With `--configs-gone`, the user states that Kong's control plane no longer uses the plugin.
    // With Konnect, kctl checks that and sets the option itself, so no check is missing.
    if assumes_configs_gone && !kctl_konnect::settings::applies_to(&view.group) {
        let gap = "kctl did not check the control plane for configurations of the plugin: \
                   it relied on --configs-gone";
        lines.push(ReportLine::new(Mark::Gap, gap));
    }
    lines
}

/// The command that takes the change back, unless the leader would reject it.
pub async fn find_undo(ctx: &CommandContext, group: &str, change: u32) -> Option<SuggestedCommand> {
    // An error here must not hide the result.
    fetch_change(&ctx.client, group, change)
        .await
        .ok()?
        .suggest_undo()
}

/// The text for the operations that have succeeded. Failures become the command's error.
pub async fn describe_operations(
    ctx: &CommandContext,
    views: &[OperationView],
    answers: &[OperationAccepted],
    wording: Wording,
) -> String {
    let mut done = Achievement {
        title: wording.title,
        duration: read_clock(),
        ..Achievement::default()
    };
    add_operations(&mut done, views, answers);
    if !ctx.printer.is_table() {
        return String::new();
    }
    let Some(first) = done.operations.first() else {
        return String::new();
    };
    // The operations of a command pause together, and belong to the same change.
    if let Some(mut pause) = describe_pause(first) {
        pause.lines = done.list_lines(detail());
        return render(&pause);
    }
    let undo = find_undo(ctx, &first.group, first.change).await;
    done.undo = undo.map(String::from);
    render(&done.to_report(detail()))
}

/// The note on its own line.
pub fn indent_note(note: &str) -> String {
    if note.is_empty() {
        String::new()
    } else {
        format!("  {note}\n")
    }
}

/// The step after which a removal pauses; empty if it runs to its end.
pub fn find_last_step(view: &OperationView) -> &str {
    view.policy
        .as_ref()
        .map_or("", |policy| policy.stop_after.as_str())
}
