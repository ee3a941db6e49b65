//! `kctl plugin remove | disable`: shows what the removal does, asks for confirmation, and follows the three steps.

use std::io::{self, Write as _};

use kctl_shared::level::Level;
use kctl_shared::preview;
use kctl_shared::proto::v1::{OperationView, RemoveBatchRequest, RemovePreview, RemoveRequest};

use super::batch;
use super::change::{self, finish, policy, request_id, target, took};
use crate::cli::{RemovalArgs, RemoveStep, TargetArgs, word};
use crate::client::PluginApi;
use crate::command_context::CommandContext;
use crate::commands::operation;
use crate::confirmation;
use crate::fail::Outcome;
use crate::output::warn;

pub async fn run(ctx: &CommandContext, args: RemovalArgs, step: RemoveStep) -> Outcome {
    let verb = if matches!(step, RemoveStep::Disable) {
        "disable"
    } else {
        "remove"
    };
    let example = format!("kctl plugin {verb} {} --all-nodes", args.names.join(" "));
    let (target, group) = target(&args.target, &example)?;

    // Fail before any request if the confirmation cannot be asked for.
    let asks = !args.flow.yes && !args.flow.dry_run;
    if asks {
        confirmation::can_ask("removing")?;
    }

    if args.configs_gone {
        ctx.client
            .require_level(Level::FOUR, "--configs-gone")
            .await?;
    }

    let id = request_id(&args.flow.request_id)?;
    let policy = policy(ctx, &args.rollout).await?;
    let request = |name: &String| RemoveRequest {
        request_id: id.clone(),
        plugin: name.clone(),
        group: group.clone(),
        target: Some(target.clone()),
        policy: Some(policy.clone()),
        reason: args.flow.reason.clone(),
        dry_run: args.flow.dry_run,
        step: word(Some(step)),
        configs_gone: args.configs_gone,
    };
    let requests: Vec<RemoveRequest> = args.names.iter().map(request).collect();

    if asks {
        ask(ctx, &requests, step).await?;
    }

    let [request] = &requests[..] else {
        let batch = RemoveBatchRequest {
            request_id: id,
            removals: requests,
            dry_run: args.flow.dry_run,
        };
        let accepted = ctx.client.unary(PluginApi::remove_batch, batch).await?;
        return batch::finish(
            ctx,
            accepted,
            &args.flow,
            &args.names,
            |name, view, note| removed(name, &args.target, view, note),
        )
        .await;
    };

    let accepted = ctx.client.unary(PluginApi::remove, request.clone()).await?;

    if let Some(preview) = accepted.preview.as_ref().filter(|_| args.flow.dry_run) {
        warn(&accepted.warnings);
        return show(ctx, preview, accepted.operation.as_ref());
    }
    let name = &request.plugin;
    let note = accepted.note.clone();
    finish(
        ctx,
        accepted,
        &args.flow,
        &format!("plugin/{name}"),
        |view| removed(name, &args.target, view, &note),
    )
    .await
}

/// The result of a removal. `note` lists what stays on the nodes.
fn removed(name: &str, target: &TargetArgs, view: Option<&OperationView>, note: &str) -> String {
    let told = match view {
        Some(view) if view.partial => {
            format!(
                "▲ removed {name}, but not from every node{}.\n",
                took(view).replace(',', ", in")
            )
        }
        Some(view) => format!(
            "✔ removed {name}{}.{}   undo: kctl plugin undo {name} {target}\n",
            took(view).replace(',', " in"),
            change::checked(view)
        ),
        None => String::new(),
    };
    told + &view.map(change::unchecked).unwrap_or_default() + &change::below(note)
}

/// Prints a dry run: the steps, and what refers to the plugin now.
fn show(
    ctx: &CommandContext,
    preview: &RemovePreview,
    operation: Option<&OperationView>,
) -> Outcome {
    let mut shown = serde_json::to_value(operation).unwrap_or_default();
    shown["preview"] = serde_json::to_value(preview).unwrap_or_default();
    ctx.printer
        .one(&shown, &format!("plugin/{}", preview.plugin), || {
            let steps = operation.map(|view| operation::describe(&ctx.printer, view));
            preview::plan(preview) + &steps.unwrap_or_default()
        })
}

/// Shows what the removals would do, and asks the user to type the names of the plugins.
async fn ask(ctx: &CommandContext, requests: &[RemoveRequest], step: RemoveStep) -> Outcome {
    for request in requests {
        let preview = ctx
            .client
            .unary(PluginApi::preview_remove, request.clone())
            .await?;
        write!(io::stderr(), "{}", preview::plan(&preview))?;
        if step != RemoveStep::Purge {
            writeln!(
                io::stderr(),
                "It pauses after {}; from there you can continue or undo it.",
                request.step
            )?;
        }
    }
    let names: Vec<&str> = requests.iter().map(|r| r.plugin.as_str()).collect();
    let what = if names.len() == 1 {
        "the plugin name"
    } else {
        "the plugin names (separated by spaces)"
    };
    confirmation::typed(what, &names.join(" "))
}
