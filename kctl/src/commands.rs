//! Parses the command line and dispatches to the command's module.
//!
//! The modules follow the command line: `kctl node list` is in `commands/node/list.rs`. Installs,
//! `apply`, `plugin try` and `plugin export` are crates of their own. The arguments and help texts
//! are in [`crate::cli`].

mod audit;
mod auth;
pub mod change;
mod cluster;
mod completion;
mod conf;
pub(crate) mod config;
mod context;
mod dashboard;
mod dev;
mod diff;
mod doctor;
mod explain;
mod group;
pub mod konnect;
mod manual;
mod node;
mod operation;
pub(crate) mod plugin;
mod status;
mod version;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory as _};
use kctl_apply::apply;
use kctl_client::context_choice::choose_context;
use kctl_client::global_flags::OutputFormat;
use kctl_client::output::{self, Printer, report_error};
use kctl_client::{CliError, Client, CommandContext, CommandOutcome, names, progress};
use kctl_protocol::codes::Code;
use kctl_setup::local;

use crate::cli::{Cli, CliCommand, PluginCommand};
use crate::{local_options, usage};

pub fn run(args: Vec<OsString>) -> ExitCode {
    if let Some(exit_code) = completion::answer(&args) {
        return exit_code;
    }

    let (mut cli, matches) = match usage::parse(&args) {
        Ok(parsed) => parsed,
        Err(exit_code) => return exit_code,
    };
    output::set_verbose(cli.global.verbose);
    kctl_install::source::trust_network(cli.global.insecure);
    progress::restart_clock();
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => return report_error(CliError::from(error)),
    };

    // With `--local`, a member and an agent run inside this process for the length of the command.
    let outcome = match local_options::read_request(&mut cli, &matches) {
        Ok(Some(request)) => runtime.block_on(local::run(request, async |client, request_id| {
            if let Some(id) = request_id {
                local_options::set_request_id(&mut cli.command, id);
            }
            dispatch(cli, &matches, Some(client)).await
        })),
        Ok(None) => runtime.block_on(dispatch(cli, &matches, None)),
        Err(error) => Err(error),
    };
    output::terminal::erase_status();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report_error(error),
    }
}

/// `local_client` is the client of the embedded member, with `--local`.
async fn dispatch(cli: Cli, matches: &ArgMatches, local_client: Option<Client>) -> CommandOutcome {
    let printer = Printer::new(&cli.global);
    if printer.format == OutputFormat::Sarif
        && !matches!(cli.command, CliCommand::Plugin(PluginCommand::Lint(_)))
    {
        return Err(CliError::usage(
            Code::FORMAT_UNKNOWN,
            "only `kctl plugin lint` can write SARIF",
            "use -o json",
        ));
    }

    let is_diff = matches!(cli.command, CliCommand::Diff(_));
    if printer.format == OutputFormat::Markdown && !is_diff {
        return Err(CliError::usage(
            Code::FORMAT_UNKNOWN,
            "only `kctl diff` can write Markdown",
            "use -o json",
        ));
    }

    // This fails without a configured control plane, so only the commands that need one call it.
    let ctx = || -> CommandOutcome<CommandContext> {
        let client = match &local_client {
            Some(client) => client.clone(),
            None => Client::new(choose_context(&cli.global)?)?,
        };
        Ok(CommandContext { client, printer })
    };

    let mut outcome = match cli.command {
        CliCommand::Completion { shell } => completion::run(shell),
        CliCommand::Manual { dir, markdown } if markdown => manual::write_markdown(&dir),
        CliCommand::Manual { dir, .. } => manual::write_man_pages(&dir),
        CliCommand::Conf(command) => conf::run(&printer, &command),
        CliCommand::Config(command) => config::run(&ctx()?, command).await,
        CliCommand::Diff(args) => diff::run(&ctx()?, args).await,
        CliCommand::Apply(args) => apply::run(&ctx()?, args).await,
        CliCommand::History(args) => change::history::run(&ctx()?, args).await,
        CliCommand::Undo(args) => change::undo::run(&ctx()?, *args).await,
        CliCommand::Dashboard(args) => dashboard::run(&ctx()?, args).await,
        CliCommand::Dev(args) => dev::run(args).await,
        CliCommand::Doctor(args) if args.local => doctor::local::run(&printer, &args).await,
        CliCommand::Doctor(args) => doctor::cluster::run(&ctx()?, &args).await,
        CliCommand::Explain { code } => explain::run(&printer, code.as_deref()),
        CliCommand::Version => version::run(&cli.global, &printer).await,
        CliCommand::Status { watch } => status::run(&ctx()?, watch).await,
        CliCommand::Operation(command) => operation::run(&ctx()?, command).await,
        CliCommand::Auth(command) => auth::run(&cli.global, ctx, command).await,
        CliCommand::Context(command) => context::run(&printer, command),
        CliCommand::Group(command) => group::run(&ctx()?, command).await,
        CliCommand::Audit(args) => audit::run(&printer, ctx, args).await,
        CliCommand::Cluster(command) => cluster::run(&cli.global, &printer, ctx, command).await,
        CliCommand::Node(command) => node::run(&printer, ctx, command).await,
        CliCommand::Plugin(command) => plugin::run(&printer, ctx, command).await,
    };
    // Improve an error with what the cluster knows: a similar name for a mistyped one.
    if let Err(CliError::Fault(fault)) = &mut outcome
        && let Ok(ctx) = ctx()
    {
        names::add_suggestion(&ctx, &Cli::command(), matches, fault).await;
    }
    outcome
}
