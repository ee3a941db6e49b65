//! Builds a [`KongObservation`]: the state of Kong that the agent reads before each decision.
//!
//! [`Observer::observe`] starts with an empty observation. Each `observe_*` function then
//! fills in the fields that one source can tell, in this order:
//!
//! 1. Kong's installation on the disk.
//! 2. kong.conf.
//! 3. The nginx processes.
//! 4. The prepared configuration: what `kong prepare` last wrote, and the next reload loads.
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
use std::path::Path;
use std::sync::Arc;

use kctl_conf_editor::dialect::KongVersion;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_kong::admin_api::listen::{KongListener, Server};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::process::{ProcessTree, plugin_servers, private_memory, supervised};
use kctl_kong::scratch::memory;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Architecture, Failure, KongRole, KongState, PostedConfig};
use kctl_reconcile::gateway::KongObservation;
use parking_lot::Mutex;

use self::apis::observe_apis;
use self::warnings::list_limitations;
use super::post_watch::PostWatch;
use super::rejection_watch::RejectionWatch;
use super::upgrade_watch::UpgradeWatch;
use crate::entities::{Listings, PostedConfigWatch, is_posted, observe_hybrid_mode};
use crate::migrate::Migrator;
use crate::node::KongNode;
use crate::notices::Notices;
use crate::render::ConfRenderer;
use crate::servers::{PluginServers, releases_with_servers_in};

/// Each reload starts a new set of workers, while the old ones finish their requests. A change
/// needs memory for its own set, and for that of its rollback.
const WORKER_SETS_PER_CHANGE: u64 = 2;

/// A `*Watch` keeps what one observation must pass on to the next. Observations may overlap, so
/// each watch has a lock. No observation waits for a change in progress.
#[derive(Debug)]
pub(crate) struct Observer {
    node: Arc<KongNode>,
    renderer: Arc<ConfRenderer>,
    servers: Arc<PluginServers>,
    migrator: Arc<Migrator>,
    /// What earlier changes have left to report, such as configured values that they dropped.
    notices: Arc<Mutex<Notices>>,
    /// Shared with the task that tests an upgraded Kong.
    pub upgrade: Arc<Mutex<UpgradeWatch>>,
    /// Whether a data plane has rejected the latest configuration from its control plane.
    pushed_rejections: Mutex<RejectionWatch>,
    /// Whether Kong has rejected the latest `POST /config`.
    posted_rejections: Mutex<PostWatch>,
}

impl Observer {
    pub fn new(
        node: &Arc<KongNode>,
        renderer: &Arc<ConfRenderer>,
        servers: &Arc<PluginServers>,
        migrator: &Arc<Migrator>,
        notices: &Arc<Mutex<Notices>>,
        upgrade: &Arc<Mutex<UpgradeWatch>>,
    ) -> Self {
        Self {
            node: node.clone(),
            renderer: renderer.clone(),
            servers: servers.clone(),
            migrator: migrator.clone(),
            notices: notices.clone(),
            upgrade: upgrade.clone(),
            pushed_rejections: Mutex::default(),
            posted_rejections: Mutex::default(),
        }
    }

    /// Reads all sources. Changes nothing in Kong. `listings` caches costly reads, and `posted`
    /// tracks a Kong that gets its configuration through `POST /config`.
    pub async fn observe(
        &self,
        listings: &Listings,
        posted: &PostedConfigWatch,
    ) -> KongObservation {
        let node = &self.node;
        let mut observation = KongObservation::default();
        let installed_version = observe_installation(node, &mut observation).await;
        observation.facts.dropped = self.notices.lock().dropped_values.clone();
        observation.facts.architecture = Architecture::native_name().into();
        observation.facts.reloads = self.notices.lock().reloads;

        let mut conf_sets_plugins = false;
        // The format of kong.conf depends on the version.
        if installed_version.is_some() {
            match observe_conf(node, &mut observation) {
                Ok(conf) => conf_sets_plugins = conf.get("plugins").is_some(),
                Err(failure) => observation.trouble = Some(failure),
            }
        }

        let mut tree = ProcessTree::of(node.prefix());
        observe_processes(node, tree.as_ref(), &mut observation);

        let mut has_observed_apis = false;
        match node.read_prepared() {
            Ok(prepared) => {
                observe_prepared(node, &prepared, &mut observation);
                // A Kong that is down or suspended does not answer, and waiting would block the
                // agent.
                if let Some(tree) = tree.as_ref().filter(|tree| !tree.stopped) {
                    observe_apis(node, listings, posted, &prepared, &mut observation).await;
                    observe_declarative_file(node, listings, &prepared, &mut observation);
                    self.observe_running(&prepared, tree, &mut observation)
                        .await;
                    has_observed_apis = true;
                } else {
                    // Only a running Kong can tell that its database is back, so drop any outage.
                    node.database_outage.end();
                }
            }
            Err(failure) => {
                observation.trouble.get_or_insert(failure);
            }
        }

        if tree.is_some() {
            observe_plugin_list(&node.config.conf, conf_sets_plugins, &mut observation);
        }
        self.add_warnings(&mut observation);

        // A Kong that was starting may have forked its workers since `tree` was read. The agent
        // remembers the running version together with these workers, so it needs the current ones.
        if tree.as_ref().is_some_and(|tree| !tree.is_settled()) {
            tree = ProcessTree::of(node.prefix()).or(tree);
        }
        // An upgrade replaces only the files, so the running version may not be the installed one.
        let guessed_version =
            self.upgrade
                .lock()
                .observe(node, tree.as_ref(), installed_version, &mut observation);
        // Report the guess only for a Kong that has no Admin API to tell its version, and not for
        // one that should have answered.
        let knows_loaded_plugins = observation.loaded.is_some();
        let has_api_failed = observation.facts.has_admin_api && !knows_loaded_plugins;
        if let Some(version) = guessed_version
            && has_observed_apis
            && !has_api_failed
        {
            observation.facts.version = version.to_string();
        }
        observe_hybrid_mode(node, &mut observation).await;
        observation
    }

    async fn observe_running(
        &self,
        prepared: &KongEnv,
        tree: &ProcessTree,
        observation: &mut KongObservation,
    ) {
        self.observe_overridden_settings(observation);
        observe_old_workers(prepared, tree, observation);
        self.servers.observe(prepared, tree, observation).await;
        let prefix = self.node.prefix();
        if prepared.role() == KongRole::DataPlane {
            let rejection = self.pushed_rejections.lock().check(prefix, prepared, tree);
            observation.warnings.extend(rejection);
        }
        if observation.facts.posted.is_some() {
            let rejection = self.posted_rejections.lock().check(prefix, prepared, tree);
            observation.warnings.extend(rejection);
        }
    }

    /// Reports the settings whose value in kong.conf is not the running one.
    fn observe_overridden_settings(&self, observation: &mut KongObservation) {
        let overridden = self.renderer.environment.overridden_keys();
        if !overridden.is_empty() {
            let keys = Vec::from_iter(overridden).join(", ");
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

/// Records how the installed Kong differs from other versions (its dialect), and the Lua libraries
/// that it ships. Returns its version, if it is known.
async fn observe_installation(
    node: &KongNode,
    observation: &mut KongObservation,
) -> Option<KongVersion> {
    let version = match node.detect_version().await {
        Ok(dialect) => {
            observation.warnings = list_limitations(&dialect, node.must_restart());
            observation.dialect = dialect;
            Some(observation.dialect.version)
        }
        Err(failure) => {
            observation.trouble = Some(failure);
            None
        }
    };
    observation.shipped = node.shipped();
    version
}

/// Records the settings of kong.conf that kctl edits: the plugins, nginx directives, the servers of
/// Go plugins, and the directory of links through which Kong finds the releases' files.
fn observe_conf(node: &KongNode, observation: &mut KongObservation) -> Result<NodeConf, Failure> {
    let conf = node.read_conf()?.conf;
    observation.conf_plugins = Some(conf.plugins()?);
    observation.conf_nginx = Some(conf.nginx());
    observation.conf_servers = releases_with_servers_in(node, &conf);
    observation.conf_link_dir = conf.link_dir(&node.managed_path);
    Ok(conf)
}

/// Records whether Kong runs, and what its old workers still use. `tree` is `None` if it is
/// down.
fn observe_processes(
    node: &KongNode,
    tree: Option<&ProcessTree>,
    observation: &mut KongObservation,
) {
    let has_read_version_and_conf = observation.trouble.is_none();
    if tree.is_none() && has_read_version_and_conf {
        // Kong is down. Report the version that starts next, so that a fix is linted for it.
        observation.facts.version = observation.dialect.version.to_string();
    }

    let state = node.state_file.snapshot();
    observation.stopped_by_us = tree.is_none() && state.stopped_by_us();
    observation.facts.state = match tree {
        None => KongState::Down,
        Some(tree) if tree.stopped => KongState::Stopped,
        Some(_) => KongState::Running,
    };

    if let Some(tree) = tree {
        observation.facts.master_pid = tree.master.pid.unsigned_abs();
        observation.facts.old_workers = u32::try_from(tree.draining().count()).unwrap_or(u32::MAX);
        // The plugins that the last edit of kong.conf added or removed, until the workers prove it.
        observation.unproven = state.unproven_names();
        let links_root = node.config.lua_dir.join("gen");
        observation.old_link_dirs = node.state_file.old_link_dirs(tree, &links_root);
    }
}

/// Reports the prepared list of plugins, and where it is set. This is a guess: a `KONG_PLUGINS`
/// with the same list as kong.conf cannot be detected.
fn observe_plugin_list(
    conf_path: &Path,
    conf_sets_plugins: bool,
    observation: &mut KongObservation,
) {
    let Some(prepared) = &observation.prepared_plugins else {
        return;
    };
    let file = conf_path.display();
    observation.facts.plugins = prepared.join(",");
    observation.facts.plugins_origin = match &observation.conf_plugins {
        _ if supervised::is_supervised() => {
            "the container's settings and kctl node-agent run".into()
        }
        None => String::new(),
        Some(in_file) if BTreeSet::from_iter(in_file) != BTreeSet::from_iter(prepared) => {
            format!("KONG_PLUGINS, or {file} before an edit that Kong has not loaded")
        }
        Some(_) if conf_sets_plugins => file.to_string(),
        Some(_) => "Kong's default".into(),
    };
}

/// Records what the next reload would load, and the node's role and database.
fn observe_prepared(node: &KongNode, prepared: &KongEnv, observation: &mut KongObservation) {
    observation.prepared_plugins = prepared.plugins().ok();
    observation.prepared_link_dir = prepared.conf.link_dir(&node.managed_path);
    observation.prepared_nginx = prepared.conf.nginx();
    observation.has_plugin_servers = !plugin_servers::of(prepared).is_empty();
    observation.lua_path = Some(node.users_lua_path(prepared));

    let listener = prepared.listener(Server::Admin);
    let facts = &mut observation.facts;
    facts.has_admin_api = listener != KongListener::Off;
    facts.database = prepared.database().into();
    facts.datastore = prepared.datastore_hash();
    facts.propagation_ms = prepared.propagation_ms();
    facts.poll_ms = prepared.poll_ms();
    facts.rebuild_ms = prepared.rebuild_ms();
    facts.role = prepared.role();
    facts.cluster = prepared.cluster_hash();
    facts.plane = prepared.plane_id(node.prefix());
    // Mark a Kong that is configured through `POST /config`. `observe_apis` adds the details.
    facts.posted = is_posted(node, prepared).then(PostedConfig::default);
}

/// On a node without a database, takes the plugins in use from its declarative file.
fn observe_declarative_file(
    node: &KongNode,
    listings: &Listings,
    prepared: &KongEnv,
    observation: &mut KongObservation,
) {
    match listings.declared_names(node, prepared) {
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
