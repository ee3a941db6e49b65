//! Checks who may use the control plane: the tokens of people and scripts, the tokens with which
//! machines join, and the authorities that issue certificates.
//!
//! A cluster without encryption has none of this, and every caller may do everything.
//!
//! The replicated state has the hashes of tokens and the encrypted keys of the authorities. It also
//! counts a token's uses, so if two machines race for the last one, only one gets a certificate.
//! Each authority certifies its successor, so clients that know only the old one still accept
//! members.
//!
//! Encrypting a running cluster takes two log entries. [`AccessChange::Secure`] creates the
//! authority, and all machines get certificates while plain connections still work.
//! [`AccessChange::Require`] then forbids those. Stored addresses keep their `http://`, but are
//! dialled with TLS (`Keys::always_encrypts`).

mod change;
mod holders;

use kctl_protocol::certificate::CertificateSubject;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::plural;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_protocol::time::Timestamp;

pub(super) use change::{change, is_already_applied};
pub use holders::{check_agent, check_holder};

use super::command::Rejection;
use super::model::ClusterState;
pub use super::stored::access::{
    AccessState, Admission, Role, SealedAuthority, TokenPurpose, TokenRecord,
};
pub use super::stored::access_change::AccessChange;

/// Most valid tokens at once.
pub const MAX_TOKENS: usize = 10_000;

impl AccessState {
    /// Finds the token with this id and this hash of its secret, if it is valid at `now`.
    ///
    /// # Errors
    /// `TOKEN_UNKNOWN`, `TOKEN_REVOKED`, `TOKEN_EXPIRED`, `TOKEN_RESTORED`.
    pub fn find(&self, id: &str, hash: &Digest, now: Timestamp) -> Result<&TokenRecord, Fault> {
        let Some(token) = self.tokens.get(id).filter(|token| token.hash == *hash) else {
            return Err(Fault::new(
                Code::TOKEN_UNKNOWN,
                format!("this cluster has no token {id}"),
            )
            .hint("check the address, or ask an administrator for: kctl auth token create"));
        };
        token.ensure_not_ended(id, now)?;
        if token.restored {
            let message = format!("the token {id} comes from a backup, and is not approved yet");
            let hint = format!("ask an administrator for: kctl node approve token/{id}");
            return Err(Fault::new(Code::TOKEN_RESTORED, message).hint(hint));
        }
        Ok(token)
    }

    /// Whether the cluster requires credentials, or at least has an authority to issue them.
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
    pub fn trusted_authorities(&self) -> String {
        self.authorities
            .iter()
            .map(|authority| authority.certificate.as_str())
            .collect()
    }
}

impl TokenRecord {
    fn ensure_not_ended(&self, id: &str, now: Timestamp) -> Result<(), Fault> {
        if self.revoked {
            return Err(
                Fault::new(Code::TOKEN_REVOKED, format!("the token {id} was revoked"))
                    .hint("ask an administrator for: kctl auth token create"),
            );
        }
        if self.expires_at <= now {
            return Err(Fault::new(
                Code::TOKEN_EXPIRED,
                format!("the token {id} expired at {}", self.expires_at),
            )
            .hint("ask an administrator for a new one"));
        }
        Ok(())
    }

    /// Checks that the token would let another node join `group`.
    ///
    /// # Errors
    /// `TOKEN_WRONG_PURPOSE`, `TOKEN_USED`, `WRONG_GROUPING`.
    pub fn ensure_admits_to(&self, group: &GroupName) -> Result<(), Fault> {
        let use_limit = self.use_limit_for(group)?;
        // `keys` has one hash for each use of a limited token.
        if self.keys.len() < use_limit as usize {
            Ok(())
        } else {
            Err(used_up(use_limit))
        }
    }

    /// How many nodes the token may admit to the group, if it is for that group at all.
    fn use_limit_for(&self, wanted: &GroupName) -> Result<u32, Fault> {
        let hint = suggest_node_token(wanted);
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

    /// Checks that the token may be used for a certificate of `subject` with this key.
    ///
    /// # Errors
    /// `TOKEN_WRONG_PURPOSE`, `TOKEN_USED`, `WRONG_GROUPING`.
    fn ensure_can_certify(
        &self,
        state: &ClusterState,
        subject: &CertificateSubject,
        key: &Digest,
    ) -> Result<(), Rejection> {
        let use_limit = self.use_limit_for_subject(state, subject)?;
        // A retry whose first answer was lost does not count as another use.
        let is_retry = self.keys.contains(key);
        if is_retry || self.keys.len() < use_limit as usize {
            return Ok(());
        }
        Err(used_up(use_limit))
    }

    /// How often the token may be used. Fails if it is not for this kind of machine or its group.
    fn use_limit_for_subject(
        &self,
        state: &ClusterState,
        subject: &CertificateSubject,
    ) -> Result<u32, Fault> {
        match (&self.purpose, subject) {
            (TokenPurpose::Nodes { group, uses }, CertificateSubject::Node(node)) => {
                if let Some(record) = state.nodes.get(node)
                    && record.group != *group
                {
                    let message = format!(
                        "the token is for group {group}, but node {node} is in group {}",
                        record.group
                    );
                    return Err(Rejection::new(Code::WRONG_GROUPING, message)
                        .hint(suggest_node_token(&record.group)));
                }
                Ok(*uses)
            }
            (TokenPurpose::Members { uses }, CertificateSubject::Member(_)) => Ok(*uses),
            _ => Err(Rejection::new(
                Code::TOKEN_WRONG_PURPOSE,
                format!("the token does not let {subject} join"),
            )
            .hint("nodes: kctl node token create; members: kctl cluster token create")),
        }
    }
}

pub fn suggest_node_token(group: &GroupName) -> SuggestedCommand {
    SuggestedCommand::new("node token")
        .arg("create")
        .explicit_group(group)
}

fn used_up(uses: u32) -> Fault {
    Fault::new(
        Code::TOKEN_USED,
        format!(
            "the token was used {} already, its limit",
            plural::count(uses, "time")
        ),
    )
    .hint(
        "create another one; for nodes: kctl node token create; for members: \
           kctl cluster token create",
    )
}

/// The error of a cluster without encryption for a request about credentials.
pub fn not_secured() -> Fault {
    Fault::new(
        Code::NOT_SECURED,
        "this cluster has no encryption and needs no credentials",
    )
    .hint("turn it on first: kctl cluster encrypt")
}
