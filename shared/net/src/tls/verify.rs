//! The certificate verifiers that rustls calls during a handshake: one for clients, one for
//! members.

use std::sync::Arc;

use kctl_protocol::digest::Digest;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use super::authority::MEMBER_DNS_NAME;

/// The methods of both traits that check whether the other side owns the key of its certificate.
macro_rules! check_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signature, &self.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

/// A client's check of a member: it has a certificate of a trusted authority, for the address that
/// was dialled or for members in general.
#[derive(Debug)]
pub(super) struct MemberVerifier {
    pub roots: Arc<RootCertStore>,
    /// Authorities that are trusted although only their hash is known. Members send them along.
    pub pins: Vec<Digest>,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for MemberVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut roots = (*self.roots).clone();
        for pinned in intermediates
            .iter()
            .filter(|c| self.pins.contains(&Digest::of(c)))
        {
            roots.add(pinned.clone())?;
        }
        let certificate = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &roots,
            intermediates,
            now,
            self.algorithms.all,
        )?;
        if let Err(mismatch) = verify_server_name(&certificate, name) {
            let is_member = ServerName::try_from(MEMBER_DNS_NAME)
                .is_ok_and(|member| verify_server_name(&certificate, &member).is_ok());
            if !is_member {
                return Err(mismatch);
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    check_signatures!();
}

/// Checks a member's chain, without its names, as a client that trusts only `anchor`.
pub(super) fn chain(chain: &[CertificateDer<'_>], anchor: CertificateDer<'_>) -> Result<(), Error> {
    let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
    let mut roots = RootCertStore::empty();
    roots.add(anchor)?;
    let algorithms = super::provider().signature_verification_algorithms.all;
    let leaf = ParsedCertificate::try_from(leaf)?;
    verify_server_cert_signed_by_trust_anchor(
        &leaf,
        &roots,
        intermediates,
        UnixTime::now(),
        algorithms,
    )
}

/// A member's check of its clients during the handshake: only that they own the key of their
/// certificate. [`super::CertificateStatus`] verifies the certificate itself afterwards, so that a
/// rejected client gets a proper error.
#[derive(Debug)]
pub(super) struct KeyOwnershipVerifier {
    /// Names of the trusted authorities. Browsers ask their user for a certificate only if they
    /// have one of these.
    pub hints: Vec<DistinguishedName>,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl ClientCertVerifier for KeyOwnershipVerifier {
    fn client_auth_mandatory(&self) -> bool {
        // Users and joining machines authenticate with a token instead.
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    check_signatures!();
}
