//! Listening sockets, opened by the master and inherited by its workers.

use std::rc::Rc;
use std::time::Duration;

use super::socket::Socket;
use super::tls::Tls;
use crate::kong::conf::EffectiveConf;
use crate::kong::conf::listen::ListenAddress;
use crate::kong::template;

/// Which of Kong's servers answers on a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerKind {
    /// The proxy.
    Proxy,
    /// The Admin API.
    Admin,
    /// The Status API.
    Status,
    /// The server that data planes poll.
    Cluster,
}

/// An open listening socket.
#[derive(Debug, Clone)]
pub struct BoundSocket {
    /// The server that answers here.
    pub server: ServerKind,
    /// Its address.
    pub address: ListenAddress,
    /// The socket. A reload reuses it if the address stays the same.
    pub socket: Rc<Socket>,
    /// Present on a listener with the flag `ssl`.
    pub tls: Option<Tls>,
}

/// A listener that the configuration asks for.
struct Endpoint {
    server: ServerKind,
    address: ListenAddress,
    tls: Option<Tls>,
}

/// nginx tries five times to bind its ports, half a second apart.
const BIND_ATTEMPTS: usize = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Opens every listener of a configuration, and reuses the `inherited` sockets of the previous one.
/// Each error goes to `report_error` at once, so `Err` has no details. A failed attempt closes the
/// sockets that it has opened.
pub fn open(
    conf: &EffectiveConf,
    inherited: &[BoundSocket],
    mut report_error: impl FnMut(&str),
) -> Result<Vec<BoundSocket>, ()> {
    let endpoints = configured_endpoints(conf).map_err(|error| report_error(&error))?;
    for attempt in 0..BIND_ATTEMPTS {
        if attempt > 0 {
            std::thread::sleep(RETRY_PAUSE);
        }
        let mut sockets = Vec::with_capacity(endpoints.len());
        for endpoint in &endpoints {
            match open_endpoint(endpoint, inherited) {
                Ok(socket) => sockets.push(socket),
                Err(error) => report_error(&error),
            }
        }
        if sockets.len() == endpoints.len() {
            return Ok(sockets);
        }
    }
    Err(())
}

/// Lists the listeners of the node's role, and loads their certificates.
fn configured_endpoints(conf: &EffectiveConf) -> Result<Vec<Endpoint>, String> {
    let mut endpoints = Vec::new();
    let role = conf.text("role");
    for (server, key, is_served) in [
        (ServerKind::Proxy, "proxy_listen", role != "control_plane"),
        (ServerKind::Admin, "admin_listen", role != "data_plane"),
        (ServerKind::Status, "status_listen", true),
        (
            ServerKind::Cluster,
            "cluster_listen",
            role == "control_plane",
        ),
    ] {
        if !is_served {
            continue;
        }
        for listener in conf.listeners(key) {
            // The stand-in's data planes poll over plain HTTP.
            let tls = if listener.ssl && server != ServerKind::Cluster {
                let tls = Tls::load(conf, key.trim_end_matches("_listen"))
                    .map_err(|error| format!("cannot load certificate for {key}: {error}"))?;
                Some(tls)
            } else {
                None
            };
            endpoints.push(Endpoint {
                server,
                address: listener.address,
                tls,
            });
        }
    }

    // A custom nginx template may add servers. The stand-in lets them answer like the Status API.
    for address in template::listeners(conf) {
        endpoints.push(Endpoint {
            server: ServerKind::Status,
            address: ListenAddress::Tcp(address),
            tls: None,
        });
    }
    Ok(endpoints)
}

fn open_endpoint(endpoint: &Endpoint, inherited: &[BoundSocket]) -> Result<BoundSocket, String> {
    let address = endpoint.address;
    let socket = match inherited.iter().find(|old| old.address == address) {
        Some(old) => Rc::clone(&old.socket),
        None => Rc::new(Socket::bind(address).map_err(|error| {
            let errno = error.raw_os_error().unwrap_or_default();
            format!(
                "bind() to {address} failed ({errno}: {})",
                os_message(&error)
            )
        })?),
    };
    Ok(BoundSocket {
        server: endpoint.server,
        address,
        socket,
        tls: endpoint.tls.clone(),
    })
}

/// Removes the files of Unix sockets, so that the next start can bind them again.
pub fn remove_socket_files(conf: &EffectiveConf) {
    for endpoint in configured_endpoints(conf).unwrap_or_default() {
        // For `unix:8000`, nginx creates the socket file `8000` in its working directory.
        if let ListenAddress::Unix(number) = endpoint.address {
            // The file may be gone already if its directory was cleaned up.
            let _ = std::fs::remove_file(number.to_string());
        }
    }
}

/// The operating system's text without Rust's addition.
fn os_message(error: &std::io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error")
        .next()
        .unwrap_or_default()
        .to_owned()
}
