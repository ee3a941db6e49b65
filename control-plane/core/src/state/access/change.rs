//! The commands that change [`super::Access`], and their rules.

use kctl_shared::certificate::Subject;
use kctl_shared::codes::Code;
use kctl_shared::level::Level;

use super::{AccessChange, Admission, MAX_TOKENS, TokenPurpose, TokenRecord, not_secured};
use crate::state::command::{Event, LogStamp, Rejection};
use crate::state::model::ClusterState;
use crate::state::rejections::outdated;

/// More tokens for an administrator's login, so that a full cluster does not lock its owners out.
const RESERVED: usize = 100;
/// How long ended tokens are kept. A script that still uses one gets an error that says what happened to it.
const KEPT_MS: u64 = 7 * 86_400_000;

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
        return Err(Rejection::new(
            Code::REQUEST_ID_REUSED,
            format!("there is a token {id} already"),
        ));
    }
    let is_kept = |token: &TokenRecord| now.since(token.expires_at) < KEPT_MS;
    let is_full = match state.feature_level {
        Level::ONE | Level::TWO => {
            tokens.values().filter(|token| is_kept(token)).count() >= MAX_TOKENS
        }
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
        let oldest = ended
            .min_by_key(|(_, token)| token.created_at)
            .map(|(id, _)| id.clone());
        oldest.and_then(|id| tokens.remove(&id));
    }
    tokens.insert(id, token);
    Ok(())
}

/// Whether the change was made already.
pub(in crate::state) fn is_so(state: &ClusterState, change: &AccessChange) -> bool {
    let tokens = &state.access.tokens;
    match change {
        AccessChange::RevokeToken { id } => tokens.get(id).is_some_and(|token| token.revoked),
        AccessChange::Require => state.access.required,
        AccessChange::Redeem { id, key, .. } => {
            tokens.get(id).is_some_and(|token| token.keys.contains(key))
        }
        _ => false,
    }
}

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
                return Err(outdated("the cluster uses certificates already"));
            }
            create(state, at, id, token, MAX_TOKENS)?;
            state.access.required = required;
            state.access.authorities.extend(authority);
        }
        AccessChange::Require => state.access.required = true,
        AccessChange::CreateToken { id, token } => {
            let is_login = matches!(token.purpose, TokenPurpose::Requests { once: true, .. });
            create(
                state,
                at,
                id,
                token,
                if is_login {
                    MAX_TOKENS + RESERVED
                } else {
                    MAX_TOKENS
                },
            )?;
        }
        AccessChange::ExchangeToken { used, id, token } => {
            if state
                .access
                .tokens
                .get(&used)
                .is_none_or(|used| used.revoked)
            {
                return Err(Rejection::new(
                    Code::TOKEN_REVOKED,
                    format!("the token {used} was used for a login already"),
                )
                .hint("ask an administrator for: kctl auth token create"));
            }
            create(state, at, id, token, usize::MAX)?;
            state
                .access
                .tokens
                .entry(used)
                .and_modify(|used| used.revoked = true);
        }
        AccessChange::RevokeToken { id } => {
            let Some(token) = state.access.tokens.get_mut(&id) else {
                return Err(Rejection::new(
                    Code::TOKEN_NOT_FOUND,
                    format!("there is no token {id}"),
                )
                .hint("kctl auth token list"));
            };
            token.revoked = true;
        }
        AccessChange::Redeem {
            id,
            hash,
            subject,
            installation,
            key,
        } => {
            let subject = subject.parse()?;
            state
                .access
                .find(&id, &hash, at.proposed_at)?
                .may_certify(state, &subject, &key)?;
            let Some(token) = state.access.tokens.get_mut(&id) else {
                return Ok(vec![event]);
            };
            token.count_use(key);
            if let (TokenPurpose::Nodes { group, .. }, Subject::Node(node)) =
                (&token.purpose, subject)
            {
                state.access.admitted.insert(
                    node,
                    Admission {
                        group: group.clone(),
                        installation,
                    },
                );
            }
        }
        AccessChange::RedeemEphemeral {
            id,
            hash,
            node,
            group,
            key,
        } => {
            let token = state.access.find(&id, &hash, at.proposed_at)?;
            token.uses_for(&group)?;
            token.may_certify(state, &Subject::Node(node), &key)?;
            state
                .access
                .tokens
                .entry(id)
                .and_modify(|token| token.count_use(key));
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
    use kctl_shared::digest::Digest;
    use kctl_shared::time::Timestamp;

    use super::*;
    use crate::state::access::{Access, Role};

    #[test]
    fn only_valid_tokens_count_and_an_administrator_can_always_log_in() {
        let token = |once, ttl_ms| {
            let purpose = TokenPurpose::Requests {
                role: Role::Admin,
                group: None,
                once,
            };
            TokenRecord::new(
                Digest([0; 32]),
                purpose,
                String::new(),
                Timestamp(0),
                ttl_ms,
            )
        };
        let create = |state: &mut ClusterState, id: &str, once| {
            let at = LogStamp {
                index: 1,
                offset: 0,
                proposed_at: Timestamp(10),
            };
            let made = change(
                state,
                at,
                AccessChange::CreateToken {
                    id: id.into(),
                    token: token(once, 99),
                },
            );
            made.map(drop).map_err(|rejection| rejection.code)
        };
        let with = |count: usize, ttl_ms| {
            let tokens = (0..count)
                .map(|n| (n.to_string(), token(false, ttl_ms)))
                .collect();
            ClusterState {
                access: Access {
                    required: true,
                    tokens,
                    ..Access::default()
                },
                ..ClusterState::current()
            }
        };

        let mut expired = with(2 * MAX_TOKENS, 5);
        assert_eq!(create(&mut expired, "new", false), Ok(()));
        assert_eq!(expired.access.tokens.len(), 2 * MAX_TOKENS);

        let mut full = with(MAX_TOKENS, 99);
        assert_eq!(create(&mut full, "new", false), Err(Code::TOO_MANY_TOKENS));
        assert_eq!(create(&mut full, "login", true), Ok(()));

        let mut mixed = ClusterState {
            feature_level: Level::ONE,
            ..with(MAX_TOKENS, 5)
        };
        assert_eq!(
            create(&mut mixed, "new", false),
            Err(Code::TOO_MANY_TOKENS),
            "as older members decide"
        );
    }

    #[test]
    fn the_audit_text_of_a_released_level_stays() {
        let purpose = TokenPurpose::Members { uses: 1 };
        let token = TokenRecord::new(Digest([0; 32]), purpose, String::new(), Timestamp(0), 99);
        let change = AccessChange::CreateToken {
            id: "t".into(),
            token,
        };

        assert!(
            change
                .detail(Level::THREE)
                .starts_with("t: join as a member, 1 times, until")
        );
        assert!(
            change
                .detail(Level::FOUR)
                .starts_with("t: join as a member, 1 time, until")
        );
    }
}
