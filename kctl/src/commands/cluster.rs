//! `kctl cluster`: members, leadership and backups.

mod backup;
mod members;

use crate::cli::{ClusterCommand, Global, JoinTokenCommand};
use crate::fail::Outcome;
use crate::output::Printer;

use super::{CommandContext, auth, read};

/// Runs the commands that need no control plane.
pub fn offline(printer: &Printer, command: &ClusterCommand) -> Option<Outcome> {
    match command {
        ClusterCommand::Inspect { file } => Some(backup::inspect(printer, file)),
        ClusterCommand::Restore(args) => Some(backup::restore(printer, args)),
        _ => None,
    }
}

pub async fn run(global: &Global, ctx: &CommandContext, command: ClusterCommand) -> Outcome {
    match command {
        ClusterCommand::Status => read::cluster(ctx).await,
        ClusterCommand::Members => members::list(ctx).await,
        ClusterCommand::Join { address, change } => members::join(ctx, address, change).await,
        ClusterCommand::Remove { id, change, yes } => members::remove(ctx, id, change, yes).await,
        ClusterCommand::Token(JoinTokenCommand::Create(args)) => auth::join_token(ctx, "member", args).await,
        ClusterCommand::Ca(command) => auth::ca(ctx, command).await,
        ClusterCommand::Encrypt { force, why, timeout } => {
            auth::encrypt(global, ctx, why.reason, force, timeout).await
        }
        ClusterCommand::TransferLeader { id } => members::transfer(ctx, id).await,
        ClusterCommand::Backup { file, force } => backup::write(ctx, &file, force).await,
        ClusterCommand::Inspect { .. } | ClusterCommand::Restore(_) => {
            offline(&ctx.printer, &command).unwrap_or(Ok(()))
        }
    }
}
