//! The steps that every change of plugin configurations takes: compare, rehearse, confirm, apply,
//! follow.

use kctl_client::client::ConfigApi;
use kctl_client::options::FlowArgs;
use kctl_client::progress::{show_new_lines, show_plan};
use kctl_client::request::{choose_request_id, new_request_id};
use kctl_client::{CommandContext, CommandOutcome, confirmation};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{
    ApplyConfigsRequest, ConfigComparison, ConfigsAccepted, ConfigsRequest, RehearsalView,
};
use kctl_protocol::rehearsal::Severity;
use kctl_protocol::rehearsal_text::list_confirmed_effects;
use kctl_protocol::report::{Mark, ReportLine};

use crate::files::MergedDeckFiles;
use crate::follow;
use crate::problem::outdated;
use crate::rehearsal::{NEEDS_OPERATOR, announce_long_wait, report_not_rehearsed};
use crate::report::DiffOutput;

/// Shows the differences, asks for confirmation, applies exactly these differences, and waits until
/// the nodes serve them.
pub async fn confirm_and_apply(
    ctx: &CommandContext,
    apply: ApplyConfigsRequest,
    flow: &FlowArgs,
) -> CommandOutcome {
    let group = apply.configs.as_ref().map(|request| request.group.clone());
    let no_files = None;
    let report = confirm_and_start(ctx, apply, no_files, flow).await?;
    match report.revision {
        Some(revision) => {
            show_plan(flow.progress, report.list_briefly());
            follow::wait_and_print(ctx, &group.unwrap_or_default(), revision, report, flow).await
        }
        None => report.print(ctx),
    }
}

/// Like [`confirm_and_apply`], but returns once the leader has stored the new revision of the
/// configurations. The report has no revision after a dry run, with problems, or without
/// differences.
///
/// A fingerprint identifies the state of Kong that was compared. `apply` has one if it comes from
/// a plan. If Kong's differs by now, nothing is applied.
pub(crate) async fn confirm_and_start(
    ctx: &CommandContext,
    mut apply: ApplyConfigsRequest,
    files: Option<&MergedDeckFiles>,
    flow: &FlowArgs,
) -> CommandOutcome<DiffOutput> {
    let is_planned = !apply.fingerprint.is_empty();
    let request_id = choose_request_id(&flow.request_id)?;
    // If the user has reviewed the differences, the leader must apply exactly those. Otherwise it
    // compares by itself, and merges the request with what changes in the meantime.
    let wants_preview = !flow.yes || flow.dry_run;
    let approved_fingerprint = if wants_preview || is_planned {
        let will_ask = !flow.yes && confirmation::has_terminal();
        let comparison = if flow.dry_run || will_ask {
            preview(ctx, &apply).await?
        } else {
            compare_for_change(ctx, &apply).await?
        };
        if is_planned && apply.fingerprint != comparison.fingerprint {
            return Err(outdated("Kong or its configurations").into());
        }
        let mut report = DiffOutput::new(comparison, files);
        report.show_warnings(flow.progress);
        if flow.dry_run || !may_go_on(&report, flow) {
            return Ok(report);
        }
        if !report.changes.is_empty() {
            apply.accept.extend(confirm(&mut report, flow)?);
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
    let accepted = send(ctx, &apply).await?;

    let comparison = match accepted.comparison {
        Some(comparison) => comparison,
        // The leader answers a retried request without a comparison.
        None => compare_for_change(ctx, &apply).await?,
    };
    let report = DiffOutput::new(comparison, files);
    report.show_warnings(flow.progress);
    Ok(DiffOutput {
        revision: (accepted.revision != follow::NO_NEW_REVISION).then_some(accepted.revision),
        ..report
    })
}

/// Whether the report has no problem, or only effects that the user may accept when asked.
pub(crate) fn may_go_on(report: &DiffOutput, flow: &FlowArgs) -> bool {
    let is_acceptable = report.is_stopped_by_rehearsal()
        && report
            .rehearsal
            .as_ref()
            .and_then(list_confirmed_effects)
            .is_some();
    report.problems.is_empty() || (is_acceptable && !flow.yes)
}

/// Shows the differences and asks for confirmation. Returns the values of `--accept` for the
/// effects that the user has seen and confirmed.
pub(crate) fn confirm(report: &mut DiffOutput, flow: &FlowArgs) -> CommandOutcome<Vec<String>> {
    if flow.yes {
        return Ok(Vec::new());
    }
    ensure_can_ask()?;
    show_new_lines(report.to_question());
    let effects = confirm_effects(report.rehearsal.as_ref(), "yes")?;
    report.problems.clear();
    Ok(effects)
}

/// Asks the user to type `word`, which accepts the effects that the `rehearsal` has shown.
pub fn confirm_effects(
    rehearsal: Option<&RehearsalView>,
    word: &str,
) -> CommandOutcome<Vec<String>> {
    let effects = rehearsal
        .and_then(list_confirmed_effects)
        .unwrap_or_default();
    let effects = Vec::from_iter(effects.into_iter().map(str::to_owned));
    let mut differences = rehearsal.iter().flat_map(|own| &own.differences);
    if differences.any(|difference| difference.severity == Severity::Failure) {
        let text = format!(
            "the lines with ✖ harm clients; to continue accepts that, as --accept {} does",
            effects.join(",")
        );
        show_new_lines(vec![ReportLine::new(Mark::Warning, text)].into());
    }
    confirmation::require_typed_word(word)?;
    Ok(effects)
}

pub fn ensure_can_ask() -> CommandOutcome {
    confirmation::ensure_terminal("changing plugin configurations")
}

/// Compares and rehearses. The leader remembers the rehearsal for the real request.
pub(crate) async fn preview(
    ctx: &CommandContext,
    apply: &ApplyConfigsRequest,
) -> Result<ConfigComparison, Fault> {
    // `--no-traffic-check` turns the rehearsal off too.
    if apply.no_traffic_check {
        return compare_for_change(ctx, apply).await;
    }
    let dry_run = ApplyConfigsRequest {
        dry_run: true,
        // The leader recognizes a repeated command by its id, or by its intent, a hash of the
        // wanted state. With those of the real request, it could take this for a retry.
        request_id: new_request_id(),
        intent: String::new(),
        fingerprint: String::new(),
        ..apply.clone()
    };
    match send(ctx, &dry_run).await {
        // A user who may not write may still compare.
        Err(fault) if fault.code == Code::ROLE_TOO_LOW => {
            let mut comparison = compare_for_change(ctx, apply).await?;
            if lacks_rehearsal(&comparison) {
                comparison.rehearsal = Some(report_not_rehearsed(NEEDS_OPERATOR));
            }
            Ok(comparison)
        }
        accepted => Ok(accepted?.comparison.unwrap_or_default()),
    }
}

async fn send(ctx: &CommandContext, apply: &ApplyConfigsRequest) -> Result<ConfigsAccepted, Fault> {
    announce_long_wait(ctx.client.unary(ConfigApi::apply, apply.clone())).await
}

fn lacks_rehearsal(comparison: &ConfigComparison) -> bool {
    let has_valid_changes = !comparison.changes.is_empty() && comparison.problems.is_empty();
    has_valid_changes && comparison.rehearsal.is_none()
}

/// Drops the remarks on the traffic check and its access logs, for `--no-traffic-check`.
pub(crate) fn drop_traffic_warnings(comparison: &mut ConfigComparison) {
    comparison.traffic_warnings.clear();
    comparison.log_note.clear();
}

/// Like [`compare`], but without warnings about a check that is turned off.
async fn compare_for_change(
    ctx: &CommandContext,
    apply: &ApplyConfigsRequest,
) -> Result<ConfigComparison, Fault> {
    let mut comparison = compare(ctx, &apply.configs.clone().unwrap_or_default()).await?;
    if apply.no_traffic_check {
        drop_traffic_warnings(&mut comparison);
    }
    Ok(comparison)
}

pub async fn compare(
    ctx: &CommandContext,
    request: &ConfigsRequest,
) -> Result<ConfigComparison, Fault> {
    ctx.client.unary(ConfigApi::compare, request.clone()).await
}
