//! A network inside one process. It has no sockets, so no other process can reach it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::{Mutex, mpsc};
use tonic::transport::Uri;

use crate::connection::Io;
use crate::network::{IoFuture, Listener, Network};

/// Bytes that a connection buffers in each direction.
const BUFFER_BYTES: usize = 256 << 10;

/// A network in which only the port of `address` can be dialled, under any host name. Its
/// connections queue until they are accepted.
///
/// Listening on any other address succeeds, but never yields a connection.
#[derive(Clone)]
pub struct InProcess {
    address: SocketAddr,
    backlog_sender: mpsc::UnboundedSender<Io>,
    backlog: Arc<Mutex<mpsc::UnboundedReceiver<Io>>>,
}

impl InProcess {
    pub fn new(address: SocketAddr) -> Self {
        let (backlog_sender, backlog) = mpsc::unbounded_channel();
        Self {
            address,
            backlog_sender,
            backlog: Arc::new(Mutex::new(backlog)),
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
        let (client_end, server_end) = tokio::io::duplex(BUFFER_BYTES);
        let is_queued = uri.port_u16() == Some(self.address.port())
            && self.backlog_sender.send(Box::new(server_end)).is_ok();
        let connected = if is_queued {
            Ok(Box::new(client_end) as Io)
        } else {
            Err(io::ErrorKind::ConnectionRefused.into())
        };
        Box::pin(std::future::ready(connected))
    }

    fn listen(&self, address: SocketAddr) -> IoFuture<'static, Box<dyn Listener>> {
        let listener = if address == self.address {
            self.clone()
        } else {
            // A separate network, which no caller can dial.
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
            let accepted = self.backlog.lock().await.recv().await;
            Ok((accepted.ok_or(io::ErrorKind::NotConnected)?, self.address))
        })
    }
}
