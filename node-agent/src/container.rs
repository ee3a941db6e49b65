//! `kctl node-agent run`: the first process of Kong's container. It gets the group's plugins (the
//! boot gate), starts Kong, and keeps the agent running beside it.
//!
//! ```text
//! run ──▶ boot gate ──▶ a job: becomes the command
//!                  └──▶ a node: supervisor ──▶ Kong ──output──▶ the container's log, and a copy
//!                                         └──▶ agent ◀── reads the copy
//! ```
//!
//! A command that runs Kong in the foreground is a node. Any other command, such as
//! `kong migrations up`, is a job, as in Kubernetes: it gets the group's plugins, but no agent.
//!
//! With a *fallback* (a directory of exported plugins) or `--best-effort`, the command also starts
//! while no member of the control plane answers. The agent joins once one does, and then treats the
//! missing plugins like any other change of its spec.
//!
//! The container's own files may be read-only, so the agent edits a copy of kong.conf
//! ([`kong_settings`]).

mod agent;
mod cli;
mod directory;
mod failed_start;
mod gate;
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
use std::process::Command;

use kctl_kong::config::KongConfig;
use kctl_kong::environment::Variables;
use kctl_kong::process::supervised::Stream;
use kctl_kong::process::{self, ProcessTree};
use kctl_net::tls::JOIN_TOKEN_VAR;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use crate::boot_gate::{BootGateOptions, BootOutcome, NextStep};
use crate::config::NodeAgentConfig;
use crate::goodbye::{self, KongEnding};
use agent::AgentProcess;
pub use cli::{command, main};
use directory::ContainerDirectory;
use failed_start::Stderr;
use gate::{GateEnd, pass_boot_gate};
use invocation::Invocation;
pub use kong_settings::EDITED;
use kong_settings::KongSettings;
use settings::{ContainerOptions, ContainerSettings};
use signals::Signals;
use supervisor::Supervisor;

/// Prepares the container and runs the user's command. Returns its exit code.
async fn run(command_line: &[OsString], options: &ContainerOptions) -> Result<i32, Fault> {
    let mut signals = Signals::listen()?;
    let container = Container::read(command_line, options)?;

    let is_kong_running = ProcessTree::of(&container.prefix).is_some();
    // Locking fails while another `run` uses the directory.
    let lock = container.directory.lock();
    let is_inside_running_node = lock.is_err() && is_kong_running;
    if is_inside_running_node && !container.is_node {
        // A person runs a job in the container of a node, which has its plugins already.
        // `exec` returns only if it fails.
        return Err(exec(container.build_command()?));
    }
    let _directory_lock = lock?;
    ContainerDirectory::write(&container.directory.kong_conf(), container.kong.conf_text())?;

    // Get the plugins, and add them to the copy of kong.conf.
    let boot_outcome =
        match pass_boot_gate(&container.config, &container.gate, &mut signals).await? {
            GateEnd::Passed(boot_outcome) => boot_outcome,
            GateEnd::Interrupted(signal) => return Ok(signal_exit_code(signal.as_raw())),
        };

    if container.is_node {
        container.run_node(&boot_outcome, options, signals).await
    } else {
        container.run_job(&boot_outcome, signals).await
    }
}

/// The user's command, and what `run` needs to start it.
struct Container<'a> {
    command_line: &'a [OsString],
    variables: Variables,
    kong: KongSettings,
    directory: ContainerDirectory,
    /// Kong's prefix.
    prefix: PathBuf,
    /// The agent's configuration.
    config: NodeAgentConfig,
    /// `config` as the text of a file, without the join token.
    agent_toml: String,
    gate: BootGateOptions,
    /// False for a job.
    is_node: bool,
}

impl<'a> Container<'a> {
    /// Reads the command line, kctl's settings and Kong's, and derives the agent's configuration.
    fn read(command_line: &'a [OsString], options: &ContainerOptions) -> Result<Self, Fault> {
        let variables: Variables = process::utf8_variables(std::env::vars_os()).collect();
        let invocation = Invocation::of(command_line);
        let mut settings = ContainerSettings::read(options, &variables)?;
        let kong_conf = invocation.conf.clone().or_else(|| settings.conf());
        let kong = KongSettings::read(kong_conf, &variables)?;

        let is_node = invocation.is_node(&kong);
        let gate = BootGateOptions {
            wait: settings.wait,
            best_effort: settings.best_effort,
            fallback: settings.fallback.take(),
            registers: is_node,
            next_step: NextStep::StartsKong,
        };

        let directory = ContainerDirectory::choose(&variables)?;
        let (agent_toml, config) =
            settings.agent_config(&directory, &invocation, &invocation.prefix(&kong))?;
        Ok(Self {
            command_line,
            variables,
            kong,
            directory,
            prefix: config.kong()?.prefix,
            config,
            agent_toml,
            gate,
            is_node,
        })
    }

    /// Runs a job. Usually the job replaces this process. If a plugin may be missing or broken, the
    /// job runs as a child instead, so that this process can explain its failure.
    async fn run_job(
        &self,
        boot_outcome: &BootOutcome,
        mut signals: Signals,
    ) -> Result<i32, Fault> {
        tracing::info!(
            "the command is not `kong docker-start` or `kong start` in the foreground, so no \
             agent runs"
        );
        let has_all_plugins = !boot_outcome.may_lack_plugins(self.gate.best_effort);
        if has_all_plugins {
            let plugins = &boot_outcome.plugins;
            let has_broken_plugin = tokio::select! {
                signal = signals.next_stop() => return Ok(signal_exit_code(signal.as_raw())),
                fails = job::fails_to_load(&self.config, &self.kong, plugins) => fails,
            };
            if !has_broken_plugin {
                return Err(exec(self.build_command()?));
            }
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
        options: &ContainerOptions,
        signals: Signals,
    ) -> Result<i32, Fault> {
        let supervisor = match self.start_supervisor(options) {
            Ok(supervisor) => supervisor,
            Err(fault) => {
                // The boot gate may have registered the node, so tell the cluster that it leaves.
                goodbye::say(&self.config, KongEnding::Stopped).await;
                return Err(fault);
            }
        };

        let exit = supervisor.run(signals).await;
        if exit.has_failed_to_start {
            self.explain_failure(boot_outcome).await;
        }
        Ok(exit.code)
    }

    fn start_supervisor(&self, options: &ContainerOptions) -> Result<Supervisor, Fault> {
        let directory = &self.directory;
        let config = &self.config;
        ContainerDirectory::write(&directory.agent_config(), self.agent_toml.as_bytes())?;
        let agent = AgentProcess::new(
            directory,
            config,
            self.kong.moved_variables(),
            options.log_json,
        )?;
        Supervisor::start(
            self.build_command()?,
            agent,
            config,
            self.prefix.clone(),
            directory,
        )
    }

    /// Builds the user's command. It gets kctl's edits of kong.conf as `KONG_…` variables, and does
    /// not get the join token.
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

/// Finds the Kong that another process has started with `kctl node-agent run` in this container.
/// Also returns the file with the copy of its standard error.
pub fn find_running_kong() -> Option<(KongConfig, PathBuf)> {
    let variables = process::utf8_variables(std::env::vars_os()).collect();
    let directory = ContainerDirectory::find_in_use(&variables)?;
    let agent_toml = std::fs::read_to_string(directory.agent_config()).ok()?;
    let config = NodeAgentConfig::parse(&agent_toml, &directory.agent_config()).ok()?;
    Some((config.kong().ok()?, directory.copy_of(Stream::Error)))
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
