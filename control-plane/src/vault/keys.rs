//! Decides which key seals, which members have it, and when the cluster changes to another.
//!
//! The cluster changes its key when every member reports the same new one.
#![deny(clippy::disallowed_methods)]

use kctl_shared::attention::names;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::proto::v1::Condition;

use crate::artifacts::sealed::{id_of, lacks_key, sealed_with};
use crate::membership::controller::HoldingsByMember;
use crate::state::ClusterState;
use crate::state::members::MemberState;

/// The id of the key that seals. Until one is recorded, the authority or the cluster's own key tell it.
pub fn in_use(state: &ClusterState) -> Option<String> {
    let recorded = state.sealing.as_ref().map(|sealing| sealing.key.clone());
    recorded
        .or_else(|| sealed_with(&state.access.authorities.last()?.key))
        .or_else(|| state.sealing_key.as_ref().map(id_of))
}

/// The id of the key that every member needs in its file; `None` if the replicated state has the key.
pub fn needed(state: &ClusterState) -> Option<String> {
    in_use(state).filter(|id| {
        state
            .sealing_key
            .as_ref()
            .is_none_or(|minted| id_of(minted) != *id)
    })
}

/// Checks that `who`, whose file has the keys `own`, has the `needed` one.
///
/// # Errors
/// `SEALING_KEY_WRONG`.
pub fn check(needed: Option<&str>, who: &str, own: &[String]) -> Result<(), Fault> {
    match needed {
        Some(id) if own.iter().all(|own| own != id) => Err(lacks_key(who, id)),
        _ => Ok(()),
    }
}

/// The members whose files do not begin with the key `id`, or that do not answer.
fn without(state: &ClusterState, members: &HoldingsByMember, id: &str) -> Vec<String> {
    let has = |member: &u64| {
        members
            .get(member)
            .and_then(|m| m.sealing_keys.first())
            .is_some_and(|own| own == id)
    };
    let all = state
        .members
        .iter()
        .filter(|(_, member)| member.standing != MemberState::Removed);
    all.filter(|(member, _)| !has(member))
        .map(|(member, _)| member.to_string())
        .collect()
}

/// Whether the cluster should change to the key `id`: every member has it first in its file.
pub fn is_due(state: &ClusterState, members: &HoldingsByMember, id: &str) -> bool {
    state.feature_level >= Level::THREE
        && state
            .sealing
            .as_ref()
            .is_none_or(|sealing| sealing.key != id)
        && without(state, members, id).is_empty()
}

/// Members that lack the cluster's key, and a change of the key that is not complete.
pub fn conditions(state: &ClusterState, members: &HoldingsByMember) -> Vec<Condition> {
    let in_use = in_use(state);
    let needed = needed(state);
    let reporting = || {
        members
            .iter()
            .filter(|(_, member)| member.level >= Level::THREE)
    };
    let lacking = reporting()
        .filter_map(|(id, member)| {
            check(
                needed.as_deref(),
                &format!("member {id}"),
                &member.sealing_keys,
            )
            .err()
        })
        .map(|fault| Condition {
            code: fault.code.into(),
            message: fault.message,
        });

    let new = reporting()
        .filter_map(|(_, m)| m.sealing_keys.first())
        .find(|id| Some(*id) != in_use.as_ref());
    let pending = new
        .map(|id| (id, without(state, members, id)))
        .filter(|(_, others)| !others.is_empty());
    let pending = pending.map(|(id, others)| Condition {
        code: Code::SEALING_KEY_PENDING.into(),
        message: format!(
            "the sealing key {id} is not in use yet; members that do not have it first: {}",
            names(&others)
        ),
    });
    lacking.chain(pending).collect()
}
