//! `kctl config …`: plugin configurations in Kong.

mod edit;
mod environment;
mod files;
mod follow;
mod inline_json;
mod plan;
mod plugins;
mod report;
mod show;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{ApplyConfigsRequest, ConfigComparison, ConfigsRequest};
use kctl_source::Request;

use super::plugin::change::choose_request_id;
use super::plugin::install;
use crate::cli::{
    ApplyArgs, ConfigCommand, DiffArgs, FilesArgs, FlowArgs, Format, InstallArgs, WatchArgs,
};
use crate::client::ConfigApi;
use crate::command_context::CommandContext;
use crate::confirmation;
use crate::fail::{CliError, Outcome};
use files::Files;
use inline_json::inline_json;
use plugins::Install;
use report::DiffOutput;

pub async fn run(ctx: &CommandContext, command: ConfigCommand) -> Outcome {
    match command {
        ConfigCommand::List(args) => show::list(ctx, args).await,
        ConfigCommand::Get(args) => show::get(ctx, args).await,
        ConfigCommand::Export(args) => show::export(ctx, args).await,
        ConfigCommand::Set(args) => edit::set(ctx, args).await,
        ConfigCommand::Delete(args) => edit::delete(ctx, args).await,
        ConfigCommand::Adopt(args) => edit::adopt(ctx, args).await,
        ConfigCommand::Diff(args) => diff(ctx, args).await,
        ConfigCommand::Apply(args) => apply(ctx, args).await,
        ConfigCommand::History(args) => follow::history(ctx, &args.group).await,
        ConfigCommand::Undo(args) => follow::undo(ctx, args).await,
    }
}

pub async fn diff(ctx: &CommandContext, args: DiffArgs) -> Outcome {
    with_error(ctx, show_differences(ctx, args).await)
}

pub async fn apply(ctx: &CommandContext, args: ApplyArgs) -> Outcome {
    with_error(ctx, apply_files(ctx, args).await)
}

/// Prints an error to standard output too, as a problem like those in files, because scripts read it there.
fn with_error(ctx: &CommandContext, outcome: Outcome) -> Outcome {
    let is_data = !matches!(
        ctx.printer.format,
        Format::Table | Format::Wide | Format::Name
    );
    if let Err(CliError::Fault(fault) | CliError::Usage(fault)) = &outcome
        && is_data
    {
        let report = DiffOutput::of_problems(vec![fault.clone().into()]);
        ctx.printer
            .one(&inline_json(&report), "config", String::new)?;
    }
    outcome
}

async fn show_differences(ctx: &CommandContext, args: DiffArgs) -> Outcome {
    if args.files.files.is_empty() {
        return Err(CliError::usage(
            Code::TARGET_REQUIRED,
            "diff needs a file",
            "kctl diff -f kong.yaml",
        ));
    }
    let files = Files {
        outcome: "",
        ..Files::read(ctx, &args.files)?
    };
    let (installs, _) = plugins::missing(ctx, &files, &args.servers).await?;
    let (files, after_installs) = without_installs(ctx, &files, &installs).await?;
    let comparison = compare(ctx, &files.request).await?;
    if let Some(path) = &args.plan_out {
        if let Some(install) = installs.first() {
            let message = format!(
                "a plan cannot install plugins, and {} is missing",
                install.plugin
            );
            return Err(CliError::usage(
                Code::CONFIG_PLAN_INVALID,
                message,
                "install it first: kctl plugin install PATH",
            ));
        }
        plan::save(path, &files, &comparison)?;
    }
    let report = DiffOutput {
        installs,
        after_installs,
        ..DiffOutput::new(comparison, Some(&files))
    };
    let differs = !report.changes.is_empty() || !report.installs.is_empty();
    report.print(ctx)?;
    if args.exit_code && differs {
        Err(CliError::ProblemsFound { errors: false })
    } else {
        Ok(())
    }
}

async fn apply_files(ctx: &CommandContext, args: ApplyArgs) -> Outcome {
    if let Some(path) = &args.plan {
        let plan = plan::load(path)?;
        let files = Files {
            env_values: plan.env_values,
            show_env_values: args.files.show_env_values,
            outcome: report::UNCHANGED,
            ..Files::default()
        };
        return change(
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
    let (installs, resolved) = plugins::missing(ctx, &files, &args.servers).await?;
    if !installs.is_empty() {
        let (now, after_installs) = without_installs(ctx, &files, &installs).await?;
        let comparison = compare(ctx, &now.request).await?;
        let report = DiffOutput {
            installs,
            after_installs,
            ..DiffOutput::new(comparison, Some(&now))
        };
        if args.flow.dry_run || !report.problems.is_empty() {
            return report.print(ctx);
        }
        agree(&report, &args.flow)?;
        plugins::install(ctx, &files, &report.installs, resolved, &args).await?;
        files.outcome = report::ONLY_INSTALLED;
    }
    change(
        ctx,
        files.request.clone(),
        Some(&files),
        &args.flow,
        args.watch,
        None,
    )
    .await
}

/// Checks the configurations that have to wait for `installs`. Returns the files without them, and their number.
async fn without_installs(
    ctx: &CommandContext,
    files: &Files,
    installs: &[Install],
) -> Outcome<(Files, usize)> {
    let waits = |plugin: &str| installs.iter().any(|install| install.plugin == plugin);
    let later = files.only(waits);
    check_ahead(ctx, &later).await?;
    Ok((
        files.only(|plugin| !waits(plugin)),
        later.request.configs.len(),
    ))
}

/// Checks configurations of plugins that are not installed yet, as far as that is possible without their schemas.
async fn check_ahead(ctx: &CommandContext, files: &Files) -> Outcome {
    const POSSIBLE: [Code; 5] = [
        Code::CONFIG_REFERENCE_UNKNOWN,
        Code::CONFIG_REFERENCE_AMBIGUOUS,
        Code::CONFIG_ID_INVALID,
        Code::CONFIG_INSTANCE_NAME_INVALID,
        Code::CONFIG_TAG_INVALID,
    ];
    if files.request.configs.is_empty() {
        return Ok(());
    }
    let request = ConfigsRequest {
        prune: false,
        ..files.request.clone()
    };
    let mut report = DiffOutput::new(compare(ctx, &request).await?, Some(files));
    report
        .problems
        .retain(|problem| POSSIBLE.contains(&problem.code));
    if report.problems.is_empty() {
        Ok(())
    } else {
        report.print(ctx)
    }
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
        &FilesArgs::only(&args.config, args.target.group.as_deref()),
    )?;
    check_ahead(ctx, &files).await?;

    let flow = FlowArgs {
        timeout: None,
        request_id: None,
        yes: true,
        ..args.flow.clone()
    };
    let watch = args.rollout.watch;
    install::run(ctx, args, sources).await?;
    if files.request.configs.is_empty() || flow.dry_run || flow.detach {
        return Ok(());
    }

    let files = Files {
        outcome: report::ONLY_INSTALLED,
        ..files
    };
    change(ctx, files.request.clone(), Some(&files), &flow, watch, None).await
}

/// Shows the differences and asks for confirmation.
fn agree(report: &DiffOutput, flow: &FlowArgs) -> Outcome {
    if flow.yes {
        return Ok(());
    }
    confirmation::ensure_terminal("changing plugin configurations")?;
    eprint!("{}", report.text());
    confirmation::require_typed_word("yes", "yes")
}

async fn compare(
    ctx: &CommandContext,
    request: &ConfigsRequest,
) -> Result<ConfigComparison, Fault> {
    ctx.client.unary(ConfigApi::compare, request.clone()).await
}

/// Shows the differences, asks for confirmation, applies exactly these differences, and waits until the nodes serve them.
async fn change(
    ctx: &CommandContext,
    request: ConfigsRequest,
    files: Option<&Files>,
    flow: &FlowArgs,
    watch: WatchArgs,
    fingerprint: Option<String>,
) -> Outcome {
    let request_id = choose_request_id(&flow.request_id)?;
    let comparison = compare(ctx, &request).await?;
    let planned = fingerprint.is_some();
    if fingerprint.is_some_and(|planned| planned != comparison.fingerprint) {
        return Err(Fault::new(
            Code::CONFIG_PLAN_OUTDATED,
            "Kong or its configurations changed since the plan was made",
        )
        .hint("make a new plan: kctl diff -f FILE --plan-out PLAN")
        .into());
    }

    // Only who has seen the differences can insist on them. Others get a merge with what changed in the meantime.
    let seen = !flow.yes || planned;
    let fingerprint = if seen {
        comparison.fingerprint.clone()
    } else {
        String::new()
    };
    let report = DiffOutput::new(comparison, files);
    if flow.dry_run || !report.problems.is_empty() {
        return report.print(ctx);
    }

    if !report.changes.is_empty() {
        agree(&report, flow)?;
    }

    let group = request.group.clone();
    let apply = ApplyConfigsRequest {
        configs: Some(request),
        request_id,
        reason: flow.reason.clone(),
        dry_run: false,
        fingerprint,
        no_traffic_check: watch.no_traffic_check,
    };
    let accepted = ctx.client.unary(ConfigApi::apply, apply).await?;

    follow::until_applied(ctx, &group, accepted.revision, report, flow).await
}
