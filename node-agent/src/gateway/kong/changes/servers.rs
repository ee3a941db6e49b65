//! Provides the servers of releases in Go as this node's Kong needs them, and proves that its workers can use them.

mod groups;
mod identity;
mod lifecycle;
mod renew;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use kctl_conf_editor::kong_conf::servers::{self as settings, NAMES, ServerSettings};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::spec::{Failure, KongRole};
use serde_json::Value;

use crate::gateway::WantedPlugins;
use crate::gateway::conf::effective::Environment;
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::installation::cli::Cli;
use crate::gateway::installation::resolve;
use crate::gateway::kong::Kong;
use crate::gateway::process::{self, ProcessId, ProcessTree, plugin_servers};
use crate::packages::blocking;
use crate::servers::{self, Clients, Server};
pub(crate) use groups::ServerGroups;
use identity::workers_user;

/// A worker of Kong 3.1 to 3.4 tries a socket for 20 s after its start, and then skips the plugin for good.
const WORKERS_PATIENCE: Duration = Duration::from_secs(15);

impl Kong {
    /// Chooses a server for each release in Go. It prefers the serving workers' server, then a configured server, then any
    /// existing server.
    /// [`Self::renew_servers`] replaces the chosen server before a reload.
    pub(crate) fn servers(&self, wanted: &WantedPlugins) -> Vec<Server> {
        if wanted.in_go().next().is_none() {
            return Vec::new();
        }
        let tree = ProcessTree::of(self.prefix());
        let homes = [self.named_homes(), Server::homes(&self.config.lua_dir)].concat();
        let serves = |server: &&Server| {
            server.is_set_up()
                && tree
                    .as_ref()
                    .is_some_and(|tree| server.clients().serve_in(tree))
        };
        let choose = |first: Server| {
            let known: Vec<Server> = homes
                .iter()
                .filter_map(|home| first.sibling_at(home))
                .collect();
            known
                .iter()
                .find(serves)
                .or(known.first())
                .cloned()
                .unwrap_or(first)
        };
        wanted
            .in_go()
            .map(|(plugin, release)| {
                choose(Server::new(&self.config.lua_dir, plugin, release.digest))
            })
            .collect()
    }

    /// The homes that the prepared configuration names, followed by those in kong.conf.
    fn named_homes(&self) -> Vec<PathBuf> {
        let files = [
            self.prepared().map(|prepared| prepared.conf),
            self.conf().map(|file| file.conf),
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
                    server.settings(self.dialect().version),
                )
            })
            .collect()
    }

    /// Whether `conf` names exactly the servers of `wanted`.
    pub(super) fn names_servers(&self, conf: &NodeConf, wanted: &WantedPlugins) -> bool {
        let servers = self.servers(wanted);
        let named = homes_in(conf);
        self.servers_in(conf) == servers.iter().map(|server| server.digest).collect()
            && servers.iter().all(|server| named.contains(&server.home()))
    }

    /// What endangers the servers of the running Kong, although they listen.
    pub(crate) fn server_risks(&self, prepared: &KongEnv, tree: &ProcessTree) -> Vec<Failure> {
        let risks = |server: Server| {
            [
                renew::sharing(&server, tree),
                self.server_groups.lock().failure(&server),
            ]
        };
        own_servers(prepared)
            .into_iter()
            .flat_map(risks)
            .flatten()
            .collect()
    }

    /// Checks that each server of `wanted` that does not run yet would start, and that Kong would use it with the kong.conf
    /// `edited`. Leaves none of them running.
    pub(super) async fn try_servers(
        &self,
        wanted: &WantedPlugins,
        edited: &[u8],
    ) -> Result<(), Failure> {
        for server in self
            .servers(wanted)
            .into_iter()
            .filter(|server| !server.is_running())
        {
            self.check_not_shadowed(
                &server,
                &self.setting("lua_package_path").unwrap_or_default(),
            )?;
            self.check_only_server(&server, edited).await?;
            self.set_up(&server).await?;
            blocking(move || server.try_out()).await?;
        }
        Ok(())
    }

    /// Prepares the servers of `wanted`, so that Kong's next start can run them.
    ///
    /// # Errors
    /// Those of [`Server::set_up`].
    pub async fn set_up_servers(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        for server in self.servers(wanted) {
            self.set_up(&server).await?;
        }
        Ok(())
    }

    /// Starts the servers of `wanted` anew, with their present variables. Only while Kong is down.
    ///
    /// # Errors
    /// Those of [`Server::set_up`] and [`Server::start`].
    pub async fn restart_servers(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        for server in self.servers(wanted) {
            server.stop();
            server.renew_keeper();
        }
        self.start_servers(wanted).await
    }

    /// Makes the servers of `wanted` listen.
    pub(super) async fn start_servers(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        self.set_up_servers(wanted).await?;
        for server in self.servers(wanted) {
            let start = move || {
                if server
                    .prove()
                    .is_err_and(|failure| failure.code == Code::FILES_CHANGED)
                {
                    server.stop();
                }
                server.start()
            };
            blocking(start).await?;
        }
        Ok(())
    }

    async fn set_up(&self, server: &Server) -> Result<(), Failure> {
        let tree = ProcessTree::of(self.prefix());
        let serves = self
            .setting("role")
            .is_none_or(|role| KongRole::parse(&role) != KongRole::ControlPlane);
        let user = serves.then(|| self.server_user(server, tree.as_ref()));
        let (server, variables) = (server.clone(), self.server_variables(server));
        let clients = match &tree {
            None => Clients::Any,
            // Workers may still use the socket of a home that others have deleted.
            Some(_) if server.home().exists() || self.named_homes().contains(&server.home()) => {
                server.clients()
            }
            Some(tree) => Clients::after(tree),
        };
        let prefix = self.prefix().to_owned();
        blocking(move || {
            server.set_up(user.as_ref(), &variables, &prefix)?;
            server.record_clients(&clients)
        })
        .await
    }

    /// Kong would take the plugin from only one of two servers. `edited` is the kong.conf that Kong is about to load.
    async fn check_only_server(&self, server: &Server, edited: &[u8]) -> Result<(), Failure> {
        let dialect = self.dialect();
        let plugin = server.plugin.as_str();
        let conf = NodeConf::parse(edited, dialect.grammar)?;
        let tree = ProcessTree::of(self.prefix());
        let shell = Cli {
            bin: "/bin/sh".into(),
            ..self.cli(tree.as_ref())?
        };

        for other in plugin_servers::configured(|key| conf.get(key), dialect.version) {
            let Some(query) = other.query.filter(|_| !settings::is_own(&other.name)) else {
                continue;
            };
            let dump = shell
                .run_in(
                    &self.running_in(),
                    &["-c", &query],
                    &Environment::new(),
                    self.limits.command,
                )
                .await?;
            let dump: Value = serde_json::from_str(&dump.stdout).unwrap_or_default();
            if dump
                .get("Plugins")
                .unwrap_or(&dump)
                .as_array()
                .is_some_and(|all| all.iter().any(|one| one["Name"] == plugin))
            {
                let message = format!(
                    "the plugin server `{}` has {plugin} too, and kctl replaces only a server of go-pdk; give one of them another name",
                    other.name
                );
                return Err(Failure::new(Code::PLUGIN_NOT_OURS, message));
            }
        }
        Ok(())
    }

    /// Kong prefers a Lua module to a plugin server.
    fn check_not_shadowed(&self, server: &Server, lua_path: &str) -> Result<(), Failure> {
        let plugin = &server.plugin;
        let path = format!("{};{}", self.ours.without(lua_path), resolve::BUILTIN);
        let find = |part| {
            resolve::resolve(
                &path,
                &self.running_in(),
                &format!("kong.plugins.{plugin}.{part}"),
            )
        };
        let Some(found) = ["handler", "schema"].into_iter().find_map(find) else {
            return Ok(());
        };

        let message = format!(
            "Kong would load {} instead of the plugin server of {plugin}; remove that copy",
            found.display()
        );
        Err(Failure::new(Code::FILES_SHADOWED, message))
    }

    /// Proves that the workers of `tree` get the release from `server`.
    pub(super) fn prove_server(
        &self,
        server: &Server,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Result<(), Failure> {
        self.check_not_shadowed(server, &self.searched(prepared))?;
        self.check_usable(server, prepared, tree)?;
        if prepared.role() == KongRole::ControlPlane {
            return Ok(());
        }
        if !server.clients().serve_in(tree) {
            let message = format!("Kong's workers use a former server of {}", server.plugin);
            return Err(Failure::new(Code::RELOAD_NOT_TAKEN, message));
        }
        server.prove()
    }

    /// Checks that the workers of `tree` can use the server whenever it listens. Cheap enough for every observation.
    pub(crate) fn check_usable(
        &self,
        server: &Server,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Result<(), Failure> {
        let unusable = |why: &str| {
            Err(Failure::new(
                Code::PLUGIN_SERVER_DOWN,
                format!("the server of {} {why}", server.plugin),
            ))
        };
        let Some(workers) =
            workers_user(tree).filter(|_| prepared.role() != KongRole::ControlPlane)
        else {
            return Ok(());
        };
        if !server.user().is_some_and(|own| workers.can_reach(&own)) {
            return unusable("does not run as the user of Kong's workers");
        }

        // A worker that a proof covers has reached the socket once, which is enough.
        let proven = self
            .record
            .memory()
            .proof
            .map(|proof| proof.workers)
            .unwrap_or_default();
        let late = server
            .listens_since()
            .and_then(|since| since.checked_sub(WORKERS_PATIENCE))
            .map(process::ticks_of);
        let has_given_up = |worker: ProcessId| {
            !proven.contains(&worker) && late.is_some_and(|late| worker.started < late)
        };
        if servers::needs_start_command(prepared.dialect.version)
            && tree.serving().any(has_given_up)
        {
            return unusable(
                "began to listen so late that a worker may skip the plugin until the next reload",
            );
        }
        Ok(())
    }

    /// The homes of servers that kong.conf does not name. They end after the last old worker.
    pub fn old_servers(&self) -> Vec<PathBuf> {
        let named = self
            .conf()
            .map(|file| homes_in(&file.conf))
            .unwrap_or_default();
        let mut homes = Server::homes(&self.config.lua_dir);
        homes.retain(|home| !named.contains(home));
        homes
    }

    /// The releases whose servers are set up, and named in `conf` as this Kong needs it.
    pub(crate) fn servers_in(&self, conf: &NodeConf) -> BTreeSet<Digest> {
        let fitting = |found: ServerSettings| {
            Server::of_query(&found.query)
                .filter(|server| server.is_set_up() && server.fits(&found, self.dialect().version))
        };
        let own = conf
            .as_conf()
            .into_iter()
            .flat_map(|conf| conf.own_servers().into_values());
        own.filter_map(fitting)
            .filter(|server| server.home().starts_with(&self.config.lua_dir))
            .map(|server| server.digest)
            .collect()
    }
}

/// The homes of kctl's servers that `conf` names, whether they exist or not.
fn homes_in(conf: &NodeConf) -> Vec<PathBuf> {
    let own = conf
        .as_conf()
        .into_iter()
        .flat_map(|conf| conf.own_servers().into_values());
    own.filter_map(|settings| Server::home_in_query(&settings.query))
        .collect()
}

/// The servers of kctl's that the next reload gives its workers.
fn own_servers(prepared: &KongEnv) -> Vec<Server> {
    homes_in(&prepared.conf)
        .iter()
        .filter_map(|home| Server::at(home))
        .collect()
}

/// The keys outside kctl's own lines that change with its servers, if one of these files has any.
pub(super) fn shared_keys(files: [&NodeConf; 3]) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for conf in files.into_iter().filter_map(NodeConf::as_conf) {
        keys.extend(
            conf.servers()
                .iter()
                .any(|server| settings::is_own(server))
                .then(|| NAMES.to_owned()),
        );
        for server in conf.replaced_servers().values() {
            keys.extend(settings::SETTINGS.map(|setting| settings::key(server, setting)));
        }
    }
    keys
}
