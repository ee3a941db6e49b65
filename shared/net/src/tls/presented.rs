//! Verifies the certificate that a client presented, after the handshake.
//!
//! An expired certificate is told apart from an invalid one, because a node may still renew it.

use kctl_protocol::certificate::CertificateHolder;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::time::Timestamp;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, Error};
use serde::{Deserialize, Serialize};

use super::refusal::explain_rejection;
use super::{invalid, parse, parse_holder, validity};

/// A certificate of one of the cluster's authorities, whose key the client owns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifiedCertificate {
    pub holder: CertificateHolder,
    /// The hash of the last certificate in the chain. It shows which clients have moved to a new
    /// authority. The client chooses its chain, so never base a permission on this.
    pub authority: Digest,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CertificateStatus {
    Valid(VerifiedCertificate),
    /// It was valid until `at`. The client may at most renew it; other requests fail with `fault`.
    Expired {
        shown: VerifiedCertificate,
        at: Timestamp,
        fault: Fault,
    },
    Rejected(Fault),
}

impl CertificateStatus {
    /// Verifies a client's chain. Returns `Valid` or `Expired`, and any other problem as an error.
    /// `verifier` is `None` if no authority is trusted.
    pub(super) fn verify(
        chain: &[CertificateDer<'_>],
        verifier: Option<&dyn ClientCertVerifier>,
    ) -> Result<Self, Fault> {
        let (leaf, intermediates) = chain
            .split_first()
            .ok_or_else(|| invalid("the list of certificates is empty"))?;
        let shown = VerifiedCertificate {
            holder: parse_holder(leaf)?,
            authority: Digest::of(intermediates.last().unwrap_or(leaf)),
        };
        let subject = shown.holder.subject.to_string();
        let verify_at = |time| match verifier {
            Some(verifier) => verifier
                .verify_client_cert(leaf, intermediates, time)
                .map(drop),
            None => Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)),
        };

        let Err(error) = verify_at(UnixTime::now()) else {
            return Ok(Self::Valid(shown));
        };
        let fault = explain_rejection(&error, &subject);
        let valid_until = validity::of(&parse(leaf)?).until;
        if valid_until >= Timestamp::now() {
            // The certificate has not expired, so something else is wrong with it.
            return Err(fault);
        }

        // The verifier checks the dates before the signature, so a forged certificate may also
        // fail as expired. Check again at the last valid moment.
        let last_moment =
            UnixTime::since_unix_epoch(std::time::Duration::from_millis(valid_until.0));
        verify_at(last_moment).map_err(|error| explain_rejection(&error, &subject))?;
        Ok(Self::Expired {
            shown,
            at: valid_until,
            fault,
        })
    }

    /// The certificate if it is valid now, or why it is not.
    ///
    /// # Errors
    /// `CERTIFICATE_EXPIRED`, `CERTIFICATE_FOREIGN` and the like.
    pub fn into_valid(self) -> Result<VerifiedCertificate, Fault> {
        match self {
            Self::Valid(shown) => Ok(shown),
            Self::Expired { fault, .. } | Self::Rejected(fault) => Err(fault),
        }
    }
}
