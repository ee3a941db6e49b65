//! The main loop of a container's first process. It runs Kong and its agent until Kong ends:
//! forwards signals, reaps orphans, and takes the node out of its group.
//!
//! The node leaves as soon as Kong begins to stop. Workers may drain for long with closed
//! listeners, and the agent would report that as a failure.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use kctl_host::guarded;
use kctl_kong::process::supervised::Stream;
use kctl_kong::process::{self, ProcessTree};
use kctl_kong::scratch;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus};
use tokio::task::JoinHandle;

use super::agent::AgentProcess;
use super::directory::ContainerDirectory;
use super::output;
use super::signals::{self, Signals};
use crate::config::NodeAgentConfig;
use crate::goodbye::{self, KongEnding};

/// Time between two looks at Kong's processes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After this time without a master, the supervisor warns that it may look in the wrong prefix.
const SLOW_START: Duration = Duration::from_mins(1);
/// Once nginx's master is gone, the user's command gets this long to exit. After that, the node
/// leaves the cluster as crashed.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Supervisor {
    config: NodeAgentConfig,
    prefix: PathBuf,
    /// The user's command. With `kong start`, nginx's master is a process below it.
    command_pid: Pid,
    phase: Phase,
    /// `None` once the node leaves.
    agent: Option<AgentProcess>,
    /// The task that tells the cluster that the node leaves.
    goodbye: Option<JoinHandle<()>>,
    /// The threads that forward Kong's standard streams.
    output_threads: Vec<std::thread::JoinHandle<()>>,
}

/// How the command ended.
#[derive(Clone, Copy, Debug)]
pub struct Exit {
    pub code: i32,
    /// It failed by itself before Kong had a worker.
    pub has_failed_to_start: bool,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    /// Kong has no worker yet. The agent is not started, because it would assume that Kong is
    /// down and change the files that Kong is reading.
    Starting {
        /// When to warn about a slow start; `None` after the warning.
        warn_at: Option<Instant>,
    },
    /// This stop signal arrived before Kong had a worker, or after its master had ended.
    Cancelled(Signal),
    /// Kong has had a worker. Its master ran at `last_seen`, but may have ended since.
    Started { last_seen: Instant },
}

impl Supervisor {
    /// Starts Kong. The `agent` is started later, once Kong has a worker.
    ///
    /// # Errors
    /// `KONG_NOT_FOUND`, `KONG_NOT_RUNNABLE`, `STATE_DIR`.
    pub fn start(
        command: Command,
        agent: AgentProcess,
        config: &NodeAgentConfig,
        prefix: PathBuf,
        directory: &ContainerDirectory,
    ) -> Result<Self, Fault> {
        // Delete a stale pid file. A restarted container reuses pids, and `kong start` would take
        // another process for a running Kong.
        let is_running = ProcessTree::of(&prefix).is_some();
        if !is_running && let Some((file, _pid)) = process::pid_file(&prefix) {
            // This fails if the prefix is read-only.
            let _best_effort = guarded::remove_file(&file);
        }

        let (command_pid, output_threads) = spawn(command, directory, &Stream::ALL)?;
        Ok(Self {
            config: config.clone(),
            prefix,
            command_pid,
            phase: Phase::Starting {
                warn_at: Some(Instant::now() + SLOW_START),
            },
            agent: Some(agent),
            goodbye: None,
            output_threads,
        })
    }

    /// Supervises until the command ends, and then cleans up.
    pub async fn run(mut self, mut signals: Signals) -> Exit {
        let code = loop {
            // Both arms are cancel-safe.
            tokio::select! {
                signal = signals.next() => self.forward(signal),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
            if let Some(code) = self.reap() {
                break code;
            }
            self.poll_master();
        };
        // This does nothing if the node has left already, when Kong began to stop.
        self.leave_cluster(if code == 0 {
            KongEnding::Stopped
        } else {
            KongEnding::Crashed
        });

        self.clean_up().await;
        Exit {
            code,
            has_failed_to_start: code != 0 && matches!(self.phase, Phase::Starting { .. }),
        }
    }

    /// Ends the remaining processes, and waits until the goodbye and the last output are sent.
    async fn clean_up(&mut self) {
        // Kill what is left: the workers of a killed master, and commands of the agent. They would
        // end with this process only if it is process 1.
        descendants().for_each(|pid| process::signal(pid, Signal::KILL));
        if let Some(goodbye) = self.goodbye.take() {
            drop(goodbye.await);
        }
        // The killed agent may have left the files of a temporary Kong behind.
        scratch::remove_leftovers(&self.prefix);

        output::flush(&self.output_threads).await;
        // Reap the processes that were killed above.
        self.reap();
    }

    /// Sends the signal to the master itself, because `kong start` does not pass signals on.
    fn forward(&mut self, signal: Signal) {
        // This signal only wakes the main loop, which then reaps the child.
        if signal == Signal::CHILD {
            return;
        }
        let is_stop = signals::is_stop(signal);
        if is_stop {
            self.leave_cluster(KongEnding::Stopped);
        }

        match self.find_kong() {
            Some(tree) => {
                // Kong may have come up since the last poll.
                self.phase = Phase::Started {
                    last_seen: Instant::now(),
                };
                process::signal(tree.master.pid, signal);
            }
            // Without a master there are no requests to finish. Send TERM whatever the signal was,
            // because an entrypoint in bash ignores QUIT.
            None if is_stop => {
                self.phase = Phase::Cancelled(signal);
                descendants().for_each(|pid| process::signal(pid, Signal::TERM));
            }
            // Drop other signals until the master runs, because they would end the entrypoint.
            None => {}
        }
    }

    /// Reaps all children that have ended. Returns the exit code of the command if it is one of
    /// them.
    fn reap(&mut self) -> Option<i32> {
        let mut code = None;
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            if pid == self.command_pid {
                code = Some(exit_code(status));
            } else if let Some(agent) = &mut self.agent {
                agent.on_child_exit(pid, exit_code(status));
            }
        }
        code
    }

    /// Checks on Kong's master, and keeps the agent running while the master does.
    fn poll_master(&mut self) {
        let Some(tree) = self.find_kong() else {
            return self.handle_missing_master();
        };
        // The master has come up despite a stop signal, so it gets that signal now.
        if let Phase::Cancelled(signal) = self.phase {
            process::signal(tree.master.pid, signal);
        }
        self.phase = Phase::Started {
            last_seen: Instant::now(),
        };

        if tree.is_quitting() {
            self.leave_cluster(KongEnding::Stopped);
        }
        if let Some(agent) = &mut self.agent {
            agent.keep_running();
        }
    }

    fn handle_missing_master(&mut self) {
        match self.phase {
            Phase::Starting { warn_at: Some(at) } if at <= Instant::now() => {
                let prefix = self.prefix.display();
                tracing::warn!(
                    "no Kong runs in {prefix} yet, so no agent runs; if Kong uses another \
                     prefix, set KONG_PREFIX"
                );
                self.phase = Phase::Starting { warn_at: None };
            }
            Phase::Started { last_seen } if last_seen.elapsed() > EXIT_GRACE_PERIOD => {
                self.leave_cluster(KongEnding::Crashed)
            }
            Phase::Starting { .. } | Phase::Cancelled(_) | Phase::Started { .. } => {}
        }
    }

    /// Kong's processes, once it has a worker. Ignores a master that this process did not start,
    /// because outside a container another Kong may use the prefix.
    fn find_kong(&self) -> Option<ProcessTree> {
        let tree = ProcessTree::of(&self.prefix)?;
        // A started Kong has already been recognized as ours, and counts even without workers.
        if matches!(self.phase, Phase::Started { .. }) {
            return Some(tree);
        }
        // `starting` counts the workers that have not finished `init_worker` yet.
        let has_workers = !tree.workers.is_empty() || tree.starting > 0;
        let is_ours = has_workers && descendants().any(|pid| pid == tree.master.pid);
        is_ours.then_some(tree)
    }

    /// Kills the agent, and tells the cluster that the node leaves. Only the first call counts.
    fn leave_cluster(&mut self, ending: KongEnding) {
        let Some(agent) = self.agent.take() else {
            return;
        };
        let agent_exit = agent.kill();
        let config = self.config.clone();
        self.goodbye = Some(tokio::spawn(async move {
            agent_exit.await;
            goodbye::say(&config, ending).await;
        }));
    }
}

/// Starts the command, and forwards each of `streams` to the container's log and to a file in
/// `directory`. Returns the command's pid and the forwarding threads.
///
/// # Errors
/// `KONG_NOT_FOUND`, `KONG_NOT_RUNNABLE`, `STATE_DIR`.
pub fn spawn(
    mut command: Command,
    directory: &ContainerDirectory,
    streams: &[Stream],
) -> Result<(Pid, Vec<std::thread::JoinHandle<()>>), Fault> {
    // Adopt the command's orphans. Process 1 gets them even if this fails.
    let _unsupported = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
    let mut threads = Vec::new();
    for &stream in streams {
        let copy = directory.copy_of(stream);
        let (pipe, thread) = output::tee(stream, &copy).map_err(|error| {
            let message = format!("cannot copy Kong's output to {}: {error}", copy.display());
            Fault::new(Code::STATE_DIR, message).hint("check KCTL_DIR")
        })?;
        match stream {
            Stream::Output => command.stdout(pipe),
            Stream::Error => command.stderr(pipe),
        };
        threads.push(thread);
    }

    let pid = command
        .spawn()
        .map(|child| Pid::from_child(&child))
        .map_err(|error| super::spawn_fault(&command, &error))?;
    Ok((pid, threads))
}

pub fn descendants() -> impl Iterator<Item = i32> {
    process::descendants(rustix::process::getpid().as_raw_pid()).into_iter()
}

pub fn exit_code(status: WaitStatus) -> i32 {
    status
        .exit_status()
        .or(status.terminating_signal().map(super::signal_exit_code))
        .unwrap_or(1)
}
