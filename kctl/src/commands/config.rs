//! `kctl config …`: manages plugin configurations, the plugin entities in Kong.
//!
//! `kctl diff` and `kctl apply` are short for `kctl config diff` and `kctl config apply`.

pub mod apply;
pub(crate) mod args;
mod caveats;
mod change;
pub mod denials;
pub mod diff;
pub mod edit;
pub mod environment;
pub mod files;
mod follow;
pub mod history;
pub mod inline_json;
mod plan;
mod plugin_diff;
pub mod plugins;
pub mod problem;
pub mod rehearsal;
pub mod report;
mod saved_plan;
mod show;
mod undo;

use crate::cli::ConfigCommand;
use crate::command_context::CommandContext;
use crate::fail::Outcome;
pub use follow::result::RevisionResult;

pub(crate) async fn run(ctx: &CommandContext, command: ConfigCommand) -> Outcome {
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
