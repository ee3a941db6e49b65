//! `kctl history`: lists the changes of a group, or shows one of them.

use kctl_client::client::ChangeApi;
use kctl_client::names::{NameKind, explain_empty_list};
use kctl_client::output::{Table, build_table, format_age, format_time, or_dash};
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{AttentionView, ChangeView, GetChangeRequest, ListChangesRequest};
use kctl_protocol::report::change::summarize;
use kctl_protocol::suggestion::SuggestedCommand;

use super::details;
use super::text::{build_rows, describe_outcome};
use crate::cli::HistoryArgs;

pub(crate) async fn run(ctx: &CommandContext, args: HistoryArgs) -> CommandOutcome {
    match args.id {
        Some(id) => show(ctx, id, &args).await,
        None => list(ctx, &args).await,
    }
}

async fn show(ctx: &CommandContext, id: u32, args: &HistoryArgs) -> CommandOutcome {
    let request = GetChangeRequest {
        group: args.group.clone(),
        id,
        brief: false,
        with_variable_values: false,
    };
    let change = ctx.client.unary(ChangeApi::get, request).await?;
    if let Some(plugin) = &args.plugin
        && let Some(view) = &change.change
        && !view.touches(plugin)
    {
        let message = format!("change {id} did not touch {plugin:?}");
        let history = SuggestedCommand::new("history")
            .arg("--plugin")
            .arg(plugin)
            .group(&args.group);
        return Err(Fault::new(Code::REVISION_NOT_FOUND, message)
            .hint(history)
            .into());
    }
    let problems = fetch_problems(ctx).await;
    details::print(ctx, change, args.plugin.as_deref(), &problems).await
}

async fn list(ctx: &CommandContext, args: &HistoryArgs) -> CommandOutcome {
    let request = ListChangesRequest {
        group: args.group.clone(),
        plugin: args.plugin.clone().unwrap_or_default(),
        ..ListChangesRequest::default()
    };
    let changes = ctx.client.unary(ChangeApi::list, request).await?.changes;
    if changes.is_empty()
        && let Some(plugin) = &args.plugin
    {
        explain_empty_list(ctx, NameKind::Plugin, plugin).await;
    }
    let problems = fetch_problems(ctx).await;
    ctx.printer.print_list(
        &changes,
        |change| change.id.to_string(),
        |wide| {
            let rows = changes
                .iter()
                .flat_map(|change| build_entry(change, &problems, wide));
            build_table(&["ID", "WHEN", "WHO", "OUTCOME", "WHAT", "MESSAGE"], rows)
        },
    )
}

/// The problems of `kctl status`. A table marks a change as suspected while one of them suggests
/// its undo. A failed request only loses that mark.
async fn fetch_problems(ctx: &CommandContext) -> Vec<AttentionView> {
    if !ctx.printer.is_table() {
        return Vec::new();
    }
    ctx.client.status().await.unwrap_or_default().attention
}

/// The rows of one change: a summary, or in the wide format a row for each thing that it did.
fn build_entry(change: &ChangeView, problems: &[AttentionView], wide: bool) -> Table {
    let id = change.id.to_string();
    let outcome = describe_outcome(change, problems);
    let created_at = change.created_at.as_ref();
    if !wide {
        let cells = [
            id,
            format_age(created_at),
            or_dash(change.author_name()),
            outcome,
        ];
        return build_rows(&cells, vec![summarize(change)], &change.reason, wide);
    }
    let cells = [
        id,
        format_time(created_at),
        or_dash(&change.author),
        outcome,
    ];
    let mut what = Vec::from_iter(change.describe_undo());
    what.extend(change.lines().cloned());
    build_rows(&cells, what, &change.reason, wide)
}
