//! `kctl node-agent run`: the first process of Kong's container. It gets the group's plugins (the
//! *boot gate*), starts Kong, and keeps the agent running beside it.
//!
//! ```text
//! run ──▶ boot gate ──▶ a job: becomes the command
//!                  └──▶ a node: supervisor ──▶ Kong ──output──▶ the container's log, and a copy
//!                                         └──▶ agent ◀── reads the copy
//! ```
//!
//! A command that runs Kong in the foreground is a *node*. Any other command, such as
//! `kong migrations up`, is a *job*: it gets the group's plugins, but no agent.
//!
//! With a *fallback* (a directory of exported plugins) or `--best-effort`, the command also starts
//! while no member of the control plane answers. The agent joins once one does, and then treats the
//! missing plugins like any other change of its spec.
//!
//! The container's own files may be read-only, so the agent edits a copy of kong.conf
//! ([`kong_settings`]).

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

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use clap::{Arg, ArgAction, value_parser};
use kctl_kong::config::KongConfig;
use kctl_kong::environment::Variables;
use kctl_kong::process::supervised::Stream;
use kctl_kong::process::{self, ProcessTree};
use kctl_net::daemon::Daemon;
use kctl_net::tls::JOIN_TOKEN_VAR;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use rustix::process::Signal;

use crate::boot_gate::{self, BootGateOptions, BootOutcome, NextStep};
use crate::config::{Config, parse_duration};
use crate::goodbye::{self, Ending};
use agent::AgentProcess;
use directory::Directory;
use failed_start::Stderr;
use invocation::Invocation;
pub use kong_settings::EDITED;
use kong_settings::KongSettings;
use settings::{Options, Settings};
use signals::Signals;
use supervisor::Supervisor;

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
        // `Settings` reads the variable, so that an empty one does not hide the token in a file.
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
        let options = Options {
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

/// Prepares the container and runs the user's command. Returns its exit code.
async fn run(command_line: &[OsString], options: &Options) -> Result<i32, Fault> {
    let mut signals = Signals::listen()?;

    // Read the command line, kctl's settings and Kong's.
    let variables: Variables = process::utf8_variables(std::env::vars_os()).collect();
    let invocation = Invocation::of(command_line);
    let mut settings = Settings::read(options, &variables)?;
    let kong = KongSettings::read(
        invocation.conf.clone().or_else(|| settings.conf()),
        &variables,
    )?;
    let best_effort = settings.best_effort;
    let fallback = settings.fallback.take();
    let wait = settings.wait;

    // Derive the agent's configuration from them.
    let directory = Directory::choose(&variables)?;
    let (agent_toml, config) =
        settings.agent_config(&directory, &invocation, &invocation.prefix(&kong))?;
    let prefix = config.kong()?.prefix;
    let is_node = invocation.is_node(&kong);
    let container = Container {
        command_line,
        variables,
        kong,
        directory,
        config,
    };

    let is_kong_running = ProcessTree::of(&prefix).is_some();
    let lock = container.directory.lock();
    let is_inside_running_node = lock.is_err() && is_kong_running;
    if is_inside_running_node && !is_node {
        // A person runs a command in the container of a node, which has its plugins already.
        // `exec` returns only if it fails.
        return Err(exec(container.build_command()?));
    }
    let _directory_lock = lock?;
    Directory::write(&container.directory.kong_conf(), container.kong.conf_text())?;

    // Get the plugins, and add them to the copy of kong.conf.
    let gate = BootGateOptions {
        wait,
        best_effort,
        fallback,
        registers: is_node,
        next_step: NextStep::StartsKong,
    };
    let boot_outcome = match pass_boot_gate(&container.config, &gate, &mut signals).await? {
        GateEnd::Passed(boot_outcome) => boot_outcome,
        GateEnd::Interrupted(signal) => return Ok(signal_exit_code(signal.as_raw())),
    };

    if is_node {
        container
            .run_node(&boot_outcome, &agent_toml, prefix, options, signals)
            .await
    } else {
        container.run_job(&boot_outcome, &gate, signals).await
    }
}

/// How the boot gate has ended, unless it failed.
enum GateEnd {
    Passed(BootOutcome),
    /// A stop signal arrived first.
    Interrupted(Signal),
}

/// Runs the boot gate until it ends or the container is stopped.
async fn pass_boot_gate(
    config: &Config,
    gate: &BootGateOptions,
    signals: &mut Signals,
) -> Result<GateEnd, Fault> {
    let end = tokio::select! {
        signal = signals.next_stop() => Ok(GateEnd::Interrupted(signal)),
        outcome = boot_gate::prepare_node(config, gate) => {
            let outcome = outcome.map_err(boot_gate::Obstacle::into_fault);
            accept_and_log_outcome(outcome, gate).map(GateEnd::Passed)
        }
    };
    if gate.registers && !matches!(end, Ok(GateEnd::Passed(_))) {
        // Take back the registration that the boot gate may have made.
        goodbye::say(config, Ending::Stopped).await;
    }
    end
}

/// The user's command, and what `run` needs to start it.
struct Container<'a> {
    command_line: &'a [OsString],
    variables: Variables,
    kong: KongSettings,
    directory: Directory,
    config: Config,
}

impl Container<'_> {
    /// Runs a job. Usually the job replaces this process. If a plugin may be missing or broken, the
    /// job runs as a child instead, so that this process can explain its failure.
    async fn run_job(
        &self,
        boot_outcome: &BootOutcome,
        gate: &BootGateOptions,
        mut signals: Signals,
    ) -> Result<i32, Fault> {
        tracing::info!(
            "the command is not `kong docker-start` or `kong start` in the foreground, so no \
             agent runs"
        );
        let plugins = &boot_outcome.plugins;
        let may_fail_on_plugin = boot_outcome.is_degraded(gate.best_effort)
            || tokio::select! {
                signal = signals.next_stop() => return Ok(signal_exit_code(signal.as_raw())),
                fails = job::fails_to_load(&self.config, &self.kong, plugins) => fails,
            };
        if !may_fail_on_plugin {
            return Err(exec(self.build_command()?));
        }

        let code = job::run(self.build_command()?, &self.directory, signals).await?;
        if code != 0 {
            self.explain_failure(boot_outcome).await;
        }
        Ok(code)
    }

    /// Runs Kong and its agent under the supervisor, until Kong ends.
    async fn run_node(
        &self,
        boot_outcome: &BootOutcome,
        agent_toml: &str,
        prefix: PathBuf,
        options: &Options,
        signals: Signals,
    ) -> Result<i32, Fault> {
        let supervisor = match self.start_supervisor(agent_toml, prefix, options) {
            Ok(supervisor) => supervisor,
            Err(fault) => {
                goodbye::say(&self.config, Ending::Stopped).await;
                return Err(fault);
            }
        };

        let exit = supervisor.run(signals).await;
        if exit.has_failed_to_start {
            self.explain_failure(boot_outcome).await;
        }
        Ok(exit.code)
    }

    fn start_supervisor(
        &self,
        agent_toml: &str,
        prefix: PathBuf,
        options: &Options,
    ) -> Result<Supervisor, Fault> {
        let Self {
            kong,
            directory,
            config,
            ..
        } = self;
        Directory::write(&directory.agent_config(), agent_toml.as_bytes())?;
        let agent = AgentProcess::new(directory, config, kong.moved_variables(), options.log_json)?;
        Supervisor::start(self.build_command()?, agent, config, prefix, directory)
    }

    /// Builds the user's command, with the settings of the edited kong.conf and without the join
    /// token.
    fn build_command(&self) -> Result<Command, Fault> {
        let settings = self.kong.start_variables(&self.directory.kong_conf())?;
        let mut command = Command::new(self.command_line.first().cloned().unwrap_or_default());
        command
            .args(self.command_line.iter().skip(1))
            .env_remove(JOIN_TOKEN_VAR)
            .env_remove(settings::JOIN_TOKEN_FILE);
        // `BASH_ENV` may name kctl's hook script, which would start a second `run` inside this one.
        if install::is_hooked(&self.variables) {
            command.env_remove(install::BASH_ENV);
        }
        for (name, value) in settings {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        Ok(command)
    }

    async fn explain_failure(&self, boot_outcome: &BootOutcome) {
        let stderr = Stderr::read(&self.directory.copy_of(Stream::Error));
        failed_start::explain(&self.config, boot_outcome, &stderr).await;
    }
}

/// The Kong of the `run` in this container, and the copy of its standard error.
pub fn find_running_kong() -> Option<(KongConfig, PathBuf)> {
    let directory =
        Directory::find_in_use(&process::utf8_variables(std::env::vars_os()).collect())?;
    let agent_toml = std::fs::read_to_string(directory.agent_config()).ok()?;
    let kong = Config::parse(&agent_toml, &directory.agent_config())
        .ok()?
        .kong()
        .ok()?;
    Some((kong, directory.copy_of(Stream::Error)))
}

/// Logs what the command starts with. With `--best-effort`, it also starts after a failed gate.
fn accept_and_log_outcome(
    boot_outcome: Result<BootOutcome, Fault>,
    gate: &BootGateOptions,
) -> Result<BootOutcome, Fault> {
    match boot_outcome {
        Ok(boot_outcome) => {
            if boot_outcome.is_degraded(gate.best_effort) {
                warn_of_degraded_start(&boot_outcome, gate);
            } else {
                tracing::info!("{}", boot_outcome.sentence);
            }
            Ok(boot_outcome)
        }
        Err(fault) if gate.best_effort => {
            tracing::warn!(hint = fault.hint, "{fault}");
            let boot_outcome = BootOutcome::nothing();
            warn_of_degraded_start(&boot_outcome, gate);
            Ok(boot_outcome)
        }
        Err(fault) => Err(fault),
    }
}

/// Warns that the command starts from the fallback, or may lack some of the group's plugins.
fn warn_of_degraded_start(boot_outcome: &BootOutcome, gate: &BootGateOptions) {
    let how = if boot_outcome.is_fallback {
        "starting from the fallback in KCTL_FALLBACK_DIR"
    } else {
        "--best-effort: starting with the plugins that this container has"
    };
    tracing::warn!("{how}: {}", boot_outcome.sentence);
    if gate.registers {
        tracing::warn!(
            "Kong rejects a configuration that uses a missing plugin. Once a member accepts \
             this node, its agent gets the group's plugins and reloads Kong"
        );
    }
}

/// Replaces this process with `command`. Returns only if that fails.
fn exec(mut command: Command) -> Fault {
    let error = command.exec();
    spawn_fault(&command, &error)
}

fn spawn_fault(command: &Command, error: &std::io::Error) -> Fault {
    let code = match error.kind() {
        std::io::ErrorKind::NotFound => Code::KONG_NOT_FOUND,
        _ => Code::KONG_NOT_RUNNABLE,
    };
    Fault::new(
        code,
        format!("cannot run {}: {error}", command.get_program().display()),
    )
    .hint(
        "name the image's entrypoint: kctl node-agent run -- /docker-entrypoint.sh kong \
         docker-start",
    )
}

/// The exit code that a shell gives a process that a signal ended.
fn signal_exit_code(signal: i32) -> i32 {
    128 + signal
}
