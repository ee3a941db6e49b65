//! Tokens, certificate authorities and the joins of nodes. Of a token only the hash is stored, and
//! the key of an authority is encrypted.
//!
//! [`crate::state::access`] has the rules that change this data.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use kctl_protocol::certificate::UNLIMITED_USES;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::time::Timestamp;
use kctl_protocol::{plural, word_enum};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessState {
    /// Requests need credentials.
    pub required: bool,
    /// Oldest first. The newest one issues certificates, and those of all are accepted.
    pub authorities: Vec<SealedAuthority>,
    /// By their public id.
    pub tokens: BTreeMap<String, TokenRecord>,
    /// The last join of each node.
    pub admitted: BTreeMap<NodeId, Admission>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// The group that the token was for.
    pub group: GroupName,
    /// The hash of the agent's random id. It tells two machines with one node id apart.
    pub installation: Option<Digest>,
}

/// A certificate authority. Its private `key` is encrypted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedAuthority {
    /// PEM.
    pub certificate: String,
    /// PEM: this authority as certified by the previous one; see `kctl_net::tls::Authority::cross`.
    pub cross: String,
    pub key: Vec<u8>,
    pub since: Timestamp,
}

word_enum! {
    /// What a person or script may do. Each role may do what the ones before it may.
    #[derive(PartialOrd, Ord, Serialize, Deserialize)]
    pub enum Role {
        /// Read everything except secrets.
        Viewer = "viewer",
        /// Change plugins, their configurations, and nodes.
        Operator = "operator",
        /// Also change members, tokens and who may sign plugins, and read backups.
        Admin = "admin",
    }
}

impl FromStr for Role {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        Self::parse(text).ok_or_else(|| {
            Fault::new(Code::ROLE_UNKNOWN, format!("there is no role {text:?}"))
                .hint("use viewer, operator or admin")
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenPurpose {
    /// Requests of a person or script. With a group, changes are limited to that group.
    Requests {
        role: Role,
        group: Option<GroupName>,
        /// It is exchanged for another one at the first login.
        once: bool,
    },
    /// Certificates for new nodes of a group. `uses` may be [`UNLIMITED_USES`].
    Nodes { group: GroupName, uses: u32 },
    /// Certificates for new members.
    Members { uses: u32 },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// Hash of the secret.
    pub hash: Digest,
    pub purpose: TokenPurpose,
    /// What its creator calls it; the audit log shows it as the author of changes.
    pub name: String,
    pub created_at: Timestamp,
    pub expires_at: Timestamp,
    pub revoked: bool,
    /// It comes from a backup, and may have been revoked since. An administrator's approval clears
    /// this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restored: bool,
    /// Counts the uses of a limited join token: one hash for each certificate that was issued,
    /// taken over the machine's key, subject and installation.
    pub keys: BTreeSet<Digest>,
    /// Counts the uses of an unlimited join token, whose `keys` would grow for ever. `None` for
    /// other tokens, and before the first use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joins: Option<u32>,
}

impl fmt::Display for TokenPurpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Requests {
                role, group: None, ..
            } => write!(f, "{role}"),
            Self::Requests {
                role,
                group: Some(group),
                ..
            } => write!(f, "{role} of group {group}"),
            Self::Nodes {
                group,
                uses: UNLIMITED_USES,
            } => write!(f, "join as a node of group {group}"),
            Self::Nodes { group, uses } => {
                write!(
                    f,
                    "join as a node of group {group}, {}",
                    plural::count(uses, "time")
                )
            }
            Self::Members { uses } => {
                write!(f, "join as a member, {}", plural::count(uses, "time"))
            }
        }
    }
}

impl TokenRecord {
    pub fn new(
        hash: Digest,
        purpose: TokenPurpose,
        name: String,
        created_at: Timestamp,
        ttl_ms: u64,
    ) -> Self {
        let expires_at = created_at.plus_ms(ttl_ms);
        Self {
            hash,
            purpose,
            name,
            created_at,
            expires_at,
            revoked: false,
            restored: false,
            keys: BTreeSet::new(),
            joins: None,
        }
    }

    /// Whether it is neither revoked nor expired, and needs no approval.
    pub fn is_valid(&self, now: Timestamp) -> bool {
        !self.revoked && !self.restored && self.expires_at > now
    }

    pub(in crate::state) fn is_unlimited(&self) -> bool {
        matches!(
            self.purpose,
            TokenPurpose::Nodes {
                uses: UNLIMITED_USES,
                ..
            }
        )
    }

    /// How many machines have joined with it.
    pub fn used(&self) -> u32 {
        self.joins
            .unwrap_or_else(|| u32::try_from(self.keys.len()).unwrap_or(u32::MAX))
    }

    pub(in crate::state) fn count_use(&mut self, request_hash: Digest) {
        if self.is_unlimited() {
            self.joins = Some(self.used().saturating_add(1));
        } else {
            self.keys.insert(request_hash);
        }
    }
}
