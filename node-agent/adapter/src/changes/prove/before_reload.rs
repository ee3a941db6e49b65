//! Kong's state just before a reload, which tells the old workers from the new ones.

use std::time::Duration;

use kctl_host::rights::Rights;
use kctl_kong::admin_api::KongReadiness;
use kctl_kong::logs::error_log::ErrorLog;
use kctl_kong::process::{self, ProcessId, ProcessTree};
use kctl_kong::servers::ReleaseServer;
use kctl_protocol::spec::Failure;
use tokio::time::Instant;

use super::check_worker_set;

/// An old worker is killed if it still takes connections this long after new workers have begun to.
const HUNG_AFTER: Duration = Duration::from_secs(10);
/// The shorter limit if Kong's workers already crashed or hung before the reload.
const HUNG_AFTER_IF_BROKEN: Duration = Duration::from_millis(1500);

/// The state of Kong just before its master gets SIGHUP, the signal to reload.
#[derive(Debug)]
pub(crate) struct BeforeReload {
    pub tree: ProcessTree,
    /// When this state was read, in clock ticks since boot.
    pub at: u64,
    pub readiness: Option<KongReadiness>,
    pub log: ErrorLog,
    /// Kong is restarted, so a new master is expected.
    pub restarts: bool,
    /// Its workers crash or hang.
    pub has_crash_or_stall: bool,
    /// The plugin servers that the reload brings into use, each with its number of exits so far.
    pub new_servers: Vec<(ReleaseServer, u64)>,
}

impl BeforeReload {
    /// For a Kong that is down: all its processes will be new.
    pub fn down(log: ErrorLog) -> Self {
        let no_process = ProcessId { pid: 0, started: 0 };
        let tree = ProcessTree {
            master: no_process,
            rights: Rights::own(),
            stopped: false,
            workers: Vec::new(),
            starting: 0,
        };
        Self {
            tree,
            at: process::ticks_now(),
            readiness: None,
            log,
            restarts: true,
            has_crash_or_stall: false,
            new_servers: Vec::new(),
        }
    }

    pub(super) fn check_no_server_has_exited(&self) -> Result<(), Failure> {
        let mut servers = self.new_servers.iter();
        let exit = servers.find_map(|(server, exits)| server.exit_since(*exits));
        exit.map_or(Ok(()), Err)
    }

    pub(super) fn has_worker(&self, worker: ProcessId) -> bool {
        self.tree.workers.iter().any(|old| old.id == worker)
    }

    /// Whether the worker started after this state was read. Allows one tick for rounding.
    pub(super) fn is_new(&self, worker: ProcessId) -> bool {
        !self.has_worker(worker) && worker.started + 1 >= self.at
    }

    /// The size of the old set of workers. A Kong that was down had no workers, but needs at least
    /// one.
    pub(super) fn worker_count(&self) -> usize {
        self.tree.serving().count().max(1)
    }

    /// Fails while a new worker is still starting, or an old one still takes connections.
    pub(super) fn check_handover_finished(&self, tree: &ProcessTree) -> Result<(), Failure> {
        let is_new = |worker: ProcessId| self.is_new(worker);
        if tree.starting == 0 && tree.serving().all(is_new) {
            return Ok(());
        }
        // Its error tells the progress, such as "2 of 4 workers are new".
        check_worker_set(tree, self.worker_count(), is_new)
    }

    /// Whether the master still loads the plugins, and so has forked no worker since.
    pub(super) fn is_master_loading(&self, tree: &ProcessTree) -> bool {
        tree.starting == 0 && tree.serving().all(|worker| self.has_worker(worker))
    }
}

/// Kills the old workers that keep taking connections beside new ones, because they hang.
#[derive(Default)]
pub(super) struct HungWorkerWatch {
    new_workers_since: Option<Instant>,
    has_killed: bool,
}

impl HungWorkerWatch {
    pub fn kill_if_overdue(&mut self, tree: &ProcessTree, before: &BeforeReload) {
        let (old, new): (Vec<_>, Vec<_>) = tree
            .serving()
            .partition(|worker| before.has_worker(*worker));
        if self.has_killed || new.is_empty() {
            return;
        }
        let waiting_since = self.new_workers_since.get_or_insert_with(Instant::now);
        let timeout = if before.has_crash_or_stall {
            HUNG_AFTER_IF_BROKEN
        } else {
            HUNG_AFTER
        };
        if waiting_since.elapsed() > timeout {
            old.into_iter().for_each(process::kill_hung);
            self.has_killed = true;
        }
    }
}
