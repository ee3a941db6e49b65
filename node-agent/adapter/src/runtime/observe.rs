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
//! A source that fails stops only those that depend on it. The first failure becomes the
//! observation's `trouble`, and lesser problems become warnings. The observation's `facts` are the
//! part that the agent reports to the control plane.

mod apis;
mod warnings;

use std::collections::BTreeSet;

use kctl_conf_editor::dialect::KongVersion;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_kong::admin_api::listen::{Listener, Server};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::process::{ProcessTree, plugin_servers, private_memory, supervised};
use kctl_kong::scratch::memory;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Architecture, Failure, KongRole, KongState, PostedConfig};
use kctl_reconcile::gateway::KongObservation;

use self::warnings::list_limitations;
use crate::{Kong, entities};

/// Each reload starts a new *set* of workers, while the old ones finish their requests. A change
/// needs memory for its own set, and for that of its rollback.
const WORKER_SETS_PER_CHANGE: u64 = 2;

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

/// What came of asking the running Kong about itself.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Inquiry {
    /// Kong is down or suspended, or its settings cannot be read.
    NotAsked,
    AdminApiFailed,
    /// Kong's loaded plugins are known, or it has no Admin API to ask.
    Completed,
}

impl Kong {
    /// Reads all sources. Changes nothing in Kong.
    pub(super) async fn build_observation(&self) -> KongObservation {
        let mut observation = KongObservation::default();
        let installed_version = self.observe_installation(&mut observation).await;
        observation.facts.dropped = self.notices.dropped_values();
        observation.facts.architecture = Architecture::native_name().into();
        observation.facts.reloads = self.changes.reload_count();

        let conf = match installed_version {
            Some(_) => self.observe_conf(&mut observation),
            // The format of kong.conf depends on the version, so the file cannot be parsed.
            None => None,
        };
        let conf_sets_plugins = conf.is_some_and(|conf| conf.get("plugins").is_some());

        let tree = ProcessTree::of(self.node.prefix());
        self.observe_processes(tree.as_ref(), &mut observation);

        let inquiry = self
            .observe_prepared_and_running(tree.as_ref(), &mut observation)
            .await;

        if tree.is_some() {
            self.observe_plugin_list(conf_sets_plugins, &mut observation);
        }

        self.add_warnings(&mut observation);

        let tree = tree.map(|tree| self.reread_if_unsettled(tree));
        // A Kong without an Admin API cannot tell its version, so the agent infers it from the
        // processes. If Kong should have answered and did not, the agent reports no such guess.
        let may_infer_version = inquiry == Inquiry::Completed;
        self.observe_upgrade(
            tree.as_ref(),
            installed_version,
            may_infer_version,
            &mut observation,
        );
        entities::observe_planes(&self.node, &mut observation).await;
        observation
    }

    /// Reads the prepared configuration, and asks the running Kong at the addresses in it.
    async fn observe_prepared_and_running(
        &self,
        tree: Option<&ProcessTree>,
        observation: &mut KongObservation,
    ) -> Inquiry {
        let prepared = match self.node.read_prepared() {
            Ok(prepared) => prepared,
            Err(failure) => {
                observation.trouble.get_or_insert(failure);
                return Inquiry::NotAsked;
            }
        };
        self.observe_prepared(&prepared, observation);

        // A Kong that is down or suspended does not answer, and waiting would block the agent.
        let Some(tree) = tree.filter(|tree| !tree.stopped) else {
            // Only a running Kong can tell that its database is back, so drop any outage.
            self.node.database_outage.end();
            return Inquiry::NotAsked;
        };
        self.observe_running(&prepared, tree, observation).await;
        if observation.facts.has_admin_api && observation.loaded.is_none() {
            Inquiry::AdminApiFailed
        } else {
            Inquiry::Completed
        }
    }

    /// A Kong that was starting may have forked its workers since `tree` was read. The agent
    /// remembers the running version together with these workers, so it needs the current ones.
    fn reread_if_unsettled(&self, tree: ProcessTree) -> ProcessTree {
        if tree.is_settled() {
            return tree;
        }
        ProcessTree::of(self.node.prefix()).unwrap_or(tree)
    }

    /// Records the installed Kong's dialect and libraries. Returns its version, if it is known.
    async fn observe_installation(&self, observation: &mut KongObservation) -> Option<KongVersion> {
        let version = match self.node.detect_version().await {
            Ok(dialect) => {
                observation.warnings = list_limitations(&dialect, self.node.must_restart());
                observation.dialect = dialect;
                Some(observation.dialect.version)
            }
            Err(failure) => {
                observation.trouble = Some(failure);
                None
            }
        };
        observation.shipped = self.node.shipped();
        version
    }

    /// Returns the parsed kong.conf, or records why it cannot be read.
    fn observe_conf(&self, observation: &mut KongObservation) -> Option<NodeConf> {
        match self.try_observe_conf(observation) {
            Ok(conf) => Some(conf),
            Err(failure) => {
                observation.trouble = Some(failure);
                None
            }
        }
    }

    /// Records the settings of kong.conf that kctl edits. The *link directory* is kctl's entry in
    /// the Lua path, with a link to each plugin's release.
    fn try_observe_conf(&self, observation: &mut KongObservation) -> Result<NodeConf, Failure> {
        let conf = self.node.read_conf()?.conf;
        observation.conf_plugins = Some(conf.plugins()?);
        observation.conf_nginx = Some(conf.nginx());
        observation.conf_servers = self.releases_with_servers_in(&conf);
        observation.conf_link_dir = conf.link_dir(&self.node.managed_path);
        Ok(conf)
    }

    /// Records whether Kong runs, and what its old workers still use. `tree` is `None` if it is
    /// down.
    fn observe_processes(&self, tree: Option<&ProcessTree>, observation: &mut KongObservation) {
        let has_read_version_and_conf = observation.trouble.is_none();
        if tree.is_none() && has_read_version_and_conf {
            // Kong is down. Report the version that starts next, so that a fix is linted for it.
            observation.facts.version = observation.dialect.version.to_string();
        }

        let state = self.node.state_file.snapshot();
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
                .node
                .state_file
                .old_link_dirs(tree, &self.node.config.lua_dir.join("gen"));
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
        if prepared.role() == KongRole::DataPlane {
            let rejection = self
                .runtime
                .rejections()
                .check(self.node.prefix(), prepared, tree);
            observation.warnings.extend(rejection);
        }
        if observation.facts.posted.is_some() {
            let rejection = self
                .runtime
                .posts()
                .check(self.node.prefix(), prepared, tree);
            observation.warnings.extend(rejection);
        }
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

    /// Reports the prepared list of plugins, and where it is set.
    fn observe_plugin_list(&self, conf_sets_plugins: bool, observation: &mut KongObservation) {
        let Some(names) = &observation.prepared_plugins else {
            return;
        };
        let in_file = observation.conf_plugins.as_deref();
        observation.facts.plugins = names.join(",");
        observation.facts.plugins_origin = self.plugins_origin(names, in_file, conf_sets_plugins);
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

        let file = self.node.config.conf.display();
        if BTreeSet::from_iter(in_file) != BTreeSet::from_iter(prepared) {
            format!("KONG_PLUGINS, or {file} before an edit that Kong has not loaded")
        } else if file_sets_it {
            file.to_string()
        } else {
            "Kong's default".into()
        }
    }

    /// Records what the next reload would load, and the node's role and database.
    fn observe_prepared(&self, prepared: &KongEnv, observation: &mut KongObservation) {
        observation.prepared_plugins = prepared.plugins().ok();
        observation.prepared_link_dir = prepared.conf.link_dir(&self.node.managed_path);
        observation.prepared_nginx = prepared.conf.nginx();
        observation.has_plugin_servers = !plugin_servers::of(prepared).is_empty();
        observation.lua_path = Some(self.node.users_lua_path(prepared));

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
        facts.plane = prepared.plane_id(self.node.prefix());
        // Mark a Kong that is configured through `POST /config`. `observe_apis` adds the details.
        facts.posted = entities::is_posted(&self.node, prepared).then(PostedConfig::default);
    }

    /// On a node without a database, takes the plugins in use from its declarative file.
    fn observe_declarative_file(&self, prepared: &KongEnv, observation: &mut KongObservation) {
        match self.listings.declared_names(&self.node, prepared) {
            // The file counts, not what Kong has loaded: the next reload loads the file.
            Some(Ok(mut names)) => {
                names.retain(|name| !prepared.dialect.bundles(name));
                observation.facts.in_use = names;
            }
            Some(Err(failure)) => observation.warnings.push(failure),
            // The node has no declarative file.
            None => {}
        }
    }

    /// Reports the settings whose value in kong.conf is not the running one.
    fn observe_overridden_settings(&self, observation: &mut KongObservation) {
        let overridden = self.node.environment.overridden_keys();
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
