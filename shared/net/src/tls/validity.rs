//! Reads the time in which a certificate or its authorities count.

use kctl_shared::certificate::Validity;
use kctl_shared::time::Timestamp;
use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;

use super::parse;

pub(super) fn of(certificate: &X509Certificate<'_>) -> Validity {
    let at = |seconds: i64| Timestamp(u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000));
    let validity = certificate.validity();
    Validity {
        from: at(validity.not_before.timestamp()),
        until: at(validity.not_after.timestamp()),
    }
}

/// Of the first authority to expire on the way from the first certificate of `chain` to its root.
pub(super) fn of_authorities(
    chain: &[CertificateDer<'_>],
    trusted: &[CertificateDer<'_>],
) -> Option<Validity> {
    // The newest trusted ones first: the chain also has a copy of the present authority that a former one certified.
    let known: Vec<_> = trusted
        .iter()
        .rev()
        .chain(chain.get(1..)?)
        .filter_map(|c| parse(c).ok())
        .collect();
    let own = parse(chain.first()?).ok()?;
    let issuer_of = |below: &X509Certificate<'_>| {
        let is_root = below.subject().as_raw() == below.issuer().as_raw();
        known
            .iter()
            .find(|above| !is_root && above.subject().as_raw() == below.issuer().as_raw())
    };

    let path = std::iter::successors(issuer_of(&own), |below| issuer_of(below)).take(known.len());
    path.map(of).min_by_key(|validity| validity.until)
}
