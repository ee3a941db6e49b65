//! `kctl plugin remove | disable`: shows what the removal does, asks for confirmation, and follows
//! the operation.
//!
//! A removal has three steps: detach (delete the plugin's configurations), disable (reload Kong
//! without it) and purge (delete its files). `disable` stops after the second.

mod rehearsal;

use kctl_client::client::PluginApi;
use kctl_client::options::{ProgressStyle, value_name};
use kctl_client::output::{detail, print_to_stderr, render};
use kctl_client::progress::description::describe;
use kctl_client::progress::{show_new_lines, show_plan, show_remarks, show_warnings};
use kctl_client::request::{build_policy, choose_request_id, parse_target};
use kctl_client::{CommandContext, CommandOutcome, confirmation};
use kctl_install::operation::{finish, plan_to_json};
use kctl_install::removal::{follow_batch, follow_started, word_result};
use kctl_install::{batch, konnect, summary};
use kctl_protocol::operation::StepKind;
use kctl_protocol::preview;
use kctl_protocol::proto::v1::{
    BatchAccepted, OperationAccepted, RemoveBatchRequest, RemovePreview, RemoveRequest,
};
use kctl_protocol::report::{Mark, ReportDetail};
use kctl_protocol::suggestion::SuggestedCommand;

use crate::cli::{RemovalArgs, RemoveStep};
use rehearsal::RemovalEffect;

/// Removes the plugins up to and including `step`.
pub(crate) async fn run(
    ctx: &CommandContext,
    args: RemovalArgs,
    step: RemoveStep,
) -> CommandOutcome {
    let example = suggest_command(&args, step);
    let (target, group) = parse_target(&args.target, &example)?;

    // Fail before any request if the confirmation cannot be asked for.
    let needs_confirmation = !args.flow.yes && !args.flow.dry_run;
    if needs_confirmation {
        confirmation::ensure_terminal("removing or disabling a plugin")?;
    }

    // The leader cannot see a control plane without an agent, so the user vouches that it has no
    // configurations of the plugins. With Konnect, this command checks that itself.
    let configs_gone = args.configs_gone || kctl_konnect::settings::applies_to(&group);

    let id = choose_request_id(&args.flow.request_id)?;
    let policy = build_policy(&args.rollout);
    let request = |name: &String| RemoveRequest {
        request_id: id.clone(),
        plugin: name.clone(),
        group: group.clone(),
        target: Some(target.clone()),
        policy: Some(policy.clone()),
        reason: args.flow.reason.clone(),
        dry_run: args.flow.dry_run,
        step: value_name(Some(step)),
        configs_gone,
    };
    let mut requests: Vec<RemoveRequest> = args.names.iter().map(request).collect();

    // If the group uses Konnect, the plan deletes the schemas there before the nodes change.
    // `running` then has the operations of an interrupted run of this command, which only need to
    // be followed. Without Konnect, both are empty.
    let (konnect_plan, running) =
        konnect::plan_removals(ctx, &group, &requests, &args.flow).await?;
    if !running.is_empty() {
        let work = follow_started(ctx, running, &args.flow);
        return konnect_plan.run_around(Box::pin(work)).await;
    }

    if needs_confirmation {
        let effects = confirm(ctx, &args, &requests).await?;
        for policy in requests.iter_mut().flat_map(|request| &mut request.policy) {
            policy.accept.extend_from_slice(&effects);
        }
    } else if !args.flow.dry_run {
        rehearse(ctx, &args, &requests).await?;
    }
    let work = remove_all(ctx, &args, id, requests);
    konnect_plan.run_around(Box::pin(work)).await
}

/// Starts the removal and follows it. Several plugins go in one request, as a batch.
async fn remove_all(
    ctx: &CommandContext,
    args: &RemovalArgs,
    id: String,
    requests: Vec<RemoveRequest>,
) -> CommandOutcome {
    if let [request] = &requests[..] {
        return remove_one(ctx, args, request).await;
    }
    let batch = RemoveBatchRequest {
        request_id: id,
        removals: requests,
        dry_run: args.flow.dry_run,
    };
    let mut accepted = ctx.client.unary(PluginApi::remove_batch, batch).await?;
    accepted
        .operations
        .iter_mut()
        .for_each(konnect::adapt_for_konnect);
    if args.flow.dry_run {
        return print_batch_dry_run(ctx, args, &accepted).await;
    }
    follow_batch(ctx, accepted, &args.names, &args.flow).await
}

/// The command with `--all-nodes`, for the error about a missing target.
fn suggest_command(args: &RemovalArgs, step: RemoveStep) -> String {
    let verb = if matches!(step, RemoveStep::Disable) {
        "disable"
    } else {
        "remove"
    };
    SuggestedCommand::new(&format!("plugin {verb}"))
        .arg(args.names.join(" "))
        .all_nodes()
        .to_string()
}

async fn remove_one(
    ctx: &CommandContext,
    args: &RemovalArgs,
    request: &RemoveRequest,
) -> CommandOutcome {
    let mut accepted = ctx.client.unary(PluginApi::remove, request.clone()).await?;
    konnect::adapt_for_konnect(&mut accepted);

    if args.flow.dry_run
        && let Some(preview) = &accepted.preview
    {
        show_warnings(args.flow.progress, &accepted.warnings);
        return print_dry_run(ctx, args, preview, &accepted).await;
    }
    let name = &request.plugin;
    let wording = word_result(&accepted.note);
    let resource_name = format!("plugin/{name}");
    finish(ctx, accepted, &args.flow, &resource_name, wording).await
}

/// Prints a dry run: the steps, what refers to the plugin now, and what clients get without it.
async fn print_dry_run(
    ctx: &CommandContext,
    args: &RemovalArgs,
    preview: &RemovePreview,
    plan: &OperationAccepted,
) -> CommandOutcome {
    let operation = plan.operation.as_ref();
    let mut output = plan_to_json(plan);
    // Include the preview even if there is nothing to do.
    output["preview"] = serde_json::to_value(preview).unwrap_or_default();
    let effect = RemovalEffect::rehearse(ctx, args, std::slice::from_ref(preview)).await;
    effect.add_to(&mut output);
    ctx.printer
        .print_value(&output, &format!("plugin/{}", preview.plugin), || {
            let steps = operation.map(|view| describe(&ctx.printer, view));
            let last_step = operation.map(summary::find_last_step).unwrap_or_default();
            preview::describe_removal_until(preview, last_step)
                + &render(&effect.list_findings(ReportDetail::Full).into())
                + &steps.unwrap_or_default()
        })?;
    effect.ensure_passed()
}

async fn print_batch_dry_run(
    ctx: &CommandContext,
    args: &RemovalArgs,
    plan: &BatchAccepted,
) -> CommandOutcome {
    show_remarks(args.flow.progress, &plan.operations);
    let previews: Vec<_> = plan
        .operations
        .iter()
        .filter_map(|answer| answer.preview.clone())
        .collect();
    let effect = RemovalEffect::rehearse(ctx, args, &previews).await;
    let mut output = batch::plan_to_json(plan);
    effect.add_to(&mut output);
    let steps = batch::describe_plan(ctx, plan, &args.names);
    ctx.printer
        .print_value(&output, &batch::resource_names(&args.names), || {
            steps + &render(&effect.list_findings(ReportDetail::Full).into())
        })?;
    effect.ensure_passed()
}

/// Shows what clients get without the plugins, and fails if that harms them.
async fn rehearse(
    ctx: &CommandContext,
    args: &RemovalArgs,
    requests: &[RemoveRequest],
) -> CommandOutcome {
    if args.rollout.watch.no_traffic_check {
        return Ok(());
    }
    let mut previews = Vec::new();
    for request in requests {
        let dry_run = RemoveRequest {
            dry_run: true,
            ..request.clone()
        };
        // The real request reports an error. A retry has no preview, and needs no rehearsal.
        if let Ok(plan) = ctx.client.unary(PluginApi::remove, dry_run).await {
            previews.extend(plan.operation.and(plan.preview));
        }
    }
    let effect = RemovalEffect::rehearse(ctx, args, &previews).await;
    let mut findings = effect.list_findings(detail());
    // The user has decided, so only warnings and failures still matter.
    findings.retain(|line| detail() == ReportDetail::Full || line.mark != Mark::Edit);
    show_plan(args.flow.progress, findings);
    effect.ensure_passed()
}

/// Shows what the removals would do, and asks the user to type the names of the plugins. Returns
/// the values of `--accept` for the effects that this confirms.
async fn confirm(
    ctx: &CommandContext,
    args: &RemovalArgs,
    requests: &[RemoveRequest],
) -> CommandOutcome<Vec<String>> {
    let mut previews = Vec::new();
    for request in requests {
        let preview = fetch_preview(ctx, request, args.flow.progress).await?;
        // The summary describes a complete removal, so one that stops early gets the long text.
        let stops_early = request.step != StepKind::Purge.as_str();
        if detail() == ReportDetail::Full || stops_early {
            print_to_stderr(&preview::describe_removal_until(&preview, &request.step));
        } else {
            show_new_lines(vec![preview::summarize_removal(&preview)].into());
        }
        previews.push(preview);
    }
    let effect = RemovalEffect::rehearse(ctx, args, &previews).await;
    show_new_lines(effect.list_findings(detail()).into());
    effect.confirm(&args.names.join(" "))
}

/// Sends the removal as a dry run, and prints its warnings. Returns what it would delete.
async fn fetch_preview(
    ctx: &CommandContext,
    request: &RemoveRequest,
    style: ProgressStyle,
) -> CommandOutcome<RemovePreview> {
    let dry_run = RemoveRequest {
        dry_run: true,
        ..request.clone()
    };
    let mut response = ctx.client.unary(PluginApi::remove, dry_run).await?;
    konnect::adapt_for_konnect(&mut response);
    show_warnings(style, &response.warnings);
    if let Some(preview) = response.preview {
        return Ok(preview);
    }

    // The response has no preview if the leader knows the request id, and takes this for a retry.
    let preview = ctx
        .client
        .unary(PluginApi::preview_remove, request.clone())
        .await?;
    Ok(preview)
}
