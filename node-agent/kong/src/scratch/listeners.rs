//! The addresses on which a scratch Kong may listen.

use kctl_protocol::spec::Failure;

use super::free_ports;
use crate::admin_api::secret::Secret;

/// The name of a Unix socket in the scratch prefix. Kong's settings have no such listeners. But
/// Kong takes `unix:8000` for a host and a port, and nginx for a socket in its working directory.
pub const PROXY_SOCKET: &str = "8000";

/// How the agent reaches a scratch Kong.
#[derive(Debug)]
pub enum Entrance {
    /// For a preflight: ports on loopback. They demand a secret header, so that other local users
    /// cannot call them.
    Ports(Listeners, Secret),
    /// For a rehearsal: only the proxy, on [`PROXY_SOCKET`].
    ProxySocket,
}

impl Entrance {
    /// The listener that the agent needs, as in Kong's settings.
    pub fn address(&self) -> String {
        match self {
            Self::Ports(listeners, _) => listeners.admin.clone(),
            Self::ProxySocket => format!("unix:{PROXY_SOCKET}"),
        }
    }
}

/// Each address has the form of Kong's `*_listen` settings: `127.0.0.1:PORT`.
#[derive(Debug)]
pub struct Listeners {
    pub admin_port: u16,
    pub admin: String,
    pub status: String,
    pub proxy: String,
    pub stream: String,
}

impl Listeners {
    pub fn on_free_ports() -> Result<Self, Failure> {
        free_ports().map(Self::on_ports)
    }

    pub fn on_ports([admin, status, proxy, stream]: [u16; 4]) -> Self {
        Self {
            admin_port: admin,
            admin: loopback_address(admin),
            status: loopback_address(status),
            proxy: loopback_address(proxy),
            stream: loopback_address(stream),
        }
    }

    /// Whether `address` is one of those that speak HTTP, and so can demand a header.
    pub fn is_http(&self, address: &str) -> bool {
        address == self.admin || address == self.status || address == self.proxy
    }
}

fn loopback_address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}
