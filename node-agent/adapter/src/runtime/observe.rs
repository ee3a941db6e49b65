//! Builds a [`KongObservation`]: the state of Kong that the agent reads before each decision.
//!
//! [`Kong::build_observation`] starts with an empty observation. Each `observe_*` function then
//! fills in the fields that one source can tell, in this order:
//!
//! 1. Kong's installation on the disk.
//! 2. kong.conf.
//! 3. The nginx processes.
//! 4. The *prepared* configuration: what `kong prepare` last wrote, and the next reload loads.
//! 5. The running Kong: its APIs (`apis.rs`), its old workers and its plugin servers.
//! 6. An upgrade: whether the Kong on the disk differs from the running one.
//! 7. In Kong's hybrid mode, the state of the data planes.
//!
//! A source that fails does not stop the others. The first failure becomes the observation's
//! `trouble`, and lesser problems become warnings. The observation's `facts` are the part that the
//! agent reports to the control plane.

mod apis;

use std::collections::BTreeSet;

use kctl_agent_core::gateway::KongObservation;
use kctl_conf_editor::dialect::{Dialect, KongVersion, PreflightSupport};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_kong::admin_api::listen::{Listener, Server};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::installation::resolve;
use kctl_kong::process::{ProcessTree, plugin_servers, private_memory, start_command, supervised};
use kctl_kong::scratch::memory;
use kctl_shared::attention::MAX_NAMED;
use kctl_shared::codes::Code;
use kctl_shared::spec::{Architecture, Failure, KongState, PostedConfig};

use crate::Kong;

/// Each reload starts a new *set* of workers, while the old ones finish their requests. A change
/// needs memory for its own set, and for that of its rollback.
const WORKER_SETS_PER_CHANGE: u64 = 2;

/// Warnings about what this Kong cannot do. `restarts` says whether it restarts for every change.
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
            "Kong {version} cannot test a list of plugins in advance: a list that does not load \
             fails at the restart and is rolled back"
        );
        limitations.push(Failure::new(Code::NO_PREFLIGHT, message));
    }
    limitations
}

/// Counts the worker sets that earlier reloads have left, and checks whether they take the memory
/// that another reload needs.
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

/// Whether Kong has an Admin API, but its loaded plugins are unknown. Its running version then
/// stays unknown too, instead of being inferred.
fn has_admin_api_failed(observation: &KongObservation) -> bool {
    observation.facts.has_admin_api && observation.loaded.is_none()
}

impl Kong {
    /// Reads all sources. Changes nothing in Kong.
    pub(super) async fn build_observation(&self) -> KongObservation {
        let mut observation = KongObservation::default();
        let installed_version = self.observe_installation(&mut observation).await;
        observation.facts.dropped = self.notices.dropped_values();
        observation.facts.architecture = Architecture::native_name().into();
        observation.facts.reloads = self.changes.reload_count();

        // The format of kong.conf depends on the version. Without it, only the other sources count.
        let mut conf_sets_plugins = false;
        if installed_version.is_some() {
            match self.observe_conf(&mut observation) {
                Ok(conf) => conf_sets_plugins = conf.get("plugins").is_some(),
                Err(failure) => observation.trouble = Some(failure),
            }
        }

        let tree = ProcessTree::of(self.prefix());
        self.observe_processes(tree.as_ref(), &mut observation);

        let mut may_infer_version = false;
        match self.read_prepared() {
            Ok(prepared) => {
                self.observe_prepared(&prepared, &mut observation);
                // A Kong that is down or suspended does not answer, and waiting would block the
                // agent.
                if let Some(tree) = tree.as_ref().filter(|tree| !tree.stopped) {
                    self.observe_running(&prepared, tree, &mut observation)
                        .await;
                    may_infer_version = !has_admin_api_failed(&observation);
                } else {
                    // Only a running Kong can tell that its database is back, so drop any outage.
                    self.runtime.database_outage().end();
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

        // A Kong that was starting may have forked its workers during the requests above. The agent
        // remembers the running version together with these workers, so read the processes again.
        let tree = match tree {
            Some(tree) if !tree.is_settled() => ProcessTree::of(self.prefix()).or(Some(tree)),
            tree => tree,
        };
        self.observe_upgrade(
            tree.as_ref(),
            installed_version,
            may_infer_version,
            &mut observation,
        );
        self.observe_planes(&mut observation).await;
        observation
    }

    /// Records the installed Kong's dialect and libraries. Returns its version, if it is known.
    async fn observe_installation(&self, observation: &mut KongObservation) -> Option<KongVersion> {
        let version = match self.detect_version().await {
            Ok(dialect) => {
                observation.warnings = limitations(&dialect, self.must_restart());
                observation.dialect = dialect;
                Some(observation.dialect.version)
            }
            Err(failure) => {
                observation.trouble = Some(failure);
                None
            }
        };
        observation.shipped = self.shipped();
        version
    }

    /// Records the settings of kong.conf that kctl edits, and returns the parsed file.
    fn observe_conf(&self, observation: &mut KongObservation) -> Result<NodeConf, Failure> {
        let conf = self.read_conf()?.conf;
        observation.conf_plugins = Some(conf.plugins()?);
        observation.conf_nginx = Some(conf.nginx());
        observation.conf_servers = self.releases_with_servers_in(&conf);
        observation.conf_link_dir = conf.link_dir(&self.managed_path);
        Ok(conf)
    }

    /// Records whether Kong runs, and what its old workers still use. `tree` is `None` if it is
    /// down.
    fn observe_processes(&self, tree: Option<&ProcessTree>, observation: &mut KongObservation) {
        if tree.is_none() && observation.trouble.is_none() {
            // Kong is down. Report the version that starts next, so that a fix is linted for it.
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

    /// Warns about plugin servers that are down, unusable for the workers, or at risk.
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
        observation.found_servers = self.find_users_servers(prepared, tree).await;
    }

    /// Adds the warnings that earlier changes and preflights have left.
    fn add_warnings(&self, observation: &mut KongObservation) {
        let warnings = &mut observation.warnings;
        if let Some(names) = &observation.conf_plugins {
            warnings.extend(self.hidden_variables_warning(names));
        }
        if observation.facts.state != KongState::Down {
            // Kong has started, so the reason why it could not is out of date.
            self.notices.set_start_obstacle(None);
            warnings.extend(self.unfinished_migrations());
        }
        warnings.extend(self.notices.warnings());
    }

    /// Describes for users where the `prepared` list of plugins is set. `in_file` is the list that
    /// kong.conf gives, which is Kong's default unless `file_sets_it`.
    ///
    /// This is a guess: a `KONG_PLUGINS` with the same list as the file cannot be detected.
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
    pub(crate) fn record_start_visibility(
        &self,
        is_first_change: bool,
        tree: Option<&ProcessTree>,
    ) {
        self.notices
            .set_start_unseen(is_first_change && !start_command::is_visible(self.prefix(), tree));
    }

    /// The warning that a `KONG_PLUGINS` may override `names` at Kong's next start. The agent
    /// cannot rule that out, because a variable with the same list as kong.conf leaves no trace.
    fn hidden_variables_warning(&self, names: &[String]) -> Option<Failure> {
        // In a container, kctl starts Kong itself and so knows all its variables.
        if supervised::is_supervised() {
            return None;
        }

        let (code, reason) = if self.installation.environment().is_hidden() {
            (
                Code::START_ENVIRONMENT_HIDDEN,
                "Kong takes settings from variables that the agent cannot see; \
                 if KONG_PLUGINS is one of them",
            )
        } else if self.notices.is_start_unseen() {
            (
                Code::START_UNSEEN,
                "kctl cannot see how Kong is started; if that sets KONG_PLUGINS",
            )
        } else {
            return None;
        };
        // Many plugins arrive in several batches, so a long list may soon be incomplete.
        let advice = if names.iter().filter(|name| *name != "bundled").count() > MAX_NAMED {
            format!(
                "give it the value of `plugins` in {}",
                self.config.conf.display()
            )
        } else {
            format!("set KONG_PLUGINS={}", names.join(","))
        };
        Some(Failure::new(
            code,
            format!("{reason}, {advice} before Kong's next start, or unset it"),
        ))
    }

    /// Records what the next reload would load, and the node's role and database.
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
        facts.has_admin_api = listener != Listener::Off;
        facts.database = prepared.database().into();
        facts.datastore = prepared.datastore_hash();
        facts.propagation_ms = prepared.propagation_ms();
        facts.poll_ms = prepared.poll_ms();
        facts.rebuild_ms = prepared.rebuild_ms();
        facts.role = prepared.role();
        facts.cluster = prepared.cluster_hash();
        facts.plane = prepared.plane_id(self.prefix());
        // Mark a Kong that is configured through `POST /config`. `observe_apis` adds the details.
        facts.posted = self.is_posted(prepared).then(PostedConfig::default);
    }

    /// On a node without a database, takes the plugins in use from its declarative file.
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

    /// Reports the settings whose value in kong.conf is not the running one.
    fn observe_overridden_settings(&self, observation: &mut KongObservation) {
        let overridden = self.installation.environment().overridden_keys();
        if !overridden.is_empty() {
            let keys = overridden.into_iter().collect::<Vec<_>>().join(", ");
            let message = format!(
                "kong.conf differs from the running Kong (environment, or an edit that was never \
                 loaded): {keys}"
            );
            observation
                .trouble
                .get_or_insert_with(|| Failure::new(Code::CONF_NOT_IN_EFFECT, message));
        }
    }
}
