//! Turmoil as the product's network port. Every host listens on all of its addresses, and is
//! dialled by name. All connections to a host pass its [`Link`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use kctl_net::connection::Io;
use kctl_net::network::{IoFuture, Listener, Network};
use tonic::transport::Uri;
use turmoil::net::{TcpListener, TcpStream};

use crate::link::Link;

thread_local! {
    /// By host. Like turmoil's own network, they belong to the thread of the run.
    static LINKS: RefCell<BTreeMap<String, Link>> = const { RefCell::new(BTreeMap::new()) };
}

pub fn link_to(host: &str) -> Link {
    LINKS.with_borrow_mut(|links| links.entry(host.to_owned()).or_default().clone())
}

#[derive(Clone, Copy, Debug)]
pub struct SimulatedNetwork;

impl Network for SimulatedNetwork {
    fn connect(&self, uri: Uri) -> IoFuture<'static, Io> {
        Box::pin(async move {
            let invalid_uri = || io::Error::new(io::ErrorKind::InvalidInput, "no host and port");
            let host = uri.host().ok_or_else(invalid_uri)?.to_owned();
            let port = uri.port_u16().ok_or_else(invalid_uri)?;
            let link = link_to(&host);
            Ok(link.relay(Box::new(TcpStream::connect((host, port)).await?)))
        })
    }

    fn listen(&self, address: SocketAddr) -> IoFuture<'static, Box<dyn Listener>> {
        Box::pin(async move {
            let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await?;
            Ok(Box::new(SimulatedListener(listener)) as Box<dyn Listener>)
        })
    }
}

struct SimulatedListener(TcpListener);

impl Listener for SimulatedListener {
    fn accept(&mut self) -> IoFuture<'_, (Io, SocketAddr)> {
        Box::pin(async {
            let (stream, peer) = self.0.accept().await?;
            Ok((Box::new(stream) as Io, peer))
        })
    }
}
