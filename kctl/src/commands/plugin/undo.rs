//! `kctl plugin history | undo | pin | unpin`: lists a plugin's revisions, returns to one, and pins its version.

use kctl_shared::level::Level;
use kctl_shared::operation::StepKind;
use kctl_shared::proto::v1::{OperationView, UndoRequest};

use super::change::{checked, finish, follow_rollback, policy, request_id, target, took};
use crate::cli::UndoArgs;
use crate::client::PluginApi;
use crate::command_context::CommandContext;
use crate::fail::Outcome;

pub async fn run(ctx: &CommandContext, args: UndoArgs) -> Outcome {
    let (target, group) = target(
        &args.target,
        &format!("kctl plugin undo {} --all-nodes", args.name),
    )?;
    if args.force_config {
        ctx.client
            .require_level(Level::FIVE, "--force-config for an undo")
            .await?;
    }
    let request = UndoRequest {
        force_config: args.force_config,
        request_id: request_id(&args.flow.request_id)?,
        plugin: args.name.clone(),
        group,
        to: args.to.unwrap_or_default(),
        target: Some(target),
        policy: Some(policy(ctx, &args.rollout).await?),
        reason: args.flow.reason.clone(),
        dry_run: args.flow.dry_run,
    };

    let accepted = ctx.client.unary(PluginApi::undo, request).await?;

    // The leader answers with another operation if it has aborted that one in place of an undo.
    if let Some(aborted) = accepted.operation.as_ref().filter(|view| view.undo_to == 0)
        && !args.flow.detach
    {
        eprintln!(
            "… aborting   {} {}, which harms clients",
            aborted.kind, args.name
        );
        let line =
            |view: &OperationView| format!("✔ {} is as before operation {}.\n", args.name, view.id);
        return follow_rollback(
            ctx,
            &aborted.id,
            &args.flow,
            &format!("plugin/{}", args.name),
            line,
        )
        .await;
    }
    let note = if accepted.note.is_empty() {
        String::new()
    } else {
        format!(" {}", accepted.note)
    };
    finish(
        ctx,
        accepted,
        &args.flow,
        &format!("plugin/{}", args.name),
        |view| match view {
            Some(view) => {
                let attached = view
                    .steps_of(StepKind::Attach)
                    .next()
                    .map(|s| format!("; {}", s.summary));
                let mark = if view.partial || !view.refused.is_empty() {
                    "▲"
                } else {
                    "✔"
                };
                format!(
                    "{mark} {} is {} again (operation {}{}){}.{note}{}\n",
                    args.name,
                    view.version,
                    view.id,
                    took(view),
                    attached.unwrap_or_default(),
                    checked(view)
                )
            }
            None => format!("✔ {} is already in that state; nothing to do.\n", args.name),
        },
    )
    .await
}
