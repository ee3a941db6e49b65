//! Encrypted connections between members, agents and people's clients.
//!
//! - [`Authority`] issues the certificates of members and agents, and [`Subject`](kctl_shared::certificate::Subject) is whom one identifies.
//! - [`Keys`] are the certificates that a process shows and trusts. They can be replaced while it runs.
//! - [`Token`] is the secret of a person, a script, or a machine that joins.

mod authority;
mod join;
mod presented;
mod refusal;
mod signer;
mod token;
mod validity;
mod verify;

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

use kctl_shared::certificate::{CertificateReport, Holder, Validity};
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::time::Timestamp;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use serde::{Deserialize, Serialize};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

pub use authority::{Authority, LIFETIME, MEMBER, new_key};
pub use join::{JOIN_TOKEN, certify, give_join_token, join_token};
pub use presented::{CertificateStatus, VerifiedCertificate};
use refusal::{complaint, explained, refusal};
pub use token::Token;

use crate::file;
use crate::network::Io;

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

/// Certificates and a key as PEM.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Material {
    /// The own certificate and those up to the root. Empty for people, who show a token.
    pub chain: String,
    pub key: String,
    /// Authorities that issue the certificates of others.
    pub trusted: String,
    /// Members speak TLS even if their addresses start with `http://`: the cluster was encrypted after it was created.
    pub always: bool,
    /// gRPC URLs of the members that a join token named.
    pub members: Vec<String>,
    /// Hashes of more such authorities.
    #[serde(skip)]
    pub pins: Vec<Digest>,
}

impl fmt::Debug for Material {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Material")
    }
}

impl Material {
    /// Reads what [`Self::save`] wrote; `None` if there is no such file.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn load(path: &Path) -> Result<Option<Self>, Fault> {
        let unreadable =
            |e: &dyn fmt::Display| invalid(format!("cannot read {}: {e}", path.display()));
        match std::fs::read(path) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map(Some)
                .map_err(|e| unreadable(&e)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(unreadable(&e)),
        }
    }

    /// Reads what an operator provides, all PEM: the own certificate with those up to the root, its key, and the trusted authorities.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn from_files(
        chain: Option<&Path>,
        key: Option<&Path>,
        trusted: Option<&Path>,
    ) -> Result<Self, Fault> {
        let text = |path: Option<&Path>| path.map(read).transpose().map(Option::unwrap_or_default);
        Ok(Self {
            chain: text(chain)?,
            key: text(key)?,
            trusted: text(trusted)?,
            ..Self::default()
        })
    }

    /// The names and addresses in the own certificate, in lower case.
    pub fn hosts(&self) -> BTreeSet<String> {
        let chain = certificates(&self.chain).unwrap_or_default();
        let Some(Ok(own)) = chain.first().map(parse) else {
            return BTreeSet::new();
        };
        let host = |name: &GeneralName<'_>| match *name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                Some(
                    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
                        .ok()?
                        .to_string(),
                )
            }
            _ => None,
        };
        let names = own.subject_alternative_name().ok().flatten();
        names
            .iter()
            .flat_map(|names| &names.value.general_names)
            .filter_map(host)
            .collect()
    }

    /// Writes a file that only its owner can read. It has the key and the certificate, so that they always fit together.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn save(&self, path: &Path) -> Result<(), Fault> {
        let text = serde_json::to_vec(self).unwrap_or_default();
        write_private(path, &text)
            .map_err(|e| invalid(format!("cannot write {}: {e}", path.display())))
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
    std::fs::read_to_string(path).map_err(|e| {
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

#[expect(
    deprecated,
    reason = "it has what the connections need, and the provider with post-quantum cryptography takes minutes to compile"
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

/// The certificates that a process shows and trusts. Clones share them.
#[derive(Clone, Debug)]
pub struct Keys {
    held: Arc<RwLock<Arc<LoadedKeys>>>,
    /// Why the latest renewal failed.
    failure: Arc<RwLock<Option<String>>>,
}

struct LoadedKeys {
    material: Material,
    client: ClientConfig,
    /// Absent without an own certificate.
    server: Option<ServerConfig>,
    /// Absent without trusted authorities.
    clients: Option<Arc<dyn ClientCertVerifier>>,
    /// Of the own certificate.
    valid: Option<Validity>,
    /// Of the first authority to expire between the own certificate and its root.
    authority: Option<Validity>,
}

impl fmt::Debug for LoadedKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Held")
    }
}

fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, Fault> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(invalid)
}

/// The hash of the last certificate in `pem`, as in [`Token::pin`]. In a list of authorities that is the newest one.
///
/// # Errors
/// `CERTIFICATE_INVALID`.
pub fn fingerprint(pem: &str) -> Result<Digest, Fault> {
    let last = certificates(pem)?.pop();
    last.map(|c| Digest::of(&c))
        .ok_or_else(|| invalid("the PEM data has no certificate"))
}

impl LoadedKeys {
    fn new(material: Material) -> Result<Self, Fault> {
        let provider = Arc::new(provider());
        let algorithms = provider.signature_verification_algorithms;

        let mut roots = RootCertStore::empty();
        for certificate in certificates(&material.trusted)? {
            roots.add(certificate).map_err(invalid)?;
        }
        let roots = Arc::new(roots);

        let check = verify::MemberCheck {
            roots: roots.clone(),
            pins: material.pins.clone(),
            algorithms,
        };
        // Given the choice, rustls takes P-384, which costs more than all the rest of a connection. Members accept it from others.
        let mut offered = CryptoProvider::clone(&provider);
        offered
            .kx_groups
            .retain(|group| group.name() == rustls::NamedGroup::X25519);
        let client = ClientConfig::builder_with_provider(Arc::new(offered))
            .with_protocol_versions(&[&TLS13])
            .map_err(invalid)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(check));

        if material.chain.is_empty() {
            let client = client.with_no_client_auth();
            return Ok(Self {
                material,
                client,
                server: None,
                clients: None,
                valid: None,
                authority: None,
            });
        }

        let chain = certificates(&material.chain)?;
        let key = || PrivateKeyDer::from_pem_slice(material.key.as_bytes()).map_err(invalid);
        let client = client
            .with_client_auth_cert(chain.clone(), key()?)
            .map_err(invalid)?;

        let check = verify::KeyCheck {
            hints: roots.subjects(),
            algorithms,
        };
        // Some proxies and health checks speak only TLS 1.2.
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13, &TLS12])
            .map_err(invalid)?
            .with_client_cert_verifier(Arc::new(check))
            .with_single_cert(chain.clone(), key()?)
            .map_err(invalid)?;
        // Agents open several connections. With a ticket, the later ones take half of the work, and the member stores nothing.
        server.ticketer = rustls::crypto::ring::Ticketer::new().map_err(invalid)?;

        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider)
            .build()
            .ok();
        let valid = chain
            .first()
            .map(parse)
            .transpose()?
            .as_ref()
            .map(validity::of);
        let authority = validity::of_authorities(&chain, &certificates(&material.trusted)?);
        Ok(Self {
            material,
            client,
            server: Some(server),
            clients,
            valid,
            authority,
        })
    }
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Fault> {
    Ok(x509_parser::parse_x509_certificate(certificate)
        .map_err(invalid)?
        .1)
}

fn holder(certificate: &CertificateDer<'_>) -> Result<Holder, Fault> {
    let read = parse(certificate)?;
    let name = read
        .subject()
        .iter_common_name()
        .next()
        .and_then(|n| n.as_str().ok())
        .unwrap_or_default();
    let unit = read
        .subject()
        .iter_organizational_unit()
        .next()
        .and_then(|unit| unit.as_str().ok());
    let installation = unit
        .and_then(|unit| hex::decode(unit).ok()?.try_into().ok())
        .map(Digest);
    Ok(Holder {
        subject: name.parse()?,
        installation,
    })
}

impl Keys {
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn new(material: Material) -> Result<Self, Fault> {
        Ok(Self {
            held: Arc::new(RwLock::new(Arc::new(LoadedKeys::new(material)?))),
            failure: Arc::default(),
        })
    }

    fn held(&self) -> Arc<LoadedKeys> {
        self.held
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// New connections use `material` from now on. If it is the present one, session tickets stay valid.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`; nothing changes then.
    pub fn replace(&self, material: Material) -> Result<(), Fault> {
        if self.held().material == material {
            return Ok(());
        }
        let held = Arc::new(LoadedKeys::new(material)?);
        *self.held.write().unwrap_or_else(PoisonError::into_inner) = held;
        Ok(())
    }

    /// Whether there is an own certificate, which every encrypted connection of a client needs.
    pub fn can_serve(&self) -> bool {
        self.held().server.is_some()
    }

    /// When the own certificate expired; `None` while it has not.
    pub fn expired_at(&self) -> Option<Timestamp> {
        self.held()
            .valid
            .map(|valid| valid.until)
            .filter(|until| Timestamp::now() > *until)
    }

    /// Remembers how an attempt to renew the own certificate ended, for [`Self::report`].
    pub fn record_renewal<T>(&self, outcome: &Result<T, Fault>) {
        *self.failure.write().unwrap_or_else(PoisonError::into_inner) =
            outcome.as_ref().err().map(Fault::to_string);
    }

    /// The state of the own certificate; `None` without one.
    pub fn report(&self) -> Option<CertificateReport> {
        let failure = self
            .failure
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        Some(CertificateReport {
            validity: self.held().valid?,
            failure,
        })
    }

    /// Of the first authority to expire between the own certificate and its root.
    pub fn authority_validity(&self) -> Option<Validity> {
        self.held().authority
    }

    /// Whom the own certificate identifies.
    pub fn holder(&self) -> Option<Holder> {
        holder(certificates(&self.held().material.chain).ok()?.first()?).ok()
    }

    /// See [`Material::always`].
    pub fn always(&self) -> bool {
        self.held().material.always
    }

    pub fn material(&self) -> Material {
        self.held().material.clone()
    }

    /// The [`fingerprint`] of the authority that issued the own certificate; `None` without one.
    pub fn issuer(&self) -> Option<Digest> {
        fingerprint(&self.held().material.chain).ok()
    }

    /// Whether the own certificate should be renewed: half of its time is over, or it is from the future.
    pub fn are_old(&self) -> bool {
        let Some(valid) = self.held().valid else {
            return false;
        };
        !(valid.from..valid.from.plus_ms(valid.length_ms() / 2)).contains(&Timestamp::now())
    }

    /// Encrypts a connection to the member at `host`.
    ///
    /// # Errors
    /// The source of the error is a [`Fault`]: `CERTIFICATE_EXPIRED`, `CERTIFICATE_NOT_YET_VALID`, `CERTIFICATE_FOREIGN`,
    /// `NOT_ENCRYPTED`, …
    pub async fn connect(&self, host: &str, io: Io, alpn: Alpn) -> io::Result<Io> {
        let host = host
            .strip_prefix('[')
            .and_then(|h| h.strip_suffix(']'))
            .unwrap_or(host);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let mut config = self.held().client.clone();
        config.alpn_protocols = alpn.names();
        let connected = tokio_rustls::TlsConnector::from(Arc::new(config))
            .connect(name, io)
            .await;
        let explain = |error: &_| Some(refusal(error, &format!("the member at {host}")));
        Ok(Box::new(connected.map_err(|e| explained(e, explain))?))
    }

    /// Encrypts a connection that a client opened. The second value is the client's certificate, if it shows one.
    ///
    /// # Errors
    /// Those of the handshake. The source is a [`Fault`] if the client rejected this member's certificate.
    pub async fn accept(&self, io: Io, alpn: Alpn) -> io::Result<(Io, Option<CertificateStatus>)> {
        let held = self.held();
        let mut config = held
            .server
            .clone()
            .ok_or_else(|| io::Error::other("there is no certificate yet"))?;
        config.alpn_protocols = alpn.names();
        let stream = tokio_rustls::TlsAcceptor::from(Arc::new(config))
            .accept(io)
            .await;
        let stream = stream.map_err(|e| explained(e, complaint))?;
        let identify = |chain| {
            CertificateStatus::of(chain, held.clients.as_deref())
                .unwrap_or_else(CertificateStatus::Rejected)
        };
        let shown = stream.get_ref().1.peer_certificates().map(identify);
        Ok((Box::new(stream), shown))
    }
}
