//! The time in which a certificate or token counts, and when to warn of its end.

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;

use super::parse;
use crate::proto::v1::Condition;
use crate::time::Timestamp;

pub const DAY_MS: u64 = 86_400_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Validity {
    pub from: Timestamp,
    pub until: Timestamp,
}

impl Validity {
    pub(super) fn of(certificate: &X509Certificate<'_>) -> Self {
        let at = |seconds: i64| Timestamp(u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000));
        let validity = certificate.validity();
        Self { from: at(validity.not_before.timestamp()), until: at(validity.not_after.timestamp()) }
    }

    pub fn length_ms(self) -> u64 {
        self.until.since(self.from)
    }

    /// Whether to warn: less than `notice_ms` is left, and less than a third. What renews itself does so after a half.
    pub fn is_ending(self, now: Timestamp, notice_ms: u64) -> bool {
        self.until.since(now) < notice_ms.min(self.length_ms() / 3)
    }

    /// "expires at …" or "expired at …".
    pub fn ending(self, now: Timestamp) -> String {
        format!("{} at {}", if now > self.until { "expired" } else { "expires" }, self.until)
    }
}

/// What a member or an agent tells the leader about its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateReport {
    pub validity: Validity,
    /// Why the latest renewal failed.
    pub failure: Option<String>,
}

impl CertificateReport {
    /// The report in the fields of a message; `None` if the sender has no certificate or is of an older version.
    pub fn read(from_ms: u64, until_ms: u64, failure: Option<String>) -> Option<Self> {
        let validity = Validity { from: Timestamp(from_ms), until: Timestamp(until_ms) };
        (until_ms > 0).then_some(Self { validity, failure })
    }

    /// The warning, if one is due. `subject`: "its certificate", for example.
    pub fn condition(&self, subject: &str, now: Timestamp) -> Option<Condition> {
        let ending = || format!("{subject} {}", self.validity.ending(now));
        let (code, message) = match &self.failure {
            Some(why) => ("RENEWAL_FAILED", format!("{}, and its renewal fails: {why}", ending())),
            None if self.validity.is_ending(now, 30 * DAY_MS) => ("CERTIFICATE_EXPIRING", ending()),
            None => return None,
        };
        Some(Condition { code: code.into(), message })
    }
}

/// Of the first authority to expire on the way from the first certificate of `chain` to its root.
pub(super) fn of_authorities(
    chain: &[CertificateDer<'_>],
    trusted: &[CertificateDer<'_>],
) -> Option<Validity> {
    // The newest trusted ones first: the chain also has a copy of the present authority that a former one certified.
    let known: Vec<_> = trusted.iter().rev().chain(chain.get(1..)?).filter_map(|c| parse(c).ok()).collect();
    let own = parse(chain.first()?).ok()?;
    let issuer_of = |below: &X509Certificate<'_>| {
        let is_root = below.subject().as_raw() == below.issuer().as_raw();
        known.iter().find(|above| !is_root && above.subject().as_raw() == below.issuer().as_raw())
    };

    let path = std::iter::successors(issuer_of(&own), |below| issuer_of(below)).take(known.len());
    path.map(Validity::of).min_by_key(|validity| validity.until)
}
