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

mod holders;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use kctl_shared::certificate::Subject;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::time::Timestamp;
use serde::{Deserialize, Serialize};

pub use holders::{check_agent, check_holder};

use super::command::{Event, LogStamp, Rejection};
use super::model::ClusterState;

/// Most valid tokens at once.
pub const MAX_TOKENS: usize = 10_000;
/// More tokens for an administrator's login, so that a full cluster does not lock its owners out.
const RESERVED: usize = 100;
/// How long ended tokens are kept. A script that still uses one gets an error that says what happened to it.
const KEPT_MS: u64 = 7 * 86_400_000;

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

/// What a person or script may do. Each role may do what the ones before it may.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// Read everything except secrets.
    Viewer,
    /// Change plugins, their configurations, and nodes.
    Operator,
    /// Also change members, tokens and who may sign plugins, and read backups.
    Admin,
}

impl Role {
    pub const ALL: [Self; 3] = [Self::Viewer, Self::Operator, Self::Admin];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        Self::ALL.into_iter().find(|role| role.as_str() == text).ok_or_else(|| {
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
    /// Certificates for new nodes of a group.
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
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// Begins to use certificates. `token` is the first administrator's. If credentials are not `required` yet, plain connections
    /// are accepted until [`Self::Require`].
    Secure {
        authority: Option<SealedAuthority>,
        id: String,
        token: TokenRecord,
        required: bool,
    },
    /// Rejects plain connections and requests without credentials from now on.
    Require,
    CreateToken {
        id: String,
        token: TokenRecord,
    },
    /// Revokes the token `used` and creates another, so that of two logins with it only one succeeds.
    ExchangeToken {
        used: String,
        id: String,
        token: TokenRecord,
    },
    RevokeToken {
        id: String,
    },
    /// Uses a token for the certificate of a key.
    Redeem {
        id: String,
        hash: Digest,
        subject: String,
        installation: Option<Digest>,
        key: Digest,
    },
    AddAuthority {
        authority: SealedAuthority,
    },
    /// Accepts only certificates of the newest authority.
    RetireAuthorities,
}

impl AccessChange {
    pub(super) fn verb(&self) -> &'static str {
        match self {
            Self::Secure { .. } => "access.secure",
            Self::Require => "access.require",
            Self::CreateToken { .. } => "token.create",
            Self::ExchangeToken { .. } => "token.exchange",
            Self::RevokeToken { .. } => "token.revoke",
            Self::Redeem { .. } => "token.use",
            Self::AddAuthority { .. } => "authority.add",
            Self::RetireAuthorities => "authority.retire",
        }
    }

    pub(super) fn detail(&self) -> String {
        match self {
            Self::Secure { id, token, .. }
            | Self::CreateToken { id, token }
            | Self::ExchangeToken { id, token, .. } => {
                format!("{id}: {}, until {}", token.purpose, token.expires_at)
            }
            Self::RevokeToken { id } => id.clone(),
            Self::Redeem { id, subject, .. } => format!("{id}: {subject}"),
            Self::Require | Self::AddAuthority { .. } | Self::RetireAuthorities => String::new(),
        }
    }
}

impl fmt::Display for TokenPurpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Requests { role, group: None, .. } => write!(f, "{role}"),
            Self::Requests { role, group: Some(group), .. } => write!(f, "{role} of group {group}"),
            Self::Nodes { group, uses } => write!(f, "join as a node of group {group}, {uses} times"),
            Self::Members { uses } => write!(f, "join as a member, {uses} times"),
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
            return Err(Fault::new(Code::TOKEN_UNKNOWN, format!("this cluster has no token {id}"))
                .hint("check the address, or ask an administrator for: kctl auth token create"));
        };
        if token.revoked {
            return Err(Fault::new(Code::TOKEN_REVOKED, format!("the token {id} was revoked"))
                .hint("ask an administrator for: kctl auth token create"));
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
        self.authorities.last().map(|authority| authority.certificate.as_str())
    }

    /// PEM: the authorities whose certificates are accepted.
    pub fn trusted(&self) -> String {
        self.authorities.iter().map(|authority| authority.certificate.as_str()).collect()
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
        Self { hash, purpose, name, created_at, expires_at, revoked: false, keys: BTreeSet::new() }
    }

    /// Whether it is neither revoked nor expired.
    pub fn is_valid(&self, now: Timestamp) -> bool {
        !self.revoked && self.expires_at > now
    }

    /// # Errors
    /// `TOKEN_WRONG_PURPOSE`, `TOKEN_USED`, `WRONG_GROUPING`.
    fn may_certify(&self, state: &ClusterState, subject: &Subject, key: &Digest) -> Result<(), Rejection> {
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
        Err(Rejection::new(Code::TOKEN_USED, format!("the token was used {uses} times already, its limit"))
            .hint("create another one: kctl node token create"))
    }
}

fn create(
    state: &mut ClusterState,
    at: LogStamp,
    id: String,
    token: TokenRecord,
    limit: usize,
) -> Result<(), Rejection> {
    let now = at.proposed_at;
    let tokens = &mut state.access.tokens;
    if tokens.contains_key(&id) {
        return Err(Rejection::new(Code::REQUEST_ID_REUSED, format!("there is a token {id} already")));
    }
    let is_kept = |token: &TokenRecord| now.since(token.expires_at) < KEPT_MS;
    let is_full = match state.feature_level {
        Level::ONE | Level::TWO => tokens.values().filter(|token| is_kept(token)).count() >= MAX_TOKENS,
        _ => tokens.values().filter(|token| token.is_valid(now)).count() >= limit,
    };
    if is_full {
        return Err(Rejection::new(
            Code::TOO_MANY_TOKENS,
            format!("a cluster has at most {MAX_TOKENS} valid tokens"),
        )
        .hint("revoke some, or give tokens a shorter life with --ttl"));
    }

    tokens.retain(|_, token| is_kept(token));
    // Ended tokens only explain errors, so the oldest one makes room.
    if tokens.len() >= 2 * MAX_TOKENS {
        let ended = tokens.iter().filter(|(_, token)| !token.is_valid(now));
        let oldest = ended.min_by_key(|(_, token)| token.created_at).map(|(id, _)| id.clone());
        oldest.and_then(|id| tokens.remove(&id));
    }
    tokens.insert(id, token);
    Ok(())
}

/// The answer of a plain cluster to a request about credentials.
pub fn not_secured() -> Fault {
    Fault::new(Code::NOT_SECURED, "this cluster has no encryption and needs no credentials")
        .hint("turn it on first: kctl cluster encrypt")
}

/// Whether the change was made already.
pub(super) fn is_so(state: &ClusterState, change: &AccessChange) -> bool {
    let tokens = &state.access.tokens;
    match change {
        AccessChange::RevokeToken { id } => tokens.get(id).is_some_and(|token| token.revoked),
        AccessChange::Require => state.access.required,
        AccessChange::Redeem { id, key, .. } => tokens.get(id).is_some_and(|token| token.keys.contains(key)),
        _ => false,
    }
}

pub(super) fn change(
    state: &mut ClusterState,
    at: LogStamp,
    change: AccessChange,
) -> Result<Vec<Event>, Rejection> {
    let event = Event::AccessChanged { verb: change.verb().into() };
    if !state.access.is_secured() && !matches!(change, AccessChange::Secure { .. }) {
        return Err(not_secured());
    }

    match change {
        AccessChange::Secure { authority, id, token, required } => {
            if state.access.is_secured() {
                return Err(Rejection::new(Code::SUPERSEDED, "the cluster uses certificates already"));
            }
            create(state, at, id, token, MAX_TOKENS)?;
            state.access.required = required;
            state.access.authorities.extend(authority);
        }
        AccessChange::Require => state.access.required = true,
        AccessChange::CreateToken { id, token } => {
            let is_login = matches!(token.purpose, TokenPurpose::Requests { once: true, .. });
            create(state, at, id, token, if is_login { MAX_TOKENS + RESERVED } else { MAX_TOKENS })?;
        }
        AccessChange::ExchangeToken { used, id, token } => {
            if state.access.tokens.get(&used).is_none_or(|used| used.revoked) {
                return Err(Rejection::new(
                    Code::TOKEN_REVOKED,
                    format!("the token {used} was used for a login already"),
                )
                .hint("ask an administrator for: kctl auth token create"));
            }
            create(state, at, id, token, usize::MAX)?;
            state.access.tokens.entry(used).and_modify(|used| used.revoked = true);
        }
        AccessChange::RevokeToken { id } => {
            let Some(token) = state.access.tokens.get_mut(&id) else {
                return Err(Rejection::new(Code::TOKEN_NOT_FOUND, format!("there is no token {id}"))
                    .hint("kctl auth token list"));
            };
            token.revoked = true;
        }
        AccessChange::Redeem { id, hash, subject, installation, key } => {
            let subject = subject.parse()?;
            state.access.find(&id, &hash, at.proposed_at)?.may_certify(state, &subject, &key)?;
            let Some(token) = state.access.tokens.get_mut(&id) else { return Ok(vec![event]) };
            token.keys.insert(key);
            if let (TokenPurpose::Nodes { group, .. }, Subject::Node(node)) = (&token.purpose, subject) {
                state.access.admitted.insert(node, Admission { group: group.clone(), installation });
            }
        }
        AccessChange::AddAuthority { authority } => state.access.authorities.push(authority),
        AccessChange::RetireAuthorities => {
            let former = state.access.authorities.len().saturating_sub(1);
            state.access.authorities.drain(..former);
        }
    }
    Ok(vec![event])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_tokens_count_and_an_administrator_can_always_log_in() {
        let token = |once, ttl_ms| {
            let purpose = TokenPurpose::Requests { role: Role::Admin, group: None, once };
            TokenRecord::new(Digest([0; 32]), purpose, String::new(), Timestamp(0), ttl_ms)
        };
        let create = |state: &mut ClusterState, id: &str, once| {
            let at = LogStamp { index: 1, offset: 0, proposed_at: Timestamp(10) };
            let made = change(state, at, AccessChange::CreateToken { id: id.into(), token: token(once, 99) });
            made.map(drop).map_err(|rejection| rejection.code)
        };
        let with = |count: usize, ttl_ms| {
            let tokens = (0..count).map(|n| (n.to_string(), token(false, ttl_ms))).collect();
            ClusterState {
                access: Access { required: true, tokens, ..Access::default() },
                ..ClusterState::current()
            }
        };

        let mut expired = with(2 * MAX_TOKENS, 5);
        assert_eq!(create(&mut expired, "new", false), Ok(()));
        assert_eq!(expired.access.tokens.len(), 2 * MAX_TOKENS);

        let mut full = with(MAX_TOKENS, 99);
        assert_eq!(create(&mut full, "new", false), Err(Code::TOO_MANY_TOKENS));
        assert_eq!(create(&mut full, "login", true), Ok(()));

        let mut mixed = ClusterState { feature_level: Level::ONE, ..with(MAX_TOKENS, 5) };
        assert_eq!(create(&mut mixed, "new", false), Err(Code::TOO_MANY_TOKENS), "as older members decide");
    }
}
