//! Who may use the control plane: the tokens of people and scripts, those with which machines join, and the authorities that
//! issue certificates.
//!
//! A cluster without encryption has none of this, and every caller may do everything.
//!
//! The state has hashes of tokens and the sealed keys of the authorities. It counts joins, so two joins with one use
//! left give one certificate. The previous authority certifies a new one, so clients that know only the previous one
//! still accept members.
//!
//! Encrypting a running cluster takes two entries. `Secure` creates the authority, and all machines get certificates
//! while plain connections still work. `Require` ends that. Addresses in files and in the consensus configuration keep
//! `http://`; `Keys::always` makes them mean TLS.

mod change;
mod holders;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use kctl_shared::certificate::{Subject, UNLIMITED_USES};
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::time::Timestamp;
use kctl_shared::{plural, word_enum};
use serde::{Deserialize, Serialize};

pub use change::AccessChange;
pub(super) use change::{change, is_so};
pub use holders::{check_agent, check_holder};

use super::command::Rejection;
use super::model::ClusterState;

/// Most valid tokens at once.
pub const MAX_TOKENS: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Access {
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
    /// See [`kctl_shared::certificate::Holder::installation`].
    pub installation: Option<Digest>,
}

/// A certificate authority. Its key is sealed like saved plugin configurations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedAuthority {
    /// PEM.
    pub certificate: String,
    /// PEM: see `kctl_net::tls::Authority::cross`.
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
    /// Hashes of the requests that got a certificate for it: key, subject and installation.
    pub keys: BTreeSet<Digest>,
    /// How many certificates a token without a limit gave. It keeps no `keys`, which would grow for ever.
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

impl Access {
    /// The token with this id and secret, if it counts at `now`.
    ///
    /// # Errors
    /// `TOKEN_UNKNOWN`, `TOKEN_REVOKED`, `TOKEN_EXPIRED`.
    pub fn find(&self, id: &str, hash: &Digest, now: Timestamp) -> Result<&TokenRecord, Fault> {
        let Some(token) = self.tokens.get(id).filter(|token| token.hash == *hash) else {
            return Err(Fault::new(
                Code::TOKEN_UNKNOWN,
                format!("this cluster has no token {id}"),
            )
            .hint("check the address, or ask an administrator for: kctl auth token create"));
        };
        if token.revoked {
            return Err(
                Fault::new(Code::TOKEN_REVOKED, format!("the token {id} was revoked"))
                    .hint("ask an administrator for: kctl auth token create"),
            );
        }
        if token.expires_at <= now {
            return Err(Fault::new(
                Code::TOKEN_EXPIRED,
                format!("the token {id} expired at {}", token.expires_at),
            )
            .hint("ask an administrator for a new one"));
        }
        Ok(token)
    }

    /// Whether the cluster uses certificates.
    pub fn is_secured(&self) -> bool {
        self.required || !self.authorities.is_empty()
    }

    /// PEM: the authority that issues certificates now.
    pub fn issuer(&self) -> Option<&str> {
        self.authorities
            .last()
            .map(|authority| authority.certificate.as_str())
    }

    /// PEM: the authorities whose certificates are accepted.
    pub fn trusted(&self) -> String {
        self.authorities
            .iter()
            .map(|authority| authority.certificate.as_str())
            .collect()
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
            keys: BTreeSet::new(),
            joins: None,
        }
    }

    /// Whether it is neither revoked nor expired.
    pub fn is_valid(&self, now: Timestamp) -> bool {
        !self.revoked && self.expires_at > now
    }

    fn is_unlimited(&self) -> bool {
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

    fn count_use(&mut self, key: Digest) {
        if self.is_unlimited() {
            self.joins = Some(self.used().saturating_add(1));
        } else {
            self.keys.insert(key);
        }
    }

    /// Checks that the token would let another node join `group`.
    ///
    /// # Errors
    /// `TOKEN_WRONG_PURPOSE`, `TOKEN_USED`, `WRONG_GROUPING`.
    pub fn admits_to(&self, group: &GroupName) -> Result<(), Fault> {
        let uses = self.uses_for(group)?;
        if self.keys.len() < uses as usize {
            Ok(())
        } else {
            Err(used_up(uses))
        }
    }

    fn uses_for(&self, wanted: &GroupName) -> Result<u32, Fault> {
        let hint = format!("kctl node token create --group {wanted}");
        match &self.purpose {
            TokenPurpose::Nodes { group, uses } if group == wanted => Ok(*uses),
            TokenPurpose::Nodes { group, .. } => {
                let message = format!("the token is for group {group}, not for group {wanted}");
                Err(Fault::new(Code::WRONG_GROUPING, message).hint(hint))
            }
            _ => Err(Fault::new(
                Code::TOKEN_WRONG_PURPOSE,
                "the token does not let a node join",
            )
            .hint(hint)),
        }
    }

    /// # Errors
    /// `TOKEN_WRONG_PURPOSE`, `TOKEN_USED`, `WRONG_GROUPING`.
    fn may_certify(
        &self,
        state: &ClusterState,
        subject: &Subject,
        key: &Digest,
    ) -> Result<(), Rejection> {
        let uses = match (&self.purpose, subject) {
            (TokenPurpose::Nodes { group, uses }, Subject::Node(node)) => {
                if let Some(known) = state.nodes.get(node).filter(|known| known.group != *group) {
                    let message = format!(
                        "the token is for group {group}, but node {node} is in group {}",
                        known.group
                    );
                    return Err(Rejection::new(Code::WRONG_GROUPING, message)
                        .hint(format!("kctl node token create --group {}", known.group)));
                }
                *uses
            }
            (TokenPurpose::Members { uses }, Subject::Member(_)) => *uses,
            _ => {
                return Err(Rejection::new(
                    Code::TOKEN_WRONG_PURPOSE,
                    format!("the token does not let {subject} join"),
                )
                .hint("nodes: kctl node token create; members: kctl cluster token create"));
            }
        };

        // The same key again: the first answer was lost.
        if self.keys.contains(key) || self.keys.len() < uses as usize {
            return Ok(());
        }
        Err(used_up(uses))
    }
}

fn used_up(uses: u32) -> Fault {
    Fault::new(
        Code::TOKEN_USED,
        format!("the token was used {} already, its limit", plural::count(uses, "time")),
    )
    .hint("create another one; for nodes: kctl node token create; for members: kctl cluster token create")
}

/// The answer of a plain cluster to a request about credentials.
pub fn not_secured() -> Fault {
    Fault::new(
        Code::NOT_SECURED,
        "this cluster has no encryption and needs no credentials",
    )
    .hint("turn it on first: kctl cluster encrypt")
}
