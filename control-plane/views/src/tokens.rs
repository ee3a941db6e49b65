//! The view of a token.

use kctl_protocol::certificate::JoinRole;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::time::Timestamp;
use kctl_state::state::access::{TokenPurpose, TokenRecord};

/// The `uses` in the view of a token that is not for joining.
const USES_NOT_COUNTED: u32 = 0;

pub fn token_view(id: &str, token: &TokenRecord, now: Timestamp) -> v1::TokenView {
    let used = token.used();
    let (role, group, uses) = match &token.purpose {
        TokenPurpose::Requests { role, group, .. } => {
            (role.as_str(), group.as_ref(), USES_NOT_COUNTED)
        }
        TokenPurpose::Nodes { group, uses } => (JoinRole::Node.as_str(), Some(group), *uses),
        TokenPurpose::Members { uses } => (JoinRole::Member.as_str(), None, *uses),
    };
    let state = if token.revoked {
        "revoked"
    } else if token.expires_at <= now {
        "expired"
    } else if uses != USES_NOT_COUNTED && used >= uses {
        "used"
    } else if token.restored {
        "restored"
    } else {
        "valid"
    };
    v1::TokenView {
        id: id.to_owned(),
        name: token.name.clone(),
        role: role.to_owned(),
        group: group.map(GroupName::to_string).unwrap_or_default(),
        created_at: Some(token.created_at.to_proto()),
        expires_at: Some(token.expires_at.to_proto()),
        state: state.to_owned(),
        used,
        uses,
    }
}
