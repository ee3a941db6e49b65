//! Accepts connections and runs their TLS handshakes.
//!
//! The first byte tells TLS from plain text, which a cluster without encryption also accepts. The
//! handshake checks only that a client owns its key. An invalid certificate fails the request
//! instead of the handshake, so that the client gets a proper error.
//!
//! The [`ConnectionLimiter`] caps the connections that have not authenticated. To make room for a
//! new one, it may close another.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use kctl_net::connection::Io;
use kctl_net::liveness::close_when_silent;
use kctl_net::network::{Listener, find_fault};
use kctl_net::tls::{Alpn, CertificateStatus, Keys};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::transport::server::Connected;

use super::connection_limits::{ConnectionLimiter, ConnectionPermit};

/// Pause while there is no room for another connection.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);
/// Time limit for the first byte and the handshake. A slow connection takes about one second.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits the warnings in one [`WARNING_PERIOD`], so that callers cannot fill the log.
const MAX_WARNINGS: usize = 32;
const WARNING_PERIOD: Duration = Duration::from_mins(1);
/// First byte of a TLS connection.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;
const PLAIN_REFUSED: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n\
                               This port speaks TLS: use an https:// address.\n";

/// The other side of a connection.
#[derive(Clone, Debug)]
pub struct ConnectionPeer {
    pub(super) connection: Arc<ConnectionPermit>,
    pub certificate: Option<CertificateStatus>,
}

/// Accepts only plain connections until this member has a certificate, and then TLS.
pub struct Acceptor {
    listener: Box<dyn Listener>,
    keys: Keys,
    alpn: Alpn,
    /// Whether a member with a certificate still accepts plain connections too.
    accepts_plain: Arc<dyn Fn() -> bool + Send + Sync>,
    handshakes: JoinSet<(IpAddr, io::Result<AcceptedConnection>)>,
    limiter: ConnectionLimiter,
    warning_period_start: Instant,
    /// The warnings that were logged in the current period.
    logged_warnings: BTreeSet<String>,
}

impl Acceptor {
    /// Interval of the gRPC servers' pings. A peer that is silent for two of them has vanished.
    pub const PING_INTERVAL: Duration = Duration::from_secs(5);

    pub fn new(
        listener: Box<dyn Listener>,
        keys: Keys,
        alpn: Alpn,
        accepts_plain: Arc<dyn Fn() -> bool + Send + Sync>,
    ) -> Self {
        Self {
            listener,
            keys,
            alpn,
            accepts_plain,
            handshakes: JoinSet::new(),
            limiter: ConnectionLimiter::default(),
            warning_period_start: Instant::now(),
            logged_warnings: BTreeSet::new(),
        }
    }

    /// The next connection that is ready for requests. Cancel-safe.
    pub async fn next(&mut self) -> AcceptedConnection {
        loop {
            let has_room = self.limiter.make_room();
            // Handshakes run as tasks of their own, so that a slow client delays no other.
            tokio::select! {
                () = tokio::time::sleep(ACCEPT_RETRY_DELAY), if !has_room => {}
                accepted = self.listener.accept(), if has_room => match accepted {
                    Ok((io, address)) => {
                        let Some(socket) = self.register(io, address.ip()) else {
                            continue;
                        };
                        if !self.keys.can_serve() {
                            // Without a certificate, this member speaks only plain text.
                            return socket;
                        }
                        self.spawn_handshake(socket, address.ip());
                    }
                    Err(error) => self.recover_from_accept_error(&error).await,
                },
                Some(ready) = self.handshakes.join_next() => match ready {
                    Ok((address, result)) => {
                        self.log_rejection(address, &result);
                        if let Ok(connection) = result {
                            return connection;
                        }
                    }
                    Err(error) => tracing::error!(%error, "a handshake failed"),
                },
            }
        }
    }

    /// Counts a new socket against the limits. Closes it and returns `None` if there are too many
    /// connections.
    fn register(&self, io: Io, address: IpAddr) -> Option<AcceptedConnection> {
        let connection = Arc::new(self.limiter.register(address)?);
        let io = match self.alpn {
            Alpn::Grpc => close_when_silent(io, Self::PING_INTERVAL),
            // Without pings, silence says nothing.
            Alpn::Http => io,
        };
        Some(AcceptedConnection {
            first_byte: None,
            io,
            peer: ConnectionPeer {
                connection,
                certificate: None,
            },
        })
    }

    /// Runs the handshake in a task, whose result [`Self::next`] collects.
    fn spawn_handshake(&mut self, socket: AcceptedConnection, address: IpAddr) {
        let handshake = run_handshake(socket, self.keys.clone(), self.alpn, (self.accepts_plain)());
        self.handshakes.spawn(async move {
            let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
            (
                address,
                result.unwrap_or_else(|elapsed| Err(elapsed.into())),
            )
        });
    }

    /// The usual cause of a failed accept is a lack of file descriptors, which ends only when a
    /// connection closes.
    async fn recover_from_accept_error(&mut self, error: &io::Error) {
        if self.record_if_new_warning(error.to_string()) {
            tracing::warn!(%error, "cannot accept a connection");
        }
        if self.limiter.evict() {
            // Let the task of the evicted connection close it.
            tokio::task::yield_now().await;
        } else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
    }

    /// If either side of a handshake rejected the other, logs why.
    fn log_rejection(&mut self, address: IpAddr, result: &io::Result<AcceptedConnection>) {
        let fault = match &result {
            Ok(connection) => connection
                .peer
                .certificate
                .clone()
                .and_then(|presented| presented.into_valid().err()),
            Err(error) => {
                tracing::debug!(%address, %error, "a connection failed before its first request");
                find_fault(error)
            }
        };
        if let Some(fault) = fault
            && self.record_if_new_warning(format!("{address} {}", fault.code))
        {
            tracing::warn!(%address, %fault, hint = fault.hint, "a connection was rejected");
        }
    }

    /// Records the warning and returns true, unless it was already logged in this period or the
    /// period has reached [`MAX_WARNINGS`].
    fn record_if_new_warning(&mut self, warning: String) -> bool {
        if self.warning_period_start.elapsed() > WARNING_PERIOD {
            self.warning_period_start = Instant::now();
            self.logged_warnings.clear();
        }
        self.logged_warnings.len() < MAX_WARNINGS && self.logged_warnings.insert(warning)
    }
}

impl fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acceptor")
            .field("inside", &self.alpn)
            .finish_non_exhaustive()
    }
}

/// Detects whether the client speaks TLS, and if so runs the handshake.
async fn run_handshake(
    mut socket: AcceptedConnection,
    keys: Keys,
    alpn: Alpn,
    accepts_plain: bool,
) -> io::Result<AcceptedConnection> {
    let first_byte = socket.read_u8().await?;
    let is_plain = first_byte != TLS_HANDSHAKE_BYTE;
    if is_plain && !accepts_plain {
        socket.write_all(PLAIN_REFUSED).await?;
        socket.shutdown().await?;
        let fault = Fault::new(Code::NOT_ENCRYPTED, "a client did not use TLS").hint(
            "use https://; a node without a certificate needs a token: kctl node token create",
        );
        return Err(io::Error::other(fault));
    }

    // Put the first byte back, because it belongs to the handshake or to the request.
    let permit = socket.peer.connection.clone();
    let whole_stream: Io = Box::new(AcceptedConnection {
        first_byte: Some(first_byte),
        ..socket
    });
    let (io, certificate) = if is_plain {
        (whole_stream, None)
    } else {
        keys.accept(whole_stream, alpn).await?
    };
    if matches!(certificate, Some(CertificateStatus::Valid(_))) {
        permit.mark_authenticated();
    }

    // `io` now hides the socket's `peer`. The server reads it from this outer wrapper, which also
    // has the client's certificate.
    Ok(AcceptedConnection {
        first_byte: None,
        io,
        peer: ConnectionPeer {
            connection: permit,
            certificate,
        },
    })
}

/// A connection: the raw socket, or the TLS stream on top of it. Reads and writes fail once the
/// [`ConnectionLimiter`] has evicted it.
pub struct AcceptedConnection {
    /// The byte that was read to detect TLS. The next read returns it again.
    first_byte: Option<u8>,
    io: Io,
    pub peer: ConnectionPeer,
}

impl AcceptedConnection {
    fn io(&mut self, cx: &Context<'_>) -> io::Result<Pin<&mut Io>> {
        if self.peer.connection.is_evicted(cx.waker()) {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "too many anonymous connections",
            ));
        }
        Ok(Pin::new(&mut self.io))
    }
}

impl AsyncRead for AcceptedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if buf.remaining() > 0
            && let Some(first_byte) = self.first_byte.take()
        {
            buf.put_slice(&[first_byte]);
            return Poll::Ready(Ok(()));
        }
        self.io(cx)?.poll_read(cx, buf)
    }
}

impl AsyncWrite for AcceptedConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.io(cx)?.poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io(cx)?.poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.io(cx)?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

impl Connected for AcceptedConnection {
    type ConnectInfo = ConnectionPeer;

    fn connect_info(&self) -> ConnectionPeer {
        self.peer.clone()
    }
}

impl fmt::Debug for AcceptedConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AcceptedConnection")
            .field("address", &self.peer.connection.address)
            .finish_non_exhaustive()
    }
}
