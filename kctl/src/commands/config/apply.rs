//! `kctl apply`: makes a group's plugins and their configurations match decK files or a saved plan.
//!
//! If only configurations change, it writes them directly. Otherwise it makes the whole [`plan`]
//! first, and [`steps`] then installs releases, writes configurations, and removes plugins.

mod configs;
mod steps;

use std::path::Path;

use kctl_shared::proto::v1::RolloutPolicy;
use kctl_source::Request;

use super::change::confirm_and_apply;
use super::files::Files;
use super::plan::coverage::covers;
use super::plan::releases::Timing;
use super::plan::{self, Plan};
use super::plugins::PluginChanges;
use super::problem::{ONLY_INSTALLED, UNCHANGED, outdated};
use super::report::{print_error_for_scripts, read_files_or_report};
use super::saved_plan::{self, SavedPlan};
use crate::cli::{ApplyArgs, FilesArgs, FlowArgs, InstallArgs};
use crate::command_context::CommandContext;
use crate::commands::plugin::install;
use crate::fail::Outcome;
use crate::progress::show_warnings;
use configs::write_configs;
use steps::execute;

pub(crate) async fn run(ctx: &CommandContext, args: ApplyArgs) -> Outcome {
    let outcome = match &args.plan {
        Some(path) => apply_saved_plan(ctx, path, &args).await,
        None => apply_files(ctx, &args).await,
    };
    print_error_for_scripts(ctx, outcome)
}

async fn apply_files(ctx: &CommandContext, args: &ApplyArgs) -> Outcome {
    let mut files = read_files_or_report(ctx, &args.files)?;
    let mut changes = PluginChanges::find(ctx, &mut files, &args.plugins, &args.flow).await?;
    if changes.is_empty() {
        let fingerprint = None;
        return apply_only_configs(ctx, &files, &changes, args, fingerprint).await;
    }
    let plan = plan::make(ctx, &files, &mut changes, Timing::Now).await?;
    execute(ctx, files, changes, plan, args).await
}

/// Applies a plan from `kctl diff --plan-out`, unless that would make changes that it did not show.
///
/// Usually it is enough that Kong still has the plan's *fingerprint*, which identifies the state
/// that was compared. A *forecast* is a plan that expects Kong to change first, through an install
/// or through decK. Its fingerprint cannot match, so kctl plans again and compares the changes.
async fn apply_saved_plan(ctx: &CommandContext, path: &Path, args: &ApplyArgs) -> Outcome {
    let saved = saved_plan::load(path)?;
    let files = restore_files(&saved, args);
    // Start without changes, and add the installs and removals of the plan that are still open.
    let mut changes = PluginChanges::none(ctx, &files, &args.plugins, &args.flow).await?;
    saved.restore(&mut changes)?;
    if !saved.is_forecast() {
        return apply_only_configs(ctx, &files, &changes, args, Some(saved.fingerprint)).await;
    }

    let plan = plan::make(ctx, &files, &mut changes, Timing::Now).await?;
    // A plan with problems goes on to `execute`, which prints them and fails.
    if plan.report.problems.is_empty() && !has_shown_all_changes(&saved, &plan) {
        return Err(outdated("Kong or its configurations").into());
    }
    execute(ctx, files, changes, plan, args).await
}

/// Rebuilds from a saved plan what kctl had read from the decK files.
fn restore_files(saved: &SavedPlan, args: &ApplyArgs) -> Files {
    // A plan does not record whether its files had `_kctl.plugins`, but such files always give a
    // forecast. Other forecasts get the flag too. Here it only lets the command skip writing
    // configurations when there are none to change.
    let may_list_plugins = saved.is_forecast();
    Files {
        request: saved.request.clone(),
        env_values: saved.env_values.clone(),
        show_env_values: args.files.show_env_values,
        failure_note: UNCHANGED,
        lists_plugins: may_list_plugins,
        ..Files::default()
    }
}

/// Whether the saved plan has shown every change of the new one. This skips the plugins that it
/// has `deferred`: their configurations can be compared only after the install.
fn has_shown_all_changes(saved: &SavedPlan, new_plan: &Plan) -> bool {
    let due_changes = new_plan
        .changes
        .iter()
        .filter(|change| !saved.deferred.contains(&change.plugin));
    // `covers` can accept unreviewed changes to fields whose schema an install has changed. This
    // command has installed nothing yet, so it makes no such exception.
    let finished_installs = &[];
    covers(&saved.changes, finished_installs, due_changes)
}

/// With the `fingerprint` of a saved plan, this fails if Kong has changed since that plan.
async fn apply_only_configs(
    ctx: &CommandContext,
    files: &Files,
    changes: &PluginChanges,
    args: &ApplyArgs,
    fingerprint: Option<String>,
) -> Outcome {
    show_warnings(args.flow.progress, &changes.warnings);
    warn_of_unused_rollout_options(changes, args);

    // The file of `--lock` records the exact rocks, even if no release changes.
    let lock = if args.flow.dry_run {
        None
    } else {
        changes.lock.as_ref()
    };
    if let Some(lock) = lock {
        lock.ensure_writable()?;
    }
    write_configs(ctx, files, &args.flow, args, fingerprint).await?;
    if let Some(lock) = lock {
        lock.save()?;
    }
    Ok(())
}

fn warn_of_unused_rollout_options(changes: &PluginChanges, args: &ApplyArgs) {
    // `--no-traffic-check` is the only option that also applies to configurations.
    let watch = args.plugins.rollout.watch;
    let plain_policy = RolloutPolicy {
        no_traffic_check: watch.no_traffic_check,
        ..RolloutPolicy::default()
    };
    let has_rollout_options = changes.options.request.policy != Some(plain_policy);
    if has_rollout_options {
        let warning = "no release changes, so the options of the rollout have no effect";
        show_warnings(args.flow.progress, [&warning.to_owned()]);
    }
}

/// `kctl plugin install --config`: applies the files once every node has the plugin.
pub(crate) async fn install_and_apply(
    ctx: &CommandContext,
    args: InstallArgs,
    sources: Request,
) -> Outcome {
    if args.config.is_empty() {
        return install::run(ctx, args, sources).await;
    }
    let files = read_files_or_report(
        ctx,
        &FilesArgs::with_defaults(&args.config, args.target.group.as_deref()),
    )?;
    plan::check_without_schemas(ctx, &files, Timing::Now).await?;

    // The request id and the timeout belong to the install, and no second question follows it.
    let flow = FlowArgs {
        timeout: None,
        request_id: None,
        yes: true,
        ..args.flow.clone()
    };
    let watch = args.rollout.watch;
    install::run(ctx, args, sources).await?;
    if files.request.configs.is_empty() {
        return Ok(());
    }
    if flow.detach {
        eprintln!("▲ --detach skips the configurations; after the install: kctl apply -f FILE");
    }
    // After a dry run or with --detach, the nodes do not have the plugin yet.
    if flow.dry_run || flow.detach {
        return Ok(());
    }

    let files = Files {
        failure_note: ONLY_INSTALLED,
        ..files
    };
    let request = files.request.clone();
    let fingerprint = None;
    confirm_and_apply(ctx, request, Some(&files), &flow, watch, fingerprint).await
}
