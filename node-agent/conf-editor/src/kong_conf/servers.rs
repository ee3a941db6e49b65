//! Writes the plugin servers that kctl runs: a name in `pluginserver_names` and a few lines for each.
//!
//! A server of the user for the same plugin leaves that list, and a line of ours remembers it. So a rollback can list it again.
//! Its own lines stay until the plugin is removed.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use super::{ConfChange, KongConf, directive, grammar, unmanaged};

pub const NAMES: &str = "pluginserver_names";
/// The names of kctl's servers begin with this.
const OWN: &str = "kctl_";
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

/// The name of kctl's server for a plugin.
pub fn name(plugin: &str) -> String {
    format!("{OWN}{}", plugin.replace('-', "_").to_lowercase())
}

pub fn is_own(server: &str) -> bool {
    server.starts_with(OWN)
}

pub fn is_own_key(key: &str) -> bool {
    key.strip_prefix("pluginserver_").is_some_and(is_own)
}

impl KongConf {
    /// The names of all plugin servers.
    pub fn servers(&self) -> BTreeSet<String> {
        directive::names_in(self, NAMES)
            .unwrap_or_default()
            .into_iter()
            .collect()
    }

    /// The settings of kctl's servers that are listed, by the name of the server.
    pub fn own_servers(&self) -> BTreeMap<String, ServerSettings> {
        let settings = |server: String| {
            let [socket, query, start] = SETTINGS.map(|setting| self.get(&key(&server, setting)));
            Some((
                server,
                ServerSettings {
                    socket: socket?,
                    query: query?,
                    start,
                },
            ))
        };
        self.servers()
            .into_iter()
            .filter(|server| is_own(server))
            .filter_map(settings)
            .collect()
    }

    /// The user's servers that kctl's have replaced, by the name of kctl's.
    pub fn replaced_servers(&self) -> BTreeMap<String, String> {
        let replaced = |(key, value): (String, String)| {
            let server = key
                .strip_prefix("pluginserver_")?
                .strip_suffix(REPLACES)?
                .strip_suffix('_')?;
            is_own(server).then(|| (server.to_owned(), value))
        };
        self.to_map().into_iter().filter_map(replaced).collect()
    }

    /// The user's server that runs `plugin`. go-pdk names the socket after the plugin, and Kong's default after the server.
    fn users_server(&self, plugin: &str) -> Option<String> {
        let runs_it = |server: &String| {
            let socket = self
                .get(&key(server, "socket"))
                .unwrap_or_else(|| format!("{server}.socket"));
            socket
                .rsplit('/')
                .next()
                .and_then(|file| file.strip_suffix(".socket"))
                == Some(plugin)
        };
        self.servers()
            .into_iter()
            .find(|server| !is_own(server) && runs_it(server))
    }

    fn without_keys(mut self, is_dropped: impl Fn(&str) -> bool) -> Result<Self, Failure> {
        while let Some(entry) = self
            .parsed
            .entries
            .iter()
            .find(|entry| is_dropped(&entry.key))
        {
            self = self.again(self.without_line(entry))?;
        }
        Ok(self)
    }
}

/// The file with exactly these servers of kctl's, by the name of their plugin.
///
/// # Errors
/// `UNMANAGED_VALUE`, `CONF_EDIT_UNSAFE`.
pub(super) fn edit(
    conf: KongConf,
    wanted: &BTreeMap<String, ServerSettings>,
    change: &ConfChange,
) -> Result<KongConf, Failure> {
    let before = conf.servers();
    let own_lines: BTreeMap<_, _> = conf
        .to_map()
        .into_iter()
        .filter(|(key, _)| is_own_key(key))
        .collect();
    let names: BTreeSet<String> = wanted.keys().map(|plugin| name(plugin)).collect();
    if names.len() < wanted.len() {
        let message = "two plugins in Go differ only in letter case, or in `-` and `_`; give one another name with --name";
        return Err(Failure::new(Code::CONF_EDIT_UNSAFE, message));
    }

    // Decide on the user's servers. One returns only if kctl gives its plugin back.
    let mut replaced = conf.replaced_servers();
    let is_ours = |server: &String| {
        change
            .add
            .iter()
            .chain(&change.remove)
            .any(|plugin| name(plugin) == *server)
    };
    let (retired, returning): (BTreeMap<_, _>, BTreeMap<_, _>) = replaced
        .clone()
        .into_iter()
        .filter(|(server, _)| !names.contains(server))
        .partition(|(server, _)| is_ours(server));
    replaced.retain(|server, _| names.contains(server));
    replaced.extend(
        wanted
            .keys()
            .filter_map(|plugin| Some((name(plugin), conf.users_server(plugin)?))),
    );

    let mut after = before.clone();
    after.retain(|server| !is_own(server) && !replaced.values().any(|users| users == server));
    after.extend(names.into_iter().chain(returning.into_values()));
    let lines = lines(wanted, &replaced);
    if after == before && lines == own_lines {
        return Ok(conf);
    }

    directive::names_in(&conf, NAMES)?;
    let added = after.difference(&before).map(String::as_str).collect();
    let mut edited = conf.again(directive::edit_key(
        &conf,
        NAMES,
        &added,
        &(&before - &after),
    )?)?;
    let is_retired = |line: &str| match line {
        NAMES => after.is_empty() && !retired.is_empty(),
        _ => retired
            .values()
            .any(|server| SETTINGS.iter().any(|setting| key(server, setting) == line)),
    };
    edited = edited.without_keys(|line| is_own_key(line) || is_retired(line))?;

    // Each line goes right below the list, so the last one comes first.
    for (key, value) in lines.iter().rev() {
        let below = edited.entry(NAMES).map(|list| list.line.span.end);
        edited =
            edited.again(edited.with_line_at(below, key, &grammar::escape(value.as_bytes())))?;
    }
    let is_read = lines
        .iter()
        .all(|(key, value)| edited.get(key).as_ref() == Some(value));
    if is_read && edited.servers() == after {
        Ok(edited)
    } else {
        Err(unmanaged(NAMES))
    }
}

fn lines(
    wanted: &BTreeMap<String, ServerSettings>,
    replaced: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut lines: BTreeMap<_, _> = replaced
        .iter()
        .map(|(server, users)| (key(server, REPLACES), users.clone()))
        .collect();
    for (
        plugin,
        ServerSettings {
            socket,
            query,
            start,
        },
    ) in wanted
    {
        let values = SETTINGS
            .into_iter()
            .zip([Some(socket), Some(query), start.as_ref()]);
        lines
            .extend(values.filter_map(|(setting, value)| {
                Some((key(&name(plugin), setting), value?.clone()))
            }));
    }
    lines
}
