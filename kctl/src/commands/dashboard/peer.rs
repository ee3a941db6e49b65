//! Finds the local user at the other end of a loopback connection, in `/proc/net/tcp`.
//! `kctl dashboard` accepts its cookie only from the user who logged in.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::{SocketAddr, SocketAddrV4};

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use tokio::net::TcpListener;

/// The state of an open connection in `/proc/net/tcp`. Closed ones are listed as root's.
const ESTABLISHED: &str = "01";
const UID_COLUMN: usize = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalPeer {
    /// Absent if the kernel does not list the socket, as for a Windows browser in front of WSL.
    pub uid: Option<u32>,
}

impl Connected<IncomingStream<'_, TcpListener>> for LocalPeer {
    fn connect_info(stream: IncomingStream<'_, TcpListener>) -> Self {
        let (&SocketAddr::V4(from), Ok(SocketAddr::V4(to))) =
            (stream.remote_addr(), stream.io().local_addr())
        else {
            return Self { uid: None };
        };
        // Try twice: the kernel may skip a line if the table changes during the read.
        Self {
            uid: find_socket_owner(from, to).or_else(|| find_socket_owner(from, to)),
        }
    }
}

/// Reads the uid from the socket's line. For user 1000, from 127.0.0.1:50000 to 127.0.0.1:8080:
///
/// ```text
/// 3: 0100007F:C350 0100007F:1F90 01 00000000:00000000 00:00000000 00000000  1000 …
/// ```
fn find_socket_owner(from: SocketAddrV4, to: SocketAddrV4) -> Option<u32> {
    let hex = |end: SocketAddrV4| {
        format!(
            "{:08X}:{:04X}",
            u32::from_ne_bytes(end.ip().octets()),
            end.port()
        )
    };
    let socket = format!(" {} {} {ESTABLISHED} ", hex(from), hex(to));

    let table = BufReader::new(File::open("/proc/net/tcp").ok()?);
    let line = table
        .lines()
        .map_while(Result::ok)
        .find(|line| line.contains(&socket))?;
    line.split_whitespace().nth(UID_COLUMN)?.parse().ok()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn an_open_connection_has_an_owner() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let [from, to] = [stream.local_addr(), stream.peer_addr()]
            .map(|end| end.unwrap().to_string().parse().unwrap());
        assert_eq!(
            find_socket_owner(from, to).or_else(|| find_socket_owner(from, to)),
            Some(rustix::process::geteuid().as_raw())
        );

        stream.shutdown(std::net::Shutdown::Both).unwrap();
        assert_eq!(find_socket_owner(from, to), None);
    }
}
