//! Reserves ports for a cluster. They stay reserved while the process that listens on one of them
//! restarts.

use std::io;
use std::net::TcpListener;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use rand::RngExt as _;

/// Stays below 32768, where Linux starts to assign ports to outgoing connections. Such a
/// connection could take the port of a server while it restarts.
const RANGE: Range<u16> = 10_000..32_768;
/// Ends the search on a machine where binding always fails.
const MAX_ATTEMPTS: usize = 10_000;
const TAKEOVER_INTERVAL: Duration = Duration::from_millis(20);

/// One abstract Unix socket for each reserved port. It acts as a lock between processes, which the
/// kernel releases when this process ends.
static PORT_LOCKS: Mutex<Vec<UnixListener>> = Mutex::new(Vec::new());

/// Reserves ports on loopback until this process ends. Every process that reserves ports here gets
/// different ones.
///
/// # Errors
/// `NO_PORT`.
pub fn reserve(count: usize) -> Result<Vec<u16>, Fault> {
    let mut ports = Vec::with_capacity(count);
    let mut last_error = io::Error::from(io::ErrorKind::AddrInUse);
    for _ in 0..MAX_ATTEMPTS {
        if ports.len() == count {
            break;
        }
        let port = rand::rng().random_range(RANGE);
        match lock_free_port(port) {
            Ok(lock) => {
                keep_until_exit(lock);
                ports.push(port);
            }
            Err(error) => last_error = error,
        }
    }
    if ports.len() == count {
        Ok(ports)
    } else {
        Err(Fault::new(
            Code::NO_PORT,
            format!("no free port: {last_error}"),
        ))
    }
}

/// Reserves `ports` as soon as the process that has reserved them ends. A supervisor in the
/// background uses it to keep the ports of the command that started it.
pub async fn take_over(ports: Vec<u16>) {
    for port in ports {
        let lock = loop {
            match lock_port(port) {
                Ok(lock) => break lock,
                Err(_) => tokio::time::sleep(TAKEOVER_INTERVAL).await,
            }
        };
        keep_until_exit(lock);
    }
}

/// Takes the lock of `port`, and checks that no other program listens on it.
fn lock_free_port(port: u16) -> io::Result<UnixListener> {
    let lock = lock_port(port)?;
    TcpListener::bind(("127.0.0.1", port))?;
    Ok(lock)
}

fn lock_port(port: u16) -> io::Result<UnixListener> {
    let address = SocketAddr::from_abstract_name(format!("kctl-port-{port}"))?;
    UnixListener::bind_addr(&address)
}

fn keep_until_exit(lock: UnixListener) {
    PORT_LOCKS
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .push(lock);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_in_use_is_taken_over_after_its_lock_is_released() {
        let server = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let port = server.local_addr().unwrap().port();
        let former_lock = lock_port(port).unwrap();

        tokio::join!(biased; take_over(vec![port]), async { drop(former_lock) });

        assert_eq!(
            lock_port(port).unwrap_err().kind(),
            io::ErrorKind::AddrInUse
        );
    }
}
