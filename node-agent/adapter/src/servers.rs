//! Chooses, sets up and starts Kong's plugin servers: the processes that run plugins written in Go.
//! Kong's workers call a server through its unix socket.
//!
//! Each server has a *home*: a directory with its socket and its records, whose path is part of the
//! server's `query` in kong.conf: the command with which Kong asks for the plugin's schema.
//! A release may have several servers at once, because each reload gets a new one (`renew.rs`).
//! The *clients* of a server are the workers that may use it.
//!
//! `prepared` has the settings of the last `kong prepare`.

pub(crate) mod checks;
mod groups;
pub(crate) mod identity;
mod lifecycle;
mod outages;
pub(crate) mod renew;
mod users_servers;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use kctl_conf_editor::dialect::KongVersion;
use kctl_conf_editor::kong_conf::servers::ServerSettings;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::blocking::run_blocking;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::process::{ProcessTree, plugin_servers};
use kctl_kong::servers::{Clients, ReleaseServer};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::spec::{Failure, KongRole};
use kctl_reconcile::gateway::KongObservation;
use kctl_reconcile::wanted::WantedPlugins;
use parking_lot::Mutex;

use self::checks::check_usable;
use self::groups::GroupMoves;
use self::identity::{server_user, server_variables, setting};
use self::outages::ServerOutages;
use self::renew::shared_server_warning;
use self::users_servers::UsersServers;
use crate::node::KongNode;
use crate::secrets::SecretReader;

/// The agent's loop and a change in progress both look after the servers, so each part of the state
/// has a lock.
#[derive(Debug)]
pub(crate) struct PluginServers {
    node: Arc<KongNode>,
    secrets: Arc<SecretReader>,
    /// The agent's moves of servers into the cgroups of Kong's master.
    groups: Mutex<GroupMoves>,
    outages: tokio::sync::Mutex<ServerOutages>,
    /// The servers that the user has configured without kctl.
    users_servers: tokio::sync::Mutex<UsersServers>,
}

impl PluginServers {
    pub fn new(node: &Arc<KongNode>, secrets: &Arc<SecretReader>) -> Self {
        Self {
            node: node.clone(),
            secrets: secrets.clone(),
            groups: Mutex::default(),
            outages: tokio::sync::Mutex::default(),
            users_servers: tokio::sync::Mutex::default(),
        }
    }

    /// Warns about servers that are down, unusable for the workers, shared by old and new workers,
    /// or outside the cgroups of Kong's master. Also describes the user's own servers.
    pub async fn observe(
        &self,
        prepared: &KongEnv,
        tree: &ProcessTree,
        observation: &mut KongObservation,
    ) {
        let node = &self.node;
        let warnings = &mut observation.warnings;
        let mut outages = self.outages.lock().await;
        warnings.extend(outages.check(node, &self.secrets, prepared, tree).await);
        drop(outages);
        for server in plugin_servers::of(prepared) {
            if let Some(server) = server.managed_server()
                && let Err(failure) = check_usable(node, &server, prepared, tree)
            {
                observation.has_unusable_server = true;
                warnings.push(failure);
            }
        }
        for server in prepared_servers(prepared) {
            warnings.extend(shared_server_warning(&server, tree));
            warnings.extend(self.groups.lock().failure(&server));
        }
        let mut users_servers = self.users_servers.lock().await;
        observation.found_servers = users_servers.find(node, prepared, tree).await;
    }
}

/// Chooses a server for each release in Go. It prefers the serving workers' server, then a
/// configured server, then any existing server. [`PluginServers::renew`] replaces the chosen
/// server before a reload.
pub(crate) fn choose_servers(node: &KongNode, wanted: &WantedPlugins) -> Vec<ReleaseServer> {
    if wanted.go_releases().next().is_none() {
        return Vec::new();
    }
    choose_servers_for(node, wanted, ProcessTree::of(node.prefix()).as_ref())
}

/// As [`choose_servers`], for Kong's processes in `tree`; `None` if Kong is down.
fn choose_servers_for(
    node: &KongNode,
    wanted: &WantedPlugins,
    tree: Option<&ProcessTree>,
) -> Vec<ReleaseServer> {
    let mut homes = configured_homes(node);
    homes.extend(ReleaseServer::homes(&node.config.lua_dir));
    wanted
        .go_releases()
        .map(|(plugin, release)| {
            let fallback = ReleaseServer::new(&node.config.lua_dir, plugin, release.digest);
            choose_server(fallback, &homes, tree)
        })
        .collect()
}

/// The homes that the prepared configuration names, followed by those in kong.conf.
fn configured_homes(node: &KongNode) -> Vec<PathBuf> {
    let files = [
        node.read_prepared().map(|prepared| prepared.conf),
        node.read_conf().map(|file| file.conf),
    ];
    files.iter().flatten().flat_map(homes_in).collect()
}

/// The settings of these servers in kong.conf, by the name of their plugin.
pub(crate) fn settings_of(
    version: KongVersion,
    servers: &[ReleaseServer],
) -> BTreeMap<String, ServerSettings> {
    servers
        .iter()
        .map(|server| (server.plugin.to_string(), server.settings(version)))
        .collect()
}

/// Whether `conf` names exactly the servers of `wanted`.
pub(crate) fn has_wanted_servers(node: &KongNode, conf: &NodeConf, wanted: &WantedPlugins) -> bool {
    let servers = choose_servers(node, wanted);
    let wanted_releases: BTreeSet<_> = servers.iter().map(|server| server.digest).collect();
    let conf_homes = homes_in(conf);
    releases_with_servers_in(node, conf) == wanted_releases
        && servers
            .iter()
            .all(|server| conf_homes.contains(&server.home()))
}

/// Creates the homes of the servers of `wanted`.
pub(crate) async fn set_up_servers(node: &KongNode, wanted: &WantedPlugins) -> Result<(), Failure> {
    for server in choose_servers(node, wanted) {
        set_up_server(node, &server).await?;
    }
    Ok(())
}

pub(crate) async fn restart_servers(
    node: &KongNode,
    wanted: &WantedPlugins,
) -> Result<(), Failure> {
    for server in choose_servers(node, wanted) {
        server.stop();
        // The keeper, which restarts the server, is a copy of kctl and may be out of date.
        server.renew_keeper();
    }
    start_servers(node, wanted).await
}

/// Makes the servers of `wanted` listen.
pub(crate) async fn start_servers(node: &KongNode, wanted: &WantedPlugins) -> Result<(), Failure> {
    set_up_servers(node, wanted).await?;
    for server in choose_servers(node, wanted) {
        run_blocking(move || start_from_release(&server)).await?;
    }
    Ok(())
}

/// Creates or updates the server's home, with its user, variables and clients.
async fn set_up_server(node: &KongNode, server: &ReleaseServer) -> Result<(), Failure> {
    let tree = ProcessTree::of(node.prefix());
    // A Kong with the role `control_plane` only asks for the plugin's schema and never runs the
    // server, so that needs no user.
    let user = match setting(node, "role").map(|role| KongRole::parse(&role)) {
        Some(KongRole::ControlPlane) => None,
        _ => Some(server_user(node, server, tree.as_ref())),
    };
    let variables = server_variables(node, server);
    let server = server.clone();
    let clients = choose_clients(node, &server, tree.as_ref());

    let prefix = node.prefix().to_owned();
    run_blocking(move || {
        server.set_up(user.as_ref(), &variables, &prefix)?;
        server.record_clients(&clients)
    })
    .await
}

/// The workers that may use a server that is being set up.
fn choose_clients(node: &KongNode, server: &ReleaseServer, tree: Option<&ProcessTree>) -> Clients {
    let Some(tree) = tree else {
        // Kong is down, so every worker of its next start may use the server.
        return Clients::Any;
    };
    // An existing server keeps its clients. That includes a configured server whose home
    // another program has deleted, because workers may still use its socket.
    let home = server.home();
    if home.exists() || configured_homes(node).contains(&home) {
        return server.clients();
    }
    // No running worker knows a new server.
    Clients::forked_after(tree)
}

/// The homes of the servers that kong.conf does not name.
pub(crate) fn old_servers(node: &KongNode) -> Vec<PathBuf> {
    let conf_homes = node
        .read_conf()
        .map(|file| homes_in(&file.conf))
        .unwrap_or_default();
    let mut homes = ReleaseServer::homes(&node.config.lua_dir);
    homes.retain(|home| !conf_homes.contains(home));
    homes
}

/// The releases whose servers are set up, and have the right settings in `conf` for this
/// version of Kong.
pub(crate) fn releases_with_servers_in(node: &KongNode, conf: &NodeConf) -> BTreeSet<Digest> {
    let mut releases = BTreeSet::new();
    let Some(conf) = conf.as_conf() else {
        return releases;
    };
    for settings in conf.own_servers().into_values() {
        let Some(server) = ReleaseServer::of_query(&settings.query) else {
            continue;
        };
        let exists_here = server.is_set_up() && server.home().starts_with(&node.config.lua_dir);
        if exists_here && server.matches_settings(&settings, node.dialect().version) {
            releases.insert(server.digest);
        }
    }
    releases
}

/// Chooses among the servers in `homes` that have the same release as `fallback`: the one whose
/// clients take connections, or else the first. Returns `fallback` if the release has no server
/// yet.
fn choose_server(
    fallback: ReleaseServer,
    homes: &[PathBuf],
    tree: Option<&ProcessTree>,
) -> ReleaseServer {
    let candidates = Vec::from_iter(homes.iter().filter_map(|home| fallback.sibling_at(home)));
    let in_use = candidates.iter().find(|server| {
        tree.is_some_and(|tree| server.is_set_up() && server.clients().is_any_serving(tree))
    });
    in_use.or(candidates.first()).cloned().unwrap_or(fallback)
}

/// Starts the server. If another executable than the release's listens on its socket, it stops the
/// server first. Blocks.
fn start_from_release(server: &ReleaseServer) -> Result<(), Failure> {
    let listener_check = server.prove();
    let runs_other_executable =
        listener_check.is_err_and(|failure| failure.code == Code::FILES_CHANGED);
    if runs_other_executable {
        server.stop();
    }
    server.start()
}

/// The homes of kctl's servers that `conf` names, whether they exist or not.
fn homes_in(conf: &NodeConf) -> Vec<PathBuf> {
    let Some(conf) = conf.as_conf() else {
        return Vec::new();
    };
    conf.own_servers()
        .into_values()
        .filter_map(|settings| ReleaseServer::home_in_query(&settings.query))
        .collect()
}

/// kctl's servers that the last `kong prepare` has configured. The workers of the next reload use
/// them.
fn prepared_servers(prepared: &KongEnv) -> Vec<ReleaseServer> {
    homes_in(&prepared.conf)
        .iter()
        .filter_map(|home| ReleaseServer::load(home))
        .collect()
}
