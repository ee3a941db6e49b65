//! `kctl node …`: sets up, inspects and maintains nodes. A node is one Kong with its agent.

pub mod adopt;
pub mod approve;
pub mod decommission;
pub mod get;
pub mod hold;
pub mod init;
pub mod list;
pub mod reconcile;

use std::time::Duration;

use kctl_shared::certificate::JoinRole;
use kctl_shared::node_state::HoldChange;
use kctl_shared::proto::v1::NodesResponse;

use super::auth;
use crate::cli::{JoinTokenCommand, NodeCommand};
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::output::Printer;

/// Pause between two looks at a node.
pub const LOOK: Duration = Duration::from_millis(500);

pub fn told(ctx: &CommandContext, done: &NodesResponse, dry_run: bool, says: &str) -> Outcome {
    let would = if dry_run { "would be: " } else { "" };
    ctx.printer.one(done, "nodes", || {
        done.nodes
            .iter()
            .map(|n| format!("✔ {n} {would}{says}\n"))
            .collect()
    })
}

/// `ctx` fails without a configured control plane, so only the commands that need one call it.
pub async fn run(
    printer: &Printer,
    ctx: impl Fn() -> Outcome<CommandContext>,
    command: NodeCommand,
) -> Outcome {
    match command {
        NodeCommand::Init(args) => init::run(printer, ctx, args).await,
        NodeCommand::Token(JoinTokenCommand::Create(args)) => {
            auth::join_token(&ctx()?, JoinRole::Node, args).await
        }
        NodeCommand::List => list::run(&ctx()?).await,
        NodeCommand::Get { id } => get::run(&ctx()?, id).await,
        NodeCommand::Adopt(args) => adopt::run(&ctx()?, args).await,
        NodeCommand::Approve(args) => approve::run(&ctx()?, args).await,
        NodeCommand::Hold(args) => {
            hold::hold(
                &ctx()?,
                args,
                HoldChange::Hold,
                "held: kctl changes nothing on it",
            )
            .await
        }
        NodeCommand::Unhold(args) => {
            hold::hold(
                &ctx()?,
                args,
                HoldChange::Unhold,
                "released: kctl may change it again",
            )
            .await
        }
        NodeCommand::Drain(args) => hold::drain(&ctx()?, args).await,
        NodeCommand::Reconcile(args) => reconcile::run(&ctx()?, args).await,
        NodeCommand::Decommission(args) => decommission::run(&ctx()?, args).await,
    }
}
