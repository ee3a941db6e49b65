//! The agent as a child process of the container's supervisor.
//!
//! A crash of the agent must not end Kong, so the supervisor restarts it with exponential backoff.

use std::collections::BTreeSet;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use kctl_kong::process::supervised::Stream;
use kctl_net::tls::JOIN_TOKEN_VAR;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::runtime::Poller;
use rustix::process::{Pid, Signal, WaitOptions};

use super::directory::ContainerDirectory;
use crate::DAEMON;
use crate::config::NodeAgentConfig;

const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// The pause doubles up to this. After a much longer pause, the leader would consider the node
/// silent, and operations would go on without it.
const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// An agent that has run this long resets the backoff.
const STABLE_UPTIME: Duration = Duration::from_mins(1);
/// How long to wait for a killed agent. An agent that hangs in the kernel must not keep the
/// container alive.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub struct AgentProcess {
    command: Command,
    state: State,
    /// The pause before the next restart.
    pause: Duration,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// The agent does not run, and may start at this time.
    Due(Instant),
    Running {
        pid: Pid,
        since: Instant,
    },
}

impl AgentProcess {
    /// Prepares the agent. It gets Kong's environment, except the variables in `moved`, whose
    /// values have moved into the copy of kong.conf.
    ///
    /// # Errors
    /// `INTERNAL` if `/proc` is missing.
    pub fn new(
        directory: &ContainerDirectory,
        config: &NodeAgentConfig,
        moved: &BTreeSet<String>,
        log_json: bool,
    ) -> Result<Self, Fault> {
        let executable = std::env::current_exe().map_err(|error| {
            Fault::new(
                Code::INTERNAL,
                format!("cannot find this executable: {error}"),
            )
        })?;
        let mut command = Command::new(executable);
        command
            .arg0(DAEMON.name)
            .arg("--config")
            .arg(directory.agent_config());
        if log_json {
            command.arg("--log-json");
        }

        for name in moved {
            command.env_remove(name);
        }
        // Tell the agent which files have the copies of Kong's stdout and stderr.
        command.envs(Stream::ALL.map(|stream| (stream.variable(), directory.copy_of(stream))));
        if let Some(token) = &config.join_token {
            command.env(JOIN_TOKEN_VAR, token);
        }
        // Signals from a terminal are for the supervisor, which decides when the agent ends.
        command.stdin(Stdio::null()).process_group(0);
        Ok(Self {
            command,
            state: State::Due(Instant::now()),
            pause: FIRST_PAUSE,
        })
    }

    /// Starts the agent unless it runs or pauses.
    pub fn keep_running(&mut self) {
        let State::Due(start_at) = self.state else {
            return;
        };
        if Instant::now() < start_at {
            return;
        }
        match self.command.spawn().map(|child| Pid::from_child(&child)) {
            Ok(pid) => {
                self.state = State::Running {
                    pid,
                    since: Instant::now(),
                }
            }
            Err(error) => self.start_later(&format!("did not start: {error}")),
        }
    }

    /// Schedules a restart if the child that has ended is the agent.
    pub fn on_child_exit(&mut self, child: Pid, code: i32) {
        if let State::Running { pid, since } = self.state
            && pid == child
        {
            if since.elapsed() > STABLE_UPTIME {
                self.pause = FIRST_PAUSE;
            }
            self.start_later(&format!("ended with code {code}"));
        }
    }

    fn start_later(&mut self, why: &str) {
        tracing::warn!(
            "the agent {why}; Kong keeps running, and the agent starts again in {:?}",
            self.pause
        );
        self.state = State::Due(Instant::now() + self.pause);
        self.pause = (self.pause * 2).min(LONGEST_PAUSE);
    }

    /// Kills the agent, so that it sends no further report. That is safe at any moment, because
    /// its next start repeats an interrupted step. The future waits for the process to exit, which
    /// unlocks its state directory.
    pub fn kill(self) -> impl Future<Output = ()> + use<> {
        let killed_pid = match self.state {
            State::Running { pid, .. } => rustix::process::kill_process(pid, Signal::KILL)
                .ok()
                .map(|()| pid),
            State::Due(_) => None,
        };
        async move {
            let Some(pid) = killed_pid else { return };
            let poller = Poller::every(POLL_INTERVAL).for_at_most(KILL_TIMEOUT);
            poller.until(|| !is_still_running(pid)).await;
        }
    }
}

/// Whether the child has not ended yet. Reaps it if it has.
fn is_still_running(pid: Pid) -> bool {
    // An error means that the supervisor has reaped it.
    matches!(
        rustix::process::waitpid(Some(pid), WaitOptions::NOHANG),
        Ok(None)
    )
}
