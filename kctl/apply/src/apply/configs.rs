//! Writes the configurations of decK files with one request.

use kctl_client::options::{FlowArgs, RolloutArgs, name_accepted};
use kctl_client::progress::show_plan;
use kctl_client::{CliError, CommandOutcome};
use kctl_kong_config::review::covers;
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{ApplyConfigsRequest, ConfigStepRequest};

use super::results::Results;
use crate::args::ApplyArgs;
use crate::change::{compare, confirm_and_start};
use crate::files::MergedDeckFiles;
use crate::problem::outdated;
use crate::report::DiffOutput;

/// `intent` is the hash by which a repeated command finds the change; it may be empty.
pub(super) fn build_request(
    files: &MergedDeckFiles,
    rollout: &RolloutArgs,
    intent: &str,
) -> ApplyConfigsRequest {
    ApplyConfigsRequest {
        configs: Some(files.request.clone()),
        variable_values: files.env_values.list_used_in(&files.request),
        no_traffic_check: rollout.watch.no_traffic_check,
        max_watch_ms: rollout.watch.limit.max_watch_ms,
        intent: intent.to_owned(),
        accept: name_accepted(&rollout.accept),
        ..ApplyConfigsRequest::default()
    }
}

/// Writes the configurations of a saved plan, which must make no change that `step` lacks.
pub(super) async fn write_planned(
    results: &mut Results<'_>,
    files: &MergedDeckFiles,
    step: &ConfigStepRequest,
    intent: &str,
    args: &ApplyArgs,
) -> CommandOutcome {
    let comparison = compare(results.ctx, &files.request).await?;
    if !covers(&step.planned, &step.unplanned, &comparison.changes) {
        return Err(outdated("the configurations in Kong").into());
    }
    // The fingerprint, a hash of Kong's state, makes the leader write exactly the compared changes.
    let request = ApplyConfigsRequest {
        fingerprint: comparison.fingerprint,
        accept: step.accept.clone(),
        ..build_request(files, &args.plugins.rollout, intent)
    };
    // The user has confirmed these changes already.
    let flow = FlowArgs {
        yes: true,
        ..args.flow.clone()
    };
    write_configs(results, files, request, &flow).await
}

pub(super) async fn write_configs(
    results: &mut Results<'_>,
    files: &MergedDeckFiles,
    request: ApplyConfigsRequest,
    flow: &FlowArgs,
) -> CommandOutcome {
    // There is nothing to write. Skip the request, which would fail in a group without an Admin
    // API.
    if files.has_only_plugins() {
        return results.show(DiffOutput::new(Default::default(), Some(files)));
    }
    let ctx = results.ctx;
    match confirm_and_start(ctx, request, Some(files), flow).await {
        // kctl may install plugins in this group, but not write configurations. That is an error
        // only if Kong's configurations differ from the files.
        Err(CliError::Fault(fault))
            if fault.code == Code::CONFIG_UNSUPPORTED && files.lists_plugins =>
        {
            let report = DiffOutput::new(compare(ctx, &files.request).await?, Some(files));
            if !report.changes.is_empty() {
                return Err(fault.into());
            }
            results.show(report)
        }
        Err(error) => Err(error),
        Ok(report) => {
            if report.revision.is_some() {
                show_plan(flow.progress, report.list_briefly());
            }
            results.follow_configs(report, flow).await
        }
    }
}
