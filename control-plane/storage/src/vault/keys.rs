//! Pure decisions about the sealing key, which encrypts the cluster's secrets: which one is in use,
//! which members lack it, and when to rotate it.
//!
//! Each member reports the ids of the keys in its `sealing_key_file`. The cluster rotates to a key
//! once that key comes first in the file of every member.
#![deny(clippy::disallowed_methods)]

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::Condition;
use kctl_protocol::spec::Failure;
use kctl_state::state::ClusterState;
use kctl_state::state::members::MemberState;

use crate::artifacts::sealed::{id_of, missing_key_error, sealed_with};
use crate::member_report::MemberReports;

/// The id of the current key. Before the first rotation, that is the key that sealed the
/// certificate authority, or else the key that the cluster created itself.
pub fn current_key_id(state: &ClusterState) -> Option<String> {
    if let Some(last_rotation) = &state.sealing {
        return Some(last_rotation.key.clone());
    }
    if let Some(authority) = state.access.authorities.last()
        && let Some(id) = sealed_with(&authority.key)
    {
        return Some(id);
    }
    generated_key_id(state)
}

/// The id of the key that a cluster without key files creates, and keeps in its replicated state.
fn generated_key_id(state: &ClusterState) -> Option<String> {
    state.sealing_key.as_ref().map(id_of)
}

/// The id of the key that every member needs in its file; `None` if the replicated state has the
/// key.
pub fn required_file_key_id(state: &ClusterState) -> Option<String> {
    let current_id = current_key_id(state);
    if current_id == generated_key_id(state) {
        return None;
    }
    current_id
}

/// Checks that `member`, which has the keys `key_ids`, has the `needed` one, if any is needed.
///
/// # Errors
/// `SEALING_KEY_WRONG`.
pub fn ensure_has_key(needed: Option<&str>, member: &str, key_ids: &[String]) -> Result<(), Fault> {
    match needed {
        Some(id) if !key_ids.iter().any(|key_id| key_id == id) => {
            Err(missing_key_error(member, id))
        }
        _ => Ok(()),
    }
}

/// The members whose files do not begin with the key `id`, or that do not answer.
fn members_not_ready_for(state: &ClusterState, reports: &MemberReports, id: &str) -> Vec<String> {
    state
        .members
        .iter()
        .filter(|(_, member)| member.standing != MemberState::Removed)
        .filter(|(member_id, _)| first_key_id(reports, **member_id) != Some(id))
        .map(|(member_id, _)| member_id.to_string())
        .collect()
}

fn first_key_id(reports: &MemberReports, member_id: u64) -> Option<&str> {
    let report = reports.get(&member_id)?;
    report.sealing_keys.first().map(String::as_str)
}

/// Whether the cluster should change to the key `id`: every member has it first in its file.
pub fn is_rotation_due(state: &ClusterState, reports: &MemberReports, id: &str) -> bool {
    // Only a recorded rotation counts, not `current_key_id`. So a cluster that began with this key
    // still rotates to it once, which records the key in `state.sealing`.
    let has_rotated_to_it = state
        .sealing
        .as_ref()
        .is_some_and(|sealing| sealing.key == id);
    !has_rotated_to_it && members_not_ready_for(state, reports, id).is_empty()
}

/// Warnings for the cluster's status: members that lack its key, and an unfinished rotation.
pub fn conditions(state: &ClusterState, reports: &MemberReports) -> Vec<Condition> {
    let required_id = required_file_key_id(state);
    let mut conditions = Vec::new();
    for (member_id, report) in reports {
        if let Err(fault) = ensure_has_key(
            required_id.as_deref(),
            &format!("member {member_id}"),
            &report.sealing_keys,
        ) {
            conditions.push(Failure::from(fault).into());
        }
    }
    conditions.extend(pending_rotation(state, reports));
    conditions
}

/// A warning if some members have a new key first in their files, but others do not yet.
fn pending_rotation(state: &ClusterState, reports: &MemberReports) -> Option<Condition> {
    let current_id = current_key_id(state);
    let new_id = reports
        .values()
        .filter_map(|report| report.sealing_keys.first())
        .find(|id| Some(*id) != current_id.as_ref())?;
    let members_behind = members_not_ready_for(state, reports, new_id);
    if members_behind.is_empty() {
        return None;
    }
    let message = format!(
        "the sealing key {new_id} is not in use yet; members that do not have it first: {}",
        join_names(&members_behind)
    );
    Some(Failure::new(Code::SEALING_KEY_PENDING, message).into())
}
