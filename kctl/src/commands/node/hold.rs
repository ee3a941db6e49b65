//! `kctl node hold | unhold | drain`. kctl changes nothing on a held node. A drain also runs the
//! agent's hook that takes the node out of its load balancer.

use std::time::Duration;

use kctl_client::client::NodeApi;
use kctl_client::query::get_node;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::node_state::HoldChange;
use kctl_protocol::proto::v1::{HoldNodesRequest, NodesResponse};
use kctl_protocol::runtime::{Poller, TimedOut};

use super::{POLL_INTERVAL, print_result};
use crate::cli::NodesArgs;

/// How long to wait for the result of a drain command.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn hold(ctx: &CommandContext, args: NodesArgs) -> CommandOutcome {
    let result = "held: kctl changes nothing on it";
    send_and_print(ctx, args, HoldChange::Hold, result).await
}

pub(crate) async fn unhold(ctx: &CommandContext, args: NodesArgs) -> CommandOutcome {
    let result = "released: kctl may change it again";
    send_and_print(ctx, args, HoldChange::Unhold, result).await
}

async fn send_and_print(
    ctx: &CommandContext,
    args: NodesArgs,
    what: HoldChange,
    result: &str,
) -> CommandOutcome {
    let dry_run = args.change.dry_run;
    print_result(ctx, &send(ctx, args, what).await?, dry_run, result)
}

/// Holds nodes and prints the results of their agents' drain commands.
pub(crate) async fn drain(ctx: &CommandContext, args: NodesArgs) -> CommandOutcome {
    if args.change.dry_run {
        let result = "held, and drained by its agent's command";
        return send_and_print(ctx, args, HoldChange::Drain, result).await;
    }
    let response = send(ctx, args, HoldChange::Drain).await?;
    let mut lines = String::new();
    for node in &response.nodes {
        lines.push_str(&wait_for_drain(ctx, node).await?);
    }
    ctx.printer.print_value(&response, "nodes", || lines)
}

/// Waits for the agent's report about its drain command, and returns the line to print.
async fn wait_for_drain(ctx: &CommandContext, node: &str) -> CommandOutcome<String> {
    let poller = Poller::every(POLL_INTERVAL).for_at_most(DRAIN_TIMEOUT);
    loop {
        let view = get_node(&ctx.client, node).await?;
        let find_condition = |code: Code| view.conditions.iter().find(|c| c.code == code);
        if let Some(failure) = find_condition(Code::DRAIN_FAILED) {
            return Ok(format!(
                "▲ {node} is held, but still in its load balancer: {}\n",
                failure.message
            ));
        }
        if find_condition(Code::NO_DRAIN_HOOK).is_some() {
            let advice = "its agent has no drain command ([hooks]), \
                so take the node out of its load balancer yourself";
            return Ok(format!("▲ {node} is held; {advice}\n"));
        }
        if view.drained {
            return Ok(format!(
                "✔ {node} is held, and taken out of its load balancer\n"
            ));
        }
        if let Err(TimedOut) = poller.pause().await {
            return Ok(format!(
                "▲ {node} is held; its agent has not yet confirmed that it left the load \
                 balancer: kctl node get {node}\n"
            ));
        }
    }
}

async fn send(
    ctx: &CommandContext,
    args: NodesArgs,
    what: HoldChange,
) -> Result<NodesResponse, Fault> {
    let request = HoldNodesRequest {
        nodes: args.nodes,
        what: what.into(),
        reason: args.change.reason.text,
        dry_run: args.change.dry_run,
    };
    ctx.client.unary(NodeApi::hold, request).await
}
