//! TLS to a listener of the Kong on this machine.
//!
//! Kong's default certificates are self-signed, and an operator's rarely name a loopback address.
//! So the client pins the public keys of the configured certificates, and checks neither issuer,
//! name nor dates.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kctl_host::rights::Rights;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use x509_parser::x509::SubjectPublicKeyInfo;

/// The keys that this process has accepted from each listener. After a renewal replaces a
/// certificate's file, Kong shows the former one until its next reload.
static ACCEPTED: Mutex<BTreeSet<(SocketAddr, Vec<u8>)>> = Mutex::new(BTreeSet::new());

const NOT_PINNED: Error =
    Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure);

/// PEM files for a listener that verifies its clients.
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    /// The certificate, followed by those of intermediate authorities.
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
}

impl ClientCertificate {
    fn load(&self, provider: &CryptoProvider) -> Result<CertifiedKey, Failure> {
        let Self {
            cert_file,
            key_file,
        } = self;
        let chain = read_chain(cert_file)?;
        let key = PrivateKeyDer::from_pem_file(key_file).map_err(|e| {
            invalid(
                key_file,
                format!("cannot read an unencrypted PEM key ({e})"),
            )
        })?;
        let key = provider
            .key_provider
            .load_private_key(key)
            .map_err(|e| invalid(key_file, e))?;

        let certificate_key =
            public_key(&chain[0]).map_err(|_| invalid(cert_file, "the certificate is damaged"))?;
        if key
            .public_key()
            .is_some_and(|public| *public != *certificate_key.raw)
        {
            return Err(invalid(
                key_file,
                format!("this is not the key of {}", cert_file.display()),
            ));
        }
        Ok(CertifiedKey::new(chain, key))
    }
}

/// Settings for connections to the listener at `address`, which shows one of the certificates in
/// `files`, or any certificate if that is `None`.
pub fn config(
    address: SocketAddr,
    files: Option<&[PathBuf]>,
    client_certificate: Option<&ClientCertificate>,
) -> Result<ClientConfig, Failure> {
    let provider = kctl_net::tls::provider();
    let client_certificate = client_certificate
        .map(|client_certificate| client_certificate.load(&provider))
        .transpose()?;
    let verifier = PinnedKeyVerifier {
        address,
        files: files.map(<[_]>::to_vec),
        algorithms: provider.signature_verification_algorithms,
    };

    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .map_err(|e| Failure::new(Code::INTERNAL, e.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    Ok(match client_certificate {
        Some(client_certificate) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(client_certificate)))
        }
        None => builder.with_no_client_auth(),
    })
}

/// Explains `error` if its cause is that the listener shows none of the certificates in `files`.
pub fn explain_certificate_error(
    error: &(dyn std::error::Error + 'static),
    files: &[PathBuf],
) -> Option<String> {
    if !is_caused_by_unpinned_key(error) {
        return None;
    }

    if let Some(unreadable) = files.iter().find_map(|file| read_chain(file).err()) {
        return Some(format!(
            "cannot verify the listener: {}",
            unreadable.message
        ));
    }
    let files: Vec<_> = files.iter().map(|file| file.to_string_lossy()).collect();
    Some(format!(
        "the listener's certificate is not the one in Kong's configuration ({}); \
         if that was replaced, reload Kong",
        files.join(", ")
    ))
}

fn is_caused_by_unpinned_key(error: &(dyn std::error::Error + 'static)) -> bool {
    if error.downcast_ref::<Error>() == Some(&NOT_PINNED) {
        return true;
    }
    // `source` would skip the error that an `io::Error` wraps.
    if let Some(wrapper) = error.downcast_ref::<io::Error>()
        && let Some(inner) = wrapper.get_ref()
    {
        return is_caused_by_unpinned_key(inner);
    }
    error.source().is_some_and(is_caused_by_unpinned_key)
}

/// The certificates in a file; at least one.
fn read_chain(file: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    // Reading with the agent's own rights, which may be root's, reveals no secret: only the
    // file's certificates are used, and they are public.
    let text = Rights::own().read(file).map_err(|e| invalid(file, e))?;
    let chain = CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>();
    chain
        .ok()
        .filter(|chain| !chain.is_empty())
        .ok_or_else(|| invalid(file, "this is not a PEM certificate"))
}

/// rustls's own parser rejects X.509 version 1, which `openssl x509 -req` writes and nginx accepts.
fn public_key(certificate: &[u8]) -> Result<SubjectPublicKeyInfo<'_>, CertificateError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed.tbs_certificate.subject_pki)
}

fn invalid(file: &Path, why: impl Display) -> Failure {
    Failure::at_path(Code::CERTIFICATE_INVALID, file, why)
}

/// Accepts a server that owns the key of the first certificate in one of the files.
#[derive(Debug)]
struct PinnedKeyVerifier {
    address: SocketAddr,
    /// `None` accepts any certificate. That is for requests that name a host of the proxy: Kong
    /// then shows one of its certificate entities, which the agent does not know.
    files: Option<Vec<PathBuf>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for PinnedKeyVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(files) = &self.files else {
            return Ok(ServerCertVerified::assertion());
        };
        let server_key = public_key(certificate)?.raw;
        let mut chains = files.iter().filter_map(|file| read_chain(file).ok());
        let is_configured =
            chains.any(|chain| public_key(&chain[0]).is_ok_and(|key| key.raw == server_key));

        let pin = (self.address, server_key.to_vec());
        let mut accepted = ACCEPTED.lock();
        if !is_configured && !accepted.contains(&pin) {
            return Err(NOT_PINNED);
        }
        accepted.insert(pin);
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(certificate)?.subject_public_key.data;
        // In TLS 1.2 a scheme does not determine the curve, so it has several algorithms.
        let schemes = self
            .algorithms
            .mapping
            .iter()
            .filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
        if algorithms.any(|algorithm| {
            algorithm
                .verify_signature(&key, message, signed.signature())
                .is_ok()
        }) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(certificate)?.raw.into();
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
