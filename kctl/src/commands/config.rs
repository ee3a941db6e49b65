//! `kctl config …`: manages plugin configurations, the plugin entities in Kong.
//!
//! `kctl diff` and `kctl apply` are short for `kctl config diff` and `kctl config apply`.

mod caveats;
mod denials;
pub mod diff;
mod edit;
pub mod history;
mod show;
mod undo;

use kctl_apply::apply;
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
        ConfigCommand::Diff(args) => diff::run(ctx, args).await,
        ConfigCommand::Apply(args) => apply::run(ctx, args).await,
        ConfigCommand::History(args) => history::run(ctx, &args.group).await,
        ConfigCommand::Undo(args) => undo::run(ctx, args).await,
        ConfigCommand::Accept(args) => denials::accept(ctx, args).await,
    }
}
