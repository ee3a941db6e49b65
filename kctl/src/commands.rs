//! Dispatches each command to its module: one file per command.

mod adopt;
mod approve;
mod audit;
mod auth;
mod batch;
mod change;
mod cluster;
mod completion;
mod conf;
mod config;
mod consent;
mod contexts;
mod dev;
mod doctor;
mod enable;
mod explain;
mod group;
mod install;
mod lint;
mod maintenance;
mod manual;
mod new;
mod operation;
mod pack;
mod preview;
mod read;
mod remove;
mod sign;
mod source;
mod status;
mod undo;
mod version;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser as _;
use kctl_shared::codes::Code;

use crate::cli::{Cli, Command, Format, JoinTokenCommand, NodeCommand, PluginCommand, RemoveStep};
use crate::client::Client;
use crate::context;
use crate::download;
use crate::fail::{CliError, Outcome};
use crate::output::Printer;

/// What every command gets.
pub struct CommandContext {
    pub client: Client,
    pub printer: Printer,
}

pub fn run(args: Vec<OsString>) -> ExitCode {
    let cli = match Cli::try_parse_from(args) {
        Ok(cli) => cli,
        Err(e) => {
            let _closed = e.print();
            return ExitCode::from(if e.use_stderr() { 64 } else { 0 });
        }
    };
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(e) => return CliError::from(e).report(),
    };
    match runtime.block_on(dispatch(cli)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(fail) => fail.report(),
    }
}

async fn dispatch(cli: Cli) -> Outcome {
    let printer = Printer::new(&cli.global);
    if printer.format == Format::Sarif && !matches!(cli.command, Command::Plugin(PluginCommand::Lint(_))) {
        return Err(CliError::usage(
            Code::FORMAT_UNKNOWN,
            "only `kctl plugin lint` can write SARIF",
            "use -o json",
        ));
    }
    let verb = || -> Outcome<CommandContext> {
        Ok(CommandContext { client: Client::new(context::resolve(&cli.global)?)?, printer })
    };
    match cli.command {
        Command::Completion { shell } => completion::run(shell),
        Command::Manual { dir, markdown: false } => manual::run(&dir),
        Command::Manual { dir, markdown: true } => manual::markdown(&dir),
        Command::Conf(command) => conf::run(&printer, &command),
        Command::Config(command) => config::run(&verb()?, command).await,
        Command::Diff(args) => config::diff(&verb()?, args).await,
        Command::Apply(args) => config::apply(&verb()?, args).await,
        Command::Dev(args) => dev::run(args).await,
        Command::Doctor(args) if args.local => doctor::local(&printer, &args).await,
        Command::Doctor(args) => doctor::cluster(&verb()?, &args).await,
        Command::Explain { code } => explain::run(&printer, code.as_deref()),
        Command::Version => version::run(&cli.global, &printer).await,
        Command::Status { watch } => status::run(&verb()?, watch).await,
        Command::Operation(command) => operation::run(&verb()?, command).await,
        Command::Auth(command) => auth::run(&cli.global, verb, command).await,
        Command::Context(command) => contexts::run(&printer, command),
        Command::Node(NodeCommand::Token(JoinTokenCommand::Create(args))) => {
            auth::join_token(&verb()?, "node", args).await
        }
        Command::Node(NodeCommand::Adopt(args)) => adopt::run(&verb()?, args).await,
        Command::Node(NodeCommand::Approve(args)) => approve::run(&verb()?, args).await,
        Command::Node(NodeCommand::Hold(args)) => {
            maintenance::hold(&verb()?, args, "hold", "held: kctl changes nothing on it").await
        }
        Command::Node(NodeCommand::Drain(args)) => maintenance::drain(&verb()?, args).await,
        Command::Node(NodeCommand::Unhold(args)) => {
            maintenance::hold(&verb()?, args, "unhold", "released: kctl may change it again").await
        }
        Command::Node(NodeCommand::Reconcile(args)) => maintenance::reconcile(&verb()?, args).await,
        Command::Node(NodeCommand::Decommission(args)) => maintenance::decommission(&verb()?, args).await,
        Command::Group(command) => group::run(&verb()?, command).await,
        Command::Node(NodeCommand::List) => read::nodes(&verb()?).await,
        Command::Node(NodeCommand::Get { id }) => read::node(&verb()?, id).await,
        Command::Audit(args) => match audit::offline(&printer, &args) {
            Some(done) => done,
            None => audit::run(&verb()?, args).await,
        },
        Command::Cluster(command) => match cluster::offline(&printer, &command) {
            Some(done) => done,
            None => cluster::run(&cli.global, &verb()?, command).await,
        },
        Command::Plugin(command) => match command {
            PluginCommand::New(args) => new::run(&printer, &args),
            PluginCommand::Lint(mut args) => {
                let _fetched = download::localize(&mut args.source).await?;
                let client = if args.against_cluster { Some(verb()?.client) } else { None };
                lint::run(&printer, client.as_ref(), &args).await
            }
            PluginCommand::Pack(mut args) => {
                let _fetched = download::localize(&mut args.source).await?;
                pack::run(&printer, &args)
            }
            PluginCommand::Keygen(args) => sign::keygen(&printer, &args),
            PluginCommand::Sign(mut args) => {
                let _fetched = download::localize(&mut args.source).await?;
                sign::sign(&printer, &args)
            }
            PluginCommand::Install(args) if args.config.is_empty() => install::run(&verb()?, *args).await,
            PluginCommand::Install(args) => config::install_and_apply(&verb()?, *args).await,
            PluginCommand::Remove(args) => remove::run(&verb()?, args.removal, args.step).await,
            PluginCommand::Disable(args) => remove::run(&verb()?, args, RemoveStep::Disable).await,
            PluginCommand::Enable(args) => enable::run(&verb()?, args).await,
            PluginCommand::History(args) => undo::history(&verb()?, args).await,
            PluginCommand::Undo(args) => undo::undo(&verb()?, *args).await,
            PluginCommand::Pin { pin, version } => undo::pin(&verb()?, pin, version, false).await,
            PluginCommand::Unpin(args) => undo::pin(&verb()?, args, None, true).await,
            PluginCommand::List => read::plugins(&verb()?).await,
            PluginCommand::Get { name, group } => read::plugin(&verb()?, name, group).await,
        },
    }
}
