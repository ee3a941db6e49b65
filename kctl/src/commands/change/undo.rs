//! `kctl undo`: takes a change back and keeps later ones, or returns to an earlier state. The
//! leader plans and runs the undo. This command shows the plan, asks for confirmation, and follows
//! the progress.

use std::time::Duration;

use kctl_client::client::ChangeApi;
use kctl_client::options::FlowArgs;
use kctl_client::output::{adapt_suggestions, detail, render};
use kctl_client::progress::{read_clock, show_new_lines, show_plan, show_warnings};
use kctl_client::request::{build_policy, choose_request_id};
use kctl_client::{CliError, CommandContext, CommandOutcome, confirmation, note};
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{ChangeDetails, UndoChangeRequest};
use kctl_protocol::suggestion::SuggestedCommand;

use super::follow::{Followed, ensure_succeeded, follow};
use super::plan::Plan;
use crate::cli::UndoArgs;
use crate::commands::konnect::undo::{UndoPlan, plan_change_undo};

/// The leader gets this long even with a shorter `--timeout`. Dropping the request would cancel the
/// undo, but the user only wants to stop watching early.
const MIN_PLANNING_TIME: Duration = Duration::from_secs(2);

pub(crate) async fn run(ctx: &CommandContext, args: UndoArgs) -> CommandOutcome {
    let flow = &args.flow;
    let mut request = UndoChangeRequest {
        request_id: choose_request_id(&flow.request_id)?,
        group: args.group.clone(),
        // Zero asks for the newest change.
        id: args.id.unwrap_or_default(),
        to: args.to.unwrap_or_default(),
        plugins: args.plugins.clone(),
        reason: flow.reason.clone(),
        dry_run: flow.dry_run,
        force_config: args.force_config,
        force_migrations: args.force_migrations,
        configs_gone: args.configs_gone,
        all_nodes: args.all_nodes,
        policy: Some(build_policy(&args.rollout)),
        // `policy` has this limit.
        max_watch_ms: None,
        overwrite: args.overwrite,
        // Deleting configurations that kctl has not created needs consent: `--yes`, `--overwrite`
        // or the prompt. Without it, the leader answers `CONSENT_REQUIRED`.
        spare_foreign_configs: !flow.yes && !args.overwrite && !needs_confirmation(&args),
    };
    // If the group uses Konnect, its schemas change around the undo. That planning may instead
    // finish an interrupted undo, which leaves nothing to do.
    let UndoPlan::Start(konnect) = plan_change_undo(ctx, &mut request, flow).await? else {
        return Ok(());
    };
    if !needs_confirmation(&args) {
        let work = async { show_and_finish(ctx, send(ctx, request, flow).await?, flow).await };
        return konnect.run_around(Box::pin(work)).await;
    }

    // Name the confirmed change, because another may become the newest while the user reads the
    // plan.
    request.id = confirm(ctx, &request, flow).await?;
    let work = async { finish(ctx, &Plan::new(send(ctx, request, flow).await?), flow).await };
    konnect.run_around(Box::pin(work)).await
}

/// A script that names an id is not asked, so that a command from `kctl status` runs as printed.
fn needs_confirmation(args: &UndoArgs) -> bool {
    if args.flow.yes || args.flow.dry_run {
        return false;
    }
    args.id.or(args.to).is_none() || confirmation::has_terminal()
}

/// Shows the plan and asks. Returns the id of the change that the user has agreed to undo.
async fn confirm(
    ctx: &CommandContext,
    request: &UndoChangeRequest,
    flow: &FlowArgs,
) -> CommandOutcome<u32> {
    confirmation::ensure_terminal("an undo without an id")?;
    let dry_run = UndoChangeRequest {
        dry_run: true,
        ..request.clone()
    };
    let plan = Plan::new(send(ctx, dry_run, flow).await?);
    show_new_lines(plan.to_report());
    show_warnings(flow.progress, &plan.warnings);
    // A new plan has the id 0. Any other is that of an undo that this request id has started
    // before.
    let is_retry = plan.change.id != 0;
    if !is_retry {
        confirmation::require_typed_word("yes")?;
    }
    Ok(plan.change.undoes)
}

/// Sends the request, and waits for the leader's plan. The leader may have to wait for an agent, so
/// `--timeout` applies.
async fn send(
    ctx: &CommandContext,
    request: UndoChangeRequest,
    flow: &FlowArgs,
) -> CommandOutcome<ChangeDetails> {
    let group = &request.group;
    let call = ctx.client.unary(ChangeApi::undo, request.clone());
    let limit = flow.timeout.unwrap_or(Duration::MAX).max(MIN_PLANNING_TIME);
    let Ok(answer) = tokio::time::timeout(limit, call).await else {
        if request.dry_run {
            note!("▲ The leader made no plan within --timeout; nothing was changed.");
        } else {
            let history = SuggestedCommand::new("history").group(group);
            note!("▲ No plan within --timeout, so the undo may not have begun: {history}");
        }
        return Err(CliError::Unfinished);
    };
    // A missing `--yes` gets the exit code of wrong usage.
    if let Err(fault) = &answer
        && fault.code == Code::CONSENT_REQUIRED
    {
        return Err(CliError::Usage(fault.clone()));
    }
    Ok(answer?)
}

/// Shows the plan, and goes on with [`finish`], which prints that of a dry run itself.
pub(crate) async fn show_and_finish(
    ctx: &CommandContext,
    details: ChangeDetails,
    flow: &FlowArgs,
) -> CommandOutcome {
    let plan = Plan::new(details);
    if !flow.dry_run {
        show_plan(flow.progress, plan.to_report());
    }
    finish(ctx, &plan, flow).await
}

/// Prints the plan of a dry run, the id with `--detach`, or follows the undo to its end.
async fn finish(ctx: &CommandContext, plan: &Plan, flow: &FlowArgs) -> CommandOutcome {
    show_warnings(flow.progress, &plan.warnings);
    let id = plan.change.id.to_string();
    if flow.dry_run || flow.detach {
        let text = if flow.dry_run {
            adapt_suggestions(&render(&plan.to_report()))
        } else {
            format!("{id}\n")
        };
        return ctx
            .printer
            .print_data(&plan.to_json(&plan.change, &[]), &id, || text);
    }

    let mut followed = follow(ctx, &plan.change, flow).await?;
    // People get this text only after a success. Scripts get their document in any case.
    if followed.change.error.is_none() || !ctx.printer.is_table() {
        let text = describe_success(&mut followed);
        let document = plan.to_json(&followed.change, &followed.operations);
        ctx.printer.print_data(&document, &id, || text)?;
    }
    ensure_succeeded(ctx, &followed)
}

fn describe_success(followed: &mut Followed) -> String {
    let Followed { change, done, .. } = followed;
    // The title replaces the list of what was done, which the plan has shown already.
    done.title = match (change.undoes, change.returns_to) {
        (0, 0) => None,
        (0, target) => Some(format!("Returned to the state after change {target}")),
        (undone, _) => Some(format!("Undid change {undone}")),
    };
    // A rescue, an undo while clients are harmed, does not check the traffic after it has written
    // configurations. The report would blame `--no-traffic-check` for that. So keep only the
    // revisions in which Kong has rejected a configuration.
    if change.rescue {
        done.revisions.retain(|view| !view.refused.is_empty());
    }
    done.duration = read_clock();
    done.undo = change.suggest_undo().map(String::from);
    adapt_suggestions(&render(&done.to_report(detail())))
}
