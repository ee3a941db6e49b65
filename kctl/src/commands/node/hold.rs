//! `kctl node hold | unhold | drain | reconcile | decommission`.

use std::time::{Duration, Instant};

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::node_state::HoldChange;
use kctl_shared::proto::v1::{HoldNodesRequest, NodesResponse};

use super::{LOOK, told};
use crate::cli::NodesArgs;
use crate::client::NodeApi;
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::query::get_node;

/// How long to wait for the result of a drain command.
const DRAINING: Duration = Duration::from_secs(30);

pub async fn hold(ctx: &CommandContext, args: NodesArgs, what: HoldChange, says: &str) -> Outcome {
    let dry_run = args.why.dry_run;
    told(ctx, &held(ctx, args, what).await?, dry_run, says)
}

/// Holds nodes and prints the results of their agents' drain commands.
pub async fn drain(ctx: &CommandContext, args: NodesArgs) -> Outcome {
    if args.why.dry_run {
        return hold(
            ctx,
            args,
            HoldChange::Drain,
            "held, and drained by its agent's command",
        )
        .await;
    }
    let done = held(ctx, args, HoldChange::Drain).await?;
    let mut lines = String::new();
    for node in &done.nodes {
        lines.push_str(&drained(ctx, node).await?);
    }
    ctx.printer.one(&done, "nodes", || lines)
}

async fn drained(ctx: &CommandContext, node: &str) -> Outcome<String> {
    let begun = Instant::now();
    loop {
        let view = get_node(ctx, node).await?;
        let told = |code: Code| view.conditions.iter().find(|c| c.code == code);
        if let Some(failed) = told(Code::DRAIN_FAILED) {
            return Ok(format!(
                "▲ {node} is held, but still in its load balancer: {}\n",
                failed.message
            ));
        }
        if told(Code::NO_DRAIN_HOOK).is_some() {
            let then = "its agent has no drain command ([hooks]), so take the node out of its load balancer yourself";
            return Ok(format!("▲ {node} is held; {then}\n"));
        }
        if view.drained {
            return Ok(format!(
                "✔ {node} is held, and taken out of its load balancer\n"
            ));
        }
        if begun.elapsed() > DRAINING {
            return Ok(format!(
                "▲ {node} is held; its agent has not yet confirmed that it left the load balancer: kctl node get {node}\n"
            ));
        }
        tokio::time::sleep(LOOK).await;
    }
}

async fn held(
    ctx: &CommandContext,
    args: NodesArgs,
    what: HoldChange,
) -> Result<NodesResponse, Fault> {
    let request = HoldNodesRequest {
        nodes: args.nodes,
        what: what.into(),
        reason: args.why.reason.text,
        dry_run: args.why.dry_run,
    };
    ctx.client.unary(NodeApi::hold, request).await
}
