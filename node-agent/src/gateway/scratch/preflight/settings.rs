//! The settings of a scratch Kong: what it inherits from the node, and its own.

use std::path::Path;

use kctl_conf_editor::dialect::{Dialect, PreflightSupport};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use super::Trial;
use crate::gateway::conf::effective::Environment;
use crate::gateway::identity::{Identity, Source};
use crate::gateway::installation::resolve;
use crate::gateway::process::plugin_servers::PluginServer;
use crate::gateway::process::{plugin_servers, supervised};
use crate::gateway::scratch::inheritance::{self, Datastore, Inherited};
use crate::gateway::scratch::isolation;

/// Replace defaults that would open a port, write outside the prefix or contact a peer. The last four are Kong Enterprise's.
const OFF: [&str; 12] = [
    "anonymous_reports",
    "proxy_listen",
    "stream_listen",
    "admin_gui_listen",
    "proxy_access_log",
    "admin_access_log",
    "status_access_log",
    "proxy_stream_access_log",
    "portal_gui_listen",
    "portal_api_listen",
    "debug_listen_local",
    "vitals",
];

/// Keep a started scratch Kong small, and its errors in one file.
const PROCESSES: [(&str, &str); 9] = [
    ("nginx_worker_processes", "1"),
    ("nginx_main_worker_processes", "1"),
    ("nginx_daemon", "on"),
    ("nginx_main_daemon", "on"),
    ("log_level", "notice"),
    ("proxy_stream_error_log", "logs/error.log"),
    ("proxy_error_log", "logs/error.log"),
    ("admin_error_log", "logs/error.log"),
    ("status_error_log", "logs/error.log"),
];

#[derive(Debug)]
pub(super) struct Settings {
    inherited: Inherited,
    datastore: Datastore,
    /// The node has the stream subsystem.
    pub streams: bool,
    /// The value of nginx's directive `user`, if a setting has one.
    pub workers_user: Option<String>,
    /// Some `nginx_…` settings must be isolated, as a template is.
    pub nginx_reaches_out: bool,
    /// The variables of the node's Kong could not be read.
    guesses_variables: bool,
    /// The plugins that have Lua files, if the node has plugin servers for others.
    lua_plugins: Option<Vec<String>>,
}

impl Settings {
    /// The settings for a trial of `conf`, the text of a kong.conf.
    pub fn of(trial: &Trial<'_>, conf: &[u8]) -> Result<Self, Failure> {
        let Trial {
            ref dialect,
            directory,
            ..
        } = *trial;
        let identity = &trial.cli.identity;
        let guesses_variables = identity.source != Source::Master
            && !identity.rights.drops_root()
            && !supervised::is_supervised();
        let mut variables = trial.cli.variables.clone();
        variables.extend(plugins_variables(identity));
        variables.extend(trial.environment.clone());
        let variables = resolve::spelled_out(&variables, conf, dialect.grammar, directory);
        let NodeConf::Conf(conf) = NodeConf::parse(conf, dialect.grammar)? else {
            return Err(Failure::new(
                Code::NO_PREFLIGHT,
                "a scratch Kong needs a kong.conf",
            ));
        };
        let mut nodes = conf.to_map();
        nodes.extend(
            variables
                .iter()
                .filter_map(|(name, value)| Some((inheritance::key_of(name)?, value.clone()))),
        );
        let setting = |key: &str| nodes.get(key).map_or("", String::as_str);

        let needs_database = dialect.trials == PreflightSupport::BootOnDatabase;
        let datastore = if needs_database {
            Datastore::Nodes
        } else {
            Datastore::Own
        };
        let servers = plugin_servers::configured(|key| nodes.get(key).cloned(), dialect.version);
        let servers = Vec::from_iter(servers.into_iter().map(PluginServer::passive));
        let mut inherited = Inherited::from(&conf, &variables, datastore);
        inherited.query(&servers, directory);
        if datastore == Datastore::Own {
            inherited.set("database", "off");
        }

        let lua = || {
            lua_plugins(
                setting("plugins"),
                setting("lua_package_path"),
                directory,
                dialect,
            )
        };
        Ok(Self {
            inherited,
            datastore,
            streams: !matches!(setting("stream_listen"), "" | "off"),
            nginx_reaches_out: nodes
                .iter()
                .any(|(key, value)| isolation::concerns(key, value)),
            workers_user: nodes
                .get("nginx_main_user")
                .or(nodes.get("nginx_user"))
                .cloned(),
            guesses_variables,
            lua_plugins: (!servers.is_empty()).then(lua),
        })
    }

    /// Tells that a plugin's own error may come from a variable that only the node's Kong has.
    pub fn explain(&self, failure: Failure) -> Failure {
        if !self.guesses_variables
            || !matches!(
                failure.code,
                Code::PREFLIGHT_FAILED | Code::INIT_WORKER_FAILED
            )
        {
            return failure;
        }
        let message = format!(
            "the scratch Kong had the agent's environment, because Kong's own cannot be read; if the plugin needs a variable, \
         set it for the agent too (systemctl edit kctl-node-agent) and restart the agent. {}",
            failure.message
        );
        Failure { message, ..failure }
    }

    /// For a command that starts no nginx. Kong's default listeners have TLS, for which it would generate certificates.
    pub fn to_parse(&self) -> Inherited {
        let mut settings = self.inherited.clone();
        settings.set("anonymous_reports", "off");
        settings.set("proxy_listen", "127.0.0.1:8000");
        settings.set("admin_listen", "127.0.0.1:8001");
        settings.set("admin_gui_listen", "off");
        settings
    }

    /// As [`Self::to_parse`], with a list of only the Lua plugins; `None` on a node without plugin servers.
    pub fn without_external_plugins(&self) -> Option<Inherited> {
        let mut settings = self.to_parse();
        settings.set("plugins", self.lua_plugins.as_ref()?.join(","));
        Some(settings)
    }

    /// For a Kong that listens only on these addresses.
    pub fn to_start(&self, [admin, status, proxy, stream]: &[String; 4]) -> Inherited {
        let mut settings = self.inherited.clone();
        OFF.iter().for_each(|key| settings.set(key, "off"));
        PROCESSES
            .iter()
            .for_each(|(key, value)| settings.set(key, *value));

        settings.set("admin_listen", admin);
        settings.set("status_listen", status);
        if self.streams {
            settings.set("stream_listen", stream);
        }
        // Those versions also need a port for requests, and have switches for TLS.
        if self.datastore == Datastore::Nodes {
            settings.set("proxy_listen", proxy);
            settings.set("ssl", "off");
            settings.set("admin_ssl", "off");
        }
        settings
    }
}

/// The variables that plugins have in the node's Kong. Under `run`, every command has them.
fn plugins_variables(identity: &Identity) -> Environment {
    if supervised::is_supervised() {
        return Environment::new();
    }
    let mut variables = identity.likely_variables();
    variables.retain(|name, _| inheritance::is_for_plugins(name));
    variables
}

/// The names in the list `plugins` that come with Kong or have a handler on the Lua path.
fn lua_plugins(plugins: &str, lua_path: &str, directory: &Path, dialect: &Dialect) -> Vec<String> {
    let lua_path = format!("{lua_path};{}", resolve::BUILTIN);
    let has_handler = |name: &str| {
        resolve::resolve(
            &lua_path,
            directory,
            &format!("kong.plugins.{name}.handler"),
        )
        .is_some()
    };
    let names = plugins.split(',').map(str::trim);
    names
        .filter(|name| *name == "bundled" || dialect.has(name) || has_handler(name))
        .map(str::to_owned)
        .collect()
}
