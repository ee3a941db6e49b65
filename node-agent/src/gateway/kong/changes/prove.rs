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

use std::time::Duration;

use kctl_conf_editor::node_conf::NodeConf;
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::plural;
use kctl_shared::spec::{Failure, ReleaseRef};
use tokio::time::Instant;

use crate::gateway::WantedPlugins;
use crate::gateway::adapter_state::AdapterState;
use crate::gateway::admin_api::{AdminApi, Readiness};
use crate::gateway::conf::kong_env::{self, KongEnv};
use crate::gateway::installation::resolve::{self, WorkerUser};
use crate::gateway::kong::Kong;
use crate::gateway::logs::error_log::{ErrorLog, LoggedError};
use crate::gateway::logs::kong_messages::quote;
use crate::gateway::process::{self, ProcessId, ProcessTree};
use crate::gateway::scratch::preflight::{crippled, runtime};
use crate::rights::Rights;
use crate::servers::Server;

/// Time between two checks of the processes.
const POLL: Duration = Duration::from_millis(10);
/// The same while the master loads the plugins. nginx keeps the old workers serving for 100 ms after it has forked new ones.
const POLL_WHILE_LOADING: Duration = Duration::from_millis(40);
/// If all workers are new and the Admin API still fails after this time, it is broken and not just starting.
const BROKEN_AFTER: Duration = Duration::from_secs(1);
/// How often to check whether workers that are still starting wait for the database.
const SLOW_START: Duration = Duration::from_secs(1);
/// Number of requests, each on its own connection: enough that each of a few workers is likely to answer one.
const FEWEST_ANSWERS: usize = 3;
const MOST_ANSWERS: usize = 8;
/// Even after a good reload, Kong is not ready for a moment.
const READY_GRACE: Duration = Duration::from_secs(10);
/// An old worker that still ignores the reload after this time beside new workers is killed.
const HUNG_AFTER: Duration = Duration::from_secs(10);
/// The same for workers that were in distress before the reload.
const HUNG_IN_DISTRESS_AFTER: Duration = Duration::from_millis(1500);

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
    pub ends_distress: bool,
    /// The servers that the reload brings into use, with their number of exits.
    pub new_servers: Vec<(Server, u64)>,
}

impl ReloadBaseline {
    /// For a Kong that is down: all its processes will be new.
    pub fn down(log: ErrorLog) -> Self {
        let nobody = ProcessId { pid: 0, started: 0 };
        let tree = ProcessTree {
            master: nobody,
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
            ends_distress: false,
            new_servers: Vec::new(),
        }
    }

    fn exit(&self) -> Option<Failure> {
        self.new_servers
            .iter()
            .find_map(|(server, exits)| server.exit_since(*exits))
    }

    fn has(&self, worker: ProcessId) -> bool {
        self.tree.workers.iter().any(|old| old.id == worker)
    }
}

impl Kong {
    /// Proves that everything is already as wanted, without a HUP.
    pub(crate) async fn proven_now(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        // Follow the configuration on its way into Kong, so that the error names the first place that differs:
        // kong.conf, the prepared configuration, the workers.
        let conf = self.conf()?;
        self.says(wanted, &conf.conf, Code::NOT_CONFIGURED, "kong.conf")?;
        let nginx = wanted.nginx();
        let own = conf.conf.own_nginx_keys();
        let written = conf.conf.nginx();
        let users = conf.conf.users_nginx();
        let stray = (&written - &users)
            .into_iter()
            .find(|s| own.contains(&s.key) && !nginx.contains(s));
        if let Some(setting) = nginx.difference(&written).next().or(stray.as_ref()) {
            let message = format!("kong.conf differs from what is wanted in `{setting}`");
            return Err(Failure::new(Code::NOT_CONFIGURED, message));
        }

        let prepared = self.prepared()?;
        if let Some(setting) = nginx.difference(&prepared.conf.nginx()).next() {
            return Err(Failure::new(
                Code::NOT_ARMED,
                format!("the prepared configuration lacks `{setting}`"),
            ));
        }
        self.says(
            wanted,
            &prepared.conf,
            Code::NOT_ARMED,
            "the prepared configuration",
        )?;

        let tree = self.running()?;
        let memory = self.record.memory();
        let remembered = memory.covers(wanted, &tree);
        took(&prepared, &tree, remembered)?;
        if !remembered {
            self.loaded_since(wanted, &prepared, &tree, &memory)?;
            let findings = memory.log_of(&tree).poll_of(tree.master.pid);
            if let Some(failure) = crippled(&findings) {
                return Err(failure);
            }
        }

        // Kong cannot tell its plugins without its database, but proven workers still have theirs.
        if let Some(outage) = self.confirm_outage().await {
            return if remembered {
                self.files(wanted, &prepared, &tree)
            } else {
                Err(outage)
            };
        }

        self.answers(wanted, &prepared, &tree).await?;
        self.files(wanted, &prepared, &tree)?;
        if let Some(Readiness::NotReady(reason)) = self.readiness(&prepared).await
            && is_unfinished(&reason)
        {
            return Err(not_ready(&reason));
        }
        self.record.proven(&tree, wanted)
    }

    /// Checks that the workers have loaded the release that is on disk now. Another one may have been in the same place
    /// when they started.
    fn loaded_since(
        &self,
        wanted: &WantedPlugins,
        prepared: &KongEnv,
        tree: &ProcessTree,
        memory: &AdapterState,
    ) -> Result<(), Failure> {
        let oldest = tree
            .serving()
            .map(|worker| worker.started)
            .min()
            .unwrap_or(u64::MAX);
        let path = self.searched(prepared);
        let is_newer = |plugin: &PluginName| {
            let changed = resolve::changed(&path, self.prefix(), plugin);
            // Rounding may move each of the two times by one clock tick.
            changed.is_some_and(|at| process::ticks_of(at) > oldest.saturating_add(2))
        };
        let is_stale = |(plugin, release): &(&PluginName, &ReleaseRef)| match memory.loaded(
            plugin,
            wanted.link_dir.as_deref(),
            tree,
        ) {
            Some(loaded) => loaded != release.digest,
            None => release.method.shares_its_place() && is_newer(plugin),
        };
        match wanted.listed.iter().find(is_stale) {
            None => Ok(()),
            Some((plugin, _)) => {
                let message =
                    format!("the files of {plugin} changed after Kong's workers had loaded them");
                Err(Failure::new(Code::RELOAD_NOT_TAKEN, message))
            }
        }
    }

    /// The Lua path of the running Kong.
    pub(super) fn searched(&self, prepared: &KongEnv) -> String {
        kong_env::rendered_lua_path(self.prefix()).unwrap_or_else(|| prepared.lua_path().to_owned())
    }

    /// As [`Self::proven_now`], but waits for workers that are still starting.
    pub(super) async fn proven_soon(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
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
            let may_pass = |code: &Code| match code {
                Code::RELOAD_NOT_TAKEN => is_starting,
                code => matches!(code, Code::NOT_READY | Code::WORKER_GENERATION_INCOMPLETE),
            };
            match self.proven_now(wanted).await {
                // Another program may have started or reloaded Kong a moment ago.
                Err(failure) if may_pass(&failure.code) && Instant::now() < deadline => {
                    tokio::time::sleep(POLL * 2).await
                }
                verdict => return verdict,
            }
        }
    }

    fn says(
        &self,
        wanted: &WantedPlugins,
        conf: &NodeConf,
        code: Code,
        what: &str,
    ) -> Result<(), Failure> {
        let names = conf.plugins()?;
        let has = |plugin: &&PluginName| names.iter().any(|name| name == plugin.as_str());
        if let Some(plugin) = wanted.listed.keys().find(|plugin| !has(plugin)) {
            return Err(Failure::new(code, format!("{what} does not list {plugin}")));
        }
        if let Some(plugin) = wanted.unlisted.iter().find(has) {
            return Err(Failure::new(code, format!("{what} still lists {plugin}")));
        }
        if !self.names_servers(conf, wanted) {
            return Err(Failure::new(
                code,
                format!("{what} does not name the wanted plugin servers"),
            ));
        }
        if conf.link_dir(&self.ours) != wanted.link_dir {
            return Err(Failure::new(
                code,
                format!("{what} does not name the wanted directory of plugins"),
            ));
        }
        Ok(())
    }

    /// Proves that Kong took the HUP that was sent after `before`, and that it now runs what is wanted.
    ///
    /// # Errors
    /// `RELOAD_NOT_TAKEN` and the codes of a list that does not load, `WORKER_GENERATION_INCOMPLETE`,
    /// `INIT_WORKER_FAILED`, `ADMIN_API_BROKEN`, `IN_USE_NOT_ENABLED`, `NOT_READY`, `KONG_DOWN`, `FILES_…`.
    pub(super) async fn prove(
        &self,
        wanted: &WantedPlugins,
        before: &mut ReloadBaseline,
    ) -> Result<(), Failure> {
        let deadline = Instant::now() + self.limits.proof;
        let mut broken_since: Option<Instant> = None;
        let mut runtime_words = None;
        let mut start_checked_at = Instant::now();
        let mut new_since: Option<Instant> = None;
        let mut patience = Some(if before.ends_distress {
            HUNG_IN_DISTRESS_AFTER
        } else {
            HUNG_AFTER
        });

        loop {
            let tree = self.running();
            let master = tree.as_ref().unwrap_or(&before.tree).master.pid;
            let is_loading = tree
                .as_ref()
                .is_ok_and(|t| t.starting == 0 && t.serving().all(|w| before.has(w)));
            if let Some((limit, tree)) = patience.zip(tree.as_ref().ok()) {
                let (hung, new): (Vec<_>, Vec<_>) =
                    tree.serving().partition(|worker| before.has(*worker));
                if !new.is_empty() && new_since.get_or_insert_with(Instant::now).elapsed() > limit {
                    hung.into_iter().for_each(process::kill_hung);
                    patience = None;
                }
            }

            let findings = before.log.poll_of(master);
            if let Some(failure) = crippled(&findings) {
                return Err(failure);
            }
            runtime_words = runtime_words.or_else(|| findings.iter().find_map(runtime));
            let (why, new_workers) = match self.stage(wanted, before, tree).await {
                Ok(tree) => {
                    // Errors that the requests above caused.
                    return match crippled(&before.log.poll_of(master)).or_else(|| before.exit()) {
                        Some(failure) => Err(failure),
                        None => self.record.proven(&tree, wanted),
                    };
                }
                Err(stage) => stage,
            };
            if let Some(failure) = new_workers.then(|| before.exit()).flatten() {
                return Err(failure);
            }

            // Give up at once on an error that waiting cannot fix. Prefer the log's words, which name the cause.
            let broken = why.code == Code::ADMIN_API_BROKEN && new_workers;
            broken_since = broken.then(|| broken_since.unwrap_or_else(Instant::now));
            let last = matches!(
                why.code,
                Code::KONG_DOWN
                    | Code::KONG_RESTARTED
                    | Code::IN_USE_NOT_ENABLED
                    | Code::DATABASE_UNREACHABLE
            ) || resolve::FAILURES.contains(&why.code);
            if last
                || broken_since.is_some_and(|since| since.elapsed() > BROKEN_AFTER)
                || Instant::now() > deadline
            {
                let late: Vec<LoggedError> = before.log.poll_of(master);
                let words = runtime_words.or_else(|| late.iter().find_map(runtime));
                return Err(match (crippled(&late), words) {
                    (Some(failure), _) => failure,
                    (None, Some(words)) if why.code == Code::ADMIN_API_BROKEN => {
                        Failure::new(Code::ADMIN_API_BROKEN, quote(&words))
                    }
                    (None, _) => why,
                });
            }

            if is_loading {
                start_checked_at = Instant::now();
            } else if start_checked_at.elapsed() > SLOW_START {
                if let Some(outage) = self.find_outage_at_start().await {
                    return Err(outage);
                }
                start_checked_at = Instant::now();
            }
            tokio::time::sleep(if is_loading { POLL_WHILE_LOADING } else { POLL }).await;
        }
    }

    /// Checks once. The error says what is still missing, and whether all workers are already new.
    async fn stage(
        &self,
        wanted: &WantedPlugins,
        before: &ReloadBaseline,
        tree: Result<ProcessTree, Failure>,
    ) -> Result<ProcessTree, (Failure, bool)> {
        let early = |failure| (failure, false);
        let tree = tree.map_err(early)?;
        if tree.master == before.tree.master && before.restarts {
            let message = "Kong's old master process still runs after the restart";
            return Err(early(Failure::new(Code::RESTART_FAILED, message)));
        }
        if tree.master != before.tree.master && !before.restarts {
            let message = "the master process ended during the reload, and another one runs now";
            return Err(early(Failure::new(Code::KONG_RESTARTED, message)));
        }

        // Reading the prepared configuration costs more than these checks, so it waits until no old worker serves.
        let is_new = |worker: ProcessId| !before.has(worker) && worker.started + 1 >= before.at;
        let had = before.tree.serving().count().max(1);
        if tree.starting > 0 || !tree.serving().all(is_new) {
            whole(&tree, had, is_new).map_err(early)?;
        }
        let prepared = self.prepared().map_err(early)?;
        whole(&tree, prepared.worker_processes().unwrap_or(had), is_new).map_err(early)?;

        // Ask Kong only when all workers are new. Until then, an old worker could answer.
        let late = |failure| (failure, true);
        self.answers(wanted, &prepared, &tree).await.map_err(late)?;
        self.posted_loads(&prepared, wanted).await.map_err(late)?;
        self.files(wanted, &prepared, &tree).map_err(late)?;

        match self.readiness(&prepared).await {
            Some(Readiness::NotReady(reason)) => {
                let as_before = !is_unfinished(&reason)
                    && before.readiness == Some(Readiness::NotReady(reason.clone()));
                if !as_before && !is_accepted(&reason) {
                    return Err(late(not_ready(&reason)));
                }
            }
            None if self.status_api(&prepared).is_some() => {
                let silence = Failure::new(Code::NOT_READY, "the Status API does not answer");
                return Err(late(self.database_outage.ongoing().unwrap_or(silence)));
            }
            Some(Readiness::Ready | Readiness::Unknown) | None => {}
        }
        Ok(tree)
    }

    /// Asks several workers of the running Kong which plugins they have loaded.
    async fn answers(
        &self,
        wanted: &WantedPlugins,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Result<(), Failure> {
        let Some(api) = self.admin(prepared) else {
            return Ok(());
        };
        let count = (tree.serving().count() * 2).clamp(FEWEST_ANSWERS, MOST_ANSWERS);
        // Concurrent requests are more likely to reach several workers.
        let asked = std::iter::repeat_with(|| self.answer(wanted, &api)).take(count);
        futures_util::future::try_join_all(asked).await.map(drop)
    }

    async fn answer(&self, wanted: &WantedPlugins, api: &AdminApi) -> Result<(), Failure> {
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
            .filter(|path| self.ours.link_dir_in(path) != wanted.link_dir)
        {
            Some(path) => not_taken(format!(
                "the running Kong was loaded with lua_package_path {path}"
            )),
            None => Ok(()),
        }
    }

    /// Checks that Lua finds the files of the expected releases, and that the workers can read them.
    fn files(
        &self,
        wanted: &WantedPlugins,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Result<(), Failure> {
        let path = self.searched(prepared);
        let reader: Option<WorkerUser> = tree
            .serving()
            .next()
            .and_then(|worker| process::credentials(worker.pid));
        self.servers(wanted)
            .iter()
            .try_for_each(|server| self.prove_server(server, prepared, tree))?;
        wanted
            .listed
            .iter()
            .filter(|(_, release)| release.runtime.is_lua())
            .try_for_each(|(plugin, release)| {
                resolve::check(
                    &path,
                    &self.running_in(),
                    wanted
                        .link_dir
                        .as_deref()
                        .filter(|_| !release.method.is_in_place()),
                    plugin,
                    release,
                    reader.as_ref(),
                )
            })
    }
}

/// Checks that all workers started after `prepared` was prepared, or are `remembered` to have loaded it.
pub(crate) fn took(
    prepared: &KongEnv,
    tree: &ProcessTree,
    remembered: bool,
) -> Result<(), Failure> {
    let prepared_at = process::ticks_of(prepared.modified);
    // Rounding may move each of the two times by one clock tick.
    let is_new = |worker: ProcessId| remembered || worker.started + 2 >= prepared_at;
    whole(tree, prepared.worker_processes().unwrap_or(1), is_new)
}

/// Checks that all workers that take connections are new, and that none is missing or still starting.
fn whole(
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

/// The reason after a rejected reload. A good reload shows it for a moment, too.
fn is_unfinished(reason: &str) -> bool {
    reason.contains("not yet complete")
}

/// Whether Kong is not ready for a reason that a reload cannot change and should not wait for.
fn is_accepted(reason: &str) -> bool {
    reason.contains("no configuration available") || reason.contains("draining")
}

fn not_ready(reason: &str) -> Failure {
    Failure::new(
        Code::NOT_READY,
        format!("Kong says it is not ready: {reason}"),
    )
}
