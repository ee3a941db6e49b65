//! `kctl config …`: manages plugin configurations, the plugin entities in Kong.

mod caveats;
mod edit;
mod show;

use kctl_client::{CommandContext, CommandOutcome};

use crate::cli::ConfigCommand;

pub(crate) async fn run(ctx: &CommandContext, command: ConfigCommand) -> CommandOutcome {
    match command {
        ConfigCommand::List(args) => show::list(ctx, args).await,
        ConfigCommand::Get(args) => show::get(ctx, args).await,
        ConfigCommand::Export(args) => show::export(ctx, args).await,
        ConfigCommand::Set(args) => edit::set(ctx, args).await,
        ConfigCommand::Delete(args) => edit::delete(ctx, args).await,
        ConfigCommand::Adopt(args) => edit::adopt(ctx, args).await,
    }
}
