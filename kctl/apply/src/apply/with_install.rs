//! `kctl plugin install --config`: applies decK files once every node has the plugins.
//!
//! The leader runs both steps as one change.
//! Scripts get the output of the install, and then that of the configurations.

use kctl_client::output::detail;
use kctl_client::progress::interrupt::until_ctrl_c;
use kctl_client::progress::show_plan;
use kctl_client::progress::steps::wait_for_step;
use kctl_client::request::group_name;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_install::args::InstallArgs;
use kctl_install::check::CheckedPlugin;
use kctl_install::install::{self, CheckedInstall};
use kctl_install::options::InstallOptions;
use kctl_protocol::proto::v1::ChangeStepRequest;
use kctl_source::FetchRequest;

use super::results::{Layout, Results};
use super::{by_leader, intent, save_lock, steps};
use crate::args::FilesArgs;
use crate::files::MergedDeckFiles;
use crate::plan;
use crate::plan::rehearsal::ChangedReleases;
use crate::plan::releases::Timing;
use crate::report::{DiffOutput, read_files_or_report};

const INSTALL_STEP: usize = 0;

pub async fn install_and_apply(
    ctx: &CommandContext,
    args: InstallArgs,
    sources: FetchRequest,
) -> CommandOutcome {
    if args.config.is_empty() {
        return install::run(ctx, &args, sources).await;
    }
    let files = read_files_or_report(
        ctx,
        &FilesArgs::with_defaults(&args.config, args.target.group.as_deref()),
    )?;
    plan::check_without_schemas(ctx, &files, Timing::Now).await?;
    if files.request.configs.is_empty() {
        return install::run(ctx, &args, sources).await;
    }

    let checked = Box::pin(CheckedInstall::prepare(ctx, &args, sources)).await?;
    let changed = ChangedReleases::find(ctx, &checked.plugins, &checked.options).await?;
    let comparison = changed.rehearse(ctx, &files, &checked.options).await?;
    let report = DiffOutput::new(comparison, Some(&files));
    if report.is_stopped_by_rehearsal() {
        return report.print(ctx);
    }
    show_plan(args.flow.progress, report.list_findings(detail()));
    if args.flow.dry_run {
        return checked.roll_out(ctx).await;
    }

    let mut results = Results::new(ctx, Layout::choose(ctx, &args.flow));
    results.group = group_name(&files.request.group).to_owned();
    results.report = Some(report);
    let outcome = Box::pin(run_by_leader(&mut results, &args, checked, &files)).await;
    results.finish(outcome).await
}

/// Starts one change with two steps, the install and the configurations, and follows it. Then saves
/// the file of `--lock`.
async fn run_by_leader(
    results: &mut Results<'_>,
    args: &InstallArgs,
    checked: CheckedInstall,
    files: &MergedDeckFiles,
) -> CommandOutcome {
    let ctx = results.ctx;
    let CheckedInstall {
        plugins,
        options,
        lock,
    } = checked;
    if let Some(lock) = &lock {
        lock.ensure_writable()?;
    }
    install::check_go_plugins(ctx, &plugins, &options).await?;

    let installs = install::build_step(&plugins, &options);
    let digests: Vec<_> = installs
        .iter()
        .map(|install| install.digest.clone())
        .collect();
    // By this hash of the wanted state, a repeated command finds the change that is running.
    let intent = intent::hash_install(&files.request, &installs);
    let requests = vec![
        ChangeStepRequest {
            installs,
            ..ChangeStepRequest::default()
        },
        ChangeStepRequest {
            // Unreviewed: the user has seen no comparison of these configurations with Kong's.
            configs: Some(steps::build_unreviewed(files, &args.rollout)),
            ..ChangeStepRequest::default()
        },
    ];
    by_leader::start(results, requests, &plugins, &intent, &args.flow).await?;
    let outcome = until_ctrl_c(ctx, Box::pin(follow(results, &plugins, &options, files))).await;
    save_lock(results, lock.as_ref(), &digests, outcome).await
}

async fn follow(
    results: &mut Results<'_>,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
    files: &MergedDeckFiles,
) -> CommandOutcome {
    let ctx = results.ctx;
    let flow = &options.flow;
    // Even `--detach` waits for this step to start, because it prints the ids of the operations.
    let change = results.change.get_or_insert_default();
    if let Some(step) = wait_for_step(ctx, change, INSTALL_STEP, flow).await? {
        let outcome = if results.layout == Layout::OneReport {
            results.follow_operations(step.operations, flow).await
        } else {
            install::follow_step(ctx, step.operations, plugins, options).await
        };
        // If the install has failed, the change's outcome fails the command below.
        by_leader::ignore_failed_step(outcome)?;
        if options.flow.detach {
            // The id stays the only output, even if the change is complete by now.
            results.change = None;
            return Ok(());
        }
    }
    by_leader::follow_from(results, INSTALL_STEP + 1, files, flow).await
}
