//! Turns the errors of rustls into faults that say why one side rejected the other, and what to do.

use std::io;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::time::Timestamp;
use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error};

/// Replaces the TLS error inside `error` by its explanation.
pub(super) fn with_explanation(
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
pub(super) fn explain_client_alert(error: &Error) -> Option<Fault> {
    match error {
        // TLS has one alert for both ends of the validity.
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            let message = format!(
                "by a client's clock, this member's certificate has expired or is not valid yet; \
                 the clock here says {}",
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

/// Why this side rejects a certificate or a handshake. `peer` names the other side.
pub(super) fn explain_rejection(error: &Error, peer: &str) -> Fault {
    match error {
        Error::InvalidCertificate(CertificateError::ExpiredContext { time, not_after }) => {
            let message = format!(
                "the certificate of {peer} expired at {}; the clock here says {}",
                format_time(not_after),
                format_time(time)
            );
            Fault::new(Code::CERTIFICATE_EXPIRED, message).hint(
                "compare the clocks of both machines; a node that cannot renew it needs a token: \
                 kctl node token create",
            )
        }
        Error::InvalidCertificate(CertificateError::NotValidYetContext { time, not_before }) => {
            let message = format!(
                "the certificate of {peer} is valid from {} on, but the clock here says {}",
                format_time(not_before),
                format_time(time)
            );
            Fault::new(Code::CERTIFICATE_NOT_YET_VALID, message)
                .hint("compare the clocks of both machines, and correct the wrong one")
        }
        Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => {
            let message =
                format!("the certificate of {peer} was not issued by this cluster's authority");
            Fault::new(Code::CERTIFICATE_FOREIGN, message).hint(
                "check the address; a person logs in again with kctl auth login, \
                 a node joins with a new token",
            )
        }
        Error::InvalidMessage(_) => {
            Fault::new(Code::NOT_ENCRYPTED, format!("{peer} does not speak TLS"))
                .hint("use http:// for a cluster without encryption")
        }
        other => Fault::new(
            Code::CERTIFICATE_INVALID,
            format!("TLS with {peer} failed: {other}"),
        )
        .hint("check the certificates on both sides"),
    }
}

fn format_time(time: &UnixTime) -> String {
    Timestamp(time.as_secs() * 1_000).to_string()
}
