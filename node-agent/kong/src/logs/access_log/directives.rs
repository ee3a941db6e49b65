//! Finds the `access_log` directives that apply to Kong's proxy.
//!
//! A `server` or a `location` inherits the logs of the block around it only if it has no
//! `access_log` of its own. `off` cancels all logs of its block.
//!
//! nginx's configuration comes as a flat list of directives. A block is followed by its content,
//! and each directive's `context` names the blocks around it:
//!
//! ```text
//! http {                  context: []
//!   server {              context: [http]
//!     access_log a.log;   context: [http, server]
//! ```

use crate::conf::nginx_conf::{self, Directive};

/// The names of the servers for Kong's own APIs.
pub const API_SERVERS: [&str; 3] = ["kong_admin", "kong_status", "kong_gui"];

/// The name of the proxy's server in Kong's own template.
const PROXY_SERVER: &str = "kong";
/// Further logs of one level are ignored, because each is compared with all others.
const MAX_LOGS: usize = 32;

/// The `access_log` directives in effect at one place.
pub(super) type Logs<'a> = Vec<&'a Directive>;

/// The logs of all HTTP servers.
#[derive(Debug, Default)]
pub(super) struct Servers<'a> {
    /// The logs of each location that proxies. `location /` comes first.
    pub proxy: Vec<Logs<'a>>,
    /// The logs of the other servers, such as the Admin API.
    pub others: Logs<'a>,
    /// The ports of Kong's own APIs.
    pub api_ports: Vec<u16>,
    pub proxy_ports: Vec<u16>,
}

impl<'a> Servers<'a> {
    /// `default` applies where no level has a log.
    pub fn find(directives: &'a [Directive], default: &'a [Directive]) -> Self {
        let mut servers = Self::default();
        let Some((_, http)) = blocks(directives, "http").next() else {
            return servers;
        };
        let http_logs = logs_in_effect(http, &default.iter().collect());
        for (_, server) in blocks(http, "server") {
            servers.add_logs(server, logs_in_effect(server, &http_logs));
            servers.add_ports(server);
        }
        servers
    }

    /// The logs that get the proxy's ordinary requests. Panics if `proxy` is empty.
    pub fn main_proxy_logs(&self) -> &[&'a Directive] {
        &self.proxy[0]
    }

    /// Whether every location that proxies writes to `log`.
    pub fn is_used_by_whole_proxy(&self, log: &Directive) -> bool {
        self.proxy
            .iter()
            .all(|logs| !is_off(logs) && logs.iter().any(|other| other.args == log.args))
    }

    fn add_logs(&mut self, server: &'a [Directive], logs: Logs<'a>) {
        match Role::of(server) {
            Role::Proxy => self.add_proxy(server, &logs),
            Role::ProxyWithUnknownLogs => {}
            Role::Other if is_off(&logs) => {}
            Role::Other => self.others.extend(logs),
        }
    }

    fn add_ports(&mut self, server: &[Directive]) {
        if API_SERVERS.iter().any(|name| has_name(server, name)) {
            self.api_ports.extend(list_ports(server));
        } else if Role::of(server) != Role::Other {
            self.proxy_ports.extend(list_ports(server));
        }
    }

    /// Adds the logs of `location /`, and then of each location that passes requests to an
    /// upstream.
    fn add_proxy(&mut self, server: &'a [Directive], logs: &Logs<'a>) {
        let root = blocks(server, "location")
            .find(|(head, _)| head.args == ["/"] || head.args == ["^~", "/"]);
        self.proxy.push(match root {
            Some((_, body)) => logs_in_effect(body, logs),
            None => logs.clone(),
        });
        for (_, location) in blocks(server, "location") {
            if location.iter().any(passes_to_upstream) {
                self.proxy.push(logs_in_effect(location, logs));
            }
        }
    }
}

/// The logs of the stream proxy; `None` if the directives do not show it.
pub(super) fn find_stream_logs(directives: &[Directive]) -> Option<Logs<'_>> {
    let (_, stream) = blocks(directives, "stream").next()?;
    let passes_connections = |directive: &Directive| {
        directive.name == "proxy_pass" && directive.first() == "kong_upstream"
    };
    let (_, server) =
        blocks(stream, "server").find(|(_, body)| body.iter().any(passes_connections))?;
    // Unlike `http`, `stream` has no log by default.
    let outer_logs = logs_in_effect(stream, &Logs::new());
    Some(logs_in_effect(server, &outer_logs))
}

pub(super) fn is_off(logs: &[&Directive]) -> bool {
    logs.iter().any(|log| log.first() == "off")
}

/// The directives that the values of settings such as `proxy_access_log` stand for.
pub(super) fn from_settings<'a>(
    values: impl IntoIterator<Item = Option<&'a str>>,
) -> Vec<Directive> {
    values
        .into_iter()
        .flatten()
        .flat_map(|value| nginx_conf::parse(&format!("access_log {value};")))
        .filter(|directive| directive.name == "access_log" && !directive.args.is_empty())
        .collect()
}

/// What a `server` block is for.
#[derive(PartialEq, Eq)]
enum Role {
    Proxy,
    /// It has the proxy's name, but neither Kong's Lua code nor an `access_log`. These may be in an
    /// included file that the agent cannot read.
    ProxyWithUnknownLogs,
    Other,
}

impl Role {
    /// Checks both code and name, because a template may rename the proxy or move its Lua code.
    fn of(server: &[Directive]) -> Self {
        if server.iter().any(calls_kong_access) {
            return Self::Proxy;
        }
        if !has_name(server, PROXY_SERVER) {
            return Self::Other;
        }
        if server
            .iter()
            .any(|directive| directive.name == "access_log")
        {
            Self::Proxy
        } else {
            Self::ProxyWithUnknownLogs
        }
    }
}

/// Matches `access_by_lua_block { Kong.access() }`.
fn calls_kong_access(directive: &Directive) -> bool {
    let code = directive.first();
    directive.name.starts_with("access_by_lua")
        && code.to_ascii_lowercase().contains("kong.access(")
}

/// Matches a directive such as `proxy_pass http://kong_upstream`.
fn passes_to_upstream(directive: &Directive) -> bool {
    directive.first().contains("://kong_upstream")
}

fn has_name(server: &[Directive], name: &str) -> bool {
    children(server, "server_name").any(|(_, directive)| directive.first() == name)
}

fn list_ports(server: &[Directive]) -> impl Iterator<Item = u16> {
    children(server, "listen")
        .filter_map(|(_, listen)| listen.first().rsplit(':').next()?.parse().ok())
}

/// The logs in effect in a block: its own, or else those of the `outer` level.
fn logs_in_effect<'a>(body: &'a [Directive], outer: &Logs<'a>) -> Logs<'a> {
    let own: Logs<'a> = children(body, "access_log")
        .map(|(_, log)| log)
        .take(MAX_LOGS)
        .collect();
    if own.is_empty() { outer.clone() } else { own }
}

/// The directives called `name` directly in a block's `body`, each with its index.
fn children<'a>(body: &'a [Directive], name: &str) -> impl Iterator<Item = (usize, &'a Directive)> {
    let depth = body.first().map_or(0, |first| first.context.len());
    body.iter()
        .enumerate()
        .filter(move |(_, directive)| directive.name == name && directive.context.len() == depth)
}

/// The head and the body of each block called `name` directly in `body`.
fn blocks<'a>(
    body: &'a [Directive],
    name: &str,
) -> impl Iterator<Item = (&'a Directive, &'a [Directive])> {
    children(body, name).map(|(index, head)| {
        let following = &body[index + 1..];
        let is_inside = |directive: &&Directive| directive.context.len() > head.context.len();
        let body_len = following.iter().take_while(is_inside).count();
        (head, &following[..body_len])
    })
}
