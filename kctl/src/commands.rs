//! Dispatches each command to its module: one file per command.

mod adopt;
mod approve;
mod audit;
mod auth;
mod batch;
mod catalogue;
mod change;
mod cluster;
mod completion;
mod conf;
mod config;
mod consent;
mod contexts;
mod dashboard;
mod dev;
mod diff;
mod doctor;
mod enable;
mod explain;
mod export;
mod group;
mod install;
mod lint;
mod maintenance;
mod manual;
mod new;
mod operation;
mod pack;
mod pull;
mod read;
mod release;
mod remove;
mod rocks;
mod setup;
mod sign;
mod source;
mod status;
mod undo;
mod version;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _};
use kctl_shared::certificate::JoinRole;
use kctl_shared::codes::Code;
use kctl_shared::node_state::HoldChange;

use crate::cli::{Cli, Command, Format, JoinTokenCommand, NodeCommand, PluginCommand, RemoveStep};
use crate::client::Client;
use crate::fail::{CliError, Outcome};
use crate::output::Printer;
use crate::{context, local};

pub use setup::AGENT_CONFIG;

/// What every command gets.
pub struct CommandContext {
    pub client: Client,
    pub printer: Printer,
}

pub fn run(args: Vec<OsString>) -> ExitCode {
    if let Some(completed) = completion::answer(&args) {
        return completed;
    }

    let parsed = Cli::command().try_get_matches_from(args);
    let (cli, matches) =
        match parsed.and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches))) {
            Ok(parsed) => parsed,
            Err(e) => {
                let _closed = e.print();
                return ExitCode::from(if e.use_stderr() { 64 } else { 0 });
            }
        };
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(e) => return CliError::from(e).report(),
    };
    let outcome = match local::Request::of(&cli, &matches) {
        Ok(Some(request)) => runtime.block_on(local::run(request, cli, async |cli, client| {
            dispatch(cli, Some(client)).await
        })),
        Ok(None) => runtime.block_on(dispatch(cli, None)),
        Err(fail) => Err(fail),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(fail) => fail.report(),
    }
}

/// `local`: the client of the embedded member, with `--local`.
async fn dispatch(cli: Cli, local: Option<Client>) -> Outcome {
    let printer = Printer::new(&cli.global);
    if printer.format == Format::Sarif
        && !matches!(cli.command, Command::Plugin(PluginCommand::Lint(_)))
    {
        return Err(CliError::usage(
            Code::FORMAT_UNKNOWN,
            "only `kctl plugin lint` can write SARIF",
            "use -o json",
        ));
    }

    let ctx = || -> Outcome<CommandContext> {
        let client = local
            .clone()
            .map_or_else(|| Client::new(context::resolve(&cli.global)?), Ok)?;
        Ok(CommandContext { client, printer })
    };

    match cli.command {
        Command::Completion { shell } => completion::run(shell),
        Command::Manual {
            dir,
            markdown: false,
        } => manual::run(&dir),
        Command::Manual {
            dir,
            markdown: true,
        } => manual::markdown(&dir),
        Command::Conf(command) => conf::run(&printer, &command),
        Command::Config(command) => config::run(&ctx()?, command).await,
        Command::Diff(args) => config::diff(&ctx()?, args).await,
        Command::Apply(args) => config::apply(&ctx()?, args).await,
        Command::Dashboard(args) => dashboard::run(&ctx()?, args).await,
        Command::Dev(args) => dev::run(args).await,
        Command::Doctor(args) if args.local => doctor::local::run(&printer, &args).await,
        Command::Doctor(args) => doctor::cluster::run(&ctx()?, &args).await,
        Command::Explain { code } => explain::run(&printer, code.as_deref()),
        Command::Version => version::run(&cli.global, &printer).await,
        Command::Status { watch } => status::run(&ctx()?, watch).await,
        Command::Operation(command) => operation::run(&ctx()?, command).await,
        Command::Auth(command) => auth::run(&cli.global, ctx, command).await,
        Command::Context(command) => contexts::run(&printer, command),
        Command::Node(NodeCommand::Init(args)) => setup::node::run(&printer, ctx, args).await,
        Command::Node(NodeCommand::Token(JoinTokenCommand::Create(args))) => {
            auth::join_token(&ctx()?, JoinRole::Node, args).await
        }
        Command::Node(NodeCommand::Adopt(args)) => adopt::run(&ctx()?, args).await,
        Command::Node(NodeCommand::Approve(args)) => approve::run(&ctx()?, args).await,
        Command::Node(NodeCommand::Hold(args)) => {
            maintenance::hold(
                &ctx()?,
                args,
                HoldChange::Hold,
                "held: kctl changes nothing on it",
            )
            .await
        }
        Command::Node(NodeCommand::Drain(args)) => maintenance::drain(&ctx()?, args).await,
        Command::Node(NodeCommand::Unhold(args)) => {
            maintenance::hold(
                &ctx()?,
                args,
                HoldChange::Unhold,
                "released: kctl may change it again",
            )
            .await
        }
        Command::Node(NodeCommand::Reconcile(args)) => maintenance::reconcile(&ctx()?, args).await,
        Command::Node(NodeCommand::Decommission(args)) => {
            maintenance::decommission(&ctx()?, args).await
        }
        Command::Group(command) => group::run(&ctx()?, command).await,
        Command::Node(NodeCommand::List) => read::nodes(&ctx()?).await,
        Command::Node(NodeCommand::Get { id }) => read::node(&ctx()?, id).await,
        Command::Audit(args) => audit::run(&printer, ctx, args).await,
        Command::Cluster(command) => cluster::run(&cli.global, &printer, ctx, command).await,
        Command::Plugin(command) => match command {
            PluginCommand::New(args) => new::run(&printer, &args),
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
                    lint::run(&printer, client.as_ref(), &args, source).await
                };
                source::locally(
                    &args.source,
                    Some(args.judge.kong.unwrap_or_default()),
                    lint,
                )
                .await
            }
            PluginCommand::Pack(args) => {
                let kong = Some(args.judge.kong.unwrap_or_default());
                source::locally(&args.source, kong, async |source| {
                    pack::run(&printer, &args, source)
                })
                .await
            }
            PluginCommand::Export(args) if args.installed => {
                export::installed(&ctx()?, &args).await
            }
            PluginCommand::Export(args) => export::sources(&printer, &args).await,
            PluginCommand::Keygen(args) => sign::keygen(&printer, &args),
            PluginCommand::Sign(args) => {
                source::locally(&args.source, args.kong, async |source| {
                    sign::sign(&printer, &args, source)
                })
                .await
            }
            PluginCommand::Search(args) => rocks::search(&printer, &args).await,
            PluginCommand::Versions(args) => rocks::versions(&printer, &args).await,
            PluginCommand::Bundle(args) => rocks::bundle(&printer, args).await,
            PluginCommand::Push(args) => rocks::push(&printer, &args),
            PluginCommand::Install(args) => {
                let request = args.source.request()?;
                config::install_and_apply(&ctx()?, *args, request).await
            }
            PluginCommand::Outdated(args) => rocks::outdated(&ctx()?, &args).await,
            PluginCommand::Upgrade(args) => rocks::upgrade(&ctx()?, *args).await,
            PluginCommand::Promote(args) => install::promote(&ctx()?, *args).await,
            PluginCommand::Pull(args) => pull::run(&ctx()?, args).await,
            PluginCommand::Diff(args) => diff::run(&ctx()?, *args).await,
            PluginCommand::Remove(args) => remove::run(&ctx()?, args.removal, args.step).await,
            PluginCommand::Disable(args) => remove::run(&ctx()?, args, RemoveStep::Disable).await,
            PluginCommand::Enable(args) => enable::run(&ctx()?, args).await,
            PluginCommand::History(args) => undo::history(&ctx()?, args).await,
            PluginCommand::Undo(args) => undo::undo(&ctx()?, *args).await,
            PluginCommand::Pin { pin, version } => undo::pin(&ctx()?, pin, version, false).await,
            PluginCommand::Unpin(args) => undo::pin(&ctx()?, args, None, true).await,
            PluginCommand::List => read::plugins(&ctx()?).await,
            PluginCommand::Get(args) => read::plugin(&ctx()?, args.name, args.group).await,
        },
    }
}
