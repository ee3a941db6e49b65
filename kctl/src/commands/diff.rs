//! `kctl diff`: shows what `kctl apply` would change to match decK files: the plugins' releases and
//! their configurations. It can also rehearse that plan in a temporary Kong, and save it.

use kctl_apply::files::MergedDeckFiles;
use kctl_apply::plan::releases::Timing;
use kctl_apply::plan::{self, ApplyPlan};
use kctl_apply::plugins::PluginChanges;
use kctl_apply::report::{print_error_for_scripts, read_files_or_report};
use kctl_apply::saved_plan;
use kctl_client::options::FlowArgs;
use kctl_client::output::warn;
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_install::rehearse::RehearsalResults;
use kctl_protocol::codes::Code;
use kctl_state::state::batch::MAX_BATCH;

use crate::cli::DiffArgs;

pub(crate) async fn run(ctx: &CommandContext, args: DiffArgs) -> CommandOutcome {
    print_error_for_scripts(ctx, show_differences(ctx, args).await)
}

async fn show_differences(ctx: &CommandContext, args: DiffArgs) -> CommandOutcome {
    if args.files.files.is_empty() {
        return Err(CliError::usage(
            Code::TARGET_REQUIRED,
            "diff needs a file",
            "kctl diff -f kong.yaml",
        ));
    }

    // A diff never changes anything, so its errors need not say what it has changed.
    let mut files = MergedDeckFiles {
        failure_note: "",
        ..read_files_or_report(ctx, &args.files)?
    };
    let mut changes =
        PluginChanges::find(ctx, &mut files, &args.plugins, &FlowArgs::default()).await?;
    let dry_run = FlowArgs {
        dry_run: true,
        ..FlowArgs::default()
    };
    // If the group uses Konnect, this shows which schemas `apply` would upload there.
    let konnect = changes.plan_konnect(ctx, &changes.listed, &dry_run).await?;
    // `Later`: before the plan is applied, decK may still create the routes that it refers to.
    let mut plan = plan::make(ctx, &files, &changes, Timing::Later).await?;
    // A new schema may lack fields that have values. The plan shows that loss, so allow it.
    changes.options.drop_values = plan.list_plugins_that_drop_values();
    if ctx.printer.is_table() {
        warn(&plan.report.warnings);
    }
    if !plan.report.problems.is_empty() {
        // Printing a report with problems also returns the error.
        return plan.report.print(ctx);
    }

    if args.rehearse {
        rehearse(ctx, &changes, &mut plan).await?;
        if plan.report.has_failed_rehearsal() {
            plan.report.print(ctx)?;
            return Err(CliError::OperationFailed);
        }
    }
    if let Some(path) = &args.plan_out {
        saved_plan::save(path, &files, &changes, &plan)?;
    }

    plan.report.print(ctx)?;
    if args.exit_code && (plan.report.has_differences() || konnect.uploads_schema()) {
        // This gives exit code 2, and prints nothing more.
        Err(CliError::ProblemsFound { errors: false })
    } else {
        Ok(())
    }
}

/// Adds two kinds of rehearsals to the plan: one of the whole change, with the files' values, and
/// one of each upgrade alone, with the values that Kong has today.
async fn rehearse(
    ctx: &CommandContext,
    changes: &PluginChanges,
    plan: &mut ApplyPlan,
) -> CommandOutcome {
    let whole = plan.rehearse(ctx, changes).await;
    let mut upgrades = Vec::new();
    for (plugin, install) in changes.installs.iter().zip(&plan.report.installs) {
        // A release never runs with today's values if the new ones are written before its install,
        // or if it is a first install. The rehearsal of the whole change covers it.
        let is_first_install = install.from.is_empty();
        let starts_with_new_values =
            install.values_first || (is_first_install && whole.rehearsal.is_some());
        if !starts_with_new_values {
            upgrades.push(plugin.clone());
        }
    }

    // The upgrades do not repeat the differences that the whole change shows.
    let shown = whole.rehearsal.clone().unwrap_or_default().differences;
    let mut rehearsals = RehearsalResults::default();
    for batch in upgrades.chunks(MAX_BATCH) {
        // Each batch needs a new request id, or the leader would take it for a retry.
        let mut options = changes.fresh_options();
        options.request.rehearse = true;
        rehearsals
            .add(ctx, batch.to_vec(), &options, &shown)
            .await?;
    }

    plan.report.add_rehearsal(whole);
    // Scripts read the verdict of `--rehearse` from this field.
    rehearsals.has_failed |= plan.report.is_stopped_by_rehearsal();
    plan.report.rehearsals = Some(rehearsals);
    // The new lines may quote the values of variables, which may be secrets.
    plan.report.mask_plan();
    Ok(())
}
