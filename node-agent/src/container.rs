//! `run`: the first process of Kong's container. It passes the boot gate, starts Kong, and keeps the agent beside it.
//!
//! ```text
//! run ──▶ boot gate ──▶ a job: becomes the command
//!                  └──▶ a node: supervisor ──▶ Kong ──output──▶ the container's log, and a copy
//!                                         └──▶ agent ◀── reads the copy
//! ```
//!
//! With a fallback or `--best-effort`, the command also starts without a member. The agent joins once one answers, and then
//! treats the missing plugins like any other change of its spec.
//!
//! The container's own files may be read-only, so the agent edits a copy of kong.conf ([`kong_settings`]).

mod agent;
mod directory;
mod failed_start;
pub mod install;
mod invocation;
mod job;
mod kong_settings;
mod output;
mod settings;
mod signals;
mod supervisor;

use std::convert::Infallible;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use clap::{Arg, ArgAction, value_parser};
use kctl_net::daemon::Daemon;
use kctl_net::tls::JOIN_TOKEN;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use crate::boot_gate::{self, BootGateOptions, NextStep, Prepared};
use crate::config::{Config, duration};
use crate::gateway::kong::KongConfig;
use crate::gateway::process::start_environment::Variables;
use crate::gateway::process::supervised::Stream;
use crate::gateway::process::{self, ProcessTree};
use crate::goodbye::{self, Ending};
use agent::AgentProcess;
use directory::Directory;
use failed_start::Stderr;
use invocation::Invocation;
pub use kong_settings::EDITED;
use kong_settings::KongSettings;
use settings::{Options, Settings};
use signals::Signals;

const AFTER_HELP: &str = "\
`kong docker-start`, and `kong start` in the foreground, are a node. Any other command only gets the group's plugins. \
The exit code is that of the command.

The settings are variables: KCTL_JOIN_TOKEN or KCTL_JOIN_TOKEN_FILE, KCTL_SERVER, KCTL_INSECURE, KCTL_GROUP, KCTL_NODE, \
KCTL_DIR, KCTL_FORGET_AFTER, KCTL_FALLBACK_DIR, KCTL_BEST_EFFORT and KCTL_WAIT.";

/// The command line of `run`.
pub fn command(daemon: Daemon) -> clap::Command {
    let words = Arg::new("command")
        .required(true)
        .num_args(1..)
        .trailing_var_arg(true);
    let best_effort = Arg::new("best-effort")
        .long("best-effort")
        .action(ArgAction::SetTrue);
    let wait = Arg::new("wait")
        .long("wait")
        .value_name("DURATION")
        .value_parser(duration);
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
        .arg(best_effort.help(
            "If the group's plugins are unavailable, start with those that the container has, and join later. \
             Also KCTL_BEST_EFFORT=true",
        ))
        .arg(wait.help("How long a new node waits for a member. Default: 30s; 3s with a fallback, 5s with --best-effort. Also KCTL_WAIT"))
        .arg(words.value_parser(value_parser!(OsString)).help("The container's entrypoint and its arguments"))
}

/// Runs `run`. The process ends with the exit code of the command, or with 1 if the command was not started.
pub fn main(daemon: Daemon, args: Vec<OsString>) -> ExitCode {
    daemon.main_of(command(daemon), args, |args, file, _| {
        let words: Vec<OsString> = args
            .get_many("command")
            .into_iter()
            .flatten()
            .cloned()
            .collect();
        let options = Options {
            file: Some(file).filter(|file| !file.as_os_str().is_empty()),
            join_token: args.get_one::<String>("join-token").cloned(),
            log_json: args.get_flag("log-json"),
            best_effort: args.get_flag("best-effort"),
            wait: args.get_one("wait").copied(),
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
    let mut settings = Settings::read(options, &variables)?;
    let kong = KongSettings::read(
        invocation.conf.clone().or_else(|| settings.conf()),
        &variables,
    )?;
    let best_effort = settings.best_effort;
    let fallback = settings.fallback.take();
    let wait = settings.wait;

    let directory = Directory::choose(&variables)?;
    let (text, config) =
        settings.agent_config(&directory, &invocation, &invocation.prefix(&kong))?;
    let prefix = config.kong()?.prefix;
    let is_node = invocation.is_node(&kong);
    let launch = || {
        Ok::<_, Fault>(child(
            words,
            &variables,
            kong.to_start_with(&directory.kong_conf())?,
        ))
    };

    let is_running = ProcessTree::of(&prefix).is_some();
    let _ours = match directory.lock() {
        // A command that a person runs in the container of a node.
        Err(_) if is_running && !is_node => match exec(launch()?)? {},
        locked => locked?,
    };
    Directory::write(&directory.kong_conf(), kong.conf_text())?;

    let gate = BootGateOptions {
        wait,
        best_effort,
        fallback,
        registers: is_node,
        then: NextStep::StartsKong,
    };
    let passed = tokio::select! {
        signal = signals.stop() => Ok(Err(signal)),
        prepared = boot_gate::gate(&config, &gate) => announce(prepared.map_err(boot_gate::Obstacle::into_fault), &gate).map(Ok),
    };
    if is_node && !matches!(passed, Ok(Ok(_))) {
        // Take back the registration that the boot gate may have made.
        goodbye::say(&config, Ending::Stopped).await;
    }
    let prepared = match passed? {
        Ok(prepared) => prepared,
        Err(signal) => return Ok(killed_by(signal.as_raw())),
    };
    let explain = async || {
        failed_start::explain(
            &config,
            &prepared,
            &Stderr::read(&directory.copy_of(Stream::Error)),
        )
        .await;
    };

    if !is_node {
        tracing::info!(
            "the command is not `kong docker-start` or `kong start` in the foreground, so no agent runs"
        );
        let is_watched = prepared.is_makeshift(best_effort)
            || tokio::select! {
                signal = signals.stop() => return Ok(killed_by(signal.as_raw())),
                fails = job::may_not_load(&config, &kong, &prepared.plugins) => fails,
            };
        if !is_watched {
            match exec(launch()?)? {}
        }
        let code = job::run(launch()?, &directory, signals).await?;
        if code != 0 {
            explain().await;
        }
        return Ok(code);
    }

    let started = Directory::write(&directory.agent_config(), text.as_bytes()).and_then(|()| {
        let agent = AgentProcess::new(&directory, &config, kong.moved(), options.log_json)?;
        supervisor::Supervisor::start(launch()?, agent, &config, prefix, &directory)
    });
    match started {
        Ok(supervisor) => {
            let exit = supervisor.run(signals).await;
            if exit.has_failed_to_start {
                explain().await;
            }
            Ok(exit.code)
        }
        Err(fault) => {
            goodbye::say(&config, Ending::Stopped).await;
            Err(fault)
        }
    }
}

/// The Kong of the `run` in this container, and the copy of its standard error.
pub fn running() -> Option<(KongConfig, PathBuf)> {
    let directory = Directory::in_use(&process::in_text(std::env::vars_os()).collect())?;
    let text = std::fs::read_to_string(directory.agent_config()).ok()?;
    let kong = Config::parse(&text, &directory.agent_config())
        .ok()?
        .kong()
        .ok()?;
    Some((kong, directory.copy_of(Stream::Error)))
}

/// Logs what the command starts with. With `--best-effort`, it also starts after a failed gate.
fn announce(prepared: Result<Prepared, Fault>, gate: &BootGateOptions) -> Result<Prepared, Fault> {
    let prepared = match prepared {
        Ok(prepared) if prepared.is_makeshift(gate.best_effort) => prepared,
        Ok(prepared) => {
            tracing::info!("{}", prepared.sentence);
            return Ok(prepared);
        }
        Err(fault) if gate.best_effort => {
            tracing::warn!(hint = fault.hint, "{fault}");
            Prepared::nothing()
        }
        Err(fault) => return Err(fault),
    };

    let how = match prepared.is_fallback {
        true => "starting from the fallback in KCTL_FALLBACK_DIR",
        false => "--best-effort: starting with the plugins that this container has",
    };
    tracing::warn!("{how}: {}", prepared.sentence);
    if gate.registers {
        tracing::warn!(
            "Kong rejects a configuration that uses a missing plugin. Once a member accepts this node, \
             its agent gets the group's plugins and reloads Kong"
        );
    }
    Ok(prepared)
}

/// The user's command, with Kong's `settings` and without the join token.
fn child(
    words: &[OsString],
    variables: &Variables,
    settings: Vec<(String, Option<String>)>,
) -> Command {
    let mut command = Command::new(words.first().cloned().unwrap_or_default());
    command
        .args(words.iter().skip(1))
        .env_remove(JOIN_TOKEN)
        .env_remove(settings::JOIN_TOKEN_FILE);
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

/// The exit code that a shell gives a process that a signal ended.
fn killed_by(signal: i32) -> i32 {
    128 + signal
}
