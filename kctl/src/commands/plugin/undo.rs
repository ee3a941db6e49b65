//! `kctl plugin undo`: returns plugins to an earlier revision, an entry of `kctl plugin history`.
//! One plugin takes a single operation. Several go back together, in one change.

use kctl_client::client::{ChangeApi, PluginApi};
use kctl_client::request::{build_policy, choose_request_id, parse_target};
use kctl_client::{CommandContext, CommandOutcome, plain_note};
use kctl_install::konnect::adapt_for_konnect;
use kctl_install::operation::{finish, follow_rollback};
use kctl_install::summary::Wording;
use kctl_protocol::evidence::describe_migrations_left;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{
    ChangeStepRequest, OperationAccepted, OperationView, StartChangeRequest, UndoRequest,
};
use kctl_protocol::suggestion::SuggestedCommand;

use crate::cli::UndoArgs;
use crate::commands::change::undo::show_and_finish;
use crate::commands::konnect::undo::{around_plugin_undo, list_planned};

pub(crate) async fn run(ctx: &CommandContext, args: UndoArgs) -> CommandOutcome {
    let example = SuggestedCommand::new("plugin undo")
        .arg(args.names().join(" "))
        .all_nodes();
    let (target, group) = parse_target(&args.target, &example.to_string())?;
    let request = UndoRequest {
        force_config: args.force_config,
        force_migrations: args.force_migrations,
        request_id: choose_request_id(&args.flow.request_id)?,
        plugin: args.name.clone(),
        group,
        // Zero asks for the revision before the newest.
        to: args.to.unwrap_or_default(),
        target: Some(target),
        policy: Some(build_policy(&args.rollout)),
        reason: args.flow.reason.clone(),
        dry_run: args.flow.dry_run,
    };

    // If the group uses Konnect, the dry run tells which schemas must change there around the undo.
    // Otherwise only `work` is awaited.
    let dry_run = request_dry_run(ctx, &args, request.clone());
    let work = Box::pin(undo(ctx, &args, request.clone()));
    around_plugin_undo(ctx, &request.group, &args, dry_run, work).await
}

async fn request_dry_run(
    ctx: &CommandContext,
    args: &UndoArgs,
    mut request: UndoRequest,
) -> Result<Vec<OperationAccepted>, Fault> {
    request.dry_run = true;
    if args.more_names.is_empty() {
        return Ok(vec![ctx.client.unary(PluginApi::undo, request).await?]);
    }
    let start = build_change(args, request);
    let details = ctx.client.unary(ChangeApi::start, start).await?;
    Ok(list_planned(details))
}

async fn undo(ctx: &CommandContext, args: &UndoArgs, request: UndoRequest) -> CommandOutcome {
    if !args.more_names.is_empty() {
        return undo_several(ctx, args, request).await;
    }
    let mut accepted = ctx.client.unary(PluginApi::undo, request).await?;
    adapt_for_konnect(&mut accepted);

    if let Some(aborted) = find_aborted_operation(&accepted)
        && !args.flow.detach
    {
        return follow_abort(ctx, args, aborted).await;
    }

    let wording = Wording {
        unchanged: format!("✔ {} is already in that state; nothing to do.\n", args.name),
        ..Wording::default()
    };
    let resource_name = format!("plugin/{}", args.name);
    finish(ctx, accepted, &args.flow, &resource_name, wording).await
}

/// One change that has `request` for each of the plugins.
fn build_change(args: &UndoArgs, request: UndoRequest) -> StartChangeRequest {
    let undos = args
        .names()
        .into_iter()
        .map(|plugin| UndoRequest {
            plugin,
            ..request.clone()
        })
        .collect();
    StartChangeRequest {
        request_id: request.request_id,
        group: request.group,
        reason: request.reason,
        steps: vec![ChangeStepRequest {
            undos,
            ..ChangeStepRequest::default()
        }],
        intent: String::new(),
        dry_run: request.dry_run,
    }
}

async fn undo_several(
    ctx: &CommandContext,
    args: &UndoArgs,
    request: UndoRequest,
) -> CommandOutcome {
    let start = build_change(args, request);
    let details = ctx.client.unary(ChangeApi::start, start).await?;
    show_and_finish(ctx, details, &args.flow).await
}

/// If a running operation harms clients, the leader aborts it instead of starting an undo, and
/// answers with that operation.
fn find_aborted_operation(accepted: &OperationAccepted) -> Option<&OperationView> {
    let operation = accepted.operation.as_ref()?;
    let is_undo = operation.undo_to != 0;
    if is_undo { None } else { Some(operation) }
}

async fn follow_abort(
    ctx: &CommandContext,
    args: &UndoArgs,
    aborted: &OperationView,
) -> CommandOutcome {
    let name = &args.name;
    plain_note!("… aborting   {} {name}, which harms clients", aborted.kind);
    let describe_success = |view: &OperationView| match describe_migrations_left(view) {
        Some(migrations) => format!(
            "✔ The {} of {name} is rolled back. {migrations}\n",
            view.verb()
        ),
        None => format!("✔ {name} is as before its {}.\n", view.verb()),
    };
    let resource_name = format!("plugin/{name}");
    follow_rollback(ctx, aborted, &args.flow, &resource_name, describe_success).await
}
