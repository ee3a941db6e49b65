//! Proves that the running Kong is as wanted. `kong reload` exits 0 when the signal was delivered, whatever the result.
//! So the proof does not rely on it, but on processes, answers on fresh connections, files and the error log.
//!
//! After `kong prepare` and `kong reload`, four things must hold, or the agent rolls back:
//!
//! - All workers are newer than the reload.
//! - The Admin API lists the expected names on new connections.
//! - The files that Lua finds match the digest. A handler's VERSION is no proof, because code may compute it. For a
//!   release in Go, its executable listens on its socket and has not exited.
//! - The log has no new error of the master or of a new worker.
//!
//! There are two ways in. [`Kong::prove_reload`] polls after a reload by the agent, and compares Kong with
//! a baseline from before the signal. [`Kong::prove_current_state`] looks once, at a Kong that may already be
//! as wanted.

use std::time::Duration;

use kctl_conf_editor::node_conf::NodeConf;
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::plural;
use kctl_shared::spec::Failure;
use tokio::time::Instant;

use crate::gateway::WantedPlugins;
use crate::gateway::adapter_state::AdapterState;
use crate::gateway::admin_api::{AdminApi, Readiness};
use crate::gateway::conf::kong_env::{self, KongEnv};
use crate::gateway::installation::resolve::{self, WorkerUser};
use crate::gateway::kong::Kong;
use crate::gateway::logs::error_log::{ErrorLog, LoggedError};
use crate::gateway::logs::kong_messages::quote;
use crate::gateway::logs::load_errors::{find_init_failure, find_runtime_error};
use crate::gateway::process::{self, ProcessId, ProcessTree};
use crate::rights::Rights;
use crate::servers::Server;

/// Time between two checks of the processes.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The same while the master loads the plugins. nginx keeps the old workers serving for 100 ms after it has forked new ones.
const POLL_WHILE_LOADING: Duration = Duration::from_millis(40);
/// If all workers are new and the Admin API still fails after this time, it is broken and not just starting.
const BROKEN_AFTER: Duration = Duration::from_secs(1);
/// How often to check whether workers that are still starting wait for the database.
const SLOW_START: Duration = Duration::from_secs(1);
/// Number of requests, each on its own connection: enough that each of a few workers is likely to answer one.
const MIN_ANSWERS: usize = 3;
const MAX_ANSWERS: usize = 8;
/// Even after a good reload, Kong is not ready for a moment.
const READY_GRACE: Duration = Duration::from_secs(10);
/// An old worker that still ignores the reload after this time beside new workers is killed.
const HUNG_AFTER: Duration = Duration::from_secs(10);
/// The same for workers that crashed or hung before the reload.
const HUNG_AFTER_IF_BROKEN: Duration = Duration::from_millis(1500);
/// Rounding may move a file's time and a process's start by one clock tick each.
const ROUNDING_TICKS: u64 = 2;

/// The running Kong just before a HUP.
#[derive(Debug)]
pub(super) struct ReloadBaseline {
    pub tree: ProcessTree,
    /// Ticks since boot.
    pub at: u64,
    pub readiness: Option<Readiness>,
    pub log: ErrorLog,
    /// Kong is restarted, so a new master is expected.
    pub restarts: bool,
    /// Its workers crash or hang.
    pub has_broken_workers: bool,
    /// The servers that the reload brings into use, with their number of exits.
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

/// Kills the old workers that keep taking connections beside new ones, because they hang.
struct HungWorkerWatch {
    timeout: Duration,
    new_workers_since: Option<Instant>,
    has_killed: bool,
}

impl HungWorkerWatch {
    fn new(baseline: &ReloadBaseline) -> Self {
        let timeout = if baseline.has_broken_workers {
            HUNG_AFTER_IF_BROKEN
        } else {
            HUNG_AFTER
        };
        Self {
            timeout,
            new_workers_since: None,
            has_killed: false,
        }
    }

    fn kill_if_overdue(&mut self, tree: &ProcessTree, baseline: &ReloadBaseline) {
        let (old, new): (Vec<_>, Vec<_>) = tree
            .serving()
            .partition(|worker| baseline.has_worker(*worker));
        if self.has_killed || new.is_empty() {
            return;
        }
        if self
            .new_workers_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            > self.timeout
        {
            old.into_iter().for_each(process::kill_hung);
            self.has_killed = true;
        }
    }
}

impl Kong {
    /// Proves that everything is already as wanted, without a HUP.
    pub(crate) async fn prove_current_state(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        // Follow the configuration on its way into Kong, so that the error names the first place that differs:
        // kong.conf, the prepared configuration, the workers.
        let conf = self.read_conf()?;
        self.check_conf_matches(wanted, &conf.conf, Code::NOT_CONFIGURED, "kong.conf")?;
        check_nginx_lines(wanted, &conf.conf)?;

        let prepared = self.read_prepared()?;
        if let Some(setting) = wanted.nginx().difference(&prepared.conf.nginx()).next() {
            return Err(Failure::new(
                Code::NOT_ARMED,
                format!("the prepared configuration lacks `{setting}`"),
            ));
        }
        self.check_conf_matches(
            wanted,
            &prepared.conf,
            Code::NOT_ARMED,
            "the prepared configuration",
        )?;

        let tree = self.running_processes()?;
        let state = self.state_file.memory();
        let has_proof = state.covers(wanted, &tree);
        if has_proof {
            check_worker_set(&tree, prepared.worker_processes().unwrap_or(1), |_| true)?;
        } else {
            check_workers_loaded(&prepared, &tree)?;
            self.check_files_unchanged_since_load(wanted, &prepared, &tree, &state)?;
            let logged_errors = state.log_of(&tree).poll_of(tree.master.pid);
            if let Some(failure) = find_init_failure(&logged_errors) {
                return Err(failure);
            }
        }

        // Kong cannot tell its plugins without its database, but proven workers still have theirs.
        if let Some(outage) = self.confirm_outage().await {
            return if has_proof {
                self.check_files(wanted, &prepared, &tree)
            } else {
                Err(outage)
            };
        }

        self.check_loaded_plugins(wanted, &prepared, &tree).await?;
        self.check_files(wanted, &prepared, &tree)?;
        if let Some(Readiness::NotReady(reason)) = self.readiness(&prepared).await
            && is_reload_unfinished(&reason)
        {
            return Err(not_ready(&reason));
        }
        self.state_file.proven(&tree, wanted)
    }

    /// Checks that the workers have loaded the release that is on disk now. Another one may have been in the same place
    /// when they started.
    fn check_files_unchanged_since_load(
        &self,
        wanted: &WantedPlugins,
        prepared: &KongEnv,
        tree: &ProcessTree,
        state: &AdapterState,
    ) -> Result<(), Failure> {
        let oldest_start = tree
            .serving()
            .map(|worker| worker.started)
            .min()
            .unwrap_or(u64::MAX);
        let path = self.running_lua_path(prepared);

        for (plugin, release) in &wanted.listed {
            let is_stale = match state.loaded(plugin, wanted.link_dir.as_deref(), tree) {
                Some(loaded) => loaded != release.digest,
                // Without a proof, only the time of the files can tell.
                None if release.method.shares_its_place() => {
                    resolve::changed(&path, self.prefix(), plugin).is_some_and(|at| {
                        process::ticks_of(at) > oldest_start.saturating_add(ROUNDING_TICKS)
                    })
                }
                None => false,
            };
            if is_stale {
                let message =
                    format!("the files of {plugin} changed after Kong's workers had loaded them");
                return Err(Failure::new(Code::RELOAD_NOT_TAKEN, message));
            }
        }
        Ok(())
    }

    /// The Lua path of the running Kong.
    pub(super) fn running_lua_path(&self, prepared: &KongEnv) -> String {
        kong_env::rendered_lua_path(self.prefix()).unwrap_or_else(|| prepared.lua_path().to_owned())
    }

    /// As [`Self::prove_current_state`], but waits for workers that are still starting.
    pub(super) async fn prove_once_started(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        // Kong stays unready after a reload that it rejected for its database.
        let grace = if self.database_outage.affecting_clients().is_some() {
            Duration::ZERO
        } else {
            READY_GRACE
        };
        let deadline = Instant::now() + grace;
        loop {
            // A master has no workers while it loads the plugins.
            let is_starting =
                ProcessTree::of(self.prefix()).is_some_and(|tree| tree.workers.is_empty());
            let is_transient = |code: &Code| match code {
                Code::RELOAD_NOT_TAKEN => is_starting,
                code => matches!(code, Code::NOT_READY | Code::WORKER_GENERATION_INCOMPLETE),
            };
            match self.prove_current_state(wanted).await {
                // Another program may have started or reloaded Kong a moment ago.
                Err(failure) if is_transient(&failure.code) && Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL * 2).await
                }
                verdict => return verdict,
            }
        }
    }

    /// Checks that `conf` has the plugins, servers and link directory of `wanted`.
    fn check_conf_matches(
        &self,
        wanted: &WantedPlugins,
        conf: &NodeConf,
        code: Code,
        conf_name: &str,
    ) -> Result<(), Failure> {
        let names = conf.plugins()?;
        let is_listed = |plugin: &&PluginName| names.iter().any(|name| name == plugin.as_str());
        if let Some(plugin) = wanted.listed.keys().find(|plugin| !is_listed(plugin)) {
            return Err(Failure::new(
                code,
                format!("{conf_name} does not list {plugin}"),
            ));
        }
        if let Some(plugin) = wanted.unlisted.iter().find(is_listed) {
            return Err(Failure::new(
                code,
                format!("{conf_name} still lists {plugin}"),
            ));
        }
        if !self.has_wanted_servers(conf, wanted) {
            return Err(Failure::new(
                code,
                format!("{conf_name} does not name the wanted plugin servers"),
            ));
        }
        if conf.link_dir(&self.managed_path) != wanted.link_dir {
            return Err(Failure::new(
                code,
                format!("{conf_name} does not name the wanted directory of plugins"),
            ));
        }
        Ok(())
    }

    /// Proves that Kong took the HUP that was sent after `baseline`, and that it now runs what is wanted.
    ///
    /// # Errors
    /// `RELOAD_NOT_TAKEN` and the codes of a list that does not load, `WORKER_GENERATION_INCOMPLETE`,
    /// `INIT_WORKER_FAILED`, `ADMIN_API_BROKEN`, `IN_USE_NOT_ENABLED`, `NOT_READY`, `KONG_DOWN`, `FILES_…`.
    pub(super) async fn prove_reload(
        &self,
        wanted: &WantedPlugins,
        baseline: &mut ReloadBaseline,
    ) -> Result<(), Failure> {
        let deadline = Instant::now() + self.limits.proof;
        let mut hung_workers = HungWorkerWatch::new(baseline);
        let mut api_broken_since: Option<Instant> = None;
        let mut runtime_error = None;
        let mut start_checked_at = Instant::now();

        loop {
            let tree = self.running_processes();
            let master = tree.as_ref().unwrap_or(&baseline.tree).master.pid;
            let is_loading = tree
                .as_ref()
                .is_ok_and(|tree| baseline.is_master_loading(tree));
            if let Ok(tree) = &tree {
                hung_workers.kill_if_overdue(tree, baseline);
            }

            let logged_errors = baseline.log.poll_of(master);
            if let Some(failure) = find_init_failure(&logged_errors) {
                return Err(failure);
            }
            runtime_error = runtime_error.or_else(|| find_runtime_error(&logged_errors));

            let failure = match self.attempt_proof(wanted, baseline, tree).await {
                Ok(tree) => return self.conclude_proof(wanted, baseline, &tree),
                Err(Unproven::WorkersNotReplaced(failure)) => {
                    api_broken_since = None;
                    failure
                }
                Err(Unproven::NewWorkersFail(failure)) => {
                    if let Some(server_exit) = baseline.find_server_exit() {
                        return Err(server_exit);
                    }
                    if failure.code == Code::ADMIN_API_BROKEN {
                        api_broken_since.get_or_insert_with(Instant::now);
                    } else {
                        api_broken_since = None;
                    }
                    failure
                }
            };

            let is_api_broken =
                api_broken_since.is_some_and(|since| since.elapsed() > BROKEN_AFTER);
            if is_permanent(&failure.code) || is_api_broken || Instant::now() > deadline {
                return Err(prefer_logged_cause(
                    failure,
                    runtime_error,
                    &baseline.log.poll_of(master),
                ));
            }

            // Workers that are slow to start may be waiting for the database.
            if is_loading {
                start_checked_at = Instant::now();
            } else if start_checked_at.elapsed() > SLOW_START {
                if let Some(outage) = self.find_outage_at_start().await {
                    return Err(outage);
                }
                start_checked_at = Instant::now();
            }
            tokio::time::sleep(if is_loading {
                POLL_WHILE_LOADING
            } else {
                POLL_INTERVAL
            })
            .await;
        }
    }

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
            None => self.state_file.proven(tree, wanted),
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

        let is_new =
            |worker: ProcessId| !baseline.has_worker(worker) && worker.started + 1 >= baseline.at;
        let old_count = baseline.tree.serving().count().max(1);
        if tree.starting > 0 || !tree.serving().all(is_new) {
            // Fail here, because reading the prepared configuration costs more than these checks.
            check_worker_set(tree, old_count, is_new)?;
        }
        let prepared = self.read_prepared()?;
        check_worker_set(
            tree,
            prepared.worker_processes().unwrap_or(old_count),
            is_new,
        )?;
        Ok(prepared)
    }

    async fn check_new_workers(
        &self,
        wanted: &WantedPlugins,
        baseline: &ReloadBaseline,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Result<(), Failure> {
        self.check_loaded_plugins(wanted, prepared, tree).await?;
        self.check_posted_config_loads(prepared, wanted).await?;
        self.check_files(wanted, prepared, tree)?;

        match self.readiness(prepared).await {
            Some(Readiness::NotReady(reason)) => {
                let predates_reload = !is_reload_unfinished(&reason)
                    && baseline.readiness == Some(Readiness::NotReady(reason.clone()));
                if predates_reload || is_unrelated_to_reload(&reason) {
                    return Ok(());
                }
                Err(not_ready(&reason))
            }
            None if self.status_api(prepared).is_some() => {
                let no_answer = Failure::new(Code::NOT_READY, "the Status API does not answer");
                Err(self.database_outage.ongoing().unwrap_or(no_answer))
            }
            Some(Readiness::Ready | Readiness::Unknown) | None => Ok(()),
        }
    }

    /// Asks several workers of the running Kong which plugins they have loaded.
    async fn check_loaded_plugins(
        &self,
        wanted: &WantedPlugins,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Result<(), Failure> {
        let Some(api) = self.admin_api(prepared) else {
            return Ok(());
        };
        let count = (tree.serving().count() * 2).clamp(MIN_ANSWERS, MAX_ANSWERS);
        // Concurrent requests are more likely to reach several workers.
        let requests = std::iter::repeat_with(|| self.check_one_worker(wanted, &api)).take(count);
        futures_util::future::try_join_all(requests).await.map(drop)
    }

    async fn check_one_worker(
        &self,
        wanted: &WantedPlugins,
        api: &AdminApi,
    ) -> Result<(), Failure> {
        let root = api.root().await?;

        // The version that a handler names may be computed, so it proves nothing about the release. Its files do.
        let not_taken = |message: String| Err(Failure::new(Code::RELOAD_NOT_TAKEN, message));
        let is_loaded = |plugin: &&PluginName| root.available.contains_key(plugin.as_str());
        if let Some(plugin) = wanted.listed.keys().find(|plugin| !is_loaded(plugin)) {
            return not_taken(format!("the running Kong has not loaded {plugin}"));
        }
        if let Some(plugin) = wanted.unlisted.iter().find(is_loaded) {
            return not_taken(format!("the running Kong still has {plugin} loaded"));
        }

        // A worker that was started with another directory runs another release, whatever its version says.
        match root
            .lua_package_path
            .filter(|path| self.managed_path.link_dir_in(path) != wanted.link_dir)
        {
            Some(path) => not_taken(format!(
                "the running Kong was loaded with lua_package_path {path}"
            )),
            None => Ok(()),
        }
    }

    /// Checks that Lua finds the files of the expected releases, and that the workers can read them.
    fn check_files(
        &self,
        wanted: &WantedPlugins,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Result<(), Failure> {
        let path = self.running_lua_path(prepared);
        let worker_user: Option<WorkerUser> = tree
            .serving()
            .next()
            .and_then(|worker| process::credentials(worker.pid));

        for server in self.choose_servers(wanted) {
            self.prove_server(&server, prepared, tree)?;
        }
        for (plugin, release) in &wanted.listed {
            if !release.runtime.is_lua() {
                continue;
            }
            let link_dir = if release.method.is_in_place() {
                None
            } else {
                wanted.link_dir.as_deref()
            };
            resolve::check(
                &path,
                &self.working_dir(),
                link_dir,
                plugin,
                release,
                worker_user.as_ref(),
            )?;
        }
        Ok(())
    }
}

/// Checks that kong.conf has every wanted nginx setting, and no other in kctl's own lines.
fn check_nginx_lines(wanted: &WantedPlugins, conf: &NodeConf) -> Result<(), Failure> {
    let wanted_settings = wanted.nginx();
    let managed_keys = conf.own_nginx_keys();
    let settings = conf.nginx();

    let missing = wanted_settings.difference(&settings).next();
    let leftover = (&settings - &conf.users_nginx())
        .into_iter()
        .find(|setting| managed_keys.contains(&setting.key) && !wanted_settings.contains(setting));
    if let Some(setting) = missing.or(leftover.as_ref()) {
        let message = format!("kong.conf differs from what is wanted in `{setting}`");
        return Err(Failure::new(Code::NOT_CONFIGURED, message));
    }
    Ok(())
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
    earlier_runtime_error: Option<String>,
    latest_errors: &[LoggedError],
) -> Failure {
    if let Some(cause) = find_init_failure(latest_errors) {
        return cause;
    }
    match earlier_runtime_error.or_else(|| find_runtime_error(latest_errors)) {
        Some(message) if failure.code == Code::ADMIN_API_BROKEN => {
            Failure::new(Code::ADMIN_API_BROKEN, quote(&message))
        }
        _ => failure,
    }
}

/// Checks that all workers started after the prefix was prepared, and so have loaded `prepared`.
pub(crate) fn check_workers_loaded(prepared: &KongEnv, tree: &ProcessTree) -> Result<(), Failure> {
    let prepared_at = process::ticks_of(prepared.modified);
    let is_new = |worker: ProcessId| worker.started + ROUNDING_TICKS >= prepared_at;
    check_worker_set(tree, prepared.worker_processes().unwrap_or(1), is_new)
}

/// Checks that all workers that take connections are new, and that none is missing or still starting.
fn check_worker_set(
    tree: &ProcessTree,
    expected: usize,
    is_new: impl Fn(ProcessId) -> bool,
) -> Result<(), Failure> {
    let (new, old): (Vec<_>, Vec<_>) = tree.serving().partition(|worker| is_new(*worker));
    if new.is_empty() && tree.starting == 0 {
        let message =
            "Kong took the signal but kept its old workers; its error log gives no reason";
        return Err(Failure::new(Code::RELOAD_NOT_TAKEN, message));
    }
    if !old.is_empty() || tree.starting > 0 || new.len() < expected {
        let message = format!(
            "{} of {} {} new, {} still {} connections, {} {} starting",
            new.len(),
            plural::count(expected, "worker"),
            plural::verb(new.len(), "are"),
            plural::count(old.len(), "old one"),
            plural::verb(old.len(), "take"),
            tree.starting,
            plural::verb(tree.starting, "are")
        );
        return Err(Failure::new(Code::WORKER_GENERATION_INCOMPLETE, message));
    }
    Ok(())
}

/// Whether Kong is not ready because it rejected a reload. A good reload shows this for a moment, too.
fn is_reload_unfinished(reason: &str) -> bool {
    reason.contains("not yet complete")
}

/// Whether Kong is not ready for a reason that a reload cannot change and should not wait for.
fn is_unrelated_to_reload(reason: &str) -> bool {
    reason.contains("no configuration available") || reason.contains("draining")
}

fn not_ready(reason: &str) -> Failure {
    Failure::new(
        Code::NOT_READY,
        format!("Kong says it is not ready: {reason}"),
    )
}
