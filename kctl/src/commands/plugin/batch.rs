//! Commands for several plugins: their operations start together and are shown together.

use std::collections::BTreeMap;

use kctl_shared::operation::Phase;
use kctl_shared::preview;
use kctl_shared::proto::v1::{BatchAccepted, OperationAccepted, OperationView};
use serde_json::json;

use super::change;
use crate::cli::FlowArgs;
use crate::command_context::CommandContext;
use crate::commands::operation;
use crate::fail::Outcome;
use crate::output::{lines, warn};
use crate::progress;

/// Finishes a command for `plugins`, which have the order of `accepted`: prints the plan or the ids, or follows all
/// operations until they end. The command fails if one of them does.
///
/// `line` formats the result of a successful operation with what is left to do. It gets `None` if there was nothing to
/// do.
pub async fn finish(
    ctx: &CommandContext,
    accepted: BatchAccepted,
    flow: &FlowArgs,
    plugins: &[String],
    line: impl Fn(&str, Option<&OperationView>, &str) -> String,
) -> Outcome {
    warn(accepted.operations.iter().flat_map(|part| &part.warnings));
    let name = plugins
        .iter()
        .map(|p| format!("plugin/{p}"))
        .collect::<Vec<_>>()
        .join("\n");
    if flow.dry_run {
        return plan(ctx, &accepted, plugins, &name, line);
    }

    let notes: BTreeMap<String, String> = accepted
        .operations
        .iter()
        .filter_map(|a| Some((a.operation.as_ref()?.id.clone(), a.note.clone())))
        .collect();
    let views: Vec<Option<OperationView>> = accepted
        .operations
        .into_iter()
        .map(|a| a.operation)
        .collect();
    let named = plugins
        .iter()
        .zip(&views)
        .filter_map(|(p, v)| Some((p.clone(), v.as_ref()?.id.clone())));
    let begun: Vec<(String, String)> = named.collect();
    let ids: Vec<&str> = begun.iter().map(|(_, id)| id.as_str()).collect();

    if flow.detach {
        let started: Vec<_> = views.iter().flatten().collect();
        let shown = json!({"batch": accepted.batch, "operations": started});
        return ctx.printer.one(&shown, &ids.join("\n"), || lines("", &ids));
    }

    let ended = progress::follow_all(
        &ctx.client,
        &begun,
        flow.progress,
        flow.timeout,
        progress::is_done,
    )
    .await?;
    change::warn_of_next_start(ctx, &ended).await;

    let satisfied = plugins
        .iter()
        .zip(&views)
        .filter(|(_, view)| view.is_none());
    ctx.printer.one(
        &json!({"batch": accepted.batch, "operations": ended}),
        &name,
        || {
            let results = ended.iter().filter_map(|v| {
                if progress::has_stopped(v) {
                    return Some(change::stopped(v));
                }
                let note = notes.get(&v.id).map_or("", String::as_str);
                (v.phase == Phase::Succeeded).then(|| line(&v.plugins.join(" "), Some(v), note))
            });
            satisfied
                .map(|(plugin, _)| line(plugin, None, ""))
                .chain(results)
                .map(|text| ctx.client.advice(text))
                .collect()
        },
    )?;
    progress::verdicts(&ctx.client, &ended)
}

fn plan(
    ctx: &CommandContext,
    accepted: &BatchAccepted,
    plugins: &[String],
    name: &str,
    line: impl Fn(&str, Option<&OperationView>, &str) -> String,
) -> Outcome {
    let json = |part: &OperationAccepted| {
        let mut shown = serde_json::to_value(&part.operation).unwrap_or_default();
        if let (Some(preview), Some(shown)) = (&part.preview, shown.as_object_mut()) {
            shown.insert("preview".into(), json!(preview));
        }
        shown
    };
    let shown: Vec<_> = accepted.operations.iter().map(json).collect();
    ctx.printer.one(
        &json!({"batch": accepted.batch, "operations": shown}),
        name,
        || {
            let text = |(plugin, part): (&String, &OperationAccepted)| match &part.operation {
                Some(view) => {
                    let before = part.preview.as_ref().map(preview::plan).unwrap_or_default();
                    before + &operation::describe(&ctx.printer, view) + &change::below(&part.note)
                }
                None => line(plugin, None, ""),
            };
            plugins.iter().zip(&accepted.operations).map(text).collect()
        },
    )
}
