//! What the certificate of a client proves.

use kctl_shared::certificate::Holder;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::time::Timestamp;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, Error};
use serde::{Deserialize, Serialize};

use super::{holder, invalid, parse, refusal, validity};

/// A certificate of one of the cluster's authorities, whose key the client owns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifiedCertificate {
    pub holder: Holder,
    /// The [`super::fingerprint`] of its chain. The client chooses the chain, so this shows the progress of a rotation and grants
    /// nothing.
    pub authority: Digest,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CertificateStatus {
    Valid(VerifiedCertificate),
    /// It was valid until `at`. It is good for its own renewal at most; `fault` rejects everything else.
    Expired {
        shown: VerifiedCertificate,
        at: Timestamp,
        fault: Fault,
    },
    Rejected(Fault),
}

impl CertificateStatus {
    /// `clients` is absent without trusted authorities.
    pub(super) fn of(
        chain: &[CertificateDer<'_>],
        clients: Option<&dyn ClientCertVerifier>,
    ) -> Result<Self, Fault> {
        let (own, others) = chain
            .split_first()
            .ok_or_else(|| invalid("the list of certificates is empty"))?;
        let shown = VerifiedCertificate {
            holder: holder(own)?,
            authority: Digest::of(others.last().unwrap_or(own)),
        };
        let whose = shown.holder.subject.to_string();
        let verify = |time| match clients {
            Some(clients) => clients.verify_client_cert(own, others, time).map(drop),
            None => Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)),
        };

        let Err(error) = verify(UnixTime::now()) else {
            return Ok(Self::Valid(shown));
        };
        let fault = refusal(&error, &whose);
        let at = validity::of(&parse(own)?).until;
        if at >= Timestamp::now() {
            return Err(fault);
        }

        // The verifier stops at the dates, so nothing is known about the signature yet.
        let last_moment = UnixTime::since_unix_epoch(std::time::Duration::from_millis(at.0));
        verify(last_moment).map_err(|error| refusal(&error, &whose))?;
        Ok(Self::Expired { shown, at, fault })
    }

    /// The certificate if it counts now, or why it does not.
    ///
    /// # Errors
    /// `CERTIFICATE_EXPIRED`, `CERTIFICATE_FOREIGN` and the like.
    pub fn valid(self) -> Result<VerifiedCertificate, Fault> {
        match self {
            Self::Valid(shown) => Ok(shown),
            Self::Expired { fault, .. } | Self::Rejected(fault) => Err(fault),
        }
    }
}
