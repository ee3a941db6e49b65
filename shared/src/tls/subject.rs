//! Whom a certificate identifies.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::fault::Fault;
use crate::name::NodeId;

/// The text form is the common name in the certificate: `member/1` or `node/kong-1`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Subject {
    Member(u64),
    Node(NodeId),
}

/// What a certificate says about the machine that shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    pub subject: Subject,
    /// Hash of the nonce of the agent that the certificate was issued to. It tells two machines with one node id apart. Members and
    /// certificates from an operator have none.
    pub installation: Option<Digest>,
}

impl Holder {
    /// The agent of `node` whose state directory has this nonce.
    pub fn agent(node: NodeId, nonce: &str) -> Self {
        Self { subject: Subject::Node(node), installation: Some(Digest::of(nonce.as_bytes())) }
    }

    /// Whether the agent with this nonce may use the certificate.
    pub fn fits(&self, nonce: &str) -> bool {
        self.installation.is_none_or(|own| own == Digest::of(nonce.as_bytes()))
    }
}

impl From<Subject> for Holder {
    fn from(subject: Subject) -> Self {
        Self { subject, installation: None }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(id) => write!(f, "member/{id}"),
            Self::Node(id) => write!(f, "node/{id}"),
        }
    }
}

impl FromStr for Subject {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        let subject = match text.split_once('/') {
            Some(("member", id)) => id.parse().ok().map(Self::Member),
            Some(("node", id)) => NodeId::parse(id).ok().map(Self::Node),
            _ => None,
        };
        subject.ok_or_else(|| {
            let message = format!("the certificate's common name {text:?} names neither a member nor a node");
            Fault::new("CERTIFICATE_SUBJECT", message)
                .hint("issue it with a common name such as member/1 or node/kong-1")
        })
    }
}
