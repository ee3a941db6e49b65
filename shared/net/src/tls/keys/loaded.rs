//! Builds the rustls configurations of a process, at its start and after each renewal.
//!
//! The input is its [`Material`]: its private `key`, its certificate `chain`, the `trusted`
//! authorities, and `pins`, the fingerprints of further trusted authorities.

use std::fmt;
use std::sync::Arc;

use kctl_protocol::certificate::Validity;
use kctl_protocol::fault::Fault;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use crate::tls::{Material, invalid, parse, parse_pem, provider, validity, verify};

/// A [`Material`] and everything that is derived from it.
pub(super) struct LoadedKeys {
    pub material: Material,
    pub client: ClientConfig,
    /// Absent without a certificate.
    pub server: Option<ServerConfig>,
    /// Checks clients after the handshake. Absent without a certificate or trusted authorities.
    pub client_verifier: Option<Arc<dyn ClientCertVerifier>>,
    /// The validity period of the process's certificate.
    pub validity: Option<Validity>,
    /// That of the authority that expires first, among those above the process's certificate.
    pub authority_validity: Option<Validity>,
}

/// Hides the key.
impl fmt::Debug for LoadedKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LoadedKeys")
    }
}

impl LoadedKeys {
    pub fn new(material: Material) -> Result<Self, Fault> {
        let provider = Arc::new(provider());
        let roots = Arc::new(parse_roots(&material.trusted)?);
        let client = build_client_config(&material, &roots, &provider)?;

        // A person's client has no certificate, and so cannot accept connections either.
        if material.chain.is_empty() {
            return Ok(Self {
                material,
                client,
                server: None,
                client_verifier: None,
                validity: None,
                authority_validity: None,
            });
        }

        let server = build_server_config(&material, &roots, &provider)?;
        // Building fails without trusted authorities, which is allowed.
        let client_verifier = WebPkiClientVerifier::builder_with_provider(roots, provider)
            .build()
            .ok();

        let chain = parse_pem(&material.chain)?;
        let own_certificate = chain.first().map(parse).transpose()?;
        let validity = own_certificate.as_ref().map(validity::of);
        let authority_validity = validity::of_authorities(&chain, &parse_pem(&material.trusted)?);
        Ok(Self {
            material,
            client,
            server: Some(server),
            client_verifier,
            validity,
            authority_validity,
        })
    }
}

/// The configuration for outgoing connections.
fn build_client_config(
    material: &Material,
    roots: &Arc<RootCertStore>,
    provider: &CryptoProvider,
) -> Result<ClientConfig, Fault> {
    let verifier = verify::MemberVerifier {
        roots: roots.clone(),
        pins: material.pins.clone(),
        algorithms: provider.signature_verification_algorithms,
    };
    let builder = ClientConfig::builder_with_provider(with_only_x25519(provider))
        .with_protocol_versions(&[&TLS13])
        .map_err(invalid)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    if material.chain.is_empty() {
        return Ok(builder.with_no_client_auth());
    }
    builder
        .with_client_auth_cert(parse_pem(&material.chain)?, parse_key(&material.key)?)
        .map_err(invalid)
}

/// Restricts the key exchange of outgoing connections to X25519. Otherwise rustls picks P-384,
/// which takes longer than the rest of connecting. Incoming connections may still use P-384.
fn with_only_x25519(provider: &CryptoProvider) -> Arc<CryptoProvider> {
    let mut provider = provider.clone();
    provider
        .kx_groups
        .retain(|group| group.name() == rustls::NamedGroup::X25519);
    Arc::new(provider)
}

/// The configuration for incoming connections. The handshake only checks that a client owns its
/// key; [`LoadedKeys::client_verifier`] checks the certificate afterwards.
fn build_server_config(
    material: &Material,
    roots: &RootCertStore,
    provider: &Arc<CryptoProvider>,
) -> Result<ServerConfig, Fault> {
    let verifier = verify::KeyOwnershipVerifier {
        hints: roots.subjects(),
        algorithms: provider.signature_verification_algorithms,
    };
    // Some proxies and health checks speak only TLS 1.2.
    let mut server = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13, &TLS12])
        .map_err(invalid)?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_single_cert(parse_pem(&material.chain)?, parse_key(&material.key)?)
        .map_err(invalid)?;
    // Agents open several connections. A TLS session ticket halves the work of the later
    // handshakes, and needs no state on the server.
    server.ticketer = rustls::crypto::ring::Ticketer::new().map_err(invalid)?;
    Ok(server)
}

fn parse_roots(pem: &str) -> Result<RootCertStore, Fault> {
    let mut roots = RootCertStore::empty();
    for certificate in parse_pem(pem)? {
        roots.add(certificate).map_err(invalid)?;
    }
    Ok(roots)
}

fn parse_key(pem: &str) -> Result<PrivateKeyDer<'static>, Fault> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(invalid)
}
