//! The command line of `kctl node-agent run`, the first process of Kong's container.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{Arg, ArgAction, value_parser};
use kctl_net::daemon::Daemon;

use super::run;
use super::settings::ContainerOptions;
use crate::config::parse_duration;

const AFTER_HELP: &str = "\
`kong docker-start`, and `kong start` in the foreground, are a node. Any other command only \
gets the group's plugins. The exit code is that of the command.

The settings are variables: KCTL_JOIN_TOKEN or KCTL_JOIN_TOKEN_FILE, KCTL_SERVER, KCTL_INSECURE, \
KCTL_GROUP, KCTL_NODE, KCTL_DIR, KCTL_FORGET_AFTER, KCTL_FALLBACK_DIR, KCTL_BEST_EFFORT and KCTL_WAIT.";

/// The command line of `run`.
pub fn command(daemon: Daemon) -> clap::Command {
    let command_line = Arg::new("command")
        .required(true)
        .num_args(1..)
        .trailing_var_arg(true);
    let best_effort = Arg::new("best-effort")
        .long("best-effort")
        .action(ArgAction::SetTrue);
    let wait = Arg::new("wait")
        .long("wait")
        .value_name("DURATION")
        .value_parser(parse_duration);
    daemon
        .command()
        .bin_name("kctl node-agent run")
        .about("Runs Kong with its plugins and its agent, as the first process of a container")
        .after_help(AFTER_HELP)
        // `ContainerSettings` reads KCTL_JOIN_TOKEN instead of clap, so that an empty variable does
        // not hide the token in KCTL_JOIN_TOKEN_FILE.
        .mut_arg("join-token", |token| token.env(None))
        .mut_arg("config", |config| {
            config
                .required(false)
                .help("A TOML file with further settings of the agent")
        })
        .arg(best_effort.help(
            "If the group's plugins are unavailable, start with those that the container has, \
             and join later. Also KCTL_BEST_EFFORT=true",
        ))
        .arg(wait.help(
            "How long a new node waits for a member. Default: 30s; 3s with a fallback, 5s \
             with --best-effort. Also KCTL_WAIT",
        ))
        .arg(
            command_line
                .value_parser(value_parser!(OsString))
                .help("The container's entrypoint and its arguments"),
        )
}

/// The entry point. The process ends with the exit code of the user's command, or with 1 if that
/// was not started.
pub fn main(daemon: Daemon, args: Vec<OsString>) -> ExitCode {
    daemon.run_main(command(daemon), args, |args, file, _| {
        let command_line: Vec<OsString> = args
            .get_many("command")
            .into_iter()
            .flatten()
            .cloned()
            .collect();
        let options = ContainerOptions {
            // The path is empty without `--config`.
            file: Some(file).filter(|file| !file.as_os_str().is_empty()),
            join_token: args.get_one::<String>("join-token").cloned(),
            log_json: args.get_flag("log-json"),
            best_effort: args.get_flag("best-effort"),
            wait: args.get_one("wait").copied(),
        };
        async move {
            let code = run(&command_line, &options).await?;
            // Dropping the runtime would wait for name lookups that hang.
            std::process::exit(code)
        }
    })
}
