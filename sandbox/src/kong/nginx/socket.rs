//! A listening socket of either family, TCP or Unix.

use std::fs::{self, Permissions};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;

use axum::serve::Listener;
use kctl_net::connection::Io;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

use crate::kong::conf::listen::ListenAddress;

/// Stands for both ends of a Unix socket, which have no IP address.
const NO_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
/// nginx's default.
const BACKLOG: i32 = 511;
/// nginx lets every user connect.
const UNIX_SOCKET_MODE: u32 = 0o666;

/// The master's socket.
#[derive(Debug)]
pub enum Socket {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Socket {
    pub fn bind(address: ListenAddress) -> io::Result<Self> {
        match address {
            ListenAddress::Tcp(address) => bind_tcp(&address).map(Self::Tcp),
            ListenAddress::Unix(number) => {
                // nginx reads `unix:8000` as the socket `8000` in its working directory.
                let path = number.to_string();
                let listener = UnixListener::bind(&path)?;
                fs::set_permissions(path, Permissions::from_mode(UNIX_SOCKET_MODE))?;
                Ok(Self::Unix(listener))
            }
        }
    }

    /// Registers a copy with the event loop of a worker.
    pub fn acceptor(&self) -> io::Result<WorkerSocket> {
        match self {
            Self::Tcp(socket) => {
                socket.set_nonblocking(true)?;
                socket.try_clone()?.try_into().map(WorkerSocket::Tcp)
            }
            Self::Unix(socket) => {
                socket.set_nonblocking(true)?;
                socket.try_clone()?.try_into().map(WorkerSocket::Unix)
            }
        }
    }
}

/// A worker's copy of a [`Socket`].
#[derive(Debug)]
pub enum WorkerSocket {
    Tcp(tokio::net::TcpListener),
    Unix(tokio::net::UnixListener),
}

impl WorkerSocket {
    /// Returns the next connection and its client. It is cancel-safe.
    pub async fn accept(&mut self) -> (Io, SocketAddr) {
        match self {
            Self::Tcp(listener) => {
                let (stream, peer) = Listener::accept(listener).await;
                (Box::new(stream), peer)
            }
            Self::Unix(listener) => {
                let (stream, _) = Listener::accept(listener).await;
                (Box::new(stream), NO_ADDRESS)
            }
        }
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            Self::Unix(_) => Ok(NO_ADDRESS),
        }
    }
}

/// As in nginx, an IPv6 socket takes no IPv4, so that `0.0.0.0` and `[::]` can share a port.
fn bind_tcp(address: &SocketAddr) -> io::Result<TcpListener> {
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
