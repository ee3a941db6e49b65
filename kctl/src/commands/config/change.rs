//! The steps that every change of plugin configurations takes: compare, confirm, apply, follow.

use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{ApplyConfigsRequest, ConfigComparison, ConfigsRequest};

use super::files::Files;
use super::follow;
use super::problem::outdated;
use super::report::DiffOutput;
use crate::cli::{FlowArgs, WatchArgs};
use crate::client::ConfigApi;
use crate::command_context::CommandContext;
use crate::commands::plugin::change::choose_request_id;
use crate::confirmation;
use crate::fail::Outcome;
use crate::progress::{show_plan, show_warnings};

/// Shows the differences, asks for confirmation, applies exactly these differences, and waits until
/// the nodes serve them.
///
/// A fingerprint identifies the state of Kong that was compared. If Kong's differs from
/// `saved_plan_fingerprint` by now, nothing is applied.
pub(crate) async fn confirm_and_apply(
    ctx: &CommandContext,
    request: ConfigsRequest,
    files: Option<&Files>,
    flow: &FlowArgs,
    watch: WatchArgs,
    accept: Vec<String>,
    saved_plan_fingerprint: Option<String>,
) -> Outcome {
    let request_id = choose_request_id(&flow.request_id)?;
    // If the user has reviewed the differences, the leader must apply exactly those. Otherwise it
    // compares by itself, and merges the request with what changes in the meantime.
    let wants_preview = !flow.yes || flow.dry_run;
    let approved_fingerprint = if wants_preview || saved_plan_fingerprint.is_some() {
        let comparison = compare_for_change(ctx, &request, watch).await?;
        if saved_plan_fingerprint.is_some_and(|planned| planned != comparison.fingerprint) {
            return Err(outdated("Kong or its configurations").into());
        }
        let report = DiffOutput::new(comparison, files);
        show_warnings(flow.progress, &report.warnings);
        if flow.dry_run || !report.problems.is_empty() {
            return report.print(ctx);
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
        configs: Some(request.clone()),
        request_id,
        reason: flow.reason.clone(),
        dry_run: false,
        fingerprint: approved_fingerprint,
        no_traffic_check: watch.no_traffic_check,
        accept,
    };
    let accepted = ctx.client.unary(ConfigApi::apply, apply).await?;

    let comparison = match accepted.comparison {
        Some(comparison) => comparison,
        // The answer to a retry has none.
        None => compare_for_change(ctx, &request, watch).await?,
    };
    let report = DiffOutput::new(comparison, files);
    show_warnings(flow.progress, &report.warnings);
    // A command with files has shown its whole plan.
    if !wants_preview && files.is_none() && accepted.revision != follow::NO_NEW_REVISION {
        show_plan(flow.progress, &report.render_changes());
    }
    follow::wait_and_print(ctx, &request.group, accepted.revision, report, flow).await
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
    request: &ConfigsRequest,
    watch: WatchArgs,
) -> Result<ConfigComparison, Fault> {
    let mut comparison = compare(ctx, request).await?;
    if watch.no_traffic_check {
        comparison.traffic_warnings.clear();
    }
    Ok(comparison)
}

pub(crate) async fn compare(
    ctx: &CommandContext,
    request: &ConfigsRequest,
) -> Result<ConfigComparison, Fault> {
    ctx.client.unary(ConfigApi::compare, request.clone()).await
}
