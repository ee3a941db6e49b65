//! The step of `kctl apply` that writes the plugin configurations.
//!
//! If the user has reviewed a plan, kctl must write no other changes. So the write can carry a
//! *fingerprint*, which identifies the state of Kong that was compared with the files.
//!
//! A plugin is *deferred* if its schema was unknown before its install, so that the plan could not
//! show its configurations.

use kctl_shared::codes::Code;

use crate::cli::{ApplyArgs, FlowArgs};
use crate::command_context::CommandContext;
use crate::commands::config::change::{compare, confirm_and_apply};
use crate::commands::config::files::Files;
use crate::commands::config::plan::coverage::covers;
use crate::commands::config::plan::{Plan, list_deleted_ids};
use crate::commands::config::problem::outdated;
use crate::commands::config::report::DiffOutput;
use crate::fail::{CliError, Outcome};

/// With a `fingerprint`, the write fails if Kong has changed since that comparison.
pub(super) async fn write_configs(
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
    let request = files.request.clone();
    match confirm_and_apply(ctx, request, Some(files), flow, watch, fingerprint).await {
        // kctl may install plugins in this group, but not write configurations. That is an error
        // only if Kong's configurations differ from the files.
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

pub(super) fn print_no_changes(ctx: &CommandContext, files: &Files) -> Outcome {
    DiffOutput::new(Default::default(), Some(files)).print(ctx)
}

/// Whether the files list plugins to install, and neither write nor delete a configuration.
pub(super) fn has_only_plugins(files: &Files) -> bool {
    let request = &files.request;
    files.lists_plugins && request.configs.is_empty() && request.delete.is_empty() && !request.prune
}

/// Whether the changes that are due after the installs are those that the user has reviewed.
enum Review {
    /// With `--yes` and without a saved plan, the user has reviewed nothing.
    Skipped,
    /// The plan has shown them all, except those of deferred plugins. `fingerprint` is that of Kong
    /// after the installs.
    StillValid { fingerprint: String },
    /// A change is due that the plan has not shown.
    Outdated,
}

/// Writes the configurations after the installs of `plan`, and before the `removals` of plugins.
pub(super) async fn write_planned_configs(
    ctx: &CommandContext,
    mut files: Files,
    removals: &[String],
    plan: &Plan,
    args: &ApplyArgs,
) -> Outcome {
    spare_configs_of_removals(ctx, &mut files, removals).await?;

    let mut flow = FlowArgs {
        // The removals must wait for the configurations.
        detach: args.flow.detach && removals.is_empty(),
        ..args.flow.clone()
    };
    let fingerprint = match check_review(ctx, &files, plan, args).await? {
        Review::StillValid { fingerprint } => {
            // Only the configurations of deferred plugins need a second confirmation.
            if plan.deferred.is_empty() {
                flow.yes = true;
            }
            Some(fingerprint)
        }
        Review::Outdated if applies_saved_plan(args) => {
            // `outdated` appends "changed since the plan was made".
            let what_changed = "the plugins are installed, but their configurations in Kong";
            return Err(outdated(what_changed).into());
        }
        // Without `--yes`, the write shows the new differences and asks again.
        Review::Outdated | Review::Skipped => None,
    };
    write_configs(ctx, &files, &flow, args, fingerprint).await
}

fn applies_saved_plan(args: &ApplyArgs) -> bool {
    args.plan.is_some()
}

/// Keeps `--prune` from deleting the configurations of the plugins in `removals`, by replacing it
/// with a list of all other deletions. The removal of a plugin must delete its configurations
/// itself, so that `plugin undo` restores them too.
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

/// Compares the files with Kong again, because the installs can take hours.
async fn check_review(
    ctx: &CommandContext,
    files: &Files,
    plan: &Plan,
    args: &ApplyArgs,
) -> Outcome<Review> {
    if args.flow.yes && !applies_saved_plan(args) {
        return Ok(Review::Skipped);
    }
    let comparison = compare(ctx, &files.request).await?;
    let due_changes = comparison
        .changes
        .iter()
        .filter(|change| !plan.deferred.contains(&change.plugin));
    // A change counts as reviewed if the plan has shown it, or if it follows from a new release.
    let are_all_reviewed = covers(&plan.changes, &plan.report.installs, due_changes);
    if are_all_reviewed {
        Ok(Review::StillValid {
            fingerprint: comparison.fingerprint,
        })
    } else {
        Ok(Review::Outdated)
    }
}
