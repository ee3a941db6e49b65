//! The commands that change tokens and certificate authorities, and their texts in the audit log.

use kctl_protocol::digest::Digest;
use kctl_protocol::level::FeatureLevel;
use kctl_protocol::name::{GroupName, NodeId};
use serde::{Deserialize, Serialize};

use super::access::{SealedAuthority, TokenPurpose, TokenRecord};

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
    /// Whether the change needs members that know ephemeral nodes and their tokens.
    pub(in crate::state) fn is_for_ephemeral_nodes(&self) -> bool {
        match self {
            // Ephemeral nodes join with a token that has no limit on its uses.
            Self::CreateToken { token, .. } => token.is_unlimited(),
            other => matches!(other, Self::RedeemEphemeral { .. }),
        }
    }

    /// The verb of the audit record.
    pub(in crate::state) fn verb(&self) -> &'static str {
        match self {
            Self::Secure { .. } => "access.secure",
            Self::Require => "access.require",
            Self::CreateToken { .. } => "token.create",
            Self::ExchangeToken { .. } => "token.exchange",
            Self::RevokeToken { .. } => "token.revoke",
            Self::Redeem { .. } | Self::RedeemEphemeral { .. } => "token.use",
            Self::AddAuthority { .. } => "authority.add",
            Self::RetireAuthorities => "authority.retire",
        }
    }

    /// The detail of the audit record. The audit log hashes it, so all members must use the same
    /// words: those of `level`, the feature level that the whole cluster supports.
    pub(in crate::state) fn detail(&self, level: FeatureLevel) -> String {
        match self {
            Self::Secure { id, token, .. }
            | Self::CreateToken { id, token }
            | Self::ExchangeToken { id, token, .. } => {
                let purpose = describe_purpose(&token.purpose, level);
                format!("{id}: {purpose}, until {}", token.expires_at)
            }
            Self::RevokeToken { id } => id.clone(),
            Self::Redeem { id, subject, .. } => format!("{id}: {subject}"),
            Self::RedeemEphemeral { id, node, .. } => format!("{id}: node/{node}"),
            Self::Require | Self::AddAuthority { .. } | Self::RetireAuthorities => String::new(),
        }
    }
}

fn describe_purpose(purpose: &TokenPurpose, level: FeatureLevel) -> String {
    let is_single_use = matches!(
        purpose,
        TokenPurpose::Nodes { uses: 1, .. } | TokenPurpose::Members { uses: 1 }
    );
    if level < FeatureLevel::FOUR && is_single_use {
        // Older members write "1 times", so add an "s" to "1 time" to get the same hash.
        return format!("{purpose}s");
    }
    purpose.to_string()
}
