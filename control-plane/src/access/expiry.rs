//! Reports when the certificate authority, the members' certificates and tokens expire, and warns
//! ahead of time.
#![deny(clippy::disallowed_methods)]

use kctl_protocol::certificate::{DAY_MS, Validity};
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{ClusterView, Condition, ExpiryView};
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use kctl_state::state::access::{AccessState, TokenPurpose, TokenRecord};
use kctl_storage::member_report::MemberReports;

/// How long before the authority's expiry to warn. A company may take weeks to issue a new one.
const AUTHORITY_NOTICE_MS: u64 = 90 * DAY_MS;
const TOKEN_NOTICE_MS: u64 = 14 * DAY_MS;
/// Tokens with a shorter lifetime are meant to expire, so they cause no warning.
const LONG_LIVED_MS: u64 = 7 * DAY_MS;
/// Most tokens in a view.
const MAX_TOKENS: usize = 20;

/// Adds the expiries and their warnings to the leader's view.
pub fn add_expiries(
    view: &mut ClusterView,
    access: &AccessState,
    authority: Option<Validity>,
    members: &MemberReports,
    now: Timestamp,
) {
    if let Some(validity) = authority {
        view.expiries
            .push(expiry_view("authority", String::new(), validity));
        if validity.expires_soon(now, AUTHORITY_NOTICE_MS) {
            view.conditions.push(expiry_warning(
                Code::AUTHORITY_EXPIRING,
                "the certificate authority",
                validity,
                now,
            ));
        }
    }

    for (id, member) in members {
        let Some(report) = &member.certificate else {
            continue;
        };
        view.expiries
            .push(expiry_view("member", id.to_string(), report.validity));
        view.conditions
            .extend(report.condition(&format!("the certificate of member {id}"), now));
    }

    for (id, token) in tokens_expiring_next(access, now) {
        let validity = validity(token);
        view.expiries
            .push(expiry_view("token", id.clone(), validity));
        if validity.expires_soon(now, TOKEN_NOTICE_MS) {
            let subject = format!("the token {id} ({})", token.name);
            view.conditions.push(expiry_warning(
                Code::TOKEN_EXPIRING,
                &subject,
                validity,
                now,
            ));
        }
    }
}

fn expiry_view(kind: &str, subject: String, validity: Validity) -> ExpiryView {
    ExpiryView {
        kind: kind.into(),
        subject,
        expires_at: Some(validity.until.to_proto()),
    }
}

fn expiry_warning(code: Code, subject: &str, validity: Validity, now: Timestamp) -> Condition {
    let message = format!("{subject} {}", validity.describe_expiry(now));
    Failure::new(code, message).into()
}

fn validity(token: &TokenRecord) -> Validity {
    Validity {
        from: token.created_at,
        until: token.expires_at,
    }
}

/// The long-lived tokens of people and scripts that expire next.
fn tokens_expiring_next(access: &AccessState, now: Timestamp) -> Vec<(&String, &TokenRecord)> {
    let mut tokens: Vec<_> = access
        .tokens
        .iter()
        .filter(|(_, token)| token.is_valid(now))
        .filter(|(_, token)| matches!(token.purpose, TokenPurpose::Requests { .. }))
        .filter(|(_, token)| validity(token).length_ms() >= LONG_LIVED_MS)
        .collect();
    tokens.sort_by_key(|(_, token)| token.expires_at);
    tokens.truncate(MAX_TOKENS);
    tokens
}
