//! The agent as a child of `run`, which starts it again after a crash.

use std::collections::BTreeSet;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use kctl_net::tls::JOIN_TOKEN;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use rustix::process::{Pid, Signal, WaitOptions};

use super::directory::Directory;
use crate::DAEMON;
use crate::config::Config;
use crate::gateway::process::supervised::Stream;

const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// The pause doubles up to this, which is below the silence after which operations go on without the node.
const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// After a life this long, the pause is short again.
const STABLE: Duration = Duration::from_secs(60);
/// How long to wait for a killed agent. An agent that hangs in the kernel must not keep the container alive.
const DEATH: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub struct AgentProcess {
    command: Command,
    state: State,
    pause: Duration,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Due(Instant),
    Running { pid: Pid, since: Instant },
}

impl AgentProcess {
    /// Prepares the agent. It gets Kong's environment, except the `moved` variables.
    ///
    /// # Errors
    /// `INTERNAL` if `/proc` is missing.
    pub fn new(
        directory: &Directory,
        config: &Config,
        moved: &BTreeSet<String>,
        log_json: bool,
    ) -> Result<Self, Fault> {
        let own = std::env::current_exe().map_err(|error| {
            Fault::new(
                Code::INTERNAL,
                format!("cannot find this executable: {error}"),
            )
        })?;
        let mut command = Command::new(own);
        command
            .arg0(DAEMON.name)
            .arg("--config")
            .arg(directory.agent_config());
        command.args(log_json.then_some("--log-json"));

        for name in moved {
            command.env_remove(name);
        }
        command.envs(Stream::ALL.map(|stream| (stream.variable(), directory.copy_of(stream))));
        command.envs(config.join_token.iter().map(|token| (JOIN_TOKEN, token)));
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
        if !matches!(self.state, State::Due(at) if at <= Instant::now()) {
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

    /// Notes that a child of the supervisor has ended.
    pub fn reaped(&mut self, ended: Pid, code: i32) {
        if let State::Running { pid, since } = self.state
            && pid == ended
        {
            if since.elapsed() > STABLE {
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

    /// Kills the agent, so that it sends no further report. It can repeat every durable step. The future ends when
    /// the agent's state directory is free.
    pub fn kill(self) -> impl Future<Output = ()> + use<> {
        let running = match self.state {
            State::Running { pid, .. } => rustix::process::kill_process(pid, Signal::KILL)
                .ok()
                .map(|()| pid),
            State::Due(_) => None,
        };
        async move {
            let Some(pid) = running else { return };
            let deadline = Instant::now() + DEATH;
            // An error means that the supervisor has reaped it.
            while matches!(
                rustix::process::waitpid(Some(pid), WaitOptions::NOHANG),
                Ok(None)
            ) && Instant::now() < deadline
            {
                tokio::time::sleep(POLL).await;
            }
        }
    }
}
