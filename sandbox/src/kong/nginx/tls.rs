//! TLS on listeners with the flag `ssl`. The master reads the certificates, so a new file counts
//! from the next reload.

use std::error::Error;
use std::io;
use std::path::Path;
use std::sync::Arc;

use kctl_net::connection::Io;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::version::{TLS12, TLS13};
use rustls::{RootCertStore, ServerConfig};
use tokio_rustls::TlsAcceptor;

use crate::kong::conf::EffectiveConf;

/// How a client is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientTransport {
    Plain,
    Tls,
    /// TLS without the required client certificate. nginx completes the handshake and rejects each
    /// request.
    Uncertified,
}

/// The TLS settings of one server.
#[derive(Clone, Debug)]
pub struct Tls {
    config: Arc<ServerConfig>,
    verifies_clients: bool,
}

impl Tls {
    /// Reads the settings of `proxy`, `admin` or `status`. Of several certificates, the server
    /// shows the last.
    pub fn load(conf: &EffectiveConf, server: &str) -> Result<Self, Box<dyn Error>> {
        // A directive of the server overrides that of the `http` block.
        let directive = |name: &str| {
            conf.get(&format!("nginx_{server}_{name}"))
                .or_else(|| conf.get(&format!("nginx_http_{name}")))
                .unwrap_or_default()
        };
        let provider = Arc::new(kctl_net::tls::provider());

        let verifies_clients = directive("ssl_verify_client") == "on";
        let client_verifier = if verifies_clients {
            let ca_file = conf.prefix().join(directive("ssl_client_certificate"));
            load_client_verifier(&ca_file, provider.clone())?
        } else {
            WebPkiClientVerifier::no_client_auth()
        };

        // Each setting is a comma-separated list of files; take the last.
        let [cert, key] = EffectiveConf::certificate_settings(server)
            .map(|setting| conf.text(&setting).rsplit(',').next().unwrap_or_default());
        let chain = CertificateDer::pem_file_iter(cert)?.collect::<Result<_, _>>()?;
        // The stand-in offers one version only: TLS 1.3 if the setting lists it.
        let version = if directive("ssl_protocols").contains("TLSv1.3") {
            &TLS13
        } else {
            &TLS12
        };
        let config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])?
            .with_client_cert_verifier(client_verifier)
            .with_single_cert(chain, PrivateKeyDer::from_pem_file(key)?)?;
        Ok(Self {
            config: Arc::new(config),
            verifies_clients,
        })
    }

    /// Performs the handshake with a client.
    pub async fn accept(&self, stream: Io) -> io::Result<(Io, ClientTransport)> {
        let stream = TlsAcceptor::from(self.config.clone())
            .accept(stream)
            .await?;
        let (_, session) = stream.get_ref();
        let transport = if self.verifies_clients && session.peer_certificates().is_none() {
            ClientTransport::Uncertified
        } else {
            ClientTransport::Tls
        };
        Ok((Box::new(stream), transport))
    }
}

/// Verifies the certificates of clients against the authorities in `ca_file`.
fn load_client_verifier(
    ca_file: &Path,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, Box<dyn Error>> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_file_iter(ca_file)? {
        roots.add(root?)?;
    }
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider);
    // A client without a certificate is rejected later, with an HTTP error.
    Ok(verifier.allow_unauthenticated().build()?)
}
