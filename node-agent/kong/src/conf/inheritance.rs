//! Decides which settings of the node a scratch Kong gets. That is a second Kong which tests a
//! change, and must not disturb the running one (invariant I20 in invariants.md).
//!
//! It inherits only what is listed here: settings that affect how plugins load, and that start no
//! program, open no port, write no file and contact no peer. Name servers and vaults are the
//! exception, because Kong only reads from them. Every other setting has Kong's default, or a value
//! of the scratch Kong's own.
//!
//! Each list below is a string of words with spaces between them.
#![deny(clippy::disallowed_methods)]

use std::path::Path;

use kctl_conf_editor::kong_conf::KongConf;

use crate::environment::{Environment, variable};
use crate::process::plugin_servers::{self, PluginServer};

/// A scratch Kong inherits these, although some name a file or a name server. Kong only reads from
/// them.
const INHERITED_KEYS: &str = "\
    plugins custom_plugins lua_package_path lua_package_cpath lua_socket_pool_size \
    openresty_path license_data license_path dns_resolver dns_hostsfile resolver_address \
    resolver_hosts_file new_dns_client wasm_filters_path wasm_dynamic_module cluster_cert \
    cluster_cert_key cluster_ca_cert client_ssl client_max_body_size client_body_buffer_size \
    port_maps host_ports trusted_ips error_default_type allow_debug_header via_header_comply_rfc \
    kic fips mem_cache_size consumers_mem_cache_size lru_cache_size lmdb_map_size \
    db_resurrect_ttl legacy_worker_events dedicated_config_processing privileged_agent \
    tracing_instrumentations tracing_sampling_rate opentelemetry_tracing \
    opentelemetry_tracing_sampling_rate tls_certificate_verify schema_alias_conflict_mode \
    enforce_route_path_pattern";

/// Prefixes of inherited keys. A later Kong may add a key such as `lua_debugger_listen`, so keys
/// for which [`names_external_resource`] holds are still left out.
const INHERITED_PREFIXES: &str = "\
    lua_ untrusted_lua vaults dns_ resolver_ ssl_ client_ssl_ admin_ssl_ status_ssl_ headers \
    real_ip_ error_template_ upstream_keepalive db_cache_ db_update_ worker_ router_ route_ \
    request_debug wasm pdk_";

/// Prefixes of keys that are always inherited. [`crate::scratch::isolation`] takes care of the
/// directives for nginx.
const ALWAYS_INHERITED_PREFIXES: &str = "nginx_ vault_";

/// Prefixes of the database's keys. Only a Kong that cannot start without a database inherits them.
const DATABASE_PREFIXES: &str = "database pg_ cassandra_";

/// Words in a key that stand for a command, a socket, a listener, a file or a peer.
const EXTERNAL_RESOURCE_WORDS: &str = "\
    cmd command exe exec socket sock listen log path dir file pid dump \
    host port address endpoint server servers url uri storage";

/// First words of the other settings of Kong and Kong Enterprise. A `KONG_*` variable with another
/// first word is a plugin's.
const OTHER_SETTING_WORDS: &str = "\
    prefix role database pg cassandra db declarative lmdb node log anonymous proxy stream admin \
    status debug cluster incremental legacy pluginserver go portal vitals smtp keyring audit \
    tracing generate analytics konnect event enforce rbac custom identity ai";

/// Beginnings of variables that belong to the running Kong's processes or to kctl: sockets, secrets
/// of one start, and the paths that a scratch Kong has from the agent and from its kong.conf.
const PROCESS_VARIABLES: &str =
    "NOTIFY_SOCKET LISTEN_FD LISTEN_PID WATCHDOG_ KONG_PROCESS_SECRETS KCTL_ LUA_PATH LUA_CPATH";

/// Where a scratch Kong keeps its entities.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Datastore {
    /// It has no database.
    DbLess,
    /// It reads the node's database.
    NodeDatabase,
}

impl Datastore {
    /// Whether a scratch Kong with this datastore inherits the setting `key`.
    fn inherits(self, key: &str) -> bool {
        is_inherited(key) || (self == Self::NodeDatabase && has_prefix_in(key, DATABASE_PREFIXES))
    }
}

/// The kong.conf and the whole environment of a scratch Kong.
#[derive(Clone, Debug)]
pub struct ScratchConfig {
    pub conf: Vec<u8>,
    pub environment: Environment,
}

impl ScratchConfig {
    /// Selects the lines of the node's kong.conf and the variables that a scratch Kong may have.
    pub fn from_node(conf: &KongConf, environment: &Environment, datastore: Datastore) -> Self {
        let blanked = list_blanked_directives(conf, environment);
        let conf =
            conf.filter_lines(|key| datastore.inherits(key) && !blanked.contains(&variable(key)));
        let settings_text = searchable_settings(&conf, environment, datastore);

        let mut environment = environment.clone();
        environment.retain(|name, _| inherits_variable(name, datastore, &settings_text));
        environment.retain(|name, _| !blanked.contains(name));
        Self { conf, environment }
    }

    pub fn set(&mut self, key: &str, value: impl Into<String>) {
        self.environment.insert(variable(key), value.into());
    }

    /// Lets Kong learn the plugins of `servers` without starting a server. Kong learns them from
    /// each server's query command, which runs in `directory`.
    ///
    /// Kong rejects an empty start command. Without any, it runs the program that has the server's
    /// name. So each server gets no start command, and a new name that no program has.
    pub fn add_query_only_servers(&mut self, servers: &[PluginServer], directory: Option<&Path>) {
        let directory = directory.and_then(Path::to_str).filter(|path| *path != "/");
        let cd_command = directory
            .and_then(|path| shlex::try_quote(path).ok())
            .map(|path| format!("cd {path}; "));

        let mut names = Vec::new();
        for query in servers.iter().filter_map(|server| server.query.as_deref()) {
            let name = format!("kctl_query_{}", names.len());
            self.set(
                &plugin_servers::key(&name, "query_cmd"),
                cd_command.clone().unwrap_or_default() + query,
            );
            names.push(name);
        }
        if !names.is_empty() {
            self.set("pluginserver_names", names.join(","));
        }
    }

    /// Makes Kong use only `servers`, which are set up for it alone. They get new names: for a
    /// server without a start command, Kong would run the program that has the server's name.
    pub fn replace_servers(&mut self, servers: &[PluginServer]) {
        self.environment
            .retain(|name, _| !name.starts_with("KONG_PLUGINSERVER_"));
        let mut names = Vec::new();
        for server in servers {
            let name = format!("kctl_scratch_{}", names.len());
            let key = |part| plugin_servers::key(&name, part);
            self.set(&key("socket"), server.socket.to_string_lossy());
            if let Some(query) = &server.query {
                self.set(&key("query_cmd"), query);
            }
            if let Some(start) = &server.start {
                self.set(&key("start_cmd"), start);
            }
            names.push(name);
        }
        if !names.is_empty() {
            self.set("pluginserver_names", names.join(","));
        }
    }
}

/// The empty variables that switch off `nginx_…` lines of `conf`, such as a line that Kong has not
/// loaded yet. A starting nginx would take such a variable for the value `true`, and fail. So a
/// scratch Kong gets neither the variable nor the line.
fn list_blanked_directives(conf: &KongConf, environment: &Environment) -> Vec<String> {
    conf.to_map()
        .keys()
        .filter(|key| key.starts_with("nginx_"))
        .map(|key| variable(key))
        .filter(|name| environment.get(name).is_some_and(String::is_empty))
        .collect()
}

/// Whether a scratch Kong gets the variable `name`. `settings_text` has the inherited settings.
fn inherits_variable(name: &str, datastore: Datastore, settings_text: &str) -> bool {
    let Some(key) = key_of(name) else {
        // Only `KONG_*` variables can be settings.
        return true;
    };
    if datastore.inherits(&key) {
        return true;
    }
    if is_withheld_setting(&key) {
        return false;
    }
    // This is a plugin's variable, or a setting that kctl does not know.
    if !names_external_resource(&key) {
        return true;
    }
    // It may name a port or file of the running Kong. So keep it only if a setting refers to it, as
    // nginx's `env` and `{vault://env/…}` do.
    settings_text.contains(name)
}

/// The inherited settings as one text, in which to search for names of variables. It is spelled
/// like such a name, because `{vault://env/kong-redis-host}` refers to `KONG_REDIS_HOST`.
fn searchable_settings(conf: &[u8], environment: &Environment, datastore: Datastore) -> String {
    let mut text = String::from_utf8_lossy(conf).into_owned();
    for (name, value) in environment {
        if key_of(name).is_some_and(|key| datastore.inherits(&key)) {
            text.push('\n');
            text.push_str(value);
        }
    }
    text.to_uppercase().replace('-', "_")
}

/// The setting that a variable would override.
pub fn key_of(variable: &str) -> Option<String> {
    variable
        .to_lowercase()
        .strip_prefix("kong_")
        .map(str::to_owned)
}

/// Whether a variable of the running Kong's environment is passed on for plugins to read. That
/// includes the licence. Kong's other settings are not, because the agent takes those from the
/// configuration that Kong has rendered.
pub fn is_for_plugins(name: &str) -> bool {
    if belongs_to_process(name) {
        return false;
    }
    let Some(key) = key_of(name) else {
        return true;
    };
    let is_setting = is_inherited(&key) || is_withheld_setting(&key);
    key.starts_with("license_") || !is_setting
}

/// Whether a variable is meant only for the running Kong's own processes, or for kctl.
pub fn belongs_to_process(name: &str) -> bool {
    // `NGINX` lists the sockets that a new master takes over.
    matches!(name, "PATH" | "NGINX") || has_prefix_in(name, PROCESS_VARIABLES)
}

fn is_inherited(key: &str) -> bool {
    if is_word_in(key, INHERITED_KEYS) || has_prefix_in(key, ALWAYS_INHERITED_PREFIXES) {
        return true;
    }
    has_prefix_in(key, INHERITED_PREFIXES) && !names_external_resource(key)
}

/// Whether a key that is not inherited looks like a setting of Kong, and not like a plugin's.
/// That includes a key with an inherited prefix that was left out, such as `lua_debugger_listen`.
fn is_withheld_setting(key: &str) -> bool {
    let first = key.split('_').next().unwrap_or_default();
    is_word_in(first, OTHER_SETTING_WORDS) || has_prefix_in(key, INHERITED_PREFIXES)
}

fn is_word_in(word: &str, list: &str) -> bool {
    list.split_whitespace().any(|listed| listed == word)
}

fn has_prefix_in(key: &str, prefixes: &str) -> bool {
    prefixes
        .split_whitespace()
        .any(|prefix| key.starts_with(prefix))
}

/// Whether a setting's name ends like that of a command, a socket, a listener, a file or a peer.
fn names_external_resource(key: &str) -> bool {
    let last = key.rsplit('_').next().unwrap_or_default();
    is_word_in(last, EXTERNAL_RESOURCE_WORDS)
}

#[cfg(test)]
mod tests;
