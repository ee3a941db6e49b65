//! Checks the plugin servers of a running Kong, which run its plugins in Go, Python or JavaScript.
//!
//! Kong lists such a plugin as loaded even if its server never started, so only the socket and the
//! log show its health.
//!
//! `prepared` has Kong's settings, as the last `kong prepare` wrote them.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::dialect::KongVersion;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, KongRole};
use kctl_protocol::time::Timestamp;

use super::PluginServer;
use crate::conf::kong_env::KongEnv;
use crate::logs::entry::{ErrorLogEntry, first_line};
use crate::logs::error_log;
use crate::process::{self, ProcessTree, plugin_servers};
use crate::servers::ReleaseServer;

/// How long after its exit a server is still reported as failing.
pub const RECENT_MS: u64 = 60_000;
/// Kong starts a server with its new workers. The server gets this time to listen.
const START_TIME: Duration = Duration::from_secs(5);
/// Bytes at the end of a log that are searched for exits.
const LOG_TAIL: u64 = 256 << 10;

/// A server that does not work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    pub server: String,
    /// Whether kctl runs the server. The failure then names the file with its output.
    pub is_own: bool,
    pub failure: Failure,
}

/// How long the servers of this Kong may still take to listen.
pub fn start_time_left(tree: &ProcessTree) -> Duration {
    let Some(last_start) = tree.serving().map(|worker| worker.started).max() else {
        return START_TIME;
    };
    let age_ms =
        process::ticks_now().saturating_sub(last_start) * 1000 / process::ticks_per_second();
    START_TIME.saturating_sub(Duration::from_millis(age_ms))
}

/// The servers of a running Kong that accept no connection. A user's server also counts if it
/// exited in the last minute.
pub async fn find_outages(
    prepared: &KongEnv,
    tree: &ProcessTree,
    prefix: &Path,
    kong_working_dir: &Path,
) -> Vec<Outage> {
    let servers = plugin_servers::of(prepared);
    // Kong's control plane starts no server. It only runs the commands that list their plugins.
    if servers.is_empty() || prepared.role() == KongRole::ControlPlane {
        return Vec::new();
    }

    let exits = read_recent_exits(prepared, tree, prefix);
    let mut outages = Vec::new();
    for server in servers {
        let managed_server = server.managed_server();
        let PluginServer { name, socket, .. } = server;
        let is_dead = is_dead(&kong_working_dir.join(&socket)).await;
        let problem = match &managed_server {
            Some(managed_server) if is_dead => Some(describe_dead_managed_server(managed_server)),
            // Earlier exits of kctl's servers are reported with the errors of their release.
            Some(_) => None,
            None => describe_users_server(&socket, is_dead, exits.get(&name).map(String::as_str)),
        };
        let Some(problem) = problem else {
            continue;
        };
        let message = format!(
            "the plugin server `{name}` {problem}; {}",
            effect_on_requests(prepared.dialect.version)
        );
        outages.push(Outage {
            server: name,
            is_own: managed_server.is_some(),
            failure: Failure::new(Code::PLUGIN_SERVER_DOWN, message),
        });
    }
    outages
}

fn describe_dead_managed_server(server: &ReleaseServer) -> String {
    let exits = server.exits();
    let has_exited_recently = Timestamp::steady().since(exits.at) < RECENT_MS;
    let cause = if has_exited_recently {
        server.describe_exit()
    } else {
        "does not listen".to_owned()
    };
    format!("{cause}; its output is in {}", server.log().display())
}

/// Says what is wrong with a server that kctl does not manage; `None` if it works.
fn describe_users_server(
    socket: &Path,
    is_dead: bool,
    recent_exit: Option<&str>,
) -> Option<String> {
    let socket = socket.display();
    match recent_exit {
        Some(cause) if is_dead => {
            Some(format!("exited ({cause}), and nothing listens on {socket}"))
        }
        Some(cause) => Some(format!("exited ({cause}) in the last minute")),
        None if is_dead => Some(format!("does not listen on {socket}")),
        None => None,
    }
}

/// How each server last exited, by its name, as the serving workers have logged it.
fn read_recent_exits(
    prepared: &KongEnv,
    tree: &ProcessTree,
    prefix: &Path,
) -> BTreeMap<String, String> {
    let mut exits = BTreeMap::new();
    for log in prepared.error_logs(prefix) {
        let (text, since_last_write) = error_log::tail(&log, LOG_TAIL);
        for exit in error_log::recent_entries(&text, since_last_write).filter_map(parse_exit) {
            // An old worker ends its server on purpose.
            if tree.serving().any(|worker| worker.pid == exit.worker) {
                exits.insert(exit.server.to_owned(), exit.cause.to_owned());
            }
        }
    }
    exits
}

/// Whether nothing listens on `socket`. Other errors, such as a lack of rights, say nothing about
/// the server.
async fn is_dead(socket: &Path) -> bool {
    let connected = tokio::net::UnixStream::connect(socket).await;
    connected.is_err_and(|error| {
        matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::ConnectionRefused
        )
    })
}

/// Tells users what happens to requests while a server is down.
fn effect_on_requests(kong: KongVersion) -> String {
    if kong.major_minor() < (3, 8) {
        return format!("while it is down, Kong {kong} lets requests through without its plugins");
    }
    "while it is down, requests get 500 from a plugin in Go, and pass without one in Python or \
     JavaScript"
        .into()
}

#[derive(Debug, PartialEq, Eq)]
struct Exit<'a> {
    worker: i32,
    server: &'a str,
    cause: &'a str,
}

/// Reads the two messages with which Kong reports the end of a server:
///
/// ```text
/// external pluginserver 'go' terminated: exit 2
/// [pluginserver] external pluginserver "go" start command "x" exited with "command not found"
/// ```
fn parse_exit(entry: ErrorLogEntry<'_>) -> Option<Exit<'_>> {
    // The log also has the servers' own output, so accept only messages from this file of Kong.
    let message = entry.parse_kong_log()?;
    if message.file != "process.lua" {
        return None;
    }
    let text = first_line(message.text);
    let text = text
        .trim_prefix("[pluginserver] ")
        .strip_prefix("external pluginserver ")?;

    // The name is in single or in double quotation marks.
    let after_opening_quote = text.get(1..)?;
    let (server, cause) = after_opening_quote.split_once(['\'', '"'])?;
    let cause = match cause.strip_prefix(" terminated: ") {
        Some(cause) => cause,
        None if cause.ends_with("\"command not found\"") => "command not found",
        None => return None,
    };
    Some(Exit {
        worker: entry.pid,
        server,
        cause,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_kongs_own_entries_are_exits() {
        let entry = |text: &str| {
            format!("2026/11/21 00:42:05 [notice] 7#0: *1 [kong] process.lua:232 {text}\n")
        };
        let ended = entry("external pluginserver 'go' terminated: exit 2, context: ngx.timer");
        assert_eq!(
            parse_exit(ErrorLogEntry::parse(&ended).unwrap()),
            Some(Exit {
                worker: 7,
                server: "go",
                cause: "exit 2"
            })
        );

        let missing = entry(
            "[pluginserver] external pluginserver \"go\" start command \"x\" exited with \
             \"command not found\", context: ngx.timer",
        );
        assert_eq!(
            parse_exit(ErrorLogEntry::parse(&missing).unwrap()),
            Some(Exit {
                worker: 7,
                server: "go",
                cause: "command not found"
            })
        );

        let forged = entry(
            "no, request: \"GET /external pluginserver 'go' terminated: x, context: ngx.timer\"",
        );
        assert_eq!(parse_exit(ErrorLogEntry::parse(&forged).unwrap()), None);

        let printed = ended.replace("[kong]", "[go:9] no user [kong]");
        assert_eq!(parse_exit(ErrorLogEntry::parse(&printed).unwrap()), None);
    }
}
