//! Carries out a plan of `kctl apply`: installs releases, writes configurations, and removes
//! plugins. In that order, a plugin that replaces another works before the other goes.

use kctl_core::state::batch::MAX_BATCH;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::RemoveBatchRequest;

use super::configs::{has_only_plugins, print_no_changes, write_configs, write_planned_configs};
use crate::cli::{ApplyArgs, FlowArgs, ProgressStyle, TargetArgs};
use crate::command_context::CommandContext;
use crate::commands::config::change::confirm;
use crate::commands::config::files::Files;
use crate::commands::config::plan::Plan;
use crate::commands::config::plan::releases::build_removal;
use crate::commands::config::plugins::PluginChanges;
use crate::commands::config::problem::ONLY_INSTALLED;
use crate::commands::config::report::DiffOutput;
use crate::commands::plugin::change::choose_request_id;
use crate::commands::plugin::{install, remove};
use crate::fail::Outcome;
use crate::progress::show_warnings;

pub(super) async fn execute(
    ctx: &CommandContext,
    files: Files,
    mut changes: PluginChanges,
    plan: Plan,
    args: &ApplyArgs,
) -> Outcome {
    let report = &plan.report;
    show_warnings(args.flow.progress, &report.warnings);
    if args.flow.dry_run || !report.problems.is_empty() {
        // Printing a report with problems fails the command.
        return report.print(ctx);
    }
    ensure_can_finish(&changes, &plan, &args.flow)?;
    show_and_confirm(report, &args.flow)?;

    write_configs_before_installs(ctx, &changes, &plan, args).await?;
    install_releases(ctx, &mut changes).await?;
    write_configs_after_installs(ctx, files, &changes, &plan, args).await?;
    remove_plugins(ctx, &changes, args).await
}

/// Runs the checks of the later steps now, so that they cannot fail the command after its installs.
fn ensure_can_finish(changes: &PluginChanges, plan: &Plan, flow: &FlowArgs) -> Outcome {
    validate_request_id(flow)?;
    // `after_installs` counts the configurations that can be compared only after the installs.
    let has_uncompared_configs = plan.report.after_installs > 0;
    let writes_configs = !plan.report.changes.is_empty() || has_uncompared_configs;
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

/// Rejects a malformed `--request-id`. The id is not used until the configurations are written.
fn validate_request_id(flow: &FlowArgs) -> Outcome {
    choose_request_id(&flow.request_id).map(drop)
}

fn show_and_confirm(report: &DiffOutput, flow: &FlowArgs) -> Outcome {
    confirm(report, flow)?;
    // With --yes, `confirm` prints nothing. People should still see the plan.
    let is_progress_for_people =
        matches!(flow.progress, ProgressStyle::Auto | ProgressStyle::Plain);
    if flow.yes && is_progress_for_people {
        eprint!("{}", report.render_briefly());
    }
    Ok(())
}

/// A release that rejects Kong's present values needs the new ones before its install.
async fn write_configs_before_installs(
    ctx: &CommandContext,
    changes: &PluginChanges,
    plan: &Plan,
    args: &ApplyArgs,
) -> Outcome {
    let Some(files) = &plan.first_values else {
        return Ok(());
    };
    let expected_kong_state = None;
    write_configs(ctx, files, &changes.options.flow, args, expected_kong_state).await
}

/// Also saves the file of `--lock`, which records the chosen rocks.
async fn install_releases(ctx: &CommandContext, changes: &mut PluginChanges) -> Outcome {
    let mut unsaved_lock_file = changes.lock.take();
    for plugins in changes.installs.chunks(MAX_BATCH) {
        // Only the first rollout gets the file, and saves it.
        let lock_file = unsaved_lock_file.take();
        install::roll_out_checked(ctx, plugins, lock_file, &changes.fresh_options()).await?;
    }
    // Without an install, nothing has saved the file yet.
    if let Some(lock_file) = unsaved_lock_file {
        lock_file.save()?;
    }
    Ok(())
}

async fn write_configs_after_installs(
    ctx: &CommandContext,
    mut files: Files,
    changes: &PluginChanges,
    plan: &Plan,
    args: &ApplyArgs,
) -> Outcome {
    // These two fields only choose the words of the report. It covers one step of several, and
    // after an install, a failure must not say "nothing was changed".
    files.is_one_step = true;
    if !changes.installs.is_empty() {
        files.failure_note = ONLY_INSTALLED;
    }

    let has_configs = !has_only_plugins(&files);
    if has_configs {
        return write_planned_configs(ctx, files, &changes.removals, plan, args).await;
    }
    // Scripts always get a report on the configurations. People get an empty one only if no other
    // step prints a result.
    if changes.is_empty() || !ctx.printer.is_table() {
        print_no_changes(ctx, &files)?;
    }
    Ok(())
}

async fn remove_plugins(
    ctx: &CommandContext,
    changes: &PluginChanges,
    args: &ApplyArgs,
) -> Outcome {
    let group = &changes.options.request.group;
    let target_in_messages = TargetArgs {
        all_nodes: true,
        local: false,
        nodes: Vec::new(),
        group: (group != "default").then(|| group.clone()),
    };
    for names in changes.removals.chunks(MAX_BATCH) {
        let request = RemoveBatchRequest {
            // Each batch needs a new id, or the leader would take it for a retry.
            request_id: uuid::Uuid::now_v7().to_string(),
            removals: names
                .iter()
                .map(|name| build_removal(changes, name))
                .collect(),
            dry_run: false,
        };
        remove::remove_batch(ctx, request, &target_in_messages, &args.flow).await?;
    }
    Ok(())
}
