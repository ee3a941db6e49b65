//! Encrypted connections between members, agents and people's clients.
//!
//! - [`Authority`] issues the certificates of members and agents.
//! - [`Material`] is the PEM text of the certificates that a process presents and trusts.
//! - [`Keys`] runs handshakes with that material, which can be replaced while the process runs.
//! - [`Token`] is the secret of a person, a script, or a machine that joins.

mod authority;
mod join;
mod keys;
mod material;
mod presented;
mod refusal;
mod signer;
mod token;
mod validity;
mod verify;

use std::fmt;
use std::io::{self, Write as _};
use std::path::Path;

use kctl_protocol::certificate::CertificateHolder;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};
use x509_parser::certificate::X509Certificate;

pub use authority::{Authority, CERTIFICATE_LIFETIME, MEMBER_DNS_NAME, new_key};
pub use join::{JOIN_TOKEN_VAR, join_token, request_certificate, set_join_token};
pub use keys::Keys;
pub use material::Material;
pub use presented::{CertificateStatus, VerifiedCertificate};
pub use token::Token;

use crate::file;

/// The protocol that is spoken inside a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alpn {
    /// HTTP/2, for gRPC.
    Grpc,
    /// HTTP/1.1.
    Http,
}

impl Alpn {
    fn names(self) -> Vec<Vec<u8>> {
        match self {
            Self::Grpc => vec![b"h2".to_vec()],
            Self::Http => vec![b"http/1.1".to_vec()],
        }
    }
}

/// Whether a certificate can name this host: a DNS name or an IP address, without scheme or port.
pub fn is_host(text: &str) -> bool {
    ServerName::try_from(text).is_ok()
}

/// Reads a file that `[tls]` in a configuration names.
///
/// # Errors
/// `CERTIFICATE_INVALID`.
pub fn read(path: &Path) -> Result<String, Fault> {
    crate::file::read_settings(path).map_err(|e| {
        Fault::new(
            Code::CERTIFICATE_INVALID,
            format!("cannot read {}: {e}", path.display()),
        )
        .hint("check the paths in [tls]")
    })
}

/// Replaces a file durably by one that only its owner can read.
///
/// # Errors
/// Those of the file system; the former file is still there then.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    std::fs::create_dir_all(file::directory(path))?;
    file::replace(path, 0o600, |file| file.write_all(bytes))
}

fn invalid(message: impl fmt::Display) -> Fault {
    Fault::new(Code::CERTIFICATE_INVALID, message.to_string())
        .hint("certificates and keys must be PEM files that fit together")
}

/// The cryptography of all connections: ring.
#[expect(
    deprecated,
    reason = "it has what the connections need, and the provider with post-quantum cryptography \
        takes minutes to compile"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Sends a token with every gRPC request.
#[derive(Clone, Debug)]
pub struct Bearer(AsciiMetadataValue);

impl Bearer {
    /// # Errors
    /// `TOKEN_MISTYPED`.
    pub fn new(token: &str) -> Result<Self, Fault> {
        let value = format!("Bearer {}", token.trim()).parse::<AsciiMetadataValue>();
        let mut value = value.map_err(|_| {
            Fault::new(
                Code::TOKEN_MISTYPED,
                "a token has only letters, digits, `_` and `-`",
            )
            .hint("copy it again")
        })?;
        value.set_sensitive(true);
        Ok(Self(value))
    }
}

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request
            .metadata_mut()
            .insert("authorization", self.0.clone());
        Ok(request)
    }
}

fn parse_pem(pem: &str) -> Result<Vec<CertificateDer<'static>>, Fault> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(invalid)
}

/// The hash of the last certificate in `pem`, as in [`Token::pin`]. In a list of authorities that
/// is the newest one.
///
/// # Errors
/// `CERTIFICATE_INVALID`.
pub fn fingerprint(pem: &str) -> Result<Digest, Fault> {
    let last = parse_pem(pem)?.pop();
    last.map(|c| Digest::of(&c))
        .ok_or_else(|| invalid("the PEM data has no certificate"))
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Fault> {
    let (_rest, certificate) = x509_parser::parse_x509_certificate(certificate).map_err(invalid)?;
    Ok(certificate)
}

/// Reads whom a certificate identifies. The common name is the subject, and the organizational unit
/// is the digest of an agent's installation.
fn parse_holder(certificate: &CertificateDer<'_>) -> Result<CertificateHolder, Fault> {
    let certificate = parse(certificate)?;
    let name = certificate
        .subject()
        .iter_common_name()
        .next()
        .and_then(|n| n.as_str().ok())
        .unwrap_or_default();
    let unit = certificate
        .subject()
        .iter_organizational_unit()
        .next()
        .and_then(|unit| unit.as_str().ok());
    let installation = unit
        .and_then(|unit| hex::decode(unit).ok()?.try_into().ok())
        .map(Digest);
    Ok(CertificateHolder {
        subject: name.parse()?,
        installation,
    })
}
