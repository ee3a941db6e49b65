//! The main loop of the simulated Kong's nginx master: handles signals and manages workers.
//!
//! - HUP reloads: the master loads the configuration, forks a new set of workers, and then lets the
//!   older sets drain. If loading fails, the old workers stay.
//! - QUIT stops after the open requests. TERM and INT stop at once.
//! - CHLD reaps exited workers, and replaces those of the current set.
//!
//! Log lines copy those of a real nginx and Kong.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use super::{Cycle, CycleError, Trigger, WorkerSetup, binds, cycle};
use crate::kong::raw::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use crate::kong::shm::SharedMemory;
use crate::kong::{access_log, log, prefix, raw, version};

/// Old workers are told to drain this long after the new ones started.
const HANDOVER_DELAY: Duration = Duration::from_millis(100);
/// How long the master sleeps when nothing is due.
const IDLE_TIMEOUT: Duration = Duration::from_hours(1);
/// Workers that are still alive this long after a fast stop are killed.
const KILL_AFTER: Duration = Duration::from_secs(5);

/// One worker as the master sees it.
#[derive(Debug)]
struct Worker {
    /// Its number within its worker set.
    number: usize,
    worker_set: u64,
}

#[derive(Debug)]
struct Master<'a> {
    prefix: &'a Path,
    title: Option<raw::Title>,
    /// The loaded configuration with its Lua VM and sockets, from which workers are forked.
    cycle: Cycle,
    shared: SharedMemory,
    node_id: &'a str,
    /// The number of the current worker set. It grows with each successful reload.
    worker_set: u64,
    /// The workers of all sets, by pid.
    workers: BTreeMap<i32, Worker>,
    /// When the older worker sets are to start draining.
    drain_old_workers_at: Option<Instant>,
    state: State,
}

#[derive(Debug, Clone, Copy)]
enum State {
    Serving,
    /// The workers have got TERM. Those that remain at `kill_at` get KILL.
    Terminating {
        kill_at: Instant,
    },
    /// The workers have got QUIT or KILL, and may take any time to exit.
    AwaitingExits,
}

/// Serves until told to stop; returns when the last worker is gone.
pub fn run(
    prefix: &Path,
    title: Option<raw::Title>,
    cycle: Cycle,
    shared: SharedMemory,
    node_id: &str,
) {
    let mut master = Master {
        prefix,
        title,
        cycle,
        shared,
        node_id,
        worker_set: 1,
        workers: BTreeMap::new(),
        drain_old_workers_at: None,
        state: State::Serving,
    };
    master.spawn_all();
    while !master.has_stopped() {
        let signal = raw::wait_signal(master.timeout());
        if let Some(signal) = signal {
            master.handle_signal(signal);
        }
        master.handle_deadlines();
    }
    binds::remove_socket_files(&master.cycle.conf);
    // The file may be gone already if the prefix was cleaned up.
    let _ = std::fs::remove_file(prefix::pid_file(prefix));
    log::write("notice", "exit");
}

impl Master<'_> {
    fn is_serving(&self) -> bool {
        matches!(self.state, State::Serving)
    }

    fn has_stopped(&self) -> bool {
        !self.is_serving() && self.workers.is_empty()
    }

    /// How long the master may wait for a signal before its next deadline.
    fn timeout(&self) -> Duration {
        let kill_at = match self.state {
            State::Terminating { kill_at } => Some(kill_at),
            State::Serving | State::AwaitingExits => None,
        };
        let next = [self.drain_old_workers_at, kill_at]
            .into_iter()
            .flatten()
            .min();
        next.map_or(IDLE_TIMEOUT, |at| {
            at.saturating_duration_since(Instant::now())
        })
    }

    fn handle_signal(&mut self, signal: raw::Signal) {
        log_signal(signal);
        match signal.number {
            SIGHUP if self.is_serving() => self.reconfigure(),
            SIGINT | SIGTERM => {
                self.state = State::Terminating {
                    kill_at: Instant::now() + KILL_AFTER,
                };
                self.signal_all_workers(Signal::TERM);
            }
            SIGQUIT => {
                self.state = State::AwaitingExits;
                // This closes the master's copies of the listening sockets.
                self.cycle.listeners.clear();
                self.signal_all_workers(Signal::QUIT);
            }
            SIGCHLD => self.reap_and_respawn(),
            _ => {}
        }
    }

    fn handle_deadlines(&mut self) {
        let now = Instant::now();
        if self.drain_old_workers_at.is_some_and(|at| at <= now) {
            self.drain_old_workers_at = None;
            let worker_set = self.worker_set;
            self.signal_workers(Signal::QUIT, |worker| worker.worker_set < worker_set);
        }
        if let State::Terminating { kill_at } = self.state
            && kill_at <= now
        {
            self.state = State::AwaitingExits;
            self.signal_all_workers(Signal::KILL);
        }
    }

    /// Builds a new cycle. If that fails, the old one stays in service.
    fn reconfigure(&mut self) {
        log::write("notice", "reconfiguring");
        match self.build_cycle() {
            Ok(cycle) => self.switch_to(cycle),
            // Before Kong 0.9, this error ends the master. The real one orphans its workers, but
            // the simulation stops them.
            Err(CycleError::Lua(error)) if version::is_before_0_9() => {
                log::write(
                    "error",
                    &format!("[lua] kong.lua:141: init(): Startup error: {error}"),
                );
                self.signal_all_workers(Signal::TERM);
                std::process::exit(1);
            }
            Err(CycleError::Lua(error)) => {
                log::write("error", &format!("init_by_lua error: {error}"));
            }
            Err(CycleError::Conf(error)) => log::write("emerg", &error),
        }
    }

    /// Reads the configuration again, reopens the logs, and runs Kong's init phase.
    fn build_cycle(&self) -> Result<Cycle, CycleError> {
        let conf = cycle::read_conf(self.prefix).map_err(CycleError::Conf)?;
        let log_path = log::path(self.prefix, conf.text("proxy_error_log"));
        log::open(&log_path, conf.text("log_level")).map_err(|error| {
            CycleError::Conf(format!(
                "open() \"{}\" failed ({error})",
                log_path.display()
            ))
        })?;
        access_log::open(self.prefix, &conf);
        Cycle::init(
            self.prefix,
            conf,
            self.shared,
            self.node_id,
            Trigger::Reload,
        )
    }

    /// Binds the listeners of a new cycle. If that succeeds, starts a new worker set from it.
    fn switch_to(&mut self, mut cycle: Cycle) {
        let log_bind_error = |line: &str| {
            log::write("emerg", line);
            log::write("notice", "try again to bind() after 500ms");
        };
        match binds::open(&cycle.conf, &self.cycle.listeners, log_bind_error) {
            Ok(listeners) => cycle.listeners = listeners,
            Err(()) => return log::write("emerg", "still could not bind()"),
        }

        self.cycle = cycle;
        self.worker_set += 1;
        log::write("notice", "start worker processes");
        self.spawn_all();
        self.drain_old_workers_at = Some(Instant::now() + HANDOVER_DELAY);
    }

    fn spawn_all(&mut self) {
        for number in 0..self.cycle.worker_count {
            self.spawn(number);
        }
    }

    /// Forks one worker from the memory of the present cycle.
    fn spawn(&mut self, number: usize) {
        match raw::fork_process() {
            Ok(raw::Fork::Child) => {
                let setup = WorkerSetup {
                    number,
                    cycle: &self.cycle,
                    shared: self.shared,
                    title: self.title.as_ref(),
                    master_pid: Pid::as_raw(rustix::process::getppid()),
                };
                std::process::exit(setup.run());
            }
            Ok(raw::Fork::Parent(pid)) => {
                log::write("notice", &format!("start worker process {pid}"));
                self.workers.insert(
                    pid,
                    Worker {
                        number,
                        worker_set: self.worker_set,
                    },
                );
            }
            Err(error) => log::write(
                "alert",
                &format!("fork() failed while spawning \"worker process\" ({error})"),
            ),
        }
    }

    fn signal_all_workers(&self, signal: Signal) {
        self.signal_workers(signal, |_| true);
    }

    fn signal_workers(&self, signal: Signal, is_target: impl Fn(&Worker) -> bool) {
        for (pid, _) in self.workers.iter().filter(|(_, worker)| is_target(worker)) {
            if let Some(pid) = Pid::from_raw(*pid) {
                // A worker that is gone already is reaped next.
                let _ = kill_process(pid, signal);
            }
        }
    }

    /// Logs each worker that has exited, and replaces it if it belongs to the current set.
    fn reap_and_respawn(&mut self) {
        while let Ok(Some((pid, status))) = waitpid(None, WaitOptions::NOHANG) {
            let pid = pid.as_raw_nonzero().get();
            if let Some(signal) = status.terminating_signal() {
                log::write(
                    "alert",
                    &format!("worker process {pid} exited on signal {signal}"),
                );
            } else {
                let code = status.exit_status().unwrap_or_default();
                log::write(
                    "notice",
                    &format!("worker process {pid} exited with code {code}"),
                );
            }
            if let Some(worker) = self.workers.remove(&pid)
                && worker.worker_set == self.worker_set
                && self.is_serving()
            {
                self.spawn(worker.number);
            }
        }
    }
}

/// Writes nginx's log line about a signal that the master handles.
fn log_signal(signal: raw::Signal) {
    let raw::Signal { number, sender } = signal;
    let (name, action) = match number {
        SIGHUP => ("SIGHUP", ", reconfiguring"),
        SIGINT => ("SIGINT", ", exiting"),
        SIGTERM => ("SIGTERM", ", exiting"),
        SIGQUIT => ("SIGQUIT", ", shutting down"),
        SIGCHLD => ("SIGCHLD", ""),
        _ => return,
    };
    log::write(
        "notice",
        &format!("signal {number} ({name}) received from {sender}{action}"),
    );
}
