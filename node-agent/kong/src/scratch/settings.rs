//! Builds the settings of a scratch Kong for each of its uses:
//!
//! - `kong config parse`, which starts no nginx: [`Settings::for_parse`].
//! - A start, to see that the plugins load: [`Settings::for_boot`].
//! - A rehearsal: [`Settings::for_rehearsal`].
//!
//! All begin with the node's settings, which are its kong.conf overridden by `KONG_*` variables.
//! They inherit only those that cannot disturb the running Kong, and add their own listeners.

mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kctl_conf_editor::dialect::{Dialect, PreflightSupport};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::isolation;
use super::launcher::Launcher;
use super::listeners::{Entrance, Listeners};
use crate::conf::inheritance::{self, Datastore, ScratchConfig};
use crate::environment::Environment;
use crate::installation::resolve;
use crate::process::plugin_servers::{self, PluginServer};
use crate::process::supervised;
use crate::servers::dump::has_shell;

/// Settings whose defaults would open a port, write outside the prefix or contact a peer. The last
/// four are Kong Enterprise's.
const SWITCHED_OFF: [&str; 12] = [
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

const TRUSTED_CAS_KEY: &str = "lua_ssl_trusted_certificate";

/// Settings that keep a started scratch Kong small, and its errors in one file.
const PROCESS_SETTINGS: [(&str, &str); 10] = [
    // No limit of a process covers shared memory.
    ("mem_cache_size", "16m"),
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

/// What a scratch Kong needs to know about the node's settings.
#[derive(Debug)]
pub(super) struct Settings {
    /// The part of the node's settings that is safe for a scratch Kong.
    inherited: ScratchConfig,
    /// The node's variables that are no settings, and that plugins may read.
    plugin_variables: Environment,
    /// The node's other `KONG_*` variables, if `inherited` lacks them or has other values.
    pub withheld_variables: BTreeSet<String>,
    datastore: Datastore,
    /// The node has a database, and the scratch Kong runs without it.
    pub lacks_database: bool,
    pub has_stream_listener: bool,
    /// The value of nginx's directive `user`, if a setting has one.
    pub workers_user: Option<String>,
    /// Some `nginx_…` setting names a port, file or peer of the running Kong, which the boot check
    /// must keep the scratch Kong away from.
    pub nginx_needs_isolation: bool,
    /// Plugins get the agent's variables, because those of the node's Kong could not be read.
    uses_agents_environment: bool,
    /// The node runs plugins in other languages than Lua.
    has_plugin_servers: bool,
    files: LuaFiles,
    /// Those of `plugins` that a plugin server runs. Empty on a node without such servers.
    external_plugins: Vec<String>,
    /// The names in the setting `plugins`.
    plugins: Vec<String>,
    /// The node names no certificate authorities of its own for Lua.
    has_default_authorities: bool,
    /// The setting `lua_package_path`.
    lua_path: String,
}

impl Settings {
    /// The settings for a preflight of `conf`, the text of a kong.conf.
    pub fn new(launcher: &Launcher<'_>, conf: &[u8]) -> Result<Self, Failure> {
        let dialect = &launcher.dialect;
        let directory = launcher.working_dir;
        let variables = variables::collect(launcher, conf);
        let NodeConf::Conf(conf) = NodeConf::parse(conf, dialect.grammar)? else {
            return Err(Failure::new(
                Code::NO_PREFLIGHT,
                "a scratch Kong needs a kong.conf",
            ));
        };

        let node_settings = override_with_variables(conf.to_map(), &variables);
        let setting = |key: &str| node_settings.get(key).map_or("", String::as_str);

        let datastore = choose_datastore(dialect);

        // The scratch Kong must learn which plugins the node's plugin servers have, but must start
        // none of them. So it gets only the commands that print their schemas.
        let servers =
            plugin_servers::configured(|key| node_settings.get(key).cloned(), dialect.version);
        // A user's own command may have relative paths, so it runs in Kong's working directory.
        // The `cd` for that needs a shell.
        let has_users_server = servers
            .iter()
            .any(|server| server.managed_server().is_none());
        let query_directory = (has_users_server && has_shell()).then_some(directory);
        let servers = Vec::from_iter(servers.into_iter().map(PluginServer::with_passive_query));

        let mut inherited = ScratchConfig::from_node(&conf, &variables, datastore);
        inherited.add_query_only_servers(&servers, query_directory);
        if datastore == Datastore::DbLess {
            inherited.set("database", "off");
        }

        let plugins = Vec::from_iter(
            setting("plugins")
                .split(',')
                .map(|name| name.trim().to_owned()),
        );
        let has_plugin_servers = !servers.is_empty();
        let files = LuaFiles {
            dialect: dialect.clone(),
            lua_path: dialect.expand_lua_path(setting("lua_package_path")),
            directory: directory.to_owned(),
        };
        let mut external_plugins = plugins.clone();
        external_plugins.retain(|name| has_plugin_servers && !files.has_plugin(name));
        let identity = &launcher.cli.identity;
        let mut on_node = identity.likely_variables();
        on_node.extend(variables.clone());
        Ok(Self {
            plugin_variables: variables::keep_for_plugins(variables),
            withheld_variables: variables::list_withheld(on_node, &inherited.environment),
            inherited,
            lacks_database: datastore == Datastore::DbLess && setting("database") != "off",
            datastore,
            has_stream_listener: !matches!(setting("stream_listen"), "" | "off"),
            nginx_needs_isolation: node_settings
                .iter()
                .any(|(key, value)| isolation::is_needed_for_setting(key, value)),
            workers_user: node_settings
                .get("nginx_main_user")
                .or(node_settings.get("nginx_user"))
                .cloned(),
            uses_agents_environment: identity.borrows_own_variables()
                && !supervised::is_supervised(),
            has_plugin_servers,
            files,
            external_plugins,
            plugins,
            has_default_authorities: matches!(setting(TRUSTED_CAS_KEY), "" | "system"),
            lua_path: setting("lua_package_path").to_owned(),
        })
    }

    /// Makes Lua search `first_lua_path` before the node's path.
    pub fn prepend_lua_path(&self, config: &mut ScratchConfig, first_lua_path: &Path) {
        let path = format!("{};{}", first_lua_path.display(), self.lua_path);
        config.set("lua_package_path", path);
    }

    /// Adds the hint that a plugin's own error may come from a variable that only the node's Kong
    /// has.
    pub fn add_environment_hint(&self, failure: Failure) -> Failure {
        let may_come_from_plugin = matches!(
            failure.code,
            Code::PREFLIGHT_FAILED | Code::INIT_WORKER_FAILED
        );
        if !self.uses_agents_environment || !may_come_from_plugin {
            return failure;
        }
        let message = format!(
            "the scratch Kong had the agent's environment, because Kong's own cannot be read; \
             if the plugin needs a variable, set it for the agent too (systemctl edit \
             kctl-node-agent) and restart the agent. {}",
            failure.message
        );
        Failure { message, ..failure }
    }

    /// The configuration for the parse check, which opens no port. It still replaces Kong's default
    /// listeners: those have TLS, for which Kong would generate certificates.
    pub fn for_parse(&self) -> ScratchConfig {
        let mut settings = self.inherited.clone();
        settings.set("anonymous_reports", "off");
        settings.set("proxy_listen", "127.0.0.1:8000");
        settings.set("admin_listen", "127.0.0.1:8001");
        settings.set("admin_gui_listen", "off");
        settings
    }

    /// As [`Self::for_parse`], but lists only the Lua plugins, because `kong config parse` of Kong
    /// 3.9 fails on all others. Returns `None` on a node without plugin servers.
    pub fn without_external_plugins(&self) -> Option<ScratchConfig> {
        if !self.has_plugin_servers {
            return None;
        }
        let mut settings = self.for_parse();
        let mut lua_plugins = self.plugins.clone();
        lua_plugins.retain(|name| !self.external_plugins.contains(name));
        settings.set("plugins", lua_plugins.join(","));
        Some(settings)
    }

    /// Keeps only `kept` of Kong's bundled plugins. Returns `None` if the node does not list
    /// `bundled`, or has plugin servers.
    pub fn with_fewer_bundled_plugins(mut self, kept: Vec<String>) -> Option<Self> {
        let mut plugins = BTreeSet::from_iter(self.plugins);
        let had_bundled = plugins.remove("bundled");
        if !had_bundled || self.has_plugin_servers {
            return None;
        }
        plugins.extend(kept);
        self.plugins = Vec::from_iter(plugins);
        self.inherited.set("plugins", self.plugins.join(","));
        Some(self)
    }

    /// Drops the system's certificate authorities to save time: each nginx that a command of Kong
    /// starts would parse them all. A list that the node has set itself stays.
    pub fn without_system_authorities(mut self) -> Self {
        if self.has_default_authorities {
            self.inherited.set(TRUSTED_CAS_KEY, "");
        }
        self
    }

    /// What every started scratch Kong has.
    fn for_start(&self) -> ScratchConfig {
        let mut settings = self.inherited.clone();
        for key in SWITCHED_OFF {
            settings.set(key, "off");
        }
        for (key, value) in PROCESS_SETTINGS {
            settings.set(key, value);
        }
        settings
    }

    /// The configuration for a rehearsal, whose Kong has only a proxy. Lua searches
    /// `first_lua_path` first. `servers` replace the node's, and are named after their plugins.
    pub fn for_rehearsal(
        &self,
        first_lua_path: &Path,
        plugins_in_use: Option<&BTreeSet<String>>,
        servers: &[PluginServer],
    ) -> ScratchConfig {
        let mut settings = self.for_start();
        // `inherited` lacks a variable such as `KONG_REDIS_HOST`, which could be a setting of a
        // later Kong. Here, configurations may refer to it. Such a setting would do no harm in a
        // Kong that is cut off from the network and the node's files.
        settings.environment.extend(self.plugin_variables.clone());
        settings.set("proxy_listen", Entrance::ProxySocket.address());
        settings.set("admin_listen", "off");
        settings.set("status_listen", "off");
        self.prepend_lua_path(&mut settings, first_lua_path);
        settings.replace_servers(servers);

        let unserved = self.find_unserved_plugins(plugins_in_use, servers);
        let mut plugins = BTreeSet::from_iter(self.plugins.clone());
        // Kong starts sooner if it loads only the bundled plugins in use. `None` keeps them all.
        if let Some(plugins_in_use) = plugins_in_use
            && plugins.remove("bundled")
        {
            plugins.extend(plugins_in_use.clone());
            // Other plugins add metrics to it, even if it is not configured.
            plugins.insert("prometheus".into());
        }
        plugins.retain(|name| !unserved.contains(name));
        settings.set("plugins", Vec::from_iter(plugins).join(","));
        settings
    }

    /// The plugins that a rehearsal cannot load, because they have neither files in Lua nor one of
    /// `servers`. Such a plugin runs in a plugin server of the user. Or it is in use without being
    /// listed, because an entity of Kong Enterprise defines it, as for a clone.
    pub fn find_unserved_plugins(
        &self,
        plugins_in_use: Option<&BTreeSet<String>>,
        servers: &[PluginServer],
    ) -> Vec<String> {
        let mut unserved = self.external_plugins.clone();
        for name in plugins_in_use.into_iter().flatten() {
            if !self.plugins.contains(name) && !self.files.has_plugin(name) {
                unserved.push(name.clone());
            }
        }
        unserved.retain(|name| servers.iter().all(|server| server.name != *name));
        unserved
    }

    /// The configuration for the boot check, whose Kong listens only on `listeners`.
    pub fn for_boot(&self, listeners: &Listeners) -> ScratchConfig {
        let mut settings = self.for_start();
        settings.set("admin_listen", &listeners.admin);
        settings.set("status_listen", &listeners.status);
        if self.has_stream_listener {
            settings.set("stream_listen", &listeners.stream);
        }
        // The old versions that need a database also need a proxy port, and have switches for TLS.
        if self.datastore == Datastore::NodeDatabase {
            settings.set("proxy_listen", &listeners.proxy);
            settings.set("ssl", "off");
            settings.set("admin_ssl", "off");
        }
        settings
    }
}

/// Applies the `KONG_*` variables to the `settings` of a kong.conf.
fn override_with_variables(
    mut settings: BTreeMap<String, String>,
    variables: &Environment,
) -> BTreeMap<String, String> {
    for (name, value) in variables {
        if let Some(key) = inheritance::key_of(name) {
            settings.insert(key, value.clone());
        }
    }
    settings
}

/// Old versions of Kong cannot start without a database, so they use the node's.
fn choose_datastore(dialect: &Dialect) -> Datastore {
    if dialect.preflight_support == PreflightSupport::BootOnDatabase {
        Datastore::NodeDatabase
    } else {
        Datastore::DbLess
    }
}

/// Where the node's Kong finds plugins in Lua.
#[derive(Debug)]
struct LuaFiles {
    dialect: Dialect,
    /// With Lua's default entries.
    lua_path: String,
    directory: PathBuf,
}

impl LuaFiles {
    /// Whether this name for the list `plugins` comes with Kong, or has a handler on the Lua path.
    fn has_plugin(&self, name: &str) -> bool {
        name == "bundled"
            || self.dialect.bundles(name)
            || resolve::find_handler(&self.lua_path, &self.directory, name).is_some()
    }
}

#[cfg(test)]
mod tests;
