//! When the authority, the members' certificates and tokens expire, and the warnings before that.
#![deny(clippy::disallowed_methods)]

use kctl_shared::certificate::{DAY_MS, Validity};
use kctl_shared::codes::Code;
use kctl_shared::proto::v1::{ClusterView, Condition, ExpiryView};
use kctl_shared::time::Timestamp;

use crate::membership::controller::HoldingsByMember;
use crate::state::access::{Access, TokenPurpose, TokenRecord};

/// A company may take weeks to issue an authority.
const AUTHORITY_NOTICE_MS: u64 = 90 * DAY_MS;
const TOKEN_NOTICE_MS: u64 = 14 * DAY_MS;
/// Shorter tokens are meant to expire.
const LONG_LIVED_MS: u64 = 7 * DAY_MS;
/// Most tokens in a view.
const TOKENS: usize = 20;

/// Adds the expiries and their warnings to the leader's view.
pub fn describe(
    view: &mut ClusterView,
    access: &Access,
    authority: Option<Validity>,
    members: &HoldingsByMember,
    now: Timestamp,
) {
    let mut add = |kind: &str, subject: String, validity: Validity, warning: Option<Condition>| {
        view.expiries.push(ExpiryView {
            kind: kind.into(),
            subject,
            expires_at: Some(validity.until.to_proto()),
        });
        view.conditions.extend(warning);
    };
    let warn = |code: Code, what: &str, validity: Validity, notice_ms| {
        let condition = || Condition {
            code: code.into(),
            message: format!("{what} {}", validity.ending(now)),
        };
        validity.is_ending(now, notice_ms).then(condition)
    };

    if let Some(validity) = authority {
        let warning = warn(
            Code::AUTHORITY_EXPIRING,
            "the certificate authority",
            validity,
            AUTHORITY_NOTICE_MS,
        );
        add("authority", String::new(), validity, warning);
    }
    for (id, report) in members
        .iter()
        .filter_map(|(id, member)| Some((id, member.certificate.as_ref()?)))
    {
        add(
            "member",
            id.to_string(),
            report.validity,
            report.condition(&format!("the certificate of member {id}"), now),
        );
    }
    for (id, token) in next_tokens(access, now) {
        let what = format!("the token {id} ({})", token.name);
        let validity = validity(token);
        add(
            "token",
            id.clone(),
            validity,
            warn(Code::TOKEN_EXPIRING, &what, validity, TOKEN_NOTICE_MS),
        );
    }
}

fn validity(token: &TokenRecord) -> Validity {
    Validity {
        from: token.created_at,
        until: token.expires_at,
    }
}

/// The long-lived tokens of people and scripts that expire next.
fn next_tokens(access: &Access, now: Timestamp) -> Vec<(&String, &TokenRecord)> {
    let is_long_lived = |token: &TokenRecord| {
        matches!(token.purpose, TokenPurpose::Requests { .. })
            && validity(token).length_ms() >= LONG_LIVED_MS
    };
    let mut tokens: Vec<_> = access
        .tokens
        .iter()
        .filter(|(_, t)| t.is_valid(now) && is_long_lived(t))
        .collect();
    tokens.sort_by_key(|(_, token)| token.expires_at);
    tokens.truncate(TOKENS);
    tokens
}
