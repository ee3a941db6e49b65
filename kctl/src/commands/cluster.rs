//! `kctl cluster`: members, leadership and backups.

mod backup;
mod ca;
mod encrypt;
mod init;
mod members;
pub mod status;

use kctl_client::global_flags::Global;
use kctl_client::output::Printer;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::certificate::JoinRole;

use super::auth::token;
use crate::cli::{ClusterCommand, JoinTokenCommand};

/// `ctx` fails without a configured control plane, so only the commands that need one call it.
pub(crate) async fn run(
    global: &Global,
    printer: &Printer,
    ctx: impl FnOnce() -> CommandOutcome<CommandContext>,
    command: ClusterCommand,
) -> CommandOutcome {
    match command {
        ClusterCommand::Init(args) => init::run(global, printer, args).await,
        ClusterCommand::Inspect { file } => backup::inspect(printer, &file),
        ClusterCommand::Restore(args) => backup::restore(printer, &args),
        ClusterCommand::Status => status::run(&ctx()?).await,
        ClusterCommand::Members => members::list(&ctx()?).await,
        ClusterCommand::Join { address, change } => members::join(&ctx()?, address, change).await,
        ClusterCommand::Remove { id, change, yes } => {
            members::remove(&ctx()?, id, change, yes).await
        }
        ClusterCommand::Token(JoinTokenCommand::Create(args)) => {
            token::create_join_token(&ctx()?, JoinRole::Member, args).await
        }
        ClusterCommand::Ca(command) => ca::run(&ctx()?, command).await,
        ClusterCommand::Encrypt {
            force,
            reason,
            timeout,
        } => encrypt::run(global, &ctx()?, reason.text, force, timeout).await,
        ClusterCommand::TransferLeader { id } => members::transfer(&ctx()?, id).await,
        ClusterCommand::Backup { file, force } => backup::write(&ctx()?, &file, force).await,
    }
}
