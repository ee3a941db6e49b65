//! `kctl node …`: sets up, inspects and maintains nodes. A node is one Kong with its agent.

mod adopt;
mod approve;
mod decommission;
mod get;
mod hold;
mod init;
pub mod list;
mod reconcile;

use std::time::Duration;

use kctl_client::output::Printer;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::certificate::JoinRole;
use kctl_protocol::proto::v1::NodesResponse;

use super::auth::token;
use crate::cli::{JoinTokenCommand, NodeCommand};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// `ctx` fails without a configured control plane, so only the commands that need one call it.
pub(crate) async fn run(
    printer: &Printer,
    ctx: impl Fn() -> CommandOutcome<CommandContext>,
    command: NodeCommand,
) -> CommandOutcome {
    match command {
        NodeCommand::Init(args) => init::run(printer, ctx, args).await,
        NodeCommand::Token(JoinTokenCommand::Create(args)) => {
            token::create_join_token(&ctx()?, JoinRole::Node, args).await
        }
        NodeCommand::List => list::run(&ctx()?).await,
        NodeCommand::Get { id } => get::run(&ctx()?, id).await,
        NodeCommand::Adopt(args) => adopt::run(&ctx()?, args).await,
        NodeCommand::Approve(args) => approve::run(&ctx()?, args).await,
        NodeCommand::Hold(args) => hold::hold(&ctx()?, args).await,
        NodeCommand::Unhold(args) => hold::unhold(&ctx()?, args).await,
        NodeCommand::Drain(args) => hold::drain(&ctx()?, args).await,
        NodeCommand::Reconcile(args) => reconcile::run(&ctx()?, args).await,
        NodeCommand::Decommission(args) => decommission::run(&ctx()?, args).await,
    }
}

/// Prints the same `result` for every node of the response.
fn print_result(
    ctx: &CommandContext,
    response: &NodesResponse,
    dry_run: bool,
    result: &str,
) -> CommandOutcome {
    let prefix = if dry_run { "would be: " } else { "" };
    ctx.printer.print_value(response, "nodes", || {
        response
            .nodes
            .iter()
            .map(|node| format!("✔ {node} {prefix}{result}\n"))
            .collect()
    })
}
