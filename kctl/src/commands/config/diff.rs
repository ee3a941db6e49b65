//! `kctl diff`: shows what `kctl apply` would change, and can save that as a plan.

use kctl_core::state::batch::MAX_BATCH;
use kctl_shared::codes::Code;

use super::files::Files;
use super::plan;
use super::plan::releases::Timing;
use super::plugin_diff::Install;
use super::plugins::PluginChanges;
use super::report::{print_error_for_scripts, read_files_or_report};
use super::saved_plan;
use crate::cli::{DiffArgs, FlowArgs};
use crate::command_context::CommandContext;
use crate::commands::plugin::install::rehearse::Rehearsals;
use crate::fail::{CliError, Outcome};
use crate::output::warn;

pub(crate) async fn run(ctx: &CommandContext, args: DiffArgs) -> Outcome {
    print_error_for_scripts(ctx, show_differences(ctx, args).await)
}

async fn show_differences(ctx: &CommandContext, args: DiffArgs) -> Outcome {
    if args.files.files.is_empty() {
        return Err(CliError::usage(
            Code::TARGET_REQUIRED,
            "diff needs a file",
            "kctl diff -f kong.yaml",
        ));
    }

    // A diff never changes anything, so its errors need not say what it has changed.
    let mut files = Files {
        failure_note: "",
        ..read_files_or_report(ctx, &args.files)?
    };
    let mut changes =
        PluginChanges::find(ctx, &mut files, &args.plugins, &FlowArgs::default()).await?;
    let time_of_apply = Timing::Later;
    let mut plan = plan::make(ctx, &files, &mut changes, time_of_apply).await?;
    if ctx.printer.is_table() {
        warn(&plan.report.warnings);
    }
    if !plan.report.problems.is_empty() {
        return plan.report.print(ctx);
    }

    if args.rehearse {
        let rehearsals = rehearse(ctx, &changes, &plan.report.installs).await?;
        let has_failed = rehearsals.has_failed;
        plan.report.rehearsals = Some(rehearsals);
        // The new lines may quote the values of variables, which may be secrets.
        plan.report.mask_plan();
        if has_failed {
            plan.report.print(ctx)?;
            return Err(CliError::OperationFailed);
        }
    }
    if let Some(path) = &args.plan_out {
        saved_plan::save(path, &files, &changes, &plan)?;
    }

    plan.report.print(ctx)?;
    if args.exit_code && plan.report.has_differences() {
        // This gives exit code 2, and prints nothing more.
        Err(CliError::ProblemsFound { errors: false })
    } else {
        Ok(())
    }
}

/// Sends the same requests through the installed and the new releases, in temporary Kongs.
/// `installs` describes the plugins of `changes.installs`, in the same order.
async fn rehearse(
    ctx: &CommandContext,
    changes: &PluginChanges,
    installs: &[Install],
) -> Outcome<Rehearsals> {
    let mut rehearsals = Rehearsals::default();
    let mut plugins = Vec::new();
    for (plugin, install) in changes.installs.iter().zip(installs) {
        let needs_new_values_before_install = install.values_first;
        if needs_new_values_before_install {
            rehearsals.lines.push(format!(
                "▲ {} is not rehearsed: it rejects the values that Kong has now",
                install.plugin
            ));
        } else {
            plugins.push(plugin.clone());
        }
    }
    for batch in plugins.chunks(MAX_BATCH) {
        // Each batch needs a new request id, or the leader would take it for a retry.
        let mut options = changes.fresh_options();
        options.request.rehearse = true;
        rehearsals.add(ctx, batch.to_vec(), &options).await?;
    }
    Ok(rehearsals)
}
