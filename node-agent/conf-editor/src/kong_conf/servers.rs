//! Writes kctl's plugin servers, the processes that run plugins written in Go, into kong.conf. The
//! `own_…` functions are about kctl's servers, and not the user's.
//!
//! ```text
//! pluginserver_names = kctl_hello
//! pluginserver_kctl_hello_query_cmd = …
//! pluginserver_kctl_hello_replaces = hello
//! pluginserver_kctl_hello_socket = …
//! ```
//!
//! In this example, the user had a server `hello` for the same plugin, and kctl's has replaced it
//! in the list. The `replaces` line lets a rollback list it again. The user's
//! `pluginserver_hello_…` lines stay until the plugin is removed.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::{ConfChange, KongConf, directive, grammar, unmanaged};

pub const NAMES: &str = "pluginserver_names";
/// The names of kctl's servers begin with this.
const OWN_PREFIX: &str = "kctl_";
/// What Kong reads about a server.
pub const SETTINGS: [&str; 3] = ["socket", "query_cmd", "start_cmd"];
/// kctl's own setting: the user's server that this one has replaced.
const REPLACES: &str = "replaces";

/// How Kong reaches a server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerSettings {
    pub socket: String,
    pub query: String,
    pub start: Option<String>,
}

/// The key of a server's setting, such as `start_cmd`.
pub fn key(server: &str, setting: &str) -> String {
    format!(
        "pluginserver_{}_{setting}",
        server.replace('-', "_").to_lowercase()
    )
}

/// The names in the value of a list such as [`NAMES`]. `off` stands for none.
pub fn split_names(list: &str) -> impl Iterator<Item = &str> {
    list.split(',')
        .map(str::trim)
        .filter(|name| !matches!(*name, "" | "off"))
}

/// The name of kctl's server for a plugin.
pub fn name(plugin: &str) -> String {
    format!("{OWN_PREFIX}{}", plugin.replace('-', "_").to_lowercase())
}

/// Whether `server` is the name of one of kctl's servers.
pub fn is_own(server: &str) -> bool {
    server.starts_with(OWN_PREFIX)
}

/// Whether `key` is a setting of one of kctl's servers.
pub fn is_own_key(key: &str) -> bool {
    key.strip_prefix("pluginserver_").is_some_and(is_own)
}

impl KongConf {
    /// The names of all plugin servers. Empty if the list is not plain text, such as a reference to
    /// a vault.
    pub fn servers(&self) -> BTreeSet<String> {
        directive::names_in(self, NAMES)
            .unwrap_or_default()
            .into_iter()
            .collect()
    }

    /// The settings of kctl's servers that are listed, by the name of the server. A server that
    /// lacks its socket or query command is left out.
    pub fn own_servers(&self) -> BTreeMap<String, ServerSettings> {
        self.servers()
            .into_iter()
            .filter(|server| is_own(server))
            .filter_map(|server| {
                let [socket, query, start] =
                    SETTINGS.map(|setting| self.get(&key(&server, setting)));
                let settings = ServerSettings {
                    socket: socket?,
                    query: query?,
                    start,
                };
                Some((server, settings))
            })
            .collect()
    }

    /// The user's servers that kctl's have replaced, by the name of kctl's.
    pub fn replaced_servers(&self) -> BTreeMap<String, String> {
        let replaced = |(key, value): (String, String)| {
            let server = key
                .strip_circumfix("pluginserver_", REPLACES)?
                .strip_suffix('_')?;
            is_own(server).then(|| (server.to_owned(), value))
        };
        self.to_map().into_iter().filter_map(replaced).collect()
    }

    /// The user's server that runs `plugin`.
    pub fn users_server(&self, plugin: &str) -> Option<String> {
        self.servers()
            .into_iter()
            .find(|server| !is_own(server) && self.runs_plugin(server, plugin))
    }

    /// Whether the server runs `plugin`, judged by its socket: go-pdk names it `PLUGIN.socket`.
    /// If kong.conf sets no socket, Kong expects `SERVER.socket`.
    fn runs_plugin(&self, server: &str, plugin: &str) -> bool {
        let socket = self
            .get(&key(server, "socket"))
            .unwrap_or_else(|| format!("{server}.socket"));
        let file_name = socket.rsplit('/').next().unwrap_or_default();
        file_name.strip_suffix(".socket") == Some(plugin)
    }

    fn without_keys(self, is_dropped: impl Fn(&str) -> bool) -> Result<Self, Failure> {
        let dropped = self
            .parsed
            .entries
            .iter()
            .filter(|entry| is_dropped(&entry.key));
        self.reparse(self.without_lines(dropped))
    }
}

/// Edits the file so that kctl's servers are exactly `wanted`, whose keys are plugin names.
/// `change` tells which plugins the same edit adds to or removes from `plugins`.
///
/// # Errors
/// `UNMANAGED_VALUE`, `CONF_EDIT_UNSAFE`.
pub(super) fn edit(
    conf: KongConf,
    wanted: &BTreeMap<String, ServerSettings>,
    change: &ConfChange,
) -> Result<KongConf, Failure> {
    let old_list = conf.servers();
    let current_lines: BTreeMap<_, _> = conf
        .to_map()
        .into_iter()
        .filter(|(key, _)| is_own_key(key))
        .collect();
    let user_servers = UserServers::classify(&conf, wanted, change);
    let mut new_list = old_list.clone();
    new_list.retain(|server| !is_own(server) && !user_servers.is_replaced(server));
    new_list.extend(unique_server_names(wanted)?);
    new_list.extend(user_servers.restored.iter().cloned());
    let lines = wanted_lines(wanted, &user_servers.replaced);
    if new_list == old_list && lines == current_lines {
        return Ok(conf);
    }

    // Change the list, delete all of kctl's lines and the user's obsolete ones, and write kctl's
    // anew.
    let obsolete_keys = user_servers.obsolete_keys(&new_list);
    let edited = edit_names(&conf, &old_list, &new_list)?;
    let edited = edited.without_keys(|key| is_own_key(key) || obsolete_keys.contains(key))?;
    let edited = insert_below_names(edited, &lines)?;

    // Reject the edit unless the file reads back as intended.
    let reads_back = lines
        .iter()
        .all(|(key, value)| edited.get(key).as_ref() == Some(value));
    if reads_back && edited.servers() == new_list {
        Ok(edited)
    } else {
        Err(unmanaged(NAMES))
    }
}

/// The names of kctl's servers for `wanted`. Fails if two plugins would share a name.
fn unique_server_names(
    wanted: &BTreeMap<String, ServerSettings>,
) -> Result<BTreeSet<String>, Failure> {
    let names: BTreeSet<String> = wanted.keys().map(|plugin| name(plugin)).collect();
    if names.len() < wanted.len() {
        let message = "two plugins in Go differ only in letter case, or in `-` and `_`; \
            give one another name with --name";
        return Err(Failure::new(Code::CONF_EDIT_UNSAFE, message));
    }
    Ok(names)
}

/// Changes the list [`NAMES`]. That is impossible if it comes from a vault, for example.
fn edit_names(
    conf: &KongConf,
    old_list: &BTreeSet<String>,
    new_list: &BTreeSet<String>,
) -> Result<KongConf, Failure> {
    if !conf.is_plain_text(NAMES) {
        return Err(unmanaged(NAMES));
    }
    let added = new_list.difference(old_list).map(String::as_str).collect();
    let removed = old_list - new_list;
    conf.reparse(directive::edit_list(conf, NAMES, &added, &removed)?)
}

fn insert_below_names(
    mut conf: KongConf,
    lines: &BTreeMap<String, String>,
) -> Result<KongConf, Failure> {
    // Each line is inserted right below the list, so insert them in reverse order.
    for (key, value) in lines.iter().rev() {
        let below = conf.entry(NAMES).map(|list| list.line.span.end);
        conf = conf.reparse(conf.with_line_at(below, key, &grammar::escape(value.as_bytes())))?;
    }
    Ok(conf)
}

/// What an edit does with the user's servers that kctl's replace, or have replaced so far.
#[derive(Default)]
struct UserServers {
    /// These stay off the list. The key is the name of kctl's server.
    replaced: BTreeMap<String, String>,
    /// These are listed again, because kctl no longer manages their plugin.
    restored: Vec<String>,
    /// These lose their lines, because kctl removes their plugin or runs it without a server.
    obsolete: Vec<String>,
}

impl UserServers {
    fn classify(
        conf: &KongConf,
        wanted: &BTreeMap<String, ServerSettings>,
        change: &ConfChange,
    ) -> Self {
        let mut servers = Self::default();
        // Servers that an earlier edit has replaced.
        for (own_server, user_server) in conf.replaced_servers() {
            let is_its_plugin = |plugin: &String| name(plugin) == own_server;
            if wanted.keys().any(is_its_plugin) {
                servers.replaced.insert(own_server, user_server);
            } else if change.add.union(&change.remove).any(is_its_plugin) {
                // The plugin needs no server: kctl removes it, or lists it with a release in Lua.
                servers.obsolete.push(user_server);
            } else {
                servers.restored.push(user_server);
            }
        }

        // Servers that this edit replaces for the first time.
        for plugin in wanted.keys() {
            if let Some(user_server) = conf.users_server(plugin) {
                servers.replaced.insert(name(plugin), user_server);
            }
        }
        servers
    }

    /// The keys of the user's lines that no server needs any more.
    fn obsolete_keys(&self, new_list: &BTreeSet<String>) -> BTreeSet<String> {
        let mut keys = BTreeSet::new();
        for server in &self.obsolete {
            keys.extend(SETTINGS.map(|setting| key(server, setting)));
        }
        // The user's last server is gone for good, so delete the empty list too.
        if new_list.is_empty() && !self.obsolete.is_empty() {
            keys.insert(NAMES.to_owned());
        }
        keys
    }

    fn is_replaced(&self, server: &str) -> bool {
        self.replaced.values().any(|replaced| replaced == server)
    }
}

/// The keys and values of all lines for kctl's servers.
fn wanted_lines(
    wanted: &BTreeMap<String, ServerSettings>,
    replaced: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut lines: BTreeMap<_, _> = replaced
        .iter()
        .map(|(server, users)| (key(server, REPLACES), users.clone()))
        .collect();
    for (plugin, settings) in wanted {
        let [socket_key, query_key, start_key] =
            SETTINGS.map(|setting| key(&name(plugin), setting));
        lines.insert(socket_key, settings.socket.clone());
        lines.insert(query_key, settings.query.clone());
        if let Some(start) = &settings.start {
            lines.insert(start_key, start.clone());
        }
    }
    lines
}
