//! Listening sockets, opened by the master and inherited by its workers.

use std::net::{SocketAddr, TcpListener};
use std::rc::Rc;
use std::time::Duration;

use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

use super::tls::Tls;
use crate::kong::conf::Conf;
use crate::kong::template;

/// Which of Kong's servers answers on a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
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
    pub server: Server,
    /// Its address.
    pub address: SocketAddr,
    /// The socket; shared with the cycle before when the address did not change.
    pub socket: Rc<TcpListener>,
    /// Present on a listener with the flag `ssl`.
    pub tls: Option<Tls>,
}

/// Rounds of attempts, half a second apart, as nginx makes them.
const ATTEMPTS: usize = 5;
const PAUSE: Duration = Duration::from_millis(500);
/// nginx's default.
const BACKLOG: i32 = 511;

/// Opens every listener of a configuration, taking over what `inherited` has open already. Complaints go to
/// `complain`, line by line.
pub fn open(
    conf: &Conf,
    inherited: &[BoundSocket],
    mut complain: impl FnMut(&str),
) -> Result<Vec<BoundSocket>, ()> {
    let mut wanted = Vec::new();
    let role = conf.text("role");
    for (server, key, open) in [
        (Server::Proxy, "proxy_listen", role != "control_plane"),
        (Server::Admin, "admin_listen", role != "data_plane"),
        (Server::Status, "status_listen", true),
        (Server::Cluster, "cluster_listen", role == "control_plane"),
    ] {
        if !open {
            continue;
        }
        for listener in conf.listeners(key) {
            let is_encrypted = listener.ssl && server != Server::Cluster;
            let tls = is_encrypted
                .then(|| Tls::load(conf, key.trim_end_matches("_listen")))
                .transpose();
            let tls = tls.map_err(|error| {
                complain(&format!("cannot load certificate for {key}: {error}"))
            })?;
            wanted.push((server, listener.address, tls));
        }
    }
    // The servers of a custom template answer like the Status API.
    wanted.extend(
        template::listeners(conf)
            .into_iter()
            .map(|address| (Server::Status, address, None)),
    );
    for attempt in 0..ATTEMPTS {
        if attempt > 0 {
            std::thread::sleep(PAUSE);
        }
        let mut bound = Vec::with_capacity(wanted.len());
        let mut taken = false;
        for (server, address, tls) in &wanted {
            if let Some(open) = inherited.iter().find(|open| open.address == *address) {
                bound.push(BoundSocket {
                    server: *server,
                    tls: tls.clone(),
                    ..open.clone()
                });
                continue;
            }
            match bind(address) {
                Ok(socket) => bound.push(BoundSocket {
                    server: *server,
                    tls: tls.clone(),
                    address: *address,
                    socket: Rc::new(socket),
                }),
                Err(error) => {
                    taken = true;
                    let number = error.raw_os_error().unwrap_or_default();
                    complain(&format!(
                        "bind() to {address} failed ({number}: {})",
                        words(&error)
                    ));
                }
            }
        }
        if !taken {
            return Ok(bound);
        }
    }
    Err(())
}

/// As in nginx, an IPv6 socket takes no IPv4, so that `0.0.0.0` and `[::]` can share a port.
fn bind(address: &SocketAddr) -> std::io::Result<TcpListener> {
    if address.is_ipv4() {
        return TcpListener::bind(address);
    }
    let socket = net::socket_with(
        AddressFamily::INET6,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    net::sockopt::set_ipv6_v6only(&socket, true)?;
    net::sockopt::set_socket_reuseaddr(&socket, true)?;
    net::bind(&socket, address)?;
    net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

/// The operating system's text without Rust's addition.
fn words(error: &std::io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error")
        .next()
        .unwrap_or_default()
        .to_owned()
}
