//! Reads the validity period of a certificate, or of the authorities in its chain.

use kctl_protocol::certificate::Validity;
use kctl_protocol::time::Timestamp;
use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;

use super::parse;

pub(super) fn of(certificate: &X509Certificate<'_>) -> Validity {
    let to_timestamp =
        |seconds: i64| Timestamp(u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000));
    let validity = certificate.validity();
    Validity {
        from: to_timestamp(validity.not_before.timestamp()),
        until: to_timestamp(validity.not_after.timestamp()),
    }
}

/// The validity period of the authority that expires first, on the path from the first certificate
/// of `chain` to its root.
pub(super) fn of_authorities(
    chain: &[CertificateDer<'_>],
    trusted: &[CertificateDer<'_>],
) -> Option<Validity> {
    // `find_issuer` takes the first match, so the trusted authorities come first, the newest (the
    // last in `trusted`) foremost. After a rotation, `chain` also has a cross-signed copy of the
    // present authority. That copy would lead past the root, to the former authority.
    let authorities: Vec<_> = trusted
        .iter()
        .rev()
        .chain(chain.get(1..)?)
        .filter_map(|c| parse(c).ok())
        .collect();
    let leaf = parse(chain.first()?).ok()?;

    // The limit ends the walk if authorities have signed each other.
    std::iter::successors(find_issuer(&leaf, &authorities), |certificate| {
        find_issuer(certificate, &authorities)
    })
    .take(authorities.len())
    .map(of)
    .min_by_key(|validity| validity.until)
}

/// `None` for a root, which is its own issuer.
fn find_issuer<'a, 'der>(
    certificate: &X509Certificate<'_>,
    authorities: &'a [X509Certificate<'der>],
) -> Option<&'a X509Certificate<'der>> {
    let issuer_name = certificate.issuer().as_raw();
    if certificate.subject().as_raw() == issuer_name {
        return None;
    }
    authorities
        .iter()
        .find(|authority| authority.subject().as_raw() == issuer_name)
}
