//! `kctl apply`: makes Kong's plugin configurations match decK files or a saved plan.
//!
//! If the files ask for plugins that the group lacks, it installs those first. Their configurations
//! cannot be compared before that, because no node has their schemas.
//!
//! If the configurations have problems, printing the report fails the command. Its last line,
//! `Files::outcome`, tells the user what was changed up to then.

use kctl_shared::codes::Code;
use kctl_shared::proto::v1::ConfigsRequest;
use kctl_source::Request;

use super::change::{compare, compare_for_change, confirm, confirm_and_apply};
use super::files::Files;
use super::plan;
use super::plugins::{self, Install};
use super::report::{self, DiffOutput, print_error_for_scripts};
use crate::cli::{ApplyArgs, FilesArgs, FlowArgs, InstallArgs};
use crate::command_context::CommandContext;
use crate::commands::plugin::install;
use crate::fail::Outcome;
use crate::progress::show_warnings;

pub async fn run(ctx: &CommandContext, args: ApplyArgs) -> Outcome {
    print_error_for_scripts(ctx, apply_files(ctx, args).await)
}

async fn apply_files(ctx: &CommandContext, args: ApplyArgs) -> Outcome {
    if let Some(path) = &args.plan {
        let plan = plan::load(path)?;
        // A plan needs no files. This only says which values the report must mask.
        let files = Files {
            env_values: plan.env_values,
            show_env_values: args.files.show_env_values,
            outcome: report::UNCHANGED,
            ..Files::default()
        };
        return confirm_and_apply(
            ctx,
            plan.request,
            Some(&files),
            &args.flow,
            args.watch,
            Some(plan.fingerprint),
        )
        .await;
    }

    let mut files = Files::read(ctx, &args.files)?;
    let (installs, resolved) = plugins::resolve_missing(ctx, &files, &args.servers).await?;
    if !installs.is_empty() {
        // Show the installs together with the changes that can be compared already, and ask.
        let (comparable_files, deferred_count) =
            defer_configs_of_installs(ctx, &files, &installs).await?;
        let comparison = compare_for_change(ctx, &comparable_files.request, args.watch).await?;
        let report = DiffOutput {
            installs,
            after_installs: deferred_count,
            ..DiffOutput::new(comparison, Some(&comparable_files))
        };
        show_warnings(args.flow.progress, &report.warnings);
        if args.flow.dry_run || !report.problems.is_empty() {
            return report.print(ctx);
        }
        confirm(&report, &args.flow)?;
        plugins::install(ctx, &files, &report.installs, resolved, &args).await?;
        files.outcome = report::ONLY_INSTALLED;
    }

    confirm_and_apply(
        ctx,
        files.request.clone(),
        Some(&files),
        &args.flow,
        args.watch,
        None,
    )
    .await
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
    let files = Files::read(
        ctx,
        &FilesArgs::with_defaults(&args.config, args.target.group.as_deref()),
    )?;
    check_before_install(ctx, &files).await?;

    // The request id and the timeout belong to the install, and no second question follows it.
    let flow = FlowArgs {
        timeout: None,
        request_id: None,
        yes: true,
        ..args.flow.clone()
    };
    let watch = args.rollout.watch;
    install::run(ctx, args, sources).await?;
    // After a dry run or with --detach, the nodes do not have the plugin yet.
    if files.request.configs.is_empty() || flow.dry_run || flow.detach {
        return Ok(());
    }

    let files = Files {
        outcome: report::ONLY_INSTALLED,
        ..files
    };
    confirm_and_apply(ctx, files.request.clone(), Some(&files), &flow, watch, None).await
}

/// Checks the configurations that have to wait for `installs`. Returns the files without these
/// configurations, and how many they are.
pub async fn defer_configs_of_installs(
    ctx: &CommandContext,
    files: &Files,
    installs: &[Install],
) -> Outcome<(Files, usize)> {
    let needs_install = |plugin: &str| installs.iter().any(|install| install.plugin == plugin);
    let deferred_files = files.filter_by_plugin(needs_install);
    check_before_install(ctx, &deferred_files).await?;
    Ok((
        files.filter_by_plugin(|plugin| !needs_install(plugin)),
        deferred_files.request.configs.len(),
    ))
}

/// Checks configurations of plugins that are not installed yet, as far as that is possible without
/// their schemas.
async fn check_before_install(ctx: &CommandContext, files: &Files) -> Outcome {
    const CHECKABLE_WITHOUT_SCHEMA: [Code; 5] = [
        Code::CONFIG_REFERENCE_UNKNOWN,
        Code::CONFIG_REFERENCE_AMBIGUOUS,
        Code::CONFIG_ID_INVALID,
        Code::CONFIG_INSTANCE_NAME_INVALID,
        Code::CONFIG_TAG_INVALID,
    ];
    if files.request.configs.is_empty() {
        return Ok(());
    }
    // These files may be only a part of the request, so what they lack is not to be deleted.
    let request = ConfigsRequest {
        prune: false,
        ..files.request.clone()
    };
    let mut report = DiffOutput::new(compare(ctx, &request).await?, Some(files));
    report
        .problems
        .retain(|problem| CHECKABLE_WITHOUT_SCHEMA.contains(&problem.code));
    if report.problems.is_empty() {
        Ok(())
    } else {
        report.print(ctx)
    }
}
