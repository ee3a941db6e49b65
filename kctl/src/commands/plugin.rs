//! `kctl plugin …`: develops, installs, inspects and removes plugins.

mod bundle;
mod bundled;
mod diff;
mod enable;
mod get;
mod keygen;
mod lint;
pub mod list;
mod new;
mod outdated;
mod pack;
mod pin;
mod promote;
mod prune;
mod pull;
mod push;
mod remove;
mod search;
mod sign;
mod upgrade;
mod versions;

use kctl_apply::apply;
use kctl_client::output::Printer;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_install::source;

use crate::cli::{PluginCommand, RemoveStep};

/// `ctx` fails without a configured control plane, so only the commands that need one call it.
pub(crate) async fn run(
    printer: &Printer,
    ctx: impl Fn() -> CommandOutcome<CommandContext>,
    command: PluginCommand,
) -> CommandOutcome {
    // Reject the name of a plugin that comes with Kong, with a hint at `kctl config`.
    bundled::refer_to_config(&command)?;
    match command {
        PluginCommand::New(args) => new::run(printer, &args),
        PluginCommand::Try(args) => kctl_trial::run(printer, &args).await,
        PluginCommand::Lint(args) if args.cluster.installed => {
            lint::installed::run(&ctx()?, &args).await
        }
        PluginCommand::Lint(args) => {
            let lint = async |source: &_| {
                let client = if args.against_cluster {
                    Some(ctx()?.client)
                } else {
                    None
                };
                lint::run(printer, client.as_ref(), &args, source).await
            };
            let kong = Some(args.linter.kong.unwrap_or_default());
            source::run_without_cluster(&args.source, kong, lint).await
        }
        PluginCommand::Pack(args) => {
            let kong = Some(args.linter.kong.unwrap_or_default());
            source::run_without_cluster(&args.source, kong, async |source| {
                pack::run(printer, &args, source)
            })
            .await
        }
        PluginCommand::Export(args) if args.installed => {
            kctl_export::export_installed(&ctx()?, &args).await
        }
        PluginCommand::Export(args) => kctl_export::export_sources(printer, &args).await,
        PluginCommand::Keygen(args) => keygen::run(printer, &args),
        PluginCommand::Sign(args) => {
            source::run_without_cluster(&args.source, args.kong, async |source| {
                sign::run(printer, &args, source)
            })
            .await
        }
        PluginCommand::Search(args) => search::run(printer, &args).await,
        PluginCommand::Versions(args) => versions::run(printer, &args).await,
        PluginCommand::Bundle(args) => bundle::run(printer, args).await,
        PluginCommand::Push(args) => push::run(printer, &args),
        // An install may also apply configurations, with `--config`.
        PluginCommand::Install(args) => {
            let request = args.source.request()?;
            apply::install_and_apply(&ctx()?, *args, request).await
        }
        PluginCommand::Outdated(args) => outdated::run(&ctx()?, &args).await,
        PluginCommand::Upgrade(args) => upgrade::run(&ctx()?, *args).await,
        PluginCommand::Promote(args) => promote::run(&ctx()?, *args).await,
        PluginCommand::Prune(args) => prune::run(&ctx()?, args).await,
        PluginCommand::Pull(args) => pull::run(&ctx()?, args).await,
        PluginCommand::Diff(args) => diff::run(&ctx()?, *args).await,
        PluginCommand::Remove(args) => remove::run(&ctx()?, args.removal, args.step).await,
        PluginCommand::Disable(args) => remove::run(&ctx()?, args, RemoveStep::Disable).await,
        PluginCommand::Enable(args) => enable::run(&ctx()?, args).await,
        PluginCommand::Pin { pin, version } => pin::pin(&ctx()?, pin, version).await,
        PluginCommand::Unpin(args) => pin::unpin(&ctx()?, args).await,
        PluginCommand::List => list::run(&ctx()?).await,
        PluginCommand::Get(args) => get::run(&ctx()?, args.name, args.group).await,
    }
}
