//! Checks what the certificate of an authority allows. An authority that the operator provides may
//! be restricted in its dates, key usages, path length or names.

use kctl_protocol::certificate::Validity;
use kctl_protocol::fault::Fault;
use kctl_protocol::time::Timestamp;
use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;

use crate::tls::{invalid, parse, parse_pem, validity};

/// Checks what rustls does not check of a trusted authority, but browsers and OpenSSL do.
pub(super) fn check_usable(certificate: &CertificateDer<'_>) -> Result<(), Fault> {
    let certificate = parse(certificate)?;
    let Validity { from, until } = validity::of(&certificate);
    let now = Timestamp::now();
    let usage = certificate.key_usage().ok().flatten();
    let purposes = certificate.extended_key_usage().ok().flatten();

    let problem = if !certificate.is_ca() {
        "is not a certificate authority".to_owned()
    } else if !(from..until).contains(&now) {
        format!("is valid from {from} until {until}, but the clock here says {now}")
    } else if usage.is_some_and(|usage| !usage.value.key_cert_sign()) {
        "lacks the key usage keyCertSign".to_owned()
    } else if purposes.is_some_and(|p| !(p.value.server_auth && p.value.client_auth)) {
        "has an extended key usage without both serverAuth and clientAuth".to_owned()
    } else {
        return Ok(());
    };
    Err(invalid(format!("{} {problem}", certificate.subject())).hint("use another authority"))
}

/// Checks that an authority may sign its successor, that one the next, and so on for `rotations`
/// rotations. `chain` is its certificate and those up to its root, as PEM.
pub(super) fn check_can_cross_sign(chain: &str, rotations: usize) -> Result<(), Fault> {
    for (depth, certificate) in parse_pem(chain)?.iter().enumerate() {
        let certificate = parse(certificate)?;
        // `depth` authorities are below this certificate already, and each rotation adds one.
        let needed_path_length = depth + rotations;
        let Some(limit) = describe_restriction(&certificate, needed_path_length) else {
            continue;
        };

        let message = format!(
            "{} has {limit}, so clients would reject its successors",
            certificate.subject()
        );
        return Err(invalid(message).hint(
            "bring your next authority: kctl cluster ca rotate --ca-file FILE --ca-key-file \
             FILE",
        ));
    }
    Ok(())
}

/// Names the restriction, if any, that forbids `needed_path_length` authorities of the cluster
/// below this certificate. Any name constraint counts: the operator must then supply the successor.
fn describe_restriction(
    certificate: &X509Certificate<'_>,
    needed_path_length: usize,
) -> Option<String> {
    if let Some(length) = max_path_length(certificate)
        && (length as usize) < needed_path_length
    {
        return Some(format!("a path length of {length}"));
    }
    has_name_constraints(certificate).then(|| "name constraints".to_owned())
}

/// How many authorities a chain may have below this certificate; `None` without a limit.
fn max_path_length(certificate: &X509Certificate<'_>) -> Option<u32> {
    let constraints = certificate.basic_constraints().ok().flatten()?;
    constraints.value.path_len_constraint
}

pub(super) fn has_name_constraints(certificate: &X509Certificate<'_>) -> bool {
    matches!(certificate.name_constraints(), Ok(Some(_)))
}
