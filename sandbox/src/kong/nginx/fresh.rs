//! Accepted connections whose first request has not arrived yet.
//!
//! A draining worker accepts no new connections, but still answers clients that connected a moment before. The HTTP
//! library would close such a connection as idle, so the drain waits for its first byte.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use kctl_net::network::Io;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::tls::{Tls, Transport};

/// How long to wait for the first byte of a connection.
const FIRST_BYTE: Duration = Duration::from_secs(1);

/// Accepts connections until the worker drains.
#[derive(Debug)]
pub struct DrainingListener {
    listener: TcpListener,
    tls: Option<Tls>,
    handshakes: JoinSet<io::Result<(Connection, SocketAddr)>>,
    draining: watch::Receiver<bool>,
    silent: watch::Sender<usize>,
}

impl DrainingListener {
    pub fn new(listener: TcpListener, tls: Option<Tls>, draining: watch::Receiver<bool>) -> Self {
        Self {
            listener,
            tls,
            handshakes: JoinSet::new(),
            draining,
            silent: watch::Sender::new(0),
        }
    }

    /// Ends when the worker drains and every accepted connection has sent its first byte or timed out.
    pub fn closing(&self) -> impl Future<Output = ()> + use<> {
        let mut draining = self.draining.clone();
        let mut silent = self.silent.subscribe();
        async move {
            // A closed channel means that the worker is ending, which also calls for draining.
            let _ = draining.wait_for(|draining| *draining).await;
            let _ = tokio::time::timeout(FIRST_BYTE, silent.wait_for(|count| *count == 0)).await;
        }
    }
}

impl Listener for DrainingListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        loop {
            let is_open = !*self.draining.borrow() && self.draining.has_changed().is_ok();
            // All arms are cancel-safe. Handshakes that have begun also finish during a drain.
            tokio::select! {
                biased;
                _ = self.draining.changed(), if is_open => {}
                Some(ended) = self.handshakes.join_next() => {
                    if let Ok(Ok(accepted)) = ended {
                        return accepted;
                    }
                }
                (stream, peer) = Listener::accept(&mut self.listener), if is_open => {
                    let silence = Some(IdleGuard::begin(&self.silent));
                    let Some(tls) = self.tls.clone() else {
                        return (Connection { stream: Box::new(stream), transport: Transport::Plain, silence }, peer);
                    };
                    self.handshakes.spawn(async move {
                        let (stream, transport) = tls.accept(stream).await?;
                        Ok((Connection { stream, transport, silence }, peer))
                    });
                }
                else => std::future::pending().await,
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// The client's address, and how it is connected.
#[derive(Clone, Copy, Debug)]
pub struct Peer(pub SocketAddr, pub Transport);

impl Connected<IncomingStream<'_, DrainingListener>> for Peer {
    fn connect_info(stream: IncomingStream<'_, DrainingListener>) -> Self {
        Self(*stream.remote_addr(), stream.io().transport)
    }
}

/// A stream that reports its first byte.
pub struct Connection {
    stream: Io,
    transport: Transport,
    silence: Option<IdleGuard>,
}

/// Counts a connection as silent until it is dropped.
struct IdleGuard(watch::Sender<usize>);

impl IdleGuard {
    fn begin(silent: &watch::Sender<usize>) -> Self {
        silent.send_modify(|count| *count += 1);
        Self(silent.clone())
    }
}

impl Drop for IdleGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if outcome.is_ready() {
            self.silence = None;
        }
        outcome
    }
}

impl AsyncWrite for Connection {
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
