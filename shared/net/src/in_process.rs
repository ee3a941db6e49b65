//! A network inside one process. It has no sockets, so no other process can reach it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::{Mutex, mpsc};
use tonic::transport::Uri;

use crate::network::{Io, IoFuture, Listener, Network};

/// Bytes that a connection buffers in each direction.
const BUFFER: usize = 256 << 10;

/// Only one address has connections. They wait there until it has a listener.
#[derive(Clone)]
pub struct InProcess {
    address: SocketAddr,
    dialled: mpsc::UnboundedSender<Io>,
    waiting: Arc<Mutex<mpsc::UnboundedReceiver<Io>>>,
}

impl InProcess {
    pub fn new(address: SocketAddr) -> Self {
        let (dialled, waiting) = mpsc::unbounded_channel();
        Self {
            address,
            dialled,
            waiting: Arc::new(Mutex::new(waiting)),
        }
    }
}

impl std::fmt::Debug for InProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("InProcess").field(&self.address).finish()
    }
}

impl Network for InProcess {
    fn connect(&self, uri: Uri) -> IoFuture<'static, Io> {
        let (near, far) = tokio::io::duplex(BUFFER);
        let is_sent =
            uri.port_u16() == Some(self.address.port()) && self.dialled.send(Box::new(far)).is_ok();
        let connected = is_sent
            .then(|| Box::new(near) as Io)
            .ok_or(io::ErrorKind::ConnectionRefused.into());
        Box::pin(std::future::ready(connected))
    }

    fn listen(&self, address: SocketAddr) -> IoFuture<'static, Box<dyn Listener>> {
        let listener = if address == self.address {
            self.clone()
        } else {
            Self::new(address)
        };
        Box::pin(std::future::ready(Ok(
            Box::new(listener) as Box<dyn Listener>
        )))
    }
}

impl Listener for InProcess {
    fn accept(&mut self) -> IoFuture<'_, (Io, SocketAddr)> {
        Box::pin(async {
            let accepted = self.waiting.lock().await.recv().await;
            Ok((accepted.ok_or(io::ErrorKind::NotConnected)?, self.address))
        })
    }
}
