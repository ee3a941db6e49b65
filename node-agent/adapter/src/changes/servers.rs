//! Chooses, sets up and starts *plugin servers*: the processes that run plugins written in Go.
//! Kong's workers call a server through its unix socket.
//!
//! Each server has a *home*: a directory with its socket and its records. A release may have
//! several servers at once, because each reload gets a new one (`renew.rs`). The *clients* of a
//! server are the workers that may use it. A server is first *set up*, which creates its home, and
//! then started. Its *keeper* is the process that restarts it.
//!
//! kong.conf names a server's home in its `query` setting, the command with which Kong asks for the
//! plugin's schema. The *prepared* configuration is what `kong prepare` last made of kong.conf.

mod checks;
mod groups;
mod identity;
mod lifecycle;
mod renew;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kctl_conf_editor::kong_conf::servers::{self as settings, NAMES, ServerSettings};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::blocking::run_blocking;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::process::ProcessTree;
use kctl_kong::servers::{Clients, Server};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::spec::{Failure, KongRole};
use kctl_reconcile::wanted::WantedPlugins;

use crate::Kong;

impl Kong {
    /// Chooses a server for each release in Go. It prefers the serving workers' server, then a
    /// configured server, then any existing server. [`Self::renew_servers`] replaces the chosen
    /// server before a reload.
    pub(crate) fn choose_servers(&self, wanted: &WantedPlugins) -> Vec<Server> {
        if wanted.go_releases().next().is_none() {
            return Vec::new();
        }
        self.choose_servers_for(wanted, ProcessTree::of(self.node.prefix()).as_ref())
    }

    /// As [`Self::choose_servers`], for Kong's processes in `tree`; `None` if Kong is down.
    fn choose_servers_for(
        &self,
        wanted: &WantedPlugins,
        tree: Option<&ProcessTree>,
    ) -> Vec<Server> {
        let homes = [
            self.configured_homes(),
            Server::homes(&self.node.config.lua_dir),
        ]
        .concat();
        wanted
            .go_releases()
            .map(|(plugin, release)| {
                let fallback = Server::new(&self.node.config.lua_dir, plugin, release.digest);
                choose_server(fallback, &homes, tree)
            })
            .collect()
    }

    /// The homes that the prepared configuration names, followed by those in kong.conf.
    fn configured_homes(&self) -> Vec<PathBuf> {
        let files = [
            self.node.read_prepared().map(|prepared| prepared.conf),
            self.node.read_conf().map(|file| file.conf),
        ];
        files.iter().flatten().flat_map(homes_in).collect()
    }

    /// The settings of these servers in kong.conf, by the name of their plugin.
    pub(crate) fn settings_of(&self, servers: &[Server]) -> BTreeMap<String, ServerSettings> {
        servers
            .iter()
            .map(|server| {
                (
                    server.plugin.to_string(),
                    server.settings(self.node.dialect().version),
                )
            })
            .collect()
    }

    /// Whether `conf` names exactly the servers of `wanted`.
    pub(super) fn has_wanted_servers(&self, conf: &NodeConf, wanted: &WantedPlugins) -> bool {
        let servers = self.choose_servers(wanted);
        let wanted_releases: BTreeSet<_> = servers.iter().map(|server| server.digest).collect();
        let conf_homes = homes_in(conf);
        self.releases_with_servers_in(conf) == wanted_releases
            && servers
                .iter()
                .all(|server| conf_homes.contains(&server.home()))
    }

    /// Warnings about servers that work, but are shared by old and new workers, or are outside the
    /// cgroup of Kong's master.
    pub(crate) fn server_risks(&self, prepared: &KongEnv, tree: &ProcessTree) -> Vec<Failure> {
        let mut risks = Vec::new();
        for server in prepared_servers(prepared) {
            risks.extend(renew::shared_server_warning(&server, tree));
            risks.extend(self.changes.server_groups().failure(&server));
        }
        risks
    }

    /// Sets up the servers of `wanted`, so that Kong's next start can run them.
    ///
    /// # Errors
    /// Those of [`Server::set_up`].
    pub async fn set_up_servers(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        for server in self.choose_servers(wanted) {
            self.set_up_server(&server).await?;
        }
        Ok(())
    }

    /// Starts the servers of `wanted` anew, with their present variables. Only while Kong is down.
    ///
    /// # Errors
    /// Those of [`Server::set_up`] and [`Server::start`].
    pub async fn restart_servers(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        for server in self.choose_servers(wanted) {
            server.stop();
            // The keeper runs a copy of kctl, and kctl may have been upgraded since it was copied.
            server.renew_keeper();
        }
        self.start_servers(wanted).await
    }

    /// Makes the servers of `wanted` listen.
    pub(super) async fn start_servers(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        self.set_up_servers(wanted).await?;
        for server in self.choose_servers(wanted) {
            run_blocking(move || start_from_release(&server)).await?;
        }
        Ok(())
    }

    /// Creates or updates the server's home, with its user, variables and clients.
    async fn set_up_server(&self, server: &Server) -> Result<(), Failure> {
        let tree = ProcessTree::of(self.node.prefix());
        // A Kong with the role `control_plane` only queries a server and never runs it, so it needs
        // no user.
        let user = match self.setting("role").map(|role| KongRole::parse(&role)) {
            Some(KongRole::ControlPlane) => None,
            _ => Some(self.server_user(server, tree.as_ref())),
        };
        let variables = self.server_variables(server);
        let server = server.clone();
        let clients = self.choose_clients(&server, tree.as_ref());

        let prefix = self.node.prefix().to_owned();
        run_blocking(move || {
            server.set_up(user.as_ref(), &variables, &prefix)?;
            server.record_clients(&clients)
        })
        .await
    }

    /// The workers that may use a server that is being set up.
    fn choose_clients(&self, server: &Server, tree: Option<&ProcessTree>) -> Clients {
        let Some(tree) = tree else {
            // Kong is down, so every worker of its next start may use the server.
            return Clients::Any;
        };
        // An existing server keeps its clients. That includes a configured server whose home
        // another program has deleted, because workers may still use its socket.
        let home = server.home();
        if home.exists() || self.configured_homes().contains(&home) {
            return server.clients();
        }
        // No running worker knows a new server.
        Clients::forked_after(tree)
    }

    /// The homes of servers that kong.conf does not name. They end after the last old worker.
    pub fn old_servers(&self) -> Vec<PathBuf> {
        let conf_homes = self
            .node
            .read_conf()
            .map(|file| homes_in(&file.conf))
            .unwrap_or_default();
        let mut homes = Server::homes(&self.node.config.lua_dir);
        homes.retain(|home| !conf_homes.contains(home));
        homes
    }

    /// The releases whose servers are set up, and have the right settings in `conf` for this
    /// version of Kong.
    pub(crate) fn releases_with_servers_in(&self, conf: &NodeConf) -> BTreeSet<Digest> {
        let mut releases = BTreeSet::new();
        let Some(conf) = conf.as_conf() else {
            return releases;
        };
        for settings in conf.own_servers().into_values() {
            let Some(server) = Server::of_query(&settings.query) else {
                continue;
            };
            let exists_here =
                server.is_set_up() && server.home().starts_with(&self.node.config.lua_dir);
            if exists_here && server.matches_settings(&settings, self.node.dialect().version) {
                releases.insert(server.digest);
            }
        }
        releases
    }
}

/// Chooses among the servers in `homes` that have the same release as `fallback`: the one in use,
/// or else the first. Returns `fallback` if the release has no server yet.
fn choose_server(fallback: Server, homes: &[PathBuf], tree: Option<&ProcessTree>) -> Server {
    let candidates: Vec<Server> = homes
        .iter()
        .filter_map(|home| fallback.sibling_at(home))
        .collect();
    if let Some(tree) = tree
        && let Some(server) = candidates.iter().find(|server| is_in_use(server, tree))
    {
        return server.clone();
    }
    candidates.into_iter().next().unwrap_or(fallback)
}

/// Whether one of the server's clients still takes connections.
fn is_in_use(server: &Server, tree: &ProcessTree) -> bool {
    server.is_set_up() && server.clients().is_any_serving(tree)
}

/// Starts the server. If another executable than the release's listens on its socket, it stops the
/// server first. Blocks.
fn start_from_release(server: &Server) -> Result<(), Failure> {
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
        .filter_map(|settings| Server::home_in_query(&settings.query))
        .collect()
}

/// kctl's servers that the last `kong prepare` has configured. The workers of the next reload use
/// them.
fn prepared_servers(prepared: &KongEnv) -> Vec<Server> {
    homes_in(&prepared.conf)
        .iter()
        .filter_map(|home| Server::load(home))
        .collect()
}

/// The user's settings that kctl changes for its servers in any of these files: the list of server
/// names, and the settings of each user's server that kctl has replaced. The files are kong.conf
/// before and after an edit, and the prepared configuration, in any order.
pub(super) fn user_keys_changed_for_servers(files: [&NodeConf; 3]) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for conf in files.into_iter().filter_map(NodeConf::as_conf) {
        if conf.servers().iter().any(|server| settings::is_own(server)) {
            keys.insert(NAMES.to_owned());
        }
        for server in conf.replaced_servers().values() {
            keys.extend(settings::SETTINGS.map(|setting| settings::key(server, setting)));
        }
    }
    keys
}
