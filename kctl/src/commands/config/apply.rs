//! `kctl apply`: makes a group's plugins and their configurations match decK files or a saved plan.
//!
//! It makes the whole [`plan`] first. Then it installs releases, writes configurations, and removes
//! plugins. In that order, a plugin that replaces another works before the other goes.
//!
//! If the configurations have problems, printing the report fails the command. Its last line,
//! `Files::outcome`, tells the user what was changed up to then.
//!
//! Only reviewed changes may be applied. A *fingerprint* identifies the state of Kong that was
//! compared. Installs change that state, so a plan with plugins is a *forecast*: it holds as long as
//! it *covers* all changes that are due. It cannot foresee the configurations of a *deferred* plugin,
//! whose schema is known only after the install.

use std::path::Path;

use kctl_core::state::batch::MAX_BATCH;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{RemoveBatchRequest, RolloutPolicy};
use kctl_source::Request;

use super::change::{compare, confirm, confirm_and_apply};
use super::files::Files;
use super::plan::coverage::covers;
use super::plan::releases::{Timing, build_removal};
use super::plan::{self, Plan, list_deleted_ids};
use super::plugins::PluginChanges;
use super::problem::{ONLY_INSTALLED, UNCHANGED, outdated};
use super::report::{DiffOutput, print_error_for_scripts, read_files_or_report};
use super::saved_plan;
use crate::cli::{ApplyArgs, FilesArgs, FlowArgs, InstallArgs, ProgressStyle, TargetArgs};
use crate::command_context::CommandContext;
use crate::commands::plugin::change::choose_request_id;
use crate::commands::plugin::{install, remove};
use crate::fail::{CliError, Outcome};
use crate::progress::show_warnings;

pub async fn run(ctx: &CommandContext, args: ApplyArgs) -> Outcome {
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
        return apply_only_configs(ctx, &files, &changes, args, None).await;
    }
    let plan = plan::make(ctx, &files, &mut changes, Timing::Now).await?;
    execute(ctx, files, changes, plan, args).await
}

async fn apply_saved_plan(ctx: &CommandContext, path: &Path, args: &ApplyArgs) -> Outcome {
    let saved = saved_plan::load(path)?;
    let files = Files {
        request: saved.request.clone(),
        env_values: saved.env_values.clone(),
        show_env_values: args.files.show_env_values,
        outcome: UNCHANGED,
        lists_plugins: saved.is_forecast(),
        ..Files::default()
    };
    let mut changes = PluginChanges::none(ctx, &files, &args.plugins, &args.flow).await?;
    saved.restore(&mut changes)?;
    if !saved.is_forecast() {
        return apply_only_configs(ctx, &files, &changes, args, Some(saved.fingerprint)).await;
    }

    let plan = plan::make(ctx, &files, &mut changes, Timing::Now).await?;
    let due = plan
        .changes
        .iter()
        .filter(|change| !saved.deferred.contains(&change.plugin));
    let installed_since_review = &[];
    // A plan with problems goes on to `execute`, which prints them and fails.
    if plan.report.problems.is_empty() && !covers(&saved.changes, installed_since_review, due) {
        return Err(outdated("Kong or its configurations").into());
    }
    execute(ctx, files, changes, plan, args).await
}

async fn apply_only_configs(
    ctx: &CommandContext,
    files: &Files,
    changes: &PluginChanges,
    args: &ApplyArgs,
    fingerprint: Option<String>,
) -> Outcome {
    show_warnings(args.flow.progress, &changes.warnings);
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

/// With a `fingerprint`, the write fails if Kong has changed since that comparison.
async fn write_configs(
    ctx: &CommandContext,
    files: &Files,
    flow: &FlowArgs,
    args: &ApplyArgs,
    fingerprint: Option<String>,
) -> Outcome {
    // Without configurations, no node needs an Admin API.
    if has_only_plugins(files) {
        return print_no_changes(ctx, files);
    }
    let watch = args.plugins.rollout.watch;
    match confirm_and_apply(
        ctx,
        files.request.clone(),
        Some(files),
        flow,
        watch,
        fingerprint,
    )
    .await
    {
        // A group whose configurations kctl may not write is fine if it has those of the files.
        Err(CliError::Fault(fault))
            if fault.code == Code::CONFIG_UNSUPPORTED && files.lists_plugins =>
        {
            let report = DiffOutput::new(compare(ctx, &files.request).await?, Some(files));
            if !report.changes.is_empty() {
                return Err(fault.into());
            }
            report.print(ctx)
        }
        outcome => outcome,
    }
}

fn print_no_changes(ctx: &CommandContext, files: &Files) -> Outcome {
    DiffOutput::new(Default::default(), Some(files)).print(ctx)
}

fn has_only_plugins(files: &Files) -> bool {
    let request = &files.request;
    files.lists_plugins && request.configs.is_empty() && request.delete.is_empty() && !request.prune
}

async fn execute(
    ctx: &CommandContext,
    mut files: Files,
    mut changes: PluginChanges,
    plan: Plan,
    args: &ApplyArgs,
) -> Outcome {
    let report = &plan.report;
    show_warnings(args.flow.progress, &report.warnings);
    if args.flow.dry_run || !report.problems.is_empty() {
        return report.print(ctx);
    }
    ensure_can_finish(&changes, &plan, &args.flow)?;
    confirm(report, &args.flow)?;
    // With --yes, no confirmation has shown the plan.
    let is_progress_for_people = matches!(
        args.flow.progress,
        ProgressStyle::Auto | ProgressStyle::Plain
    );
    if args.flow.yes && is_progress_for_people {
        eprint!("{}", report.render_briefly());
    }

    // A release that rejects Kong's present values needs the new ones before its install.
    if let Some(first_values) = &plan.first_values {
        write_configs(ctx, first_values, &changes.options.flow, args, None).await?;
    }
    // From here on, reports word the configurations as one step of a larger command.
    files.is_one_step = true;
    // The lock file records the chosen rocks. The first batch of installs saves it.
    let mut lock = changes.lock.take();
    for plugins in changes.installs.chunks(MAX_BATCH) {
        install::roll_out_checked(ctx, plugins, lock.take(), &changes.fresh_options()).await?;
        files.outcome = ONLY_INSTALLED;
    }
    // Without an install, nothing has saved the lock yet.
    if let Some(lock) = lock {
        lock.save()?;
    }

    if !has_only_plugins(&files) {
        write_planned_configs(ctx, files, &changes.removals, &plan, args).await?;
    } else if changes.is_empty() || !ctx.printer.is_table() {
        // Scripts always get a report on the configurations. People get an empty one only if no
        // other step prints a result.
        print_no_changes(ctx, &files)?;
    }
    remove_plugins(ctx, &changes, args).await
}

async fn write_planned_configs(
    ctx: &CommandContext,
    mut files: Files,
    removals: &[String],
    plan: &Plan,
    args: &ApplyArgs,
) -> Outcome {
    spare_configs_of_removals(ctx, &mut files, removals).await?;
    let is_reviewed = !args.flow.yes || args.plan.is_some();
    let fingerprint = if is_reviewed {
        compare_with_plan(ctx, &files, plan).await?
    } else {
        None
    };
    let is_as_reviewed = fingerprint.is_some();
    if args.plan.is_some() && !is_as_reviewed {
        return Err(outdated("the plugins are installed, but their configurations in Kong").into());
    }
    let flow = FlowArgs {
        // Ask again only about changes that the plan did not show.
        yes: args.flow.yes || (is_as_reviewed && plan.deferred.is_empty()),
        // The removals must wait for the configurations.
        detach: args.flow.detach && removals.is_empty(),
        ..args.flow.clone()
    };

    write_configs(ctx, &files, &flow, args, fingerprint).await
}

/// Finds what would otherwise stop the command only after its installs.
fn ensure_can_finish(changes: &PluginChanges, plan: &Plan, flow: &FlowArgs) -> Outcome {
    let _valid_id = choose_request_id(&flow.request_id)?;
    let writes_configs = !plan.report.changes.is_empty() || plan.report.after_installs > 0;
    if plan.is_read_only && writes_configs {
        let group = &changes.options.request.group;
        let message = format!(
            "the nodes of group {group} have no database, and kctl may not write their configuration"
        );
        let hint = format!(
            "leave the configurations out, or let kctl edit their files: kctl group set {group} --own-config"
        );
        return Err(Fault::new(Code::CONFIG_UNSUPPORTED, message)
            .hint(hint)
            .into());
    }
    changes
        .lock
        .as_ref()
        .map_or(Ok(()), |lock| lock.ensure_writable())
}

/// Leaves the configurations of removed plugins to their removals, so that `plugin undo` restores
/// them too. For that, it turns a prune into a list of deletions.
async fn spare_configs_of_removals(
    ctx: &CommandContext,
    files: &mut Files,
    removals: &[String],
) -> Outcome {
    if removals.is_empty() || !files.request.prune {
        return Ok(());
    }
    let comparison = compare(ctx, &files.request).await?;
    files.request.prune = false;
    files.request.delete =
        list_deleted_ids(&comparison.changes, |plugin| !removals.contains(plugin));
    Ok(())
}

/// Compares again, because a rollout can take hours. Returns the fingerprint if the plan covers all
/// changes that it has not deferred.
async fn compare_with_plan(
    ctx: &CommandContext,
    files: &Files,
    plan: &Plan,
) -> Outcome<Option<String>> {
    let now = compare(ctx, &files.request).await?;
    let due = now
        .changes
        .iter()
        .filter(|change| !plan.deferred.contains(&change.plugin));
    Ok(covers(&plan.changes, &plan.report.installs, due).then_some(now.fingerprint))
}

async fn remove_plugins(
    ctx: &CommandContext,
    changes: &PluginChanges,
    args: &ApplyArgs,
) -> Outcome {
    let group = &changes.options.request.group;
    let target = TargetArgs {
        all_nodes: true,
        local: false,
        nodes: Vec::new(),
        group: (group != "default").then(|| group.clone()),
    };
    for names in changes.removals.chunks(MAX_BATCH) {
        let request = RemoveBatchRequest {
            request_id: choose_request_id(&None)?,
            removals: names
                .iter()
                .map(|name| build_removal(changes, name))
                .collect(),
            dry_run: false,
        };
        remove::remove_batch(ctx, request, &target, &args.flow).await?;
    }
    Ok(())
}

/// `kctl plugin install --config`: applies the files once every node has the plugin.
pub async fn install_and_apply(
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
    if flow.detach && !files.request.configs.is_empty() {
        eprintln!("▲ --detach skips the configurations; after the install: kctl apply -f FILE");
    }
    // After a dry run or with --detach, the nodes do not have the plugin yet.
    if files.request.configs.is_empty() || flow.dry_run || flow.detach {
        return Ok(());
    }

    let files = Files {
        outcome: ONLY_INSTALLED,
        ..files
    };
    confirm_and_apply(ctx, files.request.clone(), Some(&files), &flow, watch, None).await
}
