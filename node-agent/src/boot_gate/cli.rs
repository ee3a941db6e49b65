//! The command line and the output of `kctl node-agent sync --once`, the boot gate. It prepares the
//! node's plugins before Kong starts, and its exit code tells whether Kong may start.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command};
use kctl_net::daemon::Daemon;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::{BootGateOptions, BootObstacle, BootOutcome, NextStep, prepare_node};
use crate::config::{NodeAgentConfig, parse_duration};

/// The boot gate's command line.
pub fn command(daemon: Daemon) -> Command {
    let flag = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
    let wait = Arg::new("wait")
        .long("wait")
        .default_value("30s")
        .value_parser(parse_duration);
    daemon
        .command()
        .about("Prepares plugin files and kong.conf before Kong starts, then exits")
        .after_help(
            "Exit code 0: Kong may start. Exit code 1: Kong would fail because of a plugin, \
             or lack one.",
        )
        .arg(
            flag("once")
                .required(true)
                .help("Prepare the node once and exit"),
        )
        .arg(
            wait.value_name("DURATION")
                .help("How long to wait for the control plane before using its last known spec"),
        )
        .arg(
            flag("best-effort")
                .help("Let Kong start with the present files and kong.conf if a step fails"),
        )
}

/// Runs the boot gate; exit code 0 when Kong may start.
pub fn main(daemon: Daemon, args: Vec<OsString>) -> ExitCode {
    daemon.run_main(command(daemon), args, |args, config, shutdown| {
        let options = read_options(args);
        async move {
            let prepare = async { prepare_node(&NodeAgentConfig::load(&config)?, &options).await };
            let outcome = tokio::select! {
                () = shutdown.cancelled() => {
                    let message = "interrupted before the node was ready";
                    let fault = Fault::new(Code::INTERRUPTED, message);
                    Err(BootObstacle::Plugin(fault.hint("run it again")))
                }
                outcome = prepare => outcome,
            };
            print_outcome(outcome, &options)
        }
    })
}

fn read_options(args: &ArgMatches) -> BootGateOptions {
    BootGateOptions {
        // clap supplies the default.
        wait: args.get_one("wait").copied().unwrap_or_default(),
        best_effort: args.get_flag("best-effort"),
        // The rest is fixed on a host: only a container has a directory of fallback plugins, may
        // skip the registration, or starts Kong itself.
        fallback: None,
        registers: true,
        next_step: NextStep::Exits,
    }
}

/// Prints the outcome if Kong may start. Otherwise returns the fault that keeps Kong down.
fn print_outcome(
    outcome: Result<BootOutcome, BootObstacle>,
    options: &BootGateOptions,
) -> Result<(), Fault> {
    match outcome {
        Ok(outcome) => match outcome.untested {
            None => println!("✔ {}; Kong may start", outcome.sentence),
            Some(why) => {
                eprintln!("⚠ the plugins were not tested: {why}");
                println!("⚠ {}; Kong may start", outcome.sentence);
            }
        },
        // This failure does not show that a plugin is missing or broken, so Kong may start.
        Err(BootObstacle::Other(fault)) => {
            eprintln!(
                "⚠ {fault}\n  {}\n  Kong starts with the present files and kong.conf",
                fault.hint
            );
        }
        Err(BootObstacle::Plugin(fault)) if options.best_effort => {
            eprintln!(
                "⚠ {fault}\n  Kong starts with the present files and kong.conf (--best-effort)"
            );
        }
        Err(BootObstacle::Plugin(fault)) => return Err(fault),
    }
    Ok(())
}
