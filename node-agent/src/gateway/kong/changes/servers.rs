//! Provides the servers of releases in Go as this node's Kong needs them, and proves that its workers can use them.

use std::collections::BTreeSet;
use std::process::Command;

use kctl_conf_editor::kong_conf::servers::{self as settings, NAMES};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::spec::{Failure, KongRole};
use rustix::process::{getegid, geteuid};

use crate::gateway::WantedPlugins;
use crate::gateway::conf::effective::variable;
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::conf::{nginx_conf, rendered};
use crate::gateway::installation::resolve;
use crate::gateway::kong::Kong;
use crate::gateway::process::{self, ProcessTree, start_environment};
use crate::gateway::scratch::inheritance::is_for_plugins;
use crate::packages::blocking;
use crate::servers::{Server, User, Variables};

/// The user of the workers, where it exists and no setting names another.
const DEFAULT_USER: &str = "kong";

impl Kong {
    /// Checks that each server of `wanted` that does not run yet would start. Leaves none of them running.
    pub(super) async fn try_servers(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        for server in self.servers(wanted) {
            self.check_not_shadowed(&server, &self.setting("lua_package_path").unwrap_or_default())?;
            if !server.is_running() {
                self.set_up(&server).await?;
            }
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

    /// Makes the servers of `wanted` listen.
    ///
    /// # Errors
    /// Those of [`Server::set_up`] and [`Server::start`].
    pub async fn start_servers(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        self.set_up_servers(wanted).await?;
        for server in self.servers(wanted) {
            let start = move || {
                if server.prove().is_err_and(|failure| failure.code == Code::FILES_CHANGED) {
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
        let serves = self.setting("role").is_none_or(|role| KongRole::parse(&role) != KongRole::ControlPlane);
        let user = serves.then(|| self.server_user(server, tree.as_ref()));
        let (server, variables) = (server.clone(), self.server_variables(server));

        blocking(move || {
            // While Kong is down, a restart for other variables harms no request.
            if tree.is_none() && server.variables() != variables {
                server.stop();
            }
            server.set_up(user.as_ref(), &variables)
        })
        .await
    }

    /// A setting of the running Kong, or of its next start.
    fn setting(&self, key: &str) -> Option<String> {
        let armed = || self.armed().ok()?.get(key).map(str::to_owned);
        if ProcessTree::of(self.prefix()).is_some() {
            return armed();
        }
        let variable = start_environment::of_next_start(self.prefix()).remove(&variable(key));
        variable.or_else(|| self.conf().ok()?.conf.get(key)).or_else(armed).filter(|value| !value.is_empty())
    }

    /// The user of the workers. A running server keeps its own while they can reach it, because a restart harms requests.
    fn server_user(&self, server: &Server, tree: Option<&ProcessTree>) -> User {
        match (tree.and_then(workers_user), server.user()) {
            (Some(workers), Some(own)) if workers.can_reach(&own) && server.is_running() => own,
            (Some(workers), _) => workers,
            (None, former) => self.next_user(former),
        }
    }

    /// The user that nginx will give the workers. `former` is the one that they had.
    fn next_user(&self, former: Option<User>) -> User {
        let own = User::new(geteuid().as_raw(), getegid().as_raw(), []);
        // Only a master that is root changes the user.
        if own.id != 0 {
            return own;
        }

        // Kong reports its default as if it were set.
        let named = self.setting("nginx_main_user").or_else(|| self.setting("nginx_user"));
        let named = named
            .as_deref()
            .and_then(|names| names.split_whitespace().next())
            .filter(|name| *name != DEFAULT_USER);
        let master = || {
            let (id, group) = self.armed().ok().map(|armed| armed.user(None)).filter(|(id, _)| *id != 0)?;
            user_named(&id.to_string()).or(Some(User::new(id, group, [])))
        };
        let default = || user_named(DEFAULT_USER).or_else(|| user_named("nobody"));
        named.and_then(user_named).or(former).or_else(master).or_else(default).unwrap_or(own)
    }

    /// The variables that nginx's `env` directives name, as for a server that Kong starts, and those of the agent's configuration.
    fn server_variables(&self, server: &Server) -> Variables {
        let prefix = self.prefix();
        let setting = self.setting("nginx_main_env").map(|value| format!("env {value};"));
        let texts = rendered::read(&prefix.join(rendered::MAIN)).into_iter().chain(setting);
        let directives = texts
            .flat_map(|text| nginx_conf::parse(&text))
            .filter(|d| d.name == "env" && d.context.is_empty());

        // Kong's variables may be invisible while it is down.
        let visible = start_environment::of_running(prefix).unwrap_or_else(|| {
            server.variables().into_iter().chain(start_environment::guessed(prefix)).collect()
        });
        let with_value = |entry: &str| match entry.split_once('=') {
            Some((name, value)) => Some((name.to_owned(), value.to_owned())),
            None => Some((entry.to_owned(), visible.get(entry)?.clone())),
        };

        let mut variables: Variables =
            directives.filter_map(|directive| with_value(directive.first())).collect();
        variables.retain(|name, _| is_for_plugins(name) || name == "PATH");
        variables.extend(self.config.server_env.get(&server.plugin).cloned().unwrap_or_default());
        variables
    }

    /// Kong prefers a Lua module to a plugin server.
    fn check_not_shadowed(&self, server: &Server, lua_path: &str) -> Result<(), Failure> {
        let (plugin, path) =
            (&server.plugin, format!("{};{}", self.ours.without(lua_path), resolve::BUILTIN));
        let find =
            |part| resolve::resolve(&path, &self.running_in(), &format!("kong.plugins.{plugin}.{part}"));
        let Some(found) = ["handler", "schema"].into_iter().find_map(find) else { return Ok(()) };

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
        armed: &KongEnv,
        tree: &ProcessTree,
    ) -> Result<(), Failure> {
        self.check_not_shadowed(server, &self.searched(armed))?;
        if armed.role() == KongRole::ControlPlane {
            return Ok(());
        }

        if !workers_user(tree).zip(server.user()).is_some_and(|(workers, own)| workers.can_reach(&own)) {
            let message =
                format!("the server of {} does not run as the user of Kong's workers", server.plugin);
            return Err(Failure::new(Code::PLUGIN_SERVER_DOWN, message));
        }
        server.prove()
    }

    /// The releases whose servers are set up, and named in `conf` as this Kong needs it.
    pub(crate) fn servers_in(&self, conf: &NodeConf) -> BTreeSet<Digest> {
        let fitting = |found: settings::ServerSettings| {
            Server::of_query(&found.query)
                .filter(|server| server.is_set_up() && server.fits(&found, self.dialect().version))
        };
        let own = conf.as_conf().into_iter().flat_map(|conf| conf.own_servers().into_values());
        own.filter_map(fitting).map(|server| server.digest).collect()
    }
}

/// The keys outside kctl's own lines that change with its servers, if one of these files has any.
pub(super) fn shared_keys(files: [&NodeConf; 3]) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for conf in files.into_iter().filter_map(NodeConf::as_conf) {
        keys.extend(conf.servers().iter().any(|server| settings::is_own(server)).then(|| NAMES.to_owned()));
        for server in conf.replaced_servers().values() {
            keys.extend(settings::SETTINGS.map(|setting| settings::key(server, setting)));
        }
    }
    keys
}

fn workers_user(tree: &ProcessTree) -> Option<User> {
    let (id, groups) = tree.serving().find_map(|worker| process::credentials(worker.pid))?;
    Some(User::new(id, *groups.last()?, groups))
}

/// `id` knows every source of users, unlike /etc/passwd.
fn user_named(name: &str) -> Option<User> {
    let ask = |option: &str| -> Option<Vec<u32>> {
        let output = Command::new("id").args([option, "--", name]).output().ok()?;
        String::from_utf8_lossy(&output.stdout).split_whitespace().map(|number| number.parse().ok()).collect()
    };
    Some(User::new(*ask("-u")?.first()?, *ask("-g")?.first()?, ask("-G")?))
}
