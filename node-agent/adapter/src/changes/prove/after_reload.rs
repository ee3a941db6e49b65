//! Checks that a reload has worked, by comparing Kong with a baseline from before. This check is
//! the *proof*. A *worker set* is all nginx workers that one reload starts, and the *prepared*
//! configuration is the output of `kong prepare`, which they load.
//!
//! It polls until a new worker set has replaced the old one, and those workers pass all checks. It
//! gives up at once on an error that waiting cannot fix, and otherwise at the time limit.

mod watches;

use std::time::Duration;

use kctl_host::rights::Rights;
use kctl_kong::admin_api::Readiness;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::installation::resolve;
use kctl_kong::logs::error_log::{ErrorLog, LoggedError};
use kctl_kong::logs::kong_messages::quote;
use kctl_kong::logs::load_errors::{find_init_failure, find_runtime_error};
use kctl_kong::phrases;
use kctl_kong::process::{self, ProcessId, ProcessTree, event_broker};
use kctl_kong::scratch::cpu;
use kctl_kong::servers::Server;
use kctl_kong_config::secret::KongText;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, KongRole};
use kctl_reconcile::wanted::WantedPlugins;
use tokio::time::Instant;

use self::watches::{AdminApiWatch, HungWorkerWatch};
use super::{POLL_INTERVAL, check_worker_set, is_reload_unfinished, not_ready};
use crate::health::database::find_outage_while_starting;
use crate::health::readiness;
use crate::{Kong, entities};

/// The time between two checks while the master loads the plugins. nginx keeps the old workers
/// serving for 100 ms after it has forked new ones.
const POLL_WHILE_LOADING: Duration = Duration::from_millis(40);
/// How often to check whether workers that are still starting wait for the database.
const DATABASE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state of Kong just before its master gets SIGHUP, the signal to reload.
#[derive(Debug)]
pub(crate) struct ReloadBaseline {
    pub tree: ProcessTree,
    /// When the baseline was taken, in clock ticks since boot.
    pub at: u64,
    pub readiness: Option<Readiness>,
    pub log: ErrorLog,
    /// Kong is restarted, so a new master is expected.
    pub restarts: bool,
    /// Its workers crash or hang.
    pub has_broken_workers: bool,
    /// The plugin servers that the reload brings into use, each with its number of exits so far.
    pub new_servers: Vec<(Server, u64)>,
}

impl ReloadBaseline {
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
            has_broken_workers: false,
            new_servers: Vec::new(),
        }
    }

    fn find_server_exit(&self) -> Option<Failure> {
        self.new_servers
            .iter()
            .find_map(|(server, exits)| server.exit_since(*exits))
    }

    fn has_worker(&self, worker: ProcessId) -> bool {
        self.tree.workers.iter().any(|old| old.id == worker)
    }

    /// Whether the worker started after the baseline. Allows one tick for rounding.
    fn is_new(&self, worker: ProcessId) -> bool {
        !self.has_worker(worker) && worker.started + 1 >= self.at
    }

    /// The size of the old worker set. A Kong that was down had no workers, but needs at least one.
    fn worker_count(&self) -> usize {
        self.tree.serving().count().max(1)
    }

    /// Fails while a new worker is still starting, or an old one still takes connections.
    fn check_handover_finished(&self, tree: &ProcessTree) -> Result<(), Failure> {
        let is_new = |worker: ProcessId| self.is_new(worker);
        if tree.starting == 0 && tree.serving().all(is_new) {
            return Ok(());
        }
        // Its error tells the progress, such as "2 of 4 workers are new".
        check_worker_set(tree, self.worker_count(), is_new)
    }

    /// Whether the master still loads the plugins, and so has forked no worker since the baseline.
    fn is_master_loading(&self, tree: &ProcessTree) -> bool {
        tree.starting == 0 && tree.serving().all(|worker| self.has_worker(worker))
    }
}

/// Why one attempt of the proof failed.
enum Unproven {
    /// The new worker set has not replaced the old one yet.
    WorkersNotReplaced(Failure),
    /// All workers are new, but they fail a check.
    NewWorkersFail(Failure),
}

/// What the proof remembers from one poll to the next.
struct ProofState {
    deadline: Instant,
    hung_workers: HungWorkerWatch,
    admin_api: AdminApiWatch,
    first_lua_error: Option<KongText>,
    database_checked_at: Instant,
}

impl ProofState {
    fn new(baseline: &ReloadBaseline, time_limit: Duration) -> Self {
        Self {
            deadline: Instant::now() + time_limit,
            hung_workers: HungWorkerWatch::new(baseline),
            admin_api: AdminApiWatch::default(),
            first_lua_error: None,
            database_checked_at: Instant::now(),
        }
    }

    /// Fails if Kong could not initialize. Keeps another Lua error to explain a later failure.
    fn check_log(&mut self, logged_errors: &[LoggedError]) -> Result<(), Failure> {
        if let Some(failure) = find_init_failure(logged_errors) {
            return Err(failure);
        }
        if self.first_lua_error.is_none() {
            self.first_lua_error = find_runtime_error(logged_errors);
        }
        Ok(())
    }

    fn must_give_up(&self, failure: &Failure) -> bool {
        let is_hopeless = is_permanent(&failure.code) || self.admin_api.stays_broken();
        is_hopeless || Instant::now() > self.deadline
    }
}

impl Kong {
    /// Proves that Kong took the HUP that was sent after `baseline`, and that it now runs what is
    /// wanted.
    ///
    /// # Errors
    /// `RELOAD_NOT_TAKEN` and the codes of a list that does not load,
    /// `WORKER_GENERATION_INCOMPLETE`, `INIT_WORKER_FAILED`, `ADMIN_API_BROKEN`,
    /// `IN_USE_NOT_ENABLED`, `NOT_READY`, `KONG_DOWN`, `FILES_…`.
    pub(crate) async fn prove_reload(
        &self,
        wanted: &WantedPlugins,
        baseline: &mut ReloadBaseline,
    ) -> Result<(), Failure> {
        let mut state = ProofState::new(baseline, cpu::stretch(self.node.limits.proof));
        loop {
            let tree = self.node.running_processes();
            let master = tree.as_ref().unwrap_or(&baseline.tree).master.pid;
            let is_loading = tree
                .as_ref()
                .is_ok_and(|tree| baseline.is_master_loading(tree));
            if let Ok(tree) = &tree {
                state.hung_workers.kill_if_overdue(tree, baseline);
            }
            state.check_log(&baseline.log.poll_of(master))?;

            let failure = match self.attempt_proof(wanted, baseline, tree).await {
                Ok(tree) => {
                    self.conclude_proof(wanted, baseline, &tree)?;
                    self.wait_until_configurable(&tree).await;
                    return Ok(());
                }
                Err(Unproven::WorkersNotReplaced(failure)) => {
                    state.admin_api.reset();
                    failure
                }
                Err(Unproven::NewWorkersFail(failure)) => {
                    if let Some(server_exit) = baseline.find_server_exit() {
                        return Err(server_exit);
                    }
                    state.admin_api.record(&failure);
                    failure
                }
            };

            if state.must_give_up(&failure) {
                let latest_errors = baseline.log.poll_of(master);
                return Err(prefer_logged_cause(
                    failure,
                    state.first_lua_error,
                    &latest_errors,
                ));
            }

            if is_loading {
                // No new worker exists yet that could wait for the database.
                state.database_checked_at = Instant::now();
                tokio::time::sleep(POLL_WHILE_LOADING).await;
            } else {
                self.check_database_if_due(&mut state.database_checked_at)
                    .await?;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Fails if new workers are slow to start because they wait for a database that hangs.
    async fn check_database_if_due(&self, checked_at: &mut Instant) -> Result<(), Failure> {
        if checked_at.elapsed() <= DATABASE_CHECK_INTERVAL {
            return Ok(());
        }
        if let Some(outage) = find_outage_while_starting(&self.node).await {
            return Err(outage);
        }
        *checked_at = Instant::now();
        Ok(())
    }

    /// Waits until the new workers get each other's events; before that, they may miss a new
    /// configuration. Kong's control plane, or a tool that uses `POST /config`, may send one as
    /// soon as the change has ended.
    async fn wait_until_configurable(&self, tree: &ProcessTree) {
        if let Ok(prepared) = self.node.read_prepared_cached()
            && (prepared.role() == KongRole::DataPlane
                || entities::is_posted(&self.node, &prepared))
        {
            event_broker::wait_until_connected(tree).await;
        }
    }

    /// Runs all checks once. Returns the processes that passed them.
    async fn attempt_proof(
        &self,
        wanted: &WantedPlugins,
        baseline: &ReloadBaseline,
        tree: Result<ProcessTree, Failure>,
    ) -> Result<ProcessTree, Unproven> {
        let tree = tree.map_err(Unproven::WorkersNotReplaced)?;
        let prepared = self
            .check_workers_replaced(baseline, &tree)
            .map_err(Unproven::WorkersNotReplaced)?;

        // Ask Kong only when all workers are new. Until then, an old worker could answer.
        self.check_new_workers(wanted, baseline, &prepared, &tree)
            .await
            .map_err(Unproven::NewWorkersFail)?;
        Ok(tree)
    }

    /// Records the proof, unless its own requests made Kong log an error or a plugin server exit.
    fn conclude_proof(
        &self,
        wanted: &WantedPlugins,
        baseline: &mut ReloadBaseline,
        tree: &ProcessTree,
    ) -> Result<(), Failure> {
        let logged_errors = baseline.log.poll_of(tree.master.pid);
        match find_init_failure(&logged_errors).or_else(|| baseline.find_server_exit()) {
            Some(failure) => Err(failure),
            None => self.node.state_file.record_proof(tree, wanted),
        }
    }

    /// Checks that a complete new worker set serves. Returns the configuration that it has loaded.
    fn check_workers_replaced(
        &self,
        baseline: &ReloadBaseline,
        tree: &ProcessTree,
    ) -> Result<KongEnv, Failure> {
        if tree.master == baseline.tree.master && baseline.restarts {
            let message = "Kong's old master process still runs after the restart";
            return Err(Failure::new(Code::RESTART_FAILED, message));
        }
        if tree.master != baseline.tree.master && !baseline.restarts {
            let message = "the master process ended during the reload, and another one runs now";
            return Err(Failure::new(Code::KONG_RESTARTED, message));
        }

        // Check the processes first, so that polls during the handover read no configuration.
        baseline.check_handover_finished(tree)?;

        let prepared = self.node.read_prepared()?;
        let expected = prepared
            .worker_processes()
            .unwrap_or(baseline.worker_count());
        check_worker_set(tree, expected, |worker| baseline.is_new(worker))?;
        Ok(prepared)
    }

    /// Checks the new workers' plugins and files, and that the reload has not made Kong unready.
    async fn check_new_workers(
        &self,
        wanted: &WantedPlugins,
        baseline: &ReloadBaseline,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Result<(), Failure> {
        self.check_loaded_plugins(wanted, prepared, tree).await?;
        entities::check_posted_config_loads(&self.node, prepared, wanted).await?;
        self.check_files(wanted, prepared, tree)?;
        let readiness = readiness(&self.node, prepared).await;
        self.judge_readiness(readiness, baseline, prepared)
    }

    /// Fails if the reload may be why Kong is not ready. `readiness` is `None` without an answer.
    fn judge_readiness(
        &self,
        readiness: Option<Readiness>,
        baseline: &ReloadBaseline,
        prepared: &KongEnv,
    ) -> Result<(), Failure> {
        match readiness {
            Some(Readiness::NotReady(reason)) => {
                // The same reason as before is not the fault of this reload, unless it says that a
                // reload is unfinished.
                let predates_reload = !is_reload_unfinished(&reason)
                    && baseline.readiness == Some(Readiness::NotReady(reason.clone()));
                if predates_reload || is_unrelated_to_reload(&reason) {
                    return Ok(());
                }
                Err(not_ready(&reason))
            }
            // No answer is a failure only if this Kong has a Status API.
            None if self.node.status_api(prepared).is_some() => {
                let no_answer = Failure::new(Code::NOT_READY, "the Status API does not answer");
                Err(self.node.database_outage.ongoing().unwrap_or(no_answer))
            }
            Some(Readiness::Ready | Readiness::Unknown) | None => Ok(()),
        }
    }
}

/// Whether waiting cannot fix this failure of the proof.
fn is_permanent(code: &Code) -> bool {
    matches!(
        code,
        Code::KONG_DOWN
            | Code::KONG_RESTARTED
            | Code::IN_USE_NOT_ENABLED
            | Code::DATABASE_UNREACHABLE
    ) || resolve::FAILURES.contains(code)
}

/// Replaces `failure`, which names a symptom, with its cause if Kong has logged one.
fn prefer_logged_cause(
    failure: Failure,
    earlier_lua_error: Option<KongText>,
    latest_errors: &[LoggedError],
) -> Failure {
    if let Some(cause) = find_init_failure(latest_errors) {
        return cause;
    }
    match earlier_lua_error.or_else(|| find_runtime_error(latest_errors)) {
        Some(message) if failure.code == Code::ADMIN_API_BROKEN => {
            Failure::new(Code::ADMIN_API_BROKEN, quote(&message))
        }
        _ => failure,
    }
}

/// Whether Kong is not ready for a reason that a reload cannot change and should not wait for.
fn is_unrelated_to_reload(reason: &str) -> bool {
    reason.contains(phrases::NO_CONFIGURATION) || reason.contains(phrases::DRAINING)
}
