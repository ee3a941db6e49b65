//! An open connection, whatever carries it: TCP, TLS or a simulated network.

use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::server::Connected;

/// Bytes in both directions.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Connection for T {}

pub type Io = Box<dyn Connection>;

/// Nothing here depends on the peer's address.
impl Connected for Io {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}
