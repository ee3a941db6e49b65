//! Explains why one side of a connection rejects the other.

use std::io;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::time::Timestamp;
use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error};

/// Replaces the TLS error inside `error` by its explanation.
pub(super) fn explained(
    error: io::Error,
    explain: impl FnOnce(&Error) -> Option<Fault>,
) -> io::Error {
    let fault = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref())
        .and_then(explain);
    fault.map_or(error, io::Error::other)
}

/// Why a client rejected this member's certificate, as far as its alert says.
pub(super) fn complaint(error: &Error) -> Option<Fault> {
    match error {
        // TLS has one alert for both ends of the validity.
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            let message = format!(
                "by a client's clock, this member's certificate has expired or is not valid yet; the clock here says {}",
                Timestamp::now()
            );
            Some(
                Fault::new(Code::CERTIFICATE_EXPIRED, message)
                    .hint("compare the clocks of both machines"),
            )
        }
        Error::AlertReceived(AlertDescription::UnknownCA) => Some(
            Fault::new(
                Code::CERTIFICATE_FOREIGN,
                "a client does not trust this cluster's authority",
            )
            .hint("check the address that it uses; to give it the authority: kctl cluster ca show"),
        ),
        _ => None,
    }
}

/// Why a certificate or a handshake is rejected. `whose`: the subject of the sentence, without the certificate.
pub(super) fn refusal(error: &Error, whose: &str) -> Fault {
    let at = |time: &UnixTime| Timestamp(time.as_secs() * 1_000).to_string();
    match error {
        Error::InvalidCertificate(CertificateError::ExpiredContext { time, not_after }) => Fault::new(
            Code::CERTIFICATE_EXPIRED,
            format!("the certificate of {whose} expired at {}; the clock here says {}", at(not_after), at(time)),
        )
        .hint("compare the clocks of both machines; a node that cannot renew it needs a token: kctl node token create"),
        Error::InvalidCertificate(CertificateError::NotValidYetContext { time, not_before }) => Fault::new(
            Code::CERTIFICATE_NOT_YET_VALID,
            format!(
                "the certificate of {whose} is valid from {} on, but the clock here says {}",
                at(not_before),
                at(time)
            ),
        )
        .hint("compare the clocks of both machines, and correct the wrong one"),
        Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => Fault::new(
            Code::CERTIFICATE_FOREIGN,
            format!("the certificate of {whose} was not issued by this cluster's authority"),
        )
        .hint("check the address; a person logs in again with kctl auth login, a node joins with a new token"),
        Error::InvalidMessage(_) => {
            Fault::new(Code::NOT_ENCRYPTED, format!("{whose} does not speak TLS"))
                .hint("use http:// for a cluster without encryption")
        }
        other => Fault::new(Code::CERTIFICATE_INVALID, format!("TLS with {whose} failed: {other}"))
            .hint("check the certificates on both sides"),
    }
}
