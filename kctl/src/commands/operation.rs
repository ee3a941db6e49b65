//! `kctl operation …`: shows operations and changes their course.

mod batches;
mod intervention;
mod logs;

use kctl_shared::proto::v1::{GetOperationRequest, ListOperationsRequest, OperationView};

use super::CommandContext;
use crate::cli::{OperationCommand, ProgressStyle};
use crate::client;
use crate::fail::Outcome;
use crate::output::{render, symbol, time};
use crate::progress;
pub use intervention::send_abort;

pub async fn run(ctx: &CommandContext, command: OperationCommand) -> Outcome {
    match command {
        OperationCommand::List { limit, running } => list(ctx, limit, running).await,
        OperationCommand::Status { id, watch: false, .. } => {
            batches::show(ctx, &id, &batches::find(ctx, &id).await?)
        }
        OperationCommand::Status { id, watch: true, timeout } => {
            let views = batches::find(ctx, &id).await?;
            let style = ProgressStyle::Auto;
            let views = batches::follow(ctx, &views, style, timeout, progress::has_ended).await?;
            batches::show(ctx, &id, &views)?;
            progress::verdicts(&views)
        }
        OperationCommand::Logs { id, node } => logs::run(ctx, &id, node.as_deref()).await,
        OperationCommand::Pause(args) => intervention::pause(ctx, args).await,
        OperationCommand::Resume(args) => intervention::resume(ctx, args).await,
        OperationCommand::Promote(args) => intervention::promote(ctx, args).await,
        OperationCommand::Retry { follow, failed_only } => {
            intervention::retry(ctx, follow, failed_only).await
        }
        OperationCommand::Excuse { step_in, node } => intervention::excuse(ctx, step_in, node).await,
        OperationCommand::Abort(args) => intervention::abort(ctx, args).await,
    }
}

pub async fn get(ctx: &CommandContext, id: &str) -> Outcome<OperationView> {
    let view = ctx.client.call(|channel| {
        let request = GetOperationRequest { id: id.to_owned() };
        async move { Ok(client::operations(channel).get(request).await?.into_inner()) }
    });
    Ok(view.await?)
}

async fn listed(ctx: &CommandContext, request: ListOperationsRequest) -> Outcome<Vec<OperationView>> {
    let answer = ctx.client.call(|channel| {
        let request = request.clone();
        async move { Ok(client::operations(channel).list(request).await?.into_inner()) }
    });
    Ok(answer.await?.operations)
}

async fn list(ctx: &CommandContext, limit: u32, running: bool) -> Outcome {
    let operations = listed(ctx, ListOperationsRequest { limit, running, batch: String::new() }).await?;
    ctx.printer.many(
        &operations,
        |o| o.id.clone(),
        |wide| {
            let mut head: Vec<String> =
                ["ID", "KIND", "PLUGIN", "VERSION", "PHASE", "CREATED"].map(str::to_owned).to_vec();
            if wide {
                head.extend(["BATCH", "REASON"].map(str::to_owned));
            }
            let row = |o: &OperationView| {
                let phase = format!("{} {}", symbol(&o.phase), o.phase);
                let mut row = vec![
                    o.id.clone(),
                    o.kind.clone(),
                    o.plugins.join(","),
                    o.version.clone(),
                    phase,
                    time(o.created_at.as_ref()),
                ];
                if wide {
                    row.extend([o.batch.clone(), o.reason.clone()]);
                }
                row
            };
            std::iter::once(head).chain(operations.iter().map(row)).collect()
        },
    )
}

/// An operation for people.
pub fn describe(view: &OperationView) -> String {
    let mut out = format!(
        "{} {} {}   {} {}\n",
        view.kind,
        view.plugins.join(","),
        view.version,
        symbol(&view.phase),
        view.phase
    );
    if !view.id.is_empty() {
        out.push_str(&format!("id {}   created {}\n", view.id, time(view.created_at.as_ref())));
    }
    if !view.batch.is_empty() {
        out.push_str(&format!(
            "takes effect only together with the other operations of batch {}\n",
            view.batch
        ));
    }
    if let Some(error) = &view.error {
        out.push_str(&format!("✖ {} {}\n", error.code, error.message));
    }

    let mut table = vec![["STEP", "WAVE", "PHASE", "NODES"].map(str::to_owned).to_vec()];
    for step in &view.steps {
        let wave = if step.wave > 0 { step.wave.to_string() } else { "-".into() };
        let mut nodes: Vec<_> = step.nodes.iter().map(|n| format!("{} {}", n.node, n.status)).collect();
        if step.forgotten > 0 && (!nodes.is_empty() || step.summary.is_empty()) {
            nodes.push(format!("{} more without details", step.forgotten));
        }
        let nodes = if nodes.is_empty() { step.summary.clone() } else { nodes.join(", ") };
        table.push(vec![step.name.clone(), wave, format!("{} {}", symbol(&step.phase), step.phase), nodes]);
    }
    out.push_str(&render(&table));

    for excuse in &view.excused {
        out.push_str(&format!("excused {}: {}\n", excuse.node, excuse.reason));
    }
    for waiting in &view.waiting_on {
        out.push_str(&format!(
            "waiting on {}{} since {}: {}\n",
            if waiting.node.is_empty() { String::new() } else { format!("{} ", waiting.node) },
            waiting.reason,
            time(waiting.since.as_ref()),
            waiting.message
        ));
    }
    out
}
