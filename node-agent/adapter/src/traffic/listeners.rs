//! Tells from its settings whether a Kong can have traffic, and on which ports.

use kctl_kong::conf::kong_env::KongEnv;
use kctl_log_format::Response;
use kctl_protocol::spec::KongRole;

/// Whether this Kong serves clients, over HTTP or as a stream proxy.
pub(super) fn has_proxy(prepared: &KongEnv) -> bool {
    let is_off = |key| {
        prepared
            .get(key)
            .is_some_and(|listen| listen.trim() == "off")
    };
    let are_listeners_off = is_off("proxy_listen") && is_off("stream_listen");
    prepared.role() != KongRole::ControlPlane && !are_listeners_off
}

/// The items of `stream_listen`.
#[derive(Debug)]
pub(super) struct StreamListeners {
    listeners: Vec<StreamListener>,
    /// With `port_maps`, routes name other ports than the listeners do.
    are_ports_mapped: bool,
}

#[derive(Debug)]
struct StreamListener {
    port: Option<u16>,
    protocol: &'static [u8],
    has_tls: bool,
}

impl StreamListener {
    /// Parses an item such as `0.0.0.0:53 udp reuseport`.
    fn parse(item: &str) -> Self {
        let has_flag = |flag: &str| item.split_whitespace().any(|word| word == flag);
        let address = item.split_whitespace().next().unwrap_or_default();
        Self {
            port: address
                .rsplit_once(':')
                .and_then(|(_, port)| port.parse().ok()),
            protocol: if has_flag("udp") { b"UDP" } else { b"TCP" },
            has_tls: has_flag("ssl"),
        }
    }
}

impl StreamListeners {
    /// `setting` looks up a key of kong.conf. Returns `None` for a Kong without a stream proxy.
    pub fn of<'a>(setting: impl Fn(&str) -> Option<&'a str>) -> Option<Self> {
        let list = setting("stream_listen")?.trim();
        if matches!(list, "" | "off") || setting("role") == Some("control_plane") {
            return None;
        }
        Some(Self {
            listeners: list.split(',').map(StreamListener::parse).collect(),
            are_ports_mapped: setting("port_maps").is_some_and(|maps| maps.contains(':')),
        })
    }

    /// The port by which Kong has routed a logged connection, if that is certain.
    pub fn find_port(&self, connection: &Response<'_>) -> Option<u16> {
        if self.are_ports_mapped {
            return None;
        }
        // Trust the logged port only for a listener without TLS. A TLS connection passes two
        // servers of nginx, and gets two lines. The one with the port lacks the plugins' status.
        let is_plain_port = |listener: &StreamListener| {
            listener.port == connection.server_port && !listener.has_tls
        };
        if self.listeners.iter().any(is_plain_port) {
            return connection.server_port;
        }
        // Otherwise the port is certain only if all listeners of this protocol have the same.
        let mut candidates = self.listeners.iter().filter(|listener| {
            connection
                .protocol
                .is_none_or(|protocol| protocol == listener.protocol)
        });
        let port = candidates.next()?.port?;
        candidates
            .all(|other| other.port == Some(port))
            .then_some(port)
    }
}
