//! An nginx worker: a fork of the master that runs Kong's `init_worker` phase and serves requests.
//!
//! QUIT makes it drain, which means to finish its open requests. TERM ends it at once.

use std::rc::Rc;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::LocalSet;

use super::Cycle;
use crate::kong::lua::VmPhase;
use crate::kong::node::WorkerState;
use crate::kong::shm::SharedMemory;
use crate::kong::{access_log, hybrid, log, plugin_servers, raw};

/// The exit code of a worker that cannot serve.
const EXIT_FATAL: i32 = 2;

/// What a fork needs to become a worker.
#[derive(Debug)]
pub struct WorkerSetup<'a> {
    /// Its number among the workers of one reload, from 0.
    pub number: usize,
    /// The configuration, Lua VM and listening sockets that the master had at the fork. nginx calls
    /// this a cycle.
    pub cycle: &'a Cycle,
    /// The node's shared memory.
    pub shared: SharedMemory,
    /// The memory of the process title, which `ps` shows; `None` if it was not found.
    pub title: Option<&'a raw::Title>,
    pub master_pid: i32,
}

impl WorkerSetup<'_> {
    /// Serves until signalled; the result is the exit code.
    pub fn run(self) -> i32 {
        self.set_title("nginx: worker process");
        let host = self.cycle.engine.host();
        host.phase.set(VmPhase::Worker);
        host.worker_id.set(u64::try_from(self.number).ok());
        let runtime = match tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
        {
            Ok(runtime) => runtime,
            Err(error) => {
                log::write("emerg", &format!("epoll_create() failed ({error})"));
                return EXIT_FATAL;
            }
        };
        let end = LocalSet::new().block_on(&runtime, self.serve());
        access_log::flush();
        match end {
            Ok(()) => {
                log::write("notice", "exiting");
                log::write("notice", "exit");
                0
            }
            Err(error) => {
                log::write("emerg", &format!("worker failed ({error})"));
                EXIT_FATAL
            }
        }
    }

    fn set_title(&self, title: &str) {
        if let Some(area) = self.title {
            area.set(title);
        }
    }

    /// Creates the worker's state, runs `init_worker`, and starts the background tasks.
    fn start_worker(&self) -> Rc<WorkerState> {
        let worker = Rc::new(WorkerState::new(
            Rc::clone(&self.cycle.engine),
            self.shared,
            self.cycle.worker_count,
            self.master_pid,
        ));
        worker.start(self.number);
        super::timers::start(&worker);
        // The first worker runs the tasks that a node needs only once. Kong's control plane proxies
        // no requests, so it needs no plugin servers.
        if self.number == 0 && self.cycle.conf.text("role") != "control_plane" {
            plugin_servers::start(&self.cycle.conf);
        }
        if self.number == 0 && self.cycle.conf.text("role") == "data_plane" {
            hybrid::follow_control_plane(&worker);
        }
        worker
    }

    async fn serve(&self) -> std::io::Result<()> {
        let mut quit = signal(SignalKind::quit())?;
        let mut term = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        // Handlers that nothing reads make a worker ignore the master's other signals. By default,
        // the first three would kill it.
        let _ignored = [
            signal(SignalKind::hangup())?,
            signal(SignalKind::user_defined1())?,
            signal(SignalKind::alarm())?,
            signal(SignalKind::child())?,
            signal(SignalKind::window_change())?,
        ];
        // The fork has inherited the master's blocked signals.
        raw::unblock_signals();

        let worker = self.start_worker();
        let (drain, draining) = watch::channel(false);
        let servers = super::serve::start(&worker, &self.cycle.listeners, &draining)?;
        tokio::pin!(servers);
        // Without listeners, `servers` ends at once, but the worker must keep running.
        let has_listeners = !self.cycle.listeners.is_empty();
        tokio::select! {
            // Ends early only when a socket breaks; the master will fork another worker.
            () = &mut servers, if has_listeners => return Ok(()),
            _ = term.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
            _ = quit.recv() => {}
        }

        self.set_title("nginx: worker process is shutting down");
        log::write("notice", "gracefully shutting down");
        worker.engine.host().exiting.set(true);
        // Sending fails only if no listener is left to drain.
        let _ = drain.send(true);
        let limit = self.cycle.shutdown_timeout.unwrap_or(Duration::MAX);
        let drained = async {
            servers.await;
            // Upgraded connections, such as websockets, hold the worker too. `close` does not end
            // them: it only lets `wait` return once they have ended.
            worker.tunnels.close();
            worker.tunnels.wait().await;
        };
        tokio::select! {
            () = drained => Ok(()),
            () = tokio::time::sleep(limit) => Ok(()),
            _ = term.recv() => Ok(()),
        }
    }
}
