//! What a certificate says: whom it identifies, and until when. `kctl-net` reads and issues
//! certificates. A new machine gets its first one in exchange for a join token.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::codes::Code;
use crate::digest::Digest;
use crate::fault::Fault;
use crate::name::NodeId;
use crate::proto::v1::Condition;
use crate::time::Timestamp;
use crate::word_enum;

/// The text form is the common name in the certificate: `member/1` or `node/kong-1`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum CertificateSubject {
    Member(u64),
    Node(NodeId),
}

/// The identity of the machine that presents a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateHolder {
    pub subject: CertificateSubject,
    /// Hash of the nonce, the random id of the agent installation that the certificate was issued
    /// to. It tells two machines with one node id apart. Members and certificates from an operator
    /// have none.
    pub installation: Option<Digest>,
}

impl CertificateHolder {
    /// The agent of `node` whose state directory has this nonce.
    pub fn agent(node: NodeId, nonce: &str) -> Self {
        Self {
            subject: CertificateSubject::Node(node),
            installation: Some(Digest::of(nonce.as_bytes())),
        }
    }

    /// Whether the agent with this nonce may use the certificate.
    pub fn is_valid_for_nonce(&self, nonce: &str) -> bool {
        match self.installation {
            Some(installation) => installation == Digest::of(nonce.as_bytes()),
            None => true,
        }
    }
}

impl From<CertificateSubject> for CertificateHolder {
    fn from(subject: CertificateSubject) -> Self {
        Self {
            subject,
            installation: None,
        }
    }
}

impl fmt::Display for CertificateSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(id) => write!(f, "member/{id}"),
            Self::Node(id) => write!(f, "node/{id}"),
        }
    }
}

impl FromStr for CertificateSubject {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        let subject = match text.split_once('/') {
            Some(("member", id)) => id.parse().ok().map(Self::Member),
            Some(("node", id)) => NodeId::parse(id).ok().map(Self::Node),
            _ => None,
        };
        subject.ok_or_else(|| {
            let message =
                format!("the certificate's common name {text:?} names neither a member nor a node");
            Fault::new(Code::CERTIFICATE_SUBJECT, message)
                .hint("issue it with a common name such as member/1 or node/kong-1")
        })
    }
}

/// The use count of a join token that admits any number of nodes.
pub const UNLIMITED_USES: u32 = u32::MAX;

word_enum! {
    /// The role of a token with which machines join.
    pub enum JoinRole {
        Node = "node",
        Member = "member",
    }
}

pub const DAY_MS: u64 = 86_400_000;
/// How long before its expiry a certificate causes a warning, at most.
const EXPIRY_NOTICE_MS: u64 = 30 * DAY_MS;

/// The validity period of a certificate or token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Validity {
    pub from: Timestamp,
    pub until: Timestamp,
}

impl Validity {
    pub fn length_ms(self) -> u64 {
        self.until.since(self.from)
    }

    /// Whether to warn: less than `notice_ms` is left, and less than a third of the period.
    /// Automatic renewal begins after half of the period, so it comes before any warning.
    pub fn expires_soon(self, now: Timestamp, notice_ms: u64) -> bool {
        self.until.since(now) < notice_ms.min(self.length_ms() / 3)
    }

    /// "expires at …" or "expired at …".
    pub fn describe_expiry(self, now: Timestamp) -> String {
        let verb = if now > self.until {
            "expired"
        } else {
            "expires"
        };
        format!("{verb} at {}", self.until)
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
    /// The report in the fields of a message; `None` if the sender has no certificate.
    pub fn from_fields(from_ms: u64, until_ms: u64, failure: Option<String>) -> Option<Self> {
        let validity = Validity {
            from: Timestamp(from_ms),
            until: Timestamp(until_ms),
        };
        (until_ms > 0).then_some(Self { validity, failure })
    }

    /// The warning, if one is due. Its message begins with `label`, such as "its certificate".
    pub fn condition(&self, label: &str, now: Timestamp) -> Option<Condition> {
        let describe_expiry = || format!("{label} {}", self.validity.describe_expiry(now));
        let (code, message) = match &self.failure {
            Some(why) => (
                Code::RENEWAL_FAILED,
                format!("{}, and its renewal fails: {why}", describe_expiry()),
            ),
            None if self.validity.expires_soon(now, EXPIRY_NOTICE_MS) => {
                (Code::CERTIFICATE_EXPIRING, describe_expiry())
            }
            None => return None,
        };
        Some(Condition {
            code: code.into(),
            message,
            facts: None,
        })
    }
}
