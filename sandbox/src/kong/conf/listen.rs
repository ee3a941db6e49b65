//! Parses Kong's `*_listen` settings, such as `0.0.0.0:8000, 0.0.0.0:8443 http2 ssl`.

use std::fmt;
use std::net::SocketAddr;

use serde_json::{Value, json};

/// One address a server listens on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenSetting {
    pub address: ListenAddress,
    /// Text form as `GET /` shows it.
    pub text: String,
    /// Flags after the address: `ssl`, `http2`, `reuseport`, …
    pub flags: Vec<String>,
    /// Whether TLS is spoken here.
    pub ssl: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListenAddress {
    Tcp(SocketAddr),
    /// Such as `unix:8000`. Kong takes that for a host and a port, and nginx for the Unix socket
    /// `8000` in its working directory.
    Unix(u16),
}

impl ListenAddress {
    fn parse(text: &str) -> Option<Self> {
        if let Some(number) = text.strip_prefix("unix:") {
            return number.parse().ok().map(Self::Unix);
        }
        let text = text.replace("localhost", "127.0.0.1");
        text.parse().ok().map(Self::Tcp)
    }

    pub fn tcp(self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(address) => Some(address),
            Self::Unix(_) => None,
        }
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(number) => write!(f, "unix:{number}"),
        }
    }
}

const FLAGS: [&str; 7] = [
    "ssl",
    "http2",
    "proxy_protocol",
    "deferred",
    "bind",
    "reuseport",
    "udp",
];

const FLAGS_WITH_VALUE: [&str; 3] = ["backlog=", "ipv6only=", "so_keepalive="];

fn is_known_flag(flag: &str) -> bool {
    FLAGS.contains(&flag) || FLAGS_WITH_VALUE.iter().any(|name| flag.starts_with(name))
}

fn syntax_error(key: &str) -> String {
    let flags = FLAGS.join("] [");
    format!("{key} must be of form: [off] | <ip>:<port> [{flags}], [... next entry ...]")
}

/// Reads a listen setting; `off` anywhere means nothing is listened on.
pub fn parse(key: &str, value: &str) -> Result<Vec<ListenSetting>, String> {
    let mut listeners = Vec::new();
    for entry in value.split(',').map(str::trim) {
        let mut words = entry.split_whitespace();
        let Some(address) = words.next() else {
            continue;
        };
        if address == "off" {
            return Ok(Vec::new());
        }
        let flags: Vec<String> = words.map(str::to_owned).collect();
        if !flags.iter().all(|flag| is_known_flag(flag)) {
            return Err(syntax_error(key));
        }
        let address = ListenAddress::parse(address).ok_or_else(|| syntax_error(key))?;
        let ssl = flags.iter().any(|flag| flag == "ssl");
        let text = std::iter::once(address.to_string())
            .chain(flags.iter().cloned())
            .collect::<Vec<_>>()
            .join(" ");
        listeners.push(ListenSetting {
            address,
            text,
            flags,
            ssl,
        });
    }
    Ok(listeners)
}

impl ListenSetting {
    /// The shape of `configuration.*_listeners[]` in `GET /`.
    pub fn to_json(&self) -> Value {
        let has = |name: &str| self.flags.iter().any(|flag| flag == name);
        let backlog = self.flags.iter().find(|flag| flag.starts_with("backlog="));
        let (ip, port) = match self.address {
            ListenAddress::Tcp(address) => (address.ip().to_string(), address.port()),
            ListenAddress::Unix(number) => ("unix".to_owned(), number),
        };
        // Kong's keys are the Lua patterns with which it matches the flags.
        json!({
            "proxy_protocol": has("proxy_protocol"),
            "deferred": has("deferred"),
            "reuseport": has("reuseport"),
            "backlog=%d+": backlog.map_or(json!(false), |flag| json!(flag)),
            "ipv6only=on": has("ipv6only=on"),
            "ipv6only=off": has("ipv6only=off"),
            "ssl": self.ssl,
            "so_keepalive=on": has("so_keepalive=on"),
            "so_keepalive=off": has("so_keepalive=off"),
            // The stand-in never reports the form with values, such as `so_keepalive=30m::10`.
            "so_keepalive=%w*:%w*:%d*": false,
            "listener": self.text,
            "port": port,
            "ip": ip,
            "bind": has("bind"),
            "http2": has("http2"),
        })
    }
}
