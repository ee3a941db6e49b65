//! `kctl history`: lists the changes of a group, or shows one of them.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{ChangeView, GetChangeRequest, ListChangesRequest};
use kctl_shared::suggestion::SuggestedCommand;

use super::masking::{mask_change, mask_details};
use super::text::{build_rows, describe_outcome};
use super::{details, explain_old_members};
use crate::cli::HistoryArgs;
use crate::client::ChangeApi;
use crate::command_context::CommandContext;
use crate::commands::config::environment::EnvValues;
use crate::fail::Outcome;
use crate::names::{NameKind, explain_empty_list};
use crate::output::{Table, build_table, format_time, or_dash};

pub(crate) async fn run(ctx: &CommandContext, args: HistoryArgs) -> Outcome {
    match args.id {
        Some(id) => show(ctx, id, &args).await,
        None => list(ctx, &args).await,
    }
}

async fn show(ctx: &CommandContext, id: u32, args: &HistoryArgs) -> Outcome {
    let request = GetChangeRequest {
        group: args.group.clone(),
        id,
        brief: false,
        with_variable_values: false,
    };
    let answer = ctx.client.unary(ChangeApi::get, request).await;
    let mut change = explain_failure(ctx, answer, &args.group).await?;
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
    mask_details(&mut change, &EnvValues::without_files());
    details::print(ctx, change, args.plugin.as_deref()).await
}

async fn list(ctx: &CommandContext, args: &HistoryArgs) -> Outcome {
    let request = ListChangesRequest {
        group: args.group.clone(),
        plugin: args.plugin.clone().unwrap_or_default(),
        ..ListChangesRequest::default()
    };
    let answer = ctx.client.unary(ChangeApi::list, request).await;
    let mut changes = explain_failure(ctx, answer, &args.group).await?.changes;
    if changes.is_empty()
        && let Some(plugin) = &args.plugin
    {
        explain_empty_list(ctx, NameKind::Plugin, plugin).await;
    }
    let values = EnvValues::without_files();
    for change in &mut changes {
        mask_change(change, &values);
    }
    ctx.printer.print_list(
        &changes,
        |change| change.id.to_string(),
        |wide| {
            build_table(
                &["ID", "WHEN", "WHO", "OUTCOME", "WHAT", "MESSAGE"],
                changes.iter().flat_map(|change| build_entry(change, wide)),
            )
        },
    )
}

async fn explain_failure<T>(
    ctx: &CommandContext,
    answer: Result<T, Fault>,
    group: &str,
) -> Result<T, Fault> {
    let configs = SuggestedCommand::new("config history").group(group);
    let alternative = format!("kctl operation list; or {configs}");
    explain_old_members(ctx, answer, "the history of changes", &alternative).await
}

fn build_entry(change: &ChangeView, wide: bool) -> Table {
    let cells = [
        change.id.to_string(),
        format_time(change.created_at.as_ref()),
        or_dash(&change.author),
        describe_outcome(change),
    ];
    let mut what = Vec::new();
    if change.undoes != 0 {
        what.push(format!("undo of change {}", change.undoes));
    }
    what.extend(change.lines().cloned());
    build_rows(&cells, what, &change.reason, wide)
}
