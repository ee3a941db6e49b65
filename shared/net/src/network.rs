//! Opens and accepts connections.
//!
//! All of them go through the trait [`Network`]. The daemons use [`Tcp`]; simulations supply their
//! own network and run the same code. A [`Dialer`] adds address checks, timeouts, TLS and gRPC
//! channels.

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::timeout;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::connection::Io;
use crate::endpoint;
use crate::liveness::{PING_TIMEOUT, close_when_silent};
use crate::tls::{Alpn, Keys};

/// Largest message that a member, an agent or a person's client takes: the view of 10,000 nodes
/// with 50 plugins each has some 100 MiB.
pub const MAX_MESSAGE: usize = 256 << 20;

/// A request header that asks a follower to name the leader instead of forwarding the request.
///
/// Its value is the URL of a leader that the caller has failed to reach, or else `-`. If that
/// member still leads, the follower forwards the request after all.
pub const REDIRECT_UNLESS: &str = "kctl-redirect-unless";

/// The future that the methods of [`Network`] and [`Listener`] return.
pub type IoFuture<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

pub trait Network: fmt::Debug + Send + Sync + 'static {
    /// Connects to the host and port of `uri`; the caller sets the timeout.
    fn connect(&self, uri: Uri) -> IoFuture<'static, Io>;

    fn listen(&self, address: SocketAddr) -> IoFuture<'static, Box<dyn Listener>>;
}

pub trait Listener: Send + 'static {
    /// Cancel-safe.
    fn accept(&mut self) -> IoFuture<'_, (Io, SocketAddr)>;
}

/// The real network.
#[derive(Clone, Copy, Debug)]
pub struct Tcp;

/// How many connections may wait to be accepted, limited by the kernel (`net.core.somaxconn`).
/// Thousands of agents connect at once, and an agent that finds the queue full retries only after a
/// second.
const BACKLOG: u32 = 65_535;

impl Network for Tcp {
    fn connect(&self, uri: Uri) -> IoFuture<'static, Io> {
        let mut connector = HttpConnector::new();
        // Accept `https` too. The connector only opens TCP, and `Dialer` adds TLS.
        connector.enforce_http(false);
        connector.set_nodelay(true);
        Box::pin(async move {
            let connected = connector.call(uri).await.map_err(io::Error::other)?;
            Ok(Box::new(connected.into_inner()) as Io)
        })
    }

    fn listen(&self, address: SocketAddr) -> IoFuture<'static, Box<dyn Listener>> {
        Box::pin(async move {
            let (socket, address) = new_socket(address)?;
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            Ok(Box::new(socket.listen(BACKLOG)?) as Box<dyn Listener>)
        })
    }
}

/// Creates a socket for `address`, and returns it with the address to bind it to.
fn new_socket(address: SocketAddr) -> io::Result<(TcpSocket, SocketAddr)> {
    if address.is_ipv4() {
        return Ok((TcpSocket::new_v4()?, address));
    }
    match TcpSocket::new_v6() {
        Ok(socket) => Ok((socket, address)),
        // `[::]` means every address, also on a kernel without IPv6.
        Err(_) if address.ip().is_unspecified() => {
            let any_v4 = (Ipv4Addr::UNSPECIFIED, address.port()).into();
            Ok((TcpSocket::new_v4()?, any_v4))
        }
        Err(error) => Err(error),
    }
}

impl Listener for TcpListener {
    fn accept(&mut self) -> IoFuture<'_, (Io, SocketAddr)> {
        Box::pin(async {
            let (stream, peer) = Self::accept(self).await?;
            // Peers exchange small messages and wait for each answer, so nothing may be delayed.
            // This fails only if the connection is closed already.
            let _closed = stream.set_nodelay(true);
            Ok((Box::new(stream) as Io, peer))
        })
    }
}

/// Timeouts for connections to members.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// How long connecting may take, without the TLS handshake.
    pub connect: Duration,
    /// Keepalive interval. A dead peer is detected after two or three of them. The handshake may
    /// take one: it waits in the member's queue when thousands of agents connect.
    pub keepalive: Duration,
}

/// Dials members. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Dialer {
    network: Arc<dyn Network>,
    keys: Option<Keys>,
    insecure: bool,
}

/// `insecure` permits addresses off loopback without encryption, see [`endpoint`].
pub fn dialer(network: Arc<dyn Network>, insecure: bool) -> Dialer {
    Dialer {
        network,
        keys: None,
        insecure,
    }
}

impl Dialer {
    /// Encrypts connections with these keys.
    #[must_use]
    pub fn with_keys(mut self, keys: Keys) -> Self {
        self.keys = Some(keys);
        self
    }

    /// Whether `url` may be dialled.
    ///
    /// # Errors
    /// As [`endpoint::check_dial`]; `CERTIFICATE_INVALID` for an encrypted address if this process
    /// has no keys.
    pub fn check(&self, url: &str) -> Result<(), Fault> {
        let always_encrypts = self.keys.as_ref().is_some_and(Keys::always_encrypts);
        // With such keys even an `http://` address gets TLS, so it is safe off loopback.
        endpoint::check_dial(url, self.insecure || always_encrypts)?;

        if endpoint::is_encrypted(url) && self.keys.is_none() {
            let message =
                format!("{url} needs TLS, but this process was started without certificates");
            return Err(Fault::new(Code::CERTIFICATE_INVALID, message)
                .hint("write all addresses with https://, or all with http://"));
        }
        Ok(())
    }

    /// Opens a byte stream, for protocols other than gRPC.
    ///
    /// # Errors
    /// `UNREACHABLE`, and those of [`endpoint::check_dial`].
    pub async fn open(&self, url: &str, timeouts: Timeouts) -> Result<Io, Fault> {
        self.check(url)?;
        let unreachable =
            |why: &dyn fmt::Display| Fault::new(Code::UNREACHABLE, format!("{url}: {why}"));
        let uri: Uri = url.parse().map_err(|e| unreachable(&e))?;
        let connected = self.connect_stream(uri, Alpn::Http, timeouts).await;
        connected.map_err(|e| find_fault(&e).unwrap_or_else(|| unreachable(&e)))
    }

    /// Whether the machine at `url` refuses connections: no process listens on that port.
    pub async fn is_refused(&self, url: &str, timeouts: Timeouts) -> bool {
        if self.check(url).is_err() {
            return false;
        }
        let Ok(uri) = url.parse::<Uri>() else {
            return false;
        };
        let connected = timeout(timeouts.connect, self.network.connect(uri)).await;
        matches!(connected, Ok(Err(error)) if is_refusal(&error))
    }

    /// A channel that connects on first use and reconnects after the connection broke.
    ///
    /// # Errors
    /// As [`endpoint::check_dial`].
    pub fn channel(&self, url: &str, timeouts: Timeouts) -> Result<Channel, Fault> {
        Ok(self
            .endpoint(url, timeouts)?
            .connect_with_connector_lazy(Connector(self.clone(), timeouts)))
    }

    /// Like [`Self::channel`], but connects at once.
    ///
    /// # Errors
    /// `UNREACHABLE`, those of [`Self::check`], and those of certificates, see [`Keys::connect`].
    pub async fn connect(&self, url: &str, timeouts: Timeouts) -> Result<Channel, Fault> {
        let connected = self
            .endpoint(url, timeouts)?
            .connect_with_connector(Connector(self.clone(), timeouts))
            .await;
        connected.map_err(|e| {
            // The error itself only says that the transport failed.
            let why = causes(&e)
                .last()
                .map(ToString::to_string)
                .unwrap_or_default();
            find_fault(&e).unwrap_or_else(|| Fault::new(Code::UNREACHABLE, format!("{url}: {why}")))
        })
    }

    fn endpoint(&self, url: &str, Timeouts { keepalive, .. }: Timeouts) -> Result<Endpoint, Fault> {
        self.check(url)?;
        let endpoint = Endpoint::from_shared(url.to_owned())
            .map_err(|e| Fault::new(Code::ADDRESS_INVALID, format!("{url}: {e}")))?;
        Ok(endpoint
            .tcp_nodelay(true)
            .http2_keep_alive_interval(keepalive)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true))
    }

    /// Makes a connection, an encrypted one if the address or the keys ask for it.
    fn connect_stream(&self, uri: Uri, alpn: Alpn, timeouts: Timeouts) -> IoFuture<'static, Io> {
        let keys = self
            .keys
            .clone()
            .filter(|keys| uri.scheme_str() == Some("https") || keys.always_encrypts());
        let host = uri.host().unwrap_or_default().to_owned();
        let connecting = self.network.connect(uri);
        Box::pin(async move {
            let timed_out =
                |what: &str| io::Error::new(io::ErrorKind::TimedOut, format!("no {what} in time"));
            let io = timeout(timeouts.connect, connecting)
                .await
                .map_err(|_| timed_out("connection"))??;
            match keys {
                Some(keys) => timeout(timeouts.keepalive, keys.connect(&host, io, alpn))
                    .await
                    .map_err(|_| timed_out("TLS handshake"))?,
                None => Ok(io),
            }
        })
    }
}

/// The error and its sources, from the outermost to the innermost.
pub(crate) fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&cause| cause.source())
}

fn is_refusal(error: &io::Error) -> bool {
    causes(error).any(|cause| {
        cause
            .downcast_ref::<io::Error>()
            .is_some_and(|e| e.kind() == io::ErrorKind::ConnectionRefused)
    })
}

/// The first [`Fault`] among the causes of an error.
pub fn find_fault(error: &(dyn Error + 'static)) -> Option<Fault> {
    causes(error).find_map(|cause| {
        // `io::Error::source` skips the error that it wraps.
        let wrapped = cause
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref);
        cause
            .downcast_ref::<Fault>()
            .or_else(|| wrapped?.downcast_ref::<Fault>())
            .cloned()
    })
}

/// Lets tonic open its connections through a [`Dialer`].
struct Connector(Dialer, Timeouts);

impl Service<Uri> for Connector {
    type Response = TokioIo<Io>;
    type Error = io::Error;
    type Future = IoFuture<'static, TokioIo<Io>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Self(dialer, timeouts) = self;
        let connecting = dialer.connect_stream(uri, Alpn::Grpc, *timeouts);
        let keepalive = timeouts.keepalive;
        Box::pin(async move {
            let io = close_when_silent(connecting.await?, keepalive);
            Ok(TokioIo::new(io))
        })
    }
}
