//! Builds a [`KongObservation`] without changing anything.
//!
//! It reads Kong's version, kong.conf, the processes, the prepared configuration and Kong's APIs,
//! in that order. A source that fails does not stop the others: the first failure becomes the
//! observation's `trouble`, and lesser problems become warnings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join;
use kctl_conf_editor::dialect::{Dialect, PreflightSupport};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_shared::codes::Code;
use kctl_shared::spec::{Architecture, ConfigHome, Failure, KongFacts, KongState, PostedConfig};
use tokio::time::Instant;

use crate::gateway::KongObservation;
use crate::gateway::admin_api::listen::{Listener, Server};
use crate::gateway::admin_api::{Readiness, Root};
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::installation::resolve;
use crate::gateway::kong::Kong;
use crate::gateway::kong::changes::prove::check_workers_loaded;
use crate::gateway::process::{
    ProcessTree, plugin_servers, private_memory, start_command, supervised,
};
use crate::gateway::scratch::memory;

/// How long an answer that Kong is ready is reused.
const READINESS_TTL: Duration = Duration::from_millis(200);
/// A change needs memory for its own worker set, and for that of its rollback.
const WORKER_SETS_PER_CHANGE: u64 = 2;

/// The answers of Kong's APIs. A field is `None` if its API is missing or was not asked.
#[derive(Default)]
struct ApiAnswers {
    root: Option<Result<Root, Failure>>,
    readiness: Option<Readiness>,
    /// The agent stopped waiting, because the workers crash or hang.
    gave_up: bool,
}

/// Limitations of this Kong compared with newer versions.
fn limitations(dialect: &Dialect, restarts: bool) -> Vec<Failure> {
    let version = dialect.version;
    let mut limitations = Vec::new();
    if restarts {
        let message = format!(
            "Kong {version} restarts for every change of its plugins, which cuts off its requests"
        );
        limitations.push(Failure::new(Code::APPLIED_BY_RESTART, message));
    }
    if dialect.preflight_support == PreflightSupport::None {
        let message = format!(
            "Kong {version} cannot test a list of plugins in advance: a list that does not load fails at the restart and is rolled back"
        );
        limitations.push(Failure::new(Code::NO_PREFLIGHT, message));
    }
    limitations
}

fn observe_old_workers(prepared: &KongEnv, tree: &ProcessTree, observation: &mut KongObservation) {
    let workers_per_set = prepared
        .worker_processes()
        .unwrap_or_else(|| tree.serving().count())
        .max(1);
    observation.old_worker_sets = tree.draining().count().div_ceil(workers_per_set);
    // Without old workers, waiting frees no memory.
    if observation.old_worker_sets > 0 {
        let bytes_per_set: u64 = tree
            .serving()
            .filter_map(|worker| private_memory(worker.pid))
            .sum();
        observation.lacks_memory =
            memory::available_to(tree.master.pid) < WORKER_SETS_PER_CHANGE * bytes_per_set;
    }
}

impl Kong {
    pub(super) async fn build_observation(&self) -> KongObservation {
        let mut observation = KongObservation::default();
        let installed_version = match self.detect_version().await {
            Ok(dialect) => {
                observation.warnings = limitations(&dialect, self.must_restart());
                observation.dialect = dialect;
                Some(observation.dialect.version)
            }
            // The format of the node's file is unknown, but the running Kong can still be observed.
            Err(failure) => {
                observation.trouble = Some(failure);
                None
            }
        };
        observation.shipped = self.shipped();
        observation.facts.dropped = self.dropped_values.lock().clone();
        observation.facts.architecture = Architecture::native_name().into();
        observation.facts.reloads = self.reloads.load(Ordering::Relaxed);

        let mut conf_sets_plugins = false;
        if installed_version.is_some() {
            match self.observe_conf(&mut observation) {
                Ok(conf) => conf_sets_plugins = conf.get("plugins").is_some(),
                Err(failure) => observation.trouble = Some(failure),
            }
        }

        let tree = ProcessTree::of(self.prefix());
        self.observe_processes(tree.as_ref(), &mut observation);

        let mut must_infer_version = false;
        match self.read_prepared() {
            Ok(prepared) => {
                self.observe_prepared(&prepared, &mut observation);
                // A Kong that is down or stopped does not answer, and waiting would block the
                // agent.
                if let Some(tree) = tree.as_ref().filter(|tree| !tree.stopped) {
                    self.observe_running(&prepared, tree, &mut observation)
                        .await;
                    must_infer_version =
                        !observation.facts.has_admin_api || observation.loaded.is_some();
                } else {
                    self.database_outage.end();
                }
            }
            Err(failure) => {
                observation.trouble.get_or_insert(failure);
            }
        }

        if tree.is_some()
            && let Some(names) = &observation.prepared_plugins
        {
            observation.facts.plugins = names.join(",");
            observation.facts.plugins_origin = self.plugins_origin(
                names,
                observation.conf_plugins.as_deref(),
                conf_sets_plugins,
            );
        }
        self.add_warnings(&mut observation);
        self.observe_upgrade(
            tree.as_ref(),
            installed_version,
            must_infer_version,
            &mut observation,
        );
        self.observe_planes(&mut observation).await;
        observation
    }

    fn observe_conf(&self, observation: &mut KongObservation) -> Result<NodeConf, Failure> {
        let conf = self.read_conf()?.conf;
        observation.conf_plugins = Some(conf.plugins()?);
        observation.conf_nginx = Some(conf.nginx());
        observation.conf_servers = self.servers_in(&conf);
        observation.conf_link_dir = conf.link_dir(&self.managed_path);
        Ok(conf)
    }

    fn observe_processes(&self, tree: Option<&ProcessTree>, observation: &mut KongObservation) {
        if tree.is_none() && observation.trouble.is_none() {
            // A fix is linted for the version that starts next.
            observation.facts.version = observation.dialect.version.to_string();
        }
        let state = self.state_file.snapshot();
        observation.stopped_by_us = tree.is_none() && state.stopped_by_us();
        observation.facts.state = match tree {
            None => KongState::Down,
            Some(tree) if tree.stopped => KongState::Stopped,
            Some(_) => KongState::Running,
        };

        if let Some(tree) = tree {
            observation.facts.master_pid = tree.master.pid.unsigned_abs();
            observation.facts.old_workers =
                u32::try_from(tree.draining().count()).unwrap_or(u32::MAX);
            observation.unproven = state.unproven_names();
            observation.old_link_dirs = self
                .state_file
                .old_link_dirs(tree, &self.config.lua_dir.join("gen"));
        }
    }

    async fn observe_running(
        &self,
        prepared: &KongEnv,
        tree: &ProcessTree,
        observation: &mut KongObservation,
    ) {
        self.observe_apis(prepared, observation).await;
        self.observe_declarative_file(prepared, observation);
        self.observe_overridden_settings(observation);
        observe_old_workers(prepared, tree, observation);
        self.observe_servers(prepared, tree, observation).await;
    }

    async fn observe_servers(
        &self,
        prepared: &KongEnv,
        tree: &ProcessTree,
        observation: &mut KongObservation,
    ) {
        let warnings = &mut observation.warnings;
        warnings.extend(self.server_outages(prepared, tree).await);
        for server in plugin_servers::of(prepared) {
            if let Some(server) = server.managed_server()
                && let Err(failure) = self.check_usable(&server, prepared, tree)
            {
                observation.has_unusable_server = true;
                warnings.push(failure);
            }
        }
        warnings.extend(self.server_risks(prepared, tree));
    }

    /// Adds the warnings that earlier changes and preflights have left.
    fn add_warnings(&self, observation: &mut KongObservation) {
        let warnings = &mut observation.warnings;
        if let Some(names) = &observation.conf_plugins {
            warnings.extend(self.hidden_variables_warning(names));
        }
        if observation.facts.state != KongState::Down {
            *self.start_obstacle.lock() = None;
            warnings.extend(self.unfinished_migrations());
        }
        warnings.extend(self.start_obstacle.lock().clone());
        warnings.extend(self.skipped_checks.lock().clone());
    }

    /// Where the list that Kong runs with is set. A variable that repeats the file leaves no trace
    /// in the running Kong.
    fn plugins_origin(
        &self,
        prepared: &[String],
        in_file: Option<&[String]>,
        file_sets_it: bool,
    ) -> String {
        if supervised::is_supervised() {
            return "the container's settings and kctl node-agent run".into();
        }
        let Some(in_file) = in_file else {
            return String::new();
        };

        let file = self.config.conf.display();
        if BTreeSet::from_iter(in_file) != BTreeSet::from_iter(prepared) {
            format!("KONG_PLUGINS, or {file} before an edit that Kong has not loaded")
        } else if file_sets_it {
            file.to_string()
        } else {
            "Kong's default".into()
        }
    }

    /// Records whether to warn that Kong's start command is not visible. Only the first change on a
    /// node warns.
    pub(crate) fn record_start_visibility(&self, is_first: bool, tree: Option<&ProcessTree>) {
        self.start_unseen.store(
            is_first && !start_command::is_visible(self.prefix(), tree),
            Ordering::Relaxed,
        );
    }

    /// The warning that a `KONG_PLUGINS` may override `names` at Kong's next start. One that
    /// repeats kong.conf leaves no trace in the running Kong.
    fn hidden_variables_warning(&self, names: &[String]) -> Option<Failure> {
        if supervised::is_supervised() {
            return None;
        }
        let (code, reason) = if self.environment_cache.is_hidden() {
            (
                Code::START_ENVIRONMENT_HIDDEN,
                "Kong takes settings from variables that the agent cannot see; if KONG_PLUGINS is one of them",
            )
        } else if self.start_unseen.load(Ordering::Relaxed) {
            (
                Code::START_UNSEEN,
                "kctl cannot see how Kong is started; if that sets KONG_PLUGINS",
            )
        } else {
            return None;
        };
        let names = names.join(",");
        Some(Failure::new(
            code,
            format!("{reason}, set KONG_PLUGINS={names} before Kong's next start, or unset it"),
        ))
    }

    fn observe_prepared(&self, prepared: &KongEnv, observation: &mut KongObservation) {
        observation.prepared_plugins = prepared.plugins().ok();
        observation.prepared_link_dir = prepared.conf.link_dir(&self.managed_path);
        observation.prepared_nginx = prepared.conf.nginx();
        observation.has_plugin_servers = !plugin_servers::of(prepared).is_empty();
        observation.lua_path = Some(resolve::absolute(
            &prepared.conf.users_lua_path(&self.managed_path),
            &self.working_dir(),
        ));

        let listener = prepared.listener(Server::Admin);
        let facts = &mut observation.facts;
        *facts = KongFacts {
            has_admin_api: listener != Listener::Off,
            database: prepared.database().to_owned(),
            datastore: prepared.datastore_hash(),
            propagation_ms: prepared.propagation_ms(),
            poll_ms: prepared.poll_ms(),
            rebuild_ms: prepared.rebuild_ms(),
            role: prepared.role(),
            cluster: prepared.cluster_hash(),
            plane: prepared.plane_id(self.prefix()),
            posted: self.is_posted(prepared).then(PostedConfig::default),
            ..std::mem::take(facts)
        };
    }

    async fn ask_apis(&self, prepared: &KongEnv) -> ApiAnswers {
        if self.confirm_outage().await.is_some() {
            return ApiAnswers::default();
        }
        let root = async { Some(self.admin_api(prepared)?.root().await) };
        let (root, readiness) = join(root, self.recent_readiness(prepared)).await;
        ApiAnswers {
            root,
            readiness,
            gave_up: false,
        }
    }

    async fn observe_apis(&self, prepared: &KongEnv, observation: &mut KongObservation) {
        let answers = self
            .unless_unresponsive(prepared, self.ask_apis(prepared))
            .await;
        let ApiAnswers {
            root,
            readiness,
            gave_up,
        } = answers.unwrap_or_else(|| {
            let message = "Kong's workers crash or hang, and do not answer";
            let failure = Failure::new(Code::ADMIN_API_UNREACHABLE, message);
            ApiAnswers {
                root: observation.facts.has_admin_api.then_some(Err(failure)),
                readiness: None,
                gave_up: true,
            }
        });

        let is_unreachable =
            matches!(&root, Some(Err(failure)) if failure.code == Code::ADMIN_API_UNREACHABLE);
        observation.is_unresponsive = gave_up || (is_unreachable && self.has_broken_workers());
        self.observe_loaded_plugins(prepared, root, observation);

        // A certificate may be why the Status API did not answer.
        if readiness.is_none()
            && observation.trouble.is_none()
            && !gave_up
            && let Some(api) = self.status_api(prepared)
        {
            observation.trouble = api.check_certificates().await.err();
        }
        if let Some(posted) = &mut observation.facts.posted {
            *posted = self
                .observe_posted(prepared, readiness.as_ref(), &observation.facts.in_use)
                .await;
        }
        observation.facts.ready = match readiness {
            Some(Readiness::Ready) => true,
            Some(Readiness::NotReady(_)) => false,
            // Only the Admin API can answer.
            Some(Readiness::Unknown) | None => {
                observation.loaded.is_some() && self.database_outage.ongoing().is_none()
            }
        };
    }

    /// Takes the loaded plugins from `root`, the answer to `GET /`, or infers them if Kong cannot
    /// tell.
    fn observe_loaded_plugins(
        &self,
        prepared: &KongEnv,
        root: Option<Result<Root, Failure>>,
        observation: &mut KongObservation,
    ) {
        let root = match self.database_outage.ongoing() {
            Some(outage) => Some(Err(outage)),
            None => root,
        };
        match root {
            Some(Ok(root)) => {
                observation.facts.version = root.version;
                observation.facts.in_use = root
                    .enabled
                    .difference(&prepared.dialect.bundled)
                    .cloned()
                    .collect();
                observation.loaded = Some(root.available);
                observation.enabled_in_cluster = Some(root.enabled);
            }
            Some(Err(failure)) => {
                if failure.code == Code::DATABASE_UNREACHABLE {
                    observation.loaded = self.infer_loaded_plugins(prepared);
                }
                observation.trouble.get_or_insert(failure);
            }
            None => {
                if prepared.listener(Server::Admin) == Listener::Unusable {
                    let message = "the agent cannot use any listener of admin_listen; add one on 127.0.0.1 without proxy_protocol";
                    observation
                        .trouble
                        .get_or_insert_with(|| Failure::new(Code::ADMIN_API_UNREACHABLE, message));
                }
                observation.loaded = self.infer_loaded_plugins(prepared);
            }
        }
    }

    fn observe_declarative_file(&self, prepared: &KongEnv, observation: &mut KongObservation) {
        match self.cached_declared_names(prepared) {
            // The file counts, not what Kong has loaded: the next reload loads the file.
            Some(Ok(mut names)) => {
                names.retain(|name| !prepared.dialect.bundles(name));
                observation.facts.in_use = names;
            }
            Some(Err(failure)) => observation.warnings.push(failure),
            None => {}
        }
    }

    fn observe_overridden_settings(&self, observation: &mut KongObservation) {
        let overridden = self.environment_cache.overridden_keys();
        if !overridden.is_empty() {
            let keys = overridden.into_iter().collect::<Vec<_>>().join(", ");
            let message = format!(
                "kong.conf differs from the running Kong (environment, or an edit that was never loaded): {keys}"
            );
            observation
                .trouble
                .get_or_insert_with(|| Failure::new(Code::CONF_NOT_IN_EFFECT, message));
        }
    }

    /// Infers the loaded plugins without the Admin API, from the proof or from files that were
    /// prepared before the workers started. `None` when neither is known.
    fn infer_loaded_plugins(&self, prepared: &KongEnv) -> Option<BTreeMap<String, Option<String>>> {
        let tree = ProcessTree::of(self.prefix())?;
        let mut names = prepared.dialect.expand_bundled(&prepared.plugins().ok()?);
        match self.state_file.snapshot().proof_of(&tree) {
            Some(proof) => {
                for plugin in &proof.wanted.unlisted {
                    names.remove(plugin.as_str());
                }
                names.extend(proof.wanted.listed.keys().map(ToString::to_string));
            }
            None => check_workers_loaded(prepared, &tree).ok()?,
        }
        Some(names.into_iter().map(|name| (name, None)).collect())
    }

    /// `None` without a status listener, or when it does not answer.
    pub(crate) async fn readiness(&self, prepared: &KongEnv) -> Option<Readiness> {
        let readiness = self.status_api(prepared)?.readiness().await.ok();
        *self.ready_at.lock() = (readiness == Some(Readiness::Ready)).then(Instant::now);
        readiness
    }

    /// As [`Self::readiness`], unless Kong was ready a moment ago. Each answer costs Kong a
    /// connection to its database.
    pub(crate) async fn recent_readiness(&self, prepared: &KongEnv) -> Option<Readiness> {
        let was_ready = self
            .ready_at
            .lock()
            .is_some_and(|at| at.elapsed() < READINESS_TTL);
        if was_ready && prepared.home() == ConfigHome::Database {
            Some(Readiness::Ready)
        } else {
            self.readiness(prepared).await
        }
    }
}
