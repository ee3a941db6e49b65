//! Hands all steps of a command to the leader as one change, and follows that change.

use kctl_client::client::ChangeApi;
use kctl_client::options::FlowArgs;
use kctl_client::progress::outcome::{ensure_change_succeeded, find_rejection};
use kctl_client::progress::show_warnings;
use kctl_client::progress::steps::{StartedStep, wait_for_end, wait_for_step};
use kctl_client::request::choose_request_id;
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_install::check::CheckedPlugin;
use kctl_install::install;
use kctl_kong_config::compare::Action;
use kctl_protocol::change::{ChangeStepKind, ChangeStepState};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{
    ApplyConfigsRequest, ChangeStepRequest, ChangeView, ConfigComparison, ConfigProblem,
    StartChangeRequest,
};

use super::results::{Layout, Results};
use crate::change::{compare, preview};
use crate::files::MergedDeckFiles;
use crate::report::DiffOutput;

/// Uploads the releases and starts the change, which is then in `results`. `intent` is the hash by
/// which a repeated command finds it.
pub(super) async fn start(
    results: &mut Results<'_>,
    steps: Vec<ChangeStepRequest>,
    releases: &[CheckedPlugin],
    intent: &str,
    flow: &FlowArgs,
) -> CommandOutcome {
    let ctx = results.ctx;
    let request = StartChangeRequest {
        request_id: choose_request_id(&flow.request_id)?,
        group: results.group.clone(),
        reason: flow.reason.clone(),
        steps,
        intent: intent.to_owned(),
        dry_run: false,
    };
    install::upload(ctx, releases).await?;
    let details = match ctx.client.unary(ChangeApi::start, request.clone()).await {
        // The cluster has pruned an artifact since its upload.
        Err(fault) if fault.code == Code::ARTIFACT_NOT_FOUND => {
            install::upload(ctx, releases).await?;
            ctx.client.unary(ChangeApi::start, request).await?
        }
        details => details?,
    };
    let plans = details.steps.iter().flat_map(|step| &step.operations);
    show_warnings(flow.progress, plans.flat_map(|plan| &plan.warnings));
    results.change = details.change;
    Ok(())
}

/// Follows the change of `results`. With `--detach`, prints only its id.
pub(super) async fn follow(
    results: &mut Results<'_>,
    files: &MergedDeckFiles,
    flow: &FlowArgs,
) -> CommandOutcome {
    if !flow.detach {
        return follow_from(results, 0, files, flow).await;
    }
    match &results.change {
        Some(change) if results.layout != Layout::OneDocument => {
            let id = change.id;
            results
                .ctx
                .printer
                .print_value(change, &format!("change/{id}"), || format!("change {id}\n"))
        }
        // Output for scripts is one document, which `Results::finish` prints with the id.
        _ => Ok(()),
    }
}

pub(super) async fn follow_from(
    results: &mut Results<'_>,
    first_step: usize,
    files: &MergedDeckFiles,
    flow: &FlowArgs,
) -> CommandOutcome {
    let ctx = results.ctx;
    let mut change = results.change.clone().unwrap_or_default();
    for index in first_step..change.steps.len() {
        let Some(step) = wait_for_step(ctx, &mut change, index, flow).await? else {
            break;
        };
        results.change = Some(change.clone());
        let outcome = if change.steps[index].kind == ChangeStepKind::Configure {
            results
                .follow_configs(report_configs(step, files), flow)
                .await
        } else {
            results.follow_operations(step.operations, flow).await
        };
        ignore_failed_step(outcome)?;
    }
    wait_for_end(ctx, &mut change, flow).await?;
    results.change = Some(change.clone());
    match find_rejection(&change) {
        Some(fault) => explain_rejection(results, &change, fault, files).await,
        None => ensure_change_succeeded(&change),
    }
}

/// A failed step has printed its details. The command goes on, and the change's outcome fails it.
pub(super) fn ignore_failed_step(outcome: CommandOutcome) -> CommandOutcome {
    match outcome {
        Err(CliError::OperationFailed) => Ok(()),
        outcome => outcome,
    }
}

/// Builds the output for a step that writes configurations: its changes, and how many entries of
/// `files` it leaves unchanged.
fn report_configs(step: StartedStep, files: &MergedDeckFiles) -> DiffOutput {
    let written = step
        .configs
        .iter()
        .filter(|change| change.action != Action::Delete)
        .count();
    let unchanged = files.request.configs.len().saturating_sub(written);
    let comparison = ConfigComparison {
        changes: step.configs,
        unchanged: u32::try_from(unchanged).unwrap_or(u32::MAX),
        ..ConfigComparison::default()
    };
    DiffOutput {
        revision: step.revision,
        has_other_steps: true,
        ..DiffOutput::new(comparison, Some(files))
    }
}

/// Explains why the leader did not start a step. The Raft log does not store Kong's objections,
/// because they may quote secrets. So this compares `files` with Kong again, to show the objections
/// with file and line. If that does not reproduce `fault`, it returns `fault` itself.
async fn explain_rejection(
    results: &mut Results<'_>,
    change: &ChangeView,
    fault: Fault,
    files: &MergedDeckFiles,
) -> CommandOutcome {
    // If the install was skipped, Kong lacks the new schema, and would object for the wrong reason.
    let lacks_release = has_install(change, ChangeStepState::Skipped);
    let comparison = if fault.code == Code::REHEARSAL_FAILED {
        explain_failed_rehearsal(results.ctx, change, &fault, files).await
    } else if lacks_release {
        ConfigComparison::default()
    } else {
        compare(results.ctx, &files.request)
            .await
            .unwrap_or_default()
    };
    let mut report = DiffOutput::new(comparison, Some(files));
    let mut problems = report.problems.iter();
    let shows_same_fault = problems.any(|problem| problem.code == fault.code);
    if !shows_same_fault {
        return Err(fault.into());
    }
    if has_install(change, ChangeStepState::Succeeded) {
        // The lines about the change say what has become of the install.
        report.failure_note = "";
    }
    results.show(report)
}

/// Rehearses the configurations again, to get the findings. `None` unless it fails again.
async fn repeat_rehearsal(
    ctx: &CommandContext,
    files: &MergedDeckFiles,
) -> Option<ConfigComparison> {
    let request = ApplyConfigsRequest {
        configs: Some(files.request.clone()),
        ..ApplyConfigsRequest::default()
    };
    let comparison = preview(ctx, &request).await.ok()?;
    let problem = comparison.problems.first()?;
    (problem.code == Code::REHEARSAL_FAILED).then_some(comparison)
}

/// The problem of a step whose rehearsal has failed, with its findings if kctl can get them again.
async fn explain_failed_rehearsal(
    ctx: &CommandContext,
    change: &ChangeView,
    fault: &Fault,
    files: &MergedDeckFiles,
) -> ConfigComparison {
    // Without the new release, a second rehearsal would test other code.
    let lacks_release = has_install(change, ChangeStepState::Skipped);
    if !lacks_release && let Some(comparison) = repeat_rehearsal(ctx, files).await {
        return comparison;
    }
    let problem = ConfigProblem {
        code: Code::REHEARSAL_FAILED.into(),
        message: fault.message.clone(),
        ..ConfigProblem::default()
    };
    ConfigComparison {
        problems: vec![problem],
        ..ConfigComparison::default()
    }
}

fn has_install(change: &ChangeView, state: ChangeStepState) -> bool {
    change
        .steps
        .iter()
        .any(|step| step.kind == ChangeStepKind::Install && step.state == state)
}
