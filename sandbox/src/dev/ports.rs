//! Reserves ports for a cluster. They stay reserved while the process that listens on one of them restarts.

use std::io;
use std::net::TcpListener;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::{Mutex, PoisonError};

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use rand::RngExt as _;

/// Linux hands out ports from 32768 on for outgoing connections, so that a server may not get such a port back.
const RANGE: Range<u16> = 10_000..32_768;
const TRIES: usize = 10_000;

/// Names in the kernel's table of abstract sockets, one for each reserved port; they go with the process.
static RESERVED: Mutex<Vec<UnixListener>> = Mutex::new(Vec::new());

/// Reserves ports on loopback until this process ends. Every process that reserves ports here gets different ones.
///
/// # Errors
/// `NO_PORT`.
pub fn reserve(count: usize) -> Result<Vec<u16>, Fault> {
    let mut found = Vec::with_capacity(count);
    let mut why = io::Error::from(io::ErrorKind::AddrInUse);
    for _ in 0..TRIES {
        if found.len() == count {
            break;
        }
        let port = rand::rng().random_range(RANGE);
        match take(port) {
            Ok(name) => {
                RESERVED
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .push(name);
                found.push(port);
            }
            Err(error) => why = error,
        }
    }
    if found.len() == count {
        Ok(found)
    } else {
        Err(Fault::new(Code::NO_PORT, format!("no free port: {why}")))
    }
}

fn take(port: u16) -> io::Result<UnixListener> {
    let name = SocketAddr::from_abstract_name(format!("kctl-port-{port}"))?;
    let name = UnixListener::bind_addr(&name)?;
    TcpListener::bind(("127.0.0.1", port))?;
    Ok(name)
}
