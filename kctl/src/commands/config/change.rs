//! The steps that every change of plugin configurations takes: compare, confirm, apply, follow.

use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{ApplyConfigsRequest, ConfigComparison, ConfigsRequest};

use super::files::Files;
use super::follow;
use super::problem::outdated;
use super::report::DiffOutput;
use crate::cli::FlowArgs;
use crate::client::ConfigApi;
use crate::command_context::CommandContext;
use crate::commands::plugin::change::choose_request_id;
use crate::confirmation;
use crate::fail::Outcome;
use crate::progress::{show_log_note, show_plan, show_warnings};

/// Shows the differences, asks for confirmation, applies exactly these differences, and waits until
/// the nodes serve them.
pub(crate) async fn confirm_and_apply(
    ctx: &CommandContext,
    apply: ApplyConfigsRequest,
    flow: &FlowArgs,
) -> Outcome {
    let group = apply.configs.as_ref().map(|request| request.group.clone());
    let no_files = None;
    let report = confirm_and_start(ctx, apply, no_files, flow).await?;
    match report.revision {
        Some(revision) => {
            follow::wait_and_print(ctx, &group.unwrap_or_default(), revision, report, flow).await
        }
        None => report.print(ctx),
    }
}

/// Like [`confirm_and_apply`], but returns the report once the leader has the revision. It has none
/// after a dry run, with problems, or without differences. `flow` gives `apply` its id and reason.
///
/// A fingerprint identifies the state of Kong that was compared. If `apply` has one, and Kong's
/// differs by now, nothing is applied.
pub(crate) async fn confirm_and_start(
    ctx: &CommandContext,
    apply: ApplyConfigsRequest,
    files: Option<&Files>,
    flow: &FlowArgs,
) -> Outcome<DiffOutput> {
    let is_planned = !apply.fingerprint.is_empty();
    let request_id = choose_request_id(&flow.request_id)?;
    // If the user has reviewed the differences, the leader must apply exactly those. Otherwise it
    // compares by itself, and merges the request with what changes in the meantime.
    let wants_preview = !flow.yes || flow.dry_run;
    let approved_fingerprint = if wants_preview || is_planned {
        let comparison = compare_for_change(ctx, &apply).await?;
        if is_planned && apply.fingerprint != comparison.fingerprint {
            return Err(outdated("Kong or its configurations").into());
        }
        let report = DiffOutput::new(comparison, files);
        show_warnings(flow.progress, &report.warnings);
        show_log_note(flow.progress, &report.log_note);
        if flow.dry_run || !report.problems.is_empty() {
            return Ok(report);
        }
        if !report.changes.is_empty() {
            confirm(&report, flow)?;
        }
        report.fingerprint
    } else {
        // An empty fingerprint turns the leader's check off.
        String::new()
    };

    let apply = ApplyConfigsRequest {
        request_id,
        reason: flow.reason.clone(),
        dry_run: false,
        fingerprint: approved_fingerprint,
        ..apply
    };
    let accepted = ctx.client.unary(ConfigApi::apply, apply.clone()).await?;

    let comparison = match accepted.comparison {
        Some(comparison) => comparison,
        // The answer to a retry has none.
        None => compare_for_change(ctx, &apply).await?,
    };
    let report = DiffOutput::new(comparison, files);
    show_warnings(flow.progress, &report.warnings);
    show_log_note(flow.progress, &report.log_note);
    // A command with files has shown its whole plan.
    if !wants_preview && files.is_none() && accepted.revision != follow::NO_NEW_REVISION {
        show_plan(flow.progress, &report.render_changes());
    }
    Ok(DiffOutput {
        revision: (accepted.revision != follow::NO_NEW_REVISION).then_some(accepted.revision),
        ..report
    })
}

/// Shows the differences and asks for confirmation.
pub fn confirm(report: &DiffOutput, flow: &FlowArgs) -> Outcome {
    if flow.yes {
        return Ok(());
    }
    confirmation::ensure_terminal("changing plugin configurations")?;
    eprint!("{}", report.render());
    let word_in_prompt = "yes";
    let expected_answer = "yes";
    confirmation::require_typed_word(word_in_prompt, expected_answer)
}

/// Like [`compare`], but without warnings about a check that is turned off.
async fn compare_for_change(
    ctx: &CommandContext,
    apply: &ApplyConfigsRequest,
) -> Result<ConfigComparison, Fault> {
    let mut comparison = compare(ctx, &apply.configs.clone().unwrap_or_default()).await?;
    if apply.no_traffic_check {
        comparison.traffic_warnings.clear();
        comparison.log_note.clear();
    }
    Ok(comparison)
}

pub(crate) async fn compare(
    ctx: &CommandContext,
    request: &ConfigsRequest,
) -> Result<ConfigComparison, Fault> {
    ctx.client.unary(ConfigApi::compare, request.clone()).await
}
