//! Applies the commands that turn encryption on, create, use and revoke tokens, and rotate
//! certificate authorities.
//!
//! `Secure` turns certificates on, and `Require` then rejects callers without credentials. A new
//! machine trades a join token for its certificate. In that command, `id` and `hash` identify the
//! token.

use kctl_protocol::certificate::CertificateSubject;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::GroupName;
use kctl_protocol::time::Timestamp;

use super::{AccessChange, Admission, MAX_TOKENS, TokenPurpose, TokenRecord, not_secured};
use crate::state::command::{Event, LogStamp, Rejection};
use crate::state::model::ClusterState;
use crate::state::rejections::superseded;

/// More tokens for an administrator's login, so that a full cluster does not lock its owners out.
const RESERVED_FOR_LOGINS: usize = 100;
/// How long a token is kept past its expiry, even if it was revoked earlier. A script that still
/// uses it gets an error that says what happened to it.
const ENDED_TOKEN_RETENTION_MS: u64 = 7 * 86_400_000;
/// The most tokens in the state, including revoked and expired ones.
const MAX_STORED_TOKENS: usize = 2 * MAX_TOKENS;

/// Whether the change is known to repeat an earlier one, so that the audit log can leave it out.
pub(in crate::state) fn is_already_applied(state: &ClusterState, change: &AccessChange) -> bool {
    let tokens = &state.access.tokens;
    match change {
        AccessChange::RevokeToken { id } => tokens.get(id).is_some_and(|token| token.revoked),
        AccessChange::ApproveToken { id } => tokens.get(id).is_some_and(|token| !token.restored),
        AccessChange::Require => state.access.required,
        // `key` is the hash of the machine's request. A retry does not count as another use.
        AccessChange::Redeem { id, key, .. } => {
            tokens.get(id).is_some_and(|token| token.keys.contains(key))
        }
        _ => false,
    }
}

/// Applies the command `ChangeAccess`. A cluster without encryption accepts only `Secure`.
pub(in crate::state) fn change(
    state: &mut ClusterState,
    at: LogStamp,
    change: AccessChange,
) -> Result<Vec<Event>, Rejection> {
    let event = Event::AccessChanged {
        verb: change.verb().into(),
    };
    if !state.access.is_secured() && !matches!(change, AccessChange::Secure { .. }) {
        return Err(not_secured());
    }

    match change {
        AccessChange::Secure {
            authority,
            id,
            token,
            required,
        } => {
            if state.access.is_secured() {
                return Err(superseded("the cluster uses certificates already"));
            }
            create_token(state, at, id, token, MAX_TOKENS)?;
            state.access.required = required;
            state.access.authorities.extend(authority);
        }
        AccessChange::Require => state.access.required = true,
        AccessChange::CreateToken { id, token } => {
            let limit = token_limit_for(&token.purpose);
            create_token(state, at, id, token, limit)?;
        }
        AccessChange::ExchangeToken { used, id, token } => {
            exchange_token(state, at, used, id, token)?
        }
        AccessChange::RevokeToken { id } => token_mut(state, &id)?.revoked = true,
        AccessChange::ApproveToken { id } => {
            let token = token_mut(state, &id)?;
            token.ensure_not_ended(&id, at.proposed_at)?;
            token.restored = false;
        }
        AccessChange::Redeem {
            id,
            hash,
            subject,
            installation,
            key: request_hash,
        } => {
            let subject = subject.parse()?;
            let token = state.access.find(&id, &hash, at.proposed_at)?;
            token.ensure_can_certify(state, &subject, &request_hash)?;
            record_join(state, &id, subject, installation, request_hash);
        }
        // A short-lived node, such as a container, uses the token but gets no record of its join.
        AccessChange::RedeemEphemeral {
            id,
            hash,
            node,
            group,
            key: request_hash,
        } => {
            let token = state.access.find(&id, &hash, at.proposed_at)?;
            ensure_token_is_for_group(token, &group)?;
            token.ensure_can_certify(state, &CertificateSubject::Node(node), &request_hash)?;
            state
                .access
                .tokens
                .entry(id)
                .and_modify(|token| token.count_use(request_hash));
        }
        AccessChange::AddAuthority { authority } => state.access.authorities.push(authority),
        AccessChange::RetireAuthorities => {
            // Only the newest authority stays.
            let retired_count = state.access.authorities.len().saturating_sub(1);
            state.access.authorities.drain(..retired_count);
        }
    }
    Ok(vec![event])
}

fn ensure_token_is_for_group(token: &TokenRecord, group: &GroupName) -> Result<(), Rejection> {
    // The lookup fails for a token of another group. The limit itself does not matter here.
    token.use_limit_for(group).map(drop)
}

fn token_limit_for(purpose: &TokenPurpose) -> usize {
    match purpose {
        // A one-time token is for a login, which exchanges it for a lasting one.
        TokenPurpose::Requests { once: true, .. } => MAX_TOKENS + RESERVED_FOR_LOGINS,
        _ => MAX_TOKENS,
    }
}

/// Stores a new token unless the cluster has `limit` valid ones, and forgets tokens that ended long
/// ago.
fn create_token(
    state: &mut ClusterState,
    at: LogStamp,
    id: String,
    token: TokenRecord,
    limit: usize,
) -> Result<(), Rejection> {
    let now = at.proposed_at;
    if state.access.tokens.contains_key(&id) {
        return Err(Rejection::new(
            Code::REQUEST_ID_REUSED,
            format!("there is a token {id} already"),
        ));
    }
    if is_at_token_limit(state, now, limit) {
        return Err(Rejection::new(
            Code::TOO_MANY_TOKENS,
            format!("a cluster has at most {MAX_TOKENS} valid tokens"),
        )
        .hint("revoke some, or give tokens a shorter life with --ttl"));
    }

    forget_ended_tokens(state, now);
    state.access.tokens.insert(id, token);
    Ok(())
}

fn is_at_token_limit(state: &ClusterState, now: Timestamp, limit: usize) -> bool {
    let tokens = state.access.tokens.values();
    if state.former_format.limits_only_valid_tokens() {
        tokens.filter(|token| token.is_valid(now)).count() >= limit
    } else {
        tokens.filter(|token| is_kept(token, now)).count() >= MAX_TOKENS
    }
}

/// Whether the token has not expired, or has expired only recently.
fn is_kept(token: &TokenRecord, now: Timestamp) -> bool {
    now.since(token.expires_at) < ENDED_TOKEN_RETENTION_MS
}

fn forget_ended_tokens(state: &mut ClusterState, now: Timestamp) {
    // Only its record keeps the leader from registering a revoked token of `node_tokens` again.
    let spares_unlimited = state.former_format.spares_revoked_unlimited_tokens();
    let goes_last = |token: &TokenRecord| spares_unlimited && token.revoked && token.is_unlimited();

    let tokens = &mut state.access.tokens;
    tokens.retain(|_, token| is_kept(token, now));
    // Other ended tokens only explain errors, so the oldest one makes room.
    if tokens.len() >= MAX_STORED_TOKENS {
        let ended = tokens.iter().filter(|(_, token)| !token.is_valid(now));
        let oldest = ended
            .min_by_key(|(_, token)| (goes_last(token), token.created_at))
            .map(|(id, _)| id.clone());
        if let Some(oldest) = oldest {
            tokens.remove(&oldest);
        }
    }
}

/// Replaces the one-time token `used_id` by a new one, at the first login with it.
fn exchange_token(
    state: &mut ClusterState,
    at: LogStamp,
    used_id: String,
    new_id: String,
    token: TokenRecord,
) -> Result<(), Rejection> {
    let used_token = state.access.tokens.get(&used_id);
    if used_token.is_none_or(|used| used.revoked) {
        let message = format!("the token {used_id} was used for a login already");
        return Err(Rejection::new(Code::TOKEN_REVOKED, message)
            .hint("ask an administrator for: kctl auth token create"));
    }

    // One token replaces another, so no limit applies.
    create_token(state, at, new_id, token, usize::MAX)?;
    state
        .access
        .tokens
        .entry(used_id)
        .and_modify(|used| used.revoked = true);
    Ok(())
}

fn token_mut<'a>(state: &'a mut ClusterState, id: &str) -> Result<&'a mut TokenRecord, Rejection> {
    state.access.tokens.get_mut(id).ok_or_else(|| {
        let message = format!("there is no token {id}");
        Rejection::new(Code::TOKEN_NOT_FOUND, message).hint("kctl auth token list")
    })
}

/// Counts a use of a join token. For a node, also remembers the group that the token was for, which
/// is checked when its agent connects.
fn record_join(
    state: &mut ClusterState,
    token_id: &str,
    subject: CertificateSubject,
    installation: Option<Digest>,
    request_hash: Digest,
) {
    let Some(token) = state.access.tokens.get_mut(token_id) else {
        return;
    };
    token.count_use(request_hash);
    if let TokenPurpose::Nodes { group, .. } = &token.purpose
        && let CertificateSubject::Node(node) = subject
    {
        let admission = Admission {
            group: group.clone(),
            installation,
        };
        state.access.admitted.insert(node, admission);
    }
}

#[cfg(test)]
mod tests {
    use kctl_protocol::format::Format;

    use crate::state::format_migration::FormerFormat;
    use kctl_protocol::certificate::UNLIMITED_USES;

    use super::*;
    use crate::state::access::{AccessState, Role};

    const NOW: Timestamp = Timestamp(10);
    const EXPIRED_TTL_MS: u64 = 5;
    const VALID_TTL_MS: u64 = 99;
    const ORDINARY: TokenPurpose = TokenPurpose::Requests {
        role: Role::Admin,
        group: None,
        once: false,
    };
    const LOGIN: TokenPurpose = TokenPurpose::Requests {
        role: Role::Admin,
        group: None,
        once: true,
    };

    fn token(purpose: TokenPurpose, ttl_ms: u64) -> TokenRecord {
        TokenRecord::new(
            Digest([0; 32]),
            purpose,
            String::new(),
            Timestamp(0),
            ttl_ms,
        )
    }

    fn state_with_tokens(count: usize, ttl_ms: u64) -> ClusterState {
        ClusterState {
            access: AccessState {
                required: true,
                tokens: (0..count)
                    .map(|n| (n.to_string(), token(ORDINARY, ttl_ms)))
                    .collect(),
                ..AccessState::default()
            },
            ..ClusterState::default()
        }
    }

    fn try_create(state: &mut ClusterState, purpose: TokenPurpose) -> Result<(), Code> {
        let at = LogStamp {
            index: 1,
            offset: 0,
            proposed_at: NOW,
        };
        let command = AccessChange::CreateToken {
            id: "new".into(),
            token: token(purpose, VALID_TTL_MS),
        };
        change(state, at, command)
            .map(drop)
            .map_err(|rejection| rejection.code)
    }

    #[test]
    fn an_expired_token_makes_room_for_a_new_one() {
        let mut state = state_with_tokens(2 * MAX_TOKENS, EXPIRED_TTL_MS);
        assert_eq!(try_create(&mut state, ORDINARY), Ok(()));
        assert_eq!(state.access.tokens.len(), 2 * MAX_TOKENS);
    }

    #[test]
    fn a_revoked_unlimited_join_token_outlasts_other_ended_tokens() {
        let purpose = TokenPurpose::Nodes {
            group: "pods".parse().unwrap(),
            uses: UNLIMITED_USES,
        };
        let revoked = TokenRecord {
            revoked: true,
            ..token(purpose, VALID_TTL_MS)
        };
        for (format, is_spared) in [(Format(6), false), (Format::CURRENT, true)] {
            let mut state = state_with_tokens(MAX_STORED_TOKENS, EXPIRED_TTL_MS);
            state.former_format = FormerFormat::of(format);
            // Of tokens of equal age, this id comes first.
            state.access.tokens.insert("0".into(), revoked.clone());

            assert_eq!(try_create(&mut state, ORDINARY), Ok(()));
            assert_eq!(state.access.tokens.contains_key("0"), is_spared);
        }
    }

    #[test]
    fn a_full_cluster_creates_only_tokens_for_a_login() {
        let mut state = state_with_tokens(MAX_TOKENS, VALID_TTL_MS);
        assert_eq!(try_create(&mut state, ORDINARY), Err(Code::TOO_MANY_TOKENS));
        assert_eq!(try_create(&mut state, LOGIN), Ok(()));
    }

    #[test]
    fn in_format_one_expired_tokens_count_against_the_limit() {
        let mut state = state_with_tokens(MAX_TOKENS, EXPIRED_TTL_MS);
        state.former_format = FormerFormat::of(Format(1));
        assert_eq!(try_create(&mut state, ORDINARY), Err(Code::TOO_MANY_TOKENS));
    }
}
