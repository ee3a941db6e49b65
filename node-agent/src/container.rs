//! `run`: the first process of Kong's container. It passes the boot gate, starts Kong, and keeps the agent beside it.
//!
//! ```text
//! run ──▶ boot gate ──▶ a job: becomes the command
//!                  └──▶ a node: supervisor ──▶ Kong ──stderr──▶ the container's log, and a copy
//!                                         └──▶ agent ◀── reads the copy
//! ```
//!
//! The container's own files may be read-only, so the agent edits a copy of kong.conf ([`kong_settings`]).

mod agent;
mod directory;
pub mod install;
mod invocation;
mod kong_settings;
mod settings;
mod signals;
mod stderr;
mod supervisor;

use std::convert::Infallible;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::{Arg, value_parser};
use kctl_net::daemon::Daemon;
use kctl_net::tls::JOIN_TOKEN;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use crate::boot_gate::{self, BootGateOptions, NextStep};
use crate::config::Config;
use crate::gateway::process::{self, ProcessTree};
use crate::gateway::start_environment::Variables;
use crate::goodbye::{self, Ending};
use agent::AgentProcess;
use directory::Directory;
use invocation::Invocation;
use kong_settings::KongSettings;
use settings::{Options, Settings};
use signals::Signals;

/// How long the boot gate waits for the control plane.
const GATE_WAIT: Duration = Duration::from_secs(30);

const AFTER_HELP: &str = "\
`kong docker-start`, and `kong start` in the foreground, are a node. Any other command only gets the group's plugins. \
The exit code is that of the command.

The settings are variables: KCTL_JOIN_TOKEN or KCTL_JOIN_TOKEN_FILE, KCTL_SERVER, KCTL_INSECURE, KCTL_GROUP, KCTL_NODE, \
KCTL_DIR and KCTL_FORGET_AFTER.";

/// The command line of `run`.
pub fn command(daemon: Daemon) -> clap::Command {
    let words = Arg::new("command").required(true).num_args(1..).trailing_var_arg(true);
    daemon
        .command()
        .bin_name("kctl node-agent run")
        .about("Runs Kong with its plugins and its agent, as the first process of a container")
        .after_help(AFTER_HELP)
        // `Settings` reads the variable, so that an empty one does not hide the token in a file.
        .mut_arg("join-token", |token| token.env(None))
        .mut_arg("config", |config| {
            config.required(false).help("A TOML file with further settings of the agent")
        })
        .arg(words.value_parser(value_parser!(OsString)).help("The container's entrypoint and its arguments"))
}

/// Runs `run`. The process ends with the exit code of the command, or with 1 if the command was not started.
pub fn main(daemon: Daemon, args: Vec<OsString>) -> ExitCode {
    daemon.main_of(command(daemon), args, |args, file, _| {
        let words: Vec<OsString> = args.get_many("command").into_iter().flatten().cloned().collect();
        let options = Options {
            file: Some(file).filter(|file| !file.as_os_str().is_empty()),
            join_token: args.get_one::<String>("join-token").cloned(),
            log_json: args.get_flag("log-json"),
        };
        async move {
            let code = run(&words, &options).await?;
            // Dropping the runtime would wait for name lookups that hang.
            std::process::exit(code)
        }
    })
}

async fn run(words: &[OsString], options: &Options) -> Result<i32, Fault> {
    let mut signals = Signals::listen()?;
    let variables: Variables = process::in_text(std::env::vars_os()).collect();
    let invocation = Invocation::of(words);
    let settings = Settings::read(options, &variables)?;
    let kong = KongSettings::read(invocation.conf.clone().or_else(|| settings.conf()), &variables)?;

    let directory = Directory::choose(&variables)?;
    let (text, config) = settings.agent_config(&directory, &invocation, &invocation.prefix(&kong))?;
    let prefix = config.kong()?.prefix;
    let is_node = invocation.is_node(&kong);
    let launch = || Ok::<_, Fault>(child(words, &variables, kong.to_start_with(&directory.kong_conf())?));

    let is_running = ProcessTree::of(&prefix).is_some();
    let _ours = match directory.lock() {
        // A command that a person runs in the container of a node.
        Err(_) if is_running && !is_node => match exec(launch()?)? {},
        locked => locked?,
    };
    Directory::write(&directory.kong_conf(), kong.conf_text())?;

    let gate = BootGateOptions {
        wait: GATE_WAIT,
        best_effort: false,
        registers: is_node,
        then: NextStep::StartsKong,
    };
    let passed = tokio::select! {
        signal = signals.stop() => Ok(Err(signal)),
        report = boot_gate::gate(&config, &gate) => report.map(Ok),
    };
    if is_node && !matches!(passed, Ok(Ok(_))) {
        leave_early(&config).await;
    }
    match passed.map_err(for_container)? {
        Ok(report) => tracing::info!("{report}"),
        Err(signal) => return Ok(killed_by(signal.as_raw())),
    }

    if !is_node {
        tracing::info!(
            "the command is not `kong docker-start` or `kong start` in the foreground, so no agent runs"
        );
        match exec(launch()?)? {}
    }

    let started = Directory::write(&directory.agent_config(), text.as_bytes()).and_then(|()| {
        let agent = AgentProcess::new(&directory, &config, kong.moved(), options.log_json)?;
        supervisor::Supervisor::start(launch()?, agent, &config, prefix, &directory.stderr_copy())
    });
    match started {
        Ok(supervisor) => Ok(supervisor.run(signals).await),
        Err(fault) => {
            leave_early(&config).await;
            Err(fault)
        }
    }
}

/// The user's command, with Kong's `settings` and without the join token.
fn child(words: &[OsString], variables: &Variables, settings: Vec<(String, Option<String>)>) -> Command {
    let mut command = Command::new(words.first().cloned().unwrap_or_default());
    command.args(words.iter().skip(1)).env_remove(JOIN_TOKEN).env_remove(settings::JOIN_TOKEN_FILE);
    if install::is_hooked(variables) {
        command.env_remove(install::BASH_ENV);
    }
    for (name, value) in settings {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

/// Replaces this process with `command`.
fn exec(mut command: Command) -> Result<Infallible, Fault> {
    let error = command.exec();
    Err(not_started(&command, &error))
}

fn not_started(command: &Command, error: &std::io::Error) -> Fault {
    let code = match error.kind() {
        std::io::ErrorKind::NotFound => Code::KONG_NOT_FOUND,
        _ => Code::KONG_NOT_RUNNABLE,
    };
    Fault::new(code, format!("cannot run {}: {error}", command.get_program().display()))
        .hint("name the image's entrypoint: kctl node-agent run -- /docker-entrypoint.sh kong docker-start")
}

/// Removes the advice to use `--best-effort`, which `run` does not have.
fn for_container(fault: Fault) -> Fault {
    if !fault.hint.contains("--best-effort") {
        return fault;
    }
    let hint = format!("check that this container can reach a member; kctl explain {}", fault.code);
    fault.hint(hint)
}

/// Takes back the registration that the boot gate may have made.
async fn leave_early(config: &Config) {
    goodbye::say(config, Ending::Stopped).await;
}

/// The exit code that a shell gives a process that a signal ended.
fn killed_by(signal: i32) -> i32 {
    128 + signal
}
