//! The time in which a certificate or token counts.

use x509_parser::certificate::X509Certificate;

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
}
