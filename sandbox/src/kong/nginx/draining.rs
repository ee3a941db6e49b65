//! A listener that loses no accepted connection when its worker drains.
//!
//! A draining worker accepts no new connections, but still answers clients that connected a moment
//! before. The HTTP library would close such a connection as idle, so the drain waits for its first
//! byte.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use kctl_net::connection::Io;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::socket::WorkerSocket;
use super::tls::{ClientTransport, Tls};

/// How long to wait for the first byte of a connection.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(1);

/// Accepts connections until the worker drains.
#[derive(Debug)]
pub struct DrainingListener {
    listener: WorkerSocket,
    tls: Option<Tls>,
    /// TLS handshakes run as tasks, so that a slow client does not delay the others.
    handshakes: JoinSet<io::Result<(TrackedStream, SocketAddr)>>,
    draining: watch::Receiver<bool>,
    /// The number of accepted connections that have not sent their first byte.
    idle_count: watch::Sender<usize>,
}

impl DrainingListener {
    pub fn new(listener: WorkerSocket, tls: Option<Tls>, draining: watch::Receiver<bool>) -> Self {
        Self {
            listener,
            tls,
            handshakes: JoinSet::new(),
            draining,
            idle_count: watch::Sender::new(0),
        }
    }

    /// Whether the listener still accepts new connections.
    fn is_open(&self) -> bool {
        if *self.draining.borrow() {
            return false;
        }
        // `has_changed` fails once the sender is gone, which means that the worker is ending.
        self.draining.has_changed().is_ok()
    }

    /// Ends when the worker drains and every accepted connection has sent its first byte or timed
    /// out. The HTTP server begins its graceful shutdown only then.
    pub fn closing(&self) -> impl Future<Output = ()> + use<> {
        let mut draining = self.draining.clone();
        let mut idle_count = self.idle_count.subscribe();
        async move {
            // A closed channel means that the worker is ending, which also calls for draining.
            let _ = draining.wait_for(|draining| *draining).await;
            let none_idle = idle_count.wait_for(|count| *count == 0);
            let _ = tokio::time::timeout(FIRST_BYTE_TIMEOUT, none_idle).await;
        }
    }
}

impl Listener for DrainingListener {
    type Io = TrackedStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TrackedStream, SocketAddr) {
        loop {
            let is_open = self.is_open();
            // All arms are cancel-safe. Handshakes that have begun also finish during a drain.
            tokio::select! {
                biased;
                // Wakes the loop, so that it computes `is_open` again.
                _ = self.draining.changed(), if is_open => {}
                Some(handshake) = self.handshakes.join_next() => {
                    // If the handshake or its task has failed, the connection is dropped.
                    if let Ok(Ok(accepted)) = handshake {
                        return accepted;
                    }
                }
                (stream, peer) = self.listener.accept(), if is_open => {
                    let idle_guard = Some(IdleGuard::begin(&self.idle_count));
                    let Some(tls) = self.tls.clone() else {
                        let connection = TrackedStream {
                            stream,
                            transport: ClientTransport::Plain,
                            idle_guard,
                        };
                        return (connection, peer);
                    };
                    self.handshakes.spawn(async move {
                        let (stream, transport) = tls.accept(stream).await?;
                        Ok((TrackedStream { stream, transport, idle_guard }, peer))
                    });
                }
                // `accept` cannot report an end. The server stops through `closing` instead.
                else => std::future::pending().await,
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// The client's address, and whether it uses TLS. axum passes it to each request's handler.
#[derive(Clone, Copy, Debug)]
pub struct ClientPeer(pub SocketAddr, pub ClientTransport);

impl Connected<IncomingStream<'_, DrainingListener>> for ClientPeer {
    fn connect_info(stream: IncomingStream<'_, DrainingListener>) -> Self {
        Self(*stream.remote_addr(), stream.io().transport)
    }
}

/// A connection that counts as idle until its first read completes.
pub struct TrackedStream {
    stream: Io,
    transport: ClientTransport,
    /// Dropped at the first read.
    idle_guard: Option<IdleGuard>,
}

/// Counts a connection as idle until the guard is dropped.
struct IdleGuard(watch::Sender<usize>);

impl IdleGuard {
    fn begin(idle_count: &watch::Sender<usize>) -> Self {
        idle_count.send_modify(|count| *count += 1);
        Self(idle_count.clone())
    }
}

impl Drop for IdleGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl AsyncRead for TrackedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if outcome.is_ready() {
            self.idle_guard = None;
        }
        outcome
    }
}

impl AsyncWrite for TrackedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
