//! The commands that change tokens and certificate authorities, and their texts in the audit log.

use kctl_protocol::digest::Digest;
use kctl_protocol::name::{GroupName, NodeId};
use serde::{Deserialize, Serialize};

use super::access::{SealedAuthority, TokenRecord};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// Begins to use certificates. `token` is the first administrator's. If credentials are not
    /// `required` yet, plain connections are accepted until [`Self::Require`].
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
    /// Revokes the token `used` and creates another, so that of two logins with it only one
    /// succeeds.
    ExchangeToken {
        used: String,
        id: String,
        token: TokenRecord,
    },
    RevokeToken {
        id: String,
    },
    /// Lets a token from a backup act again.
    ApproveToken {
        id: String,
    },
    /// Uses the token with this `id` and `hash` to get a certificate for `subject`.
    Redeem {
        id: String,
        hash: Digest,
        subject: String,
        /// Identifies the agent's installation, if the subject is a node.
        installation: Option<Digest>,
        /// Hash of the request for the certificate, so that a retry counts as no further use.
        key: Digest,
    },
    /// Like [`Self::Redeem`], for an ephemeral node, such as a container. The token must be
    /// valid for `group`. The cluster counts the token's use, but keeps no record of the join.
    RedeemEphemeral {
        id: String,
        hash: Digest,
        node: NodeId,
        group: GroupName,
        key: Digest,
    },
    AddAuthority {
        authority: SealedAuthority,
    },
    /// Accepts only certificates of the newest authority.
    RetireAuthorities,
}

impl AccessChange {
    /// The verb of the audit record.
    pub(in crate::state) fn verb(&self) -> &'static str {
        match self {
            Self::Secure { .. } => "access.secure",
            Self::Require => "access.require",
            Self::CreateToken { .. } => "token.create",
            Self::ExchangeToken { .. } => "token.exchange",
            Self::RevokeToken { .. } => "token.revoke",
            Self::ApproveToken { .. } => "token.approve",
            Self::Redeem { .. } | Self::RedeemEphemeral { .. } => "token.use",
            Self::AddAuthority { .. } => "authority.add",
            Self::RetireAuthorities => "authority.retire",
        }
    }

    /// The detail of the audit record.
    pub(in crate::state) fn detail(&self) -> String {
        match self {
            Self::Secure { id, token, .. }
            | Self::CreateToken { id, token }
            | Self::ExchangeToken { id, token, .. } => {
                format!("{id}: {}, until {}", token.purpose, token.expires_at)
            }
            Self::RevokeToken { id } | Self::ApproveToken { id } => id.clone(),
            Self::Redeem { id, subject, .. } => format!("{id}: {subject}"),
            Self::RedeemEphemeral { id, node, .. } => format!("{id}: node/{node}"),
            Self::Require | Self::AddAuthority { .. } | Self::RetireAuthorities => String::new(),
        }
    }
}
