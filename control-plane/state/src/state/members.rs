//! Adds and removes members of the control plane, and tracks how far Raft has carried that out.
//!
//! A person's request only changes the member's `standing`. The leader then changes Raft's
//! configuration to match, and [`record_configuration`] applies the result:
//!
//! ```text
//! admit -> Joining -(Raft promotes it)-> Voter -(dismiss)-> Leaving -(Raft drops it)-> Removed
//! ```
//!
//! A used id is never accepted again: a member that returned under its old id with an empty store
//! could vote twice in the same term.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;

use super::audit::{AuditDraft, CONTROL_PLANE};
use super::command::{Event, LogStamp, Rejection};
use super::model::ClusterState;
use super::stored::audit::join_with_commas;

pub use super::stored::members::{Member, MemberAddress, MemberState};

/// Most members at once, including those that are joining or leaving: five, and two more while
/// members are replaced.
pub const MAX_MEMBERS: usize = 7;

/// Records a person's decision to add a member.
pub(super) fn admit(
    state: &mut ClusterState,
    id: u64,
    address: MemberAddress,
) -> Result<Vec<Event>, Rejection> {
    let event = Event::MemberAdmitted { id };

    // Look up the id first: a retry would otherwise conflict with its own address.
    match state.members.get(&id) {
        Some(member) if member.address == address && member.is_wanted() => return Ok(vec![event]),
        Some(member) => {
            let message = match member.standing {
                MemberState::Removed => {
                    format!("member id {id} was used before, by a member that was removed")
                }
                _ => format!("member id {id} is in use, at {}", member.address.grpc),
            };
            return Err(Rejection::new(Code::MEMBER_ID_REUSED, message)
                .hint("give the new member an id that was never used, and an empty data_dir"));
        }
        None => {}
    }

    ensure_room_for(state, id, &address)?;

    state.members.insert(
        id,
        Member {
            address,
            standing: MemberState::Joining,
        },
    );
    Ok(vec![event])
}

/// Checks that no member has one of these addresses, and that the cluster is not full.
fn ensure_room_for(
    state: &ClusterState,
    id: u64,
    address: &MemberAddress,
) -> Result<(), Rejection> {
    let current_members = || {
        state
            .members
            .iter()
            .filter(|(_, member)| member.standing != MemberState::Removed)
    };
    let address_owner = current_members().find(|(_, member)| {
        member.address.raft == address.raft || member.address.grpc == address.grpc
    });
    if let Some((other, _)) = address_owner {
        let message = format!("member {other} already uses an address of member {id}");
        let hint = format!(
            "give the new member its own addresses, or remove the other one first: \
             kctl cluster remove {other}"
        );
        return Err(Rejection::new(Code::MEMBER_ADDRESS_IN_USE, message).hint(hint));
    }
    if current_members().count() >= MAX_MEMBERS {
        return Err(Rejection::new(
            Code::TOO_MANY_MEMBERS,
            format!("a cluster has at most {MAX_MEMBERS} members at once"),
        )
        .hint("kctl cluster remove ID"));
    }
    Ok(())
}

/// Records a person's decision to remove a member.
pub(super) fn dismiss(state: &mut ClusterState, id: u64) -> Result<Vec<Event>, Rejection> {
    let has_other_voter = state
        .members
        .iter()
        .any(|(other, member)| *other != id && member.standing == MemberState::Voter);
    let Some(member) = state.members.get_mut(&id) else {
        return Err(
            Rejection::new(Code::MEMBER_NOT_FOUND, format!("there is no member {id}"))
                .hint("kctl cluster members"),
        );
    };
    if member.is_wanted() && !has_other_voter {
        return Err(Rejection::new(
            Code::LAST_MEMBER,
            format!("member {id} is the last voting member"),
        )
        .hint("add another member first: kctl cluster join URL"));
    }

    member.standing = match member.standing {
        // A member that never voted is at most a learner, so it is removed at once.
        MemberState::Joining | MemberState::Removed => MemberState::Removed,
        MemberState::Voter | MemberState::Leaving => MemberState::Leaving,
    };
    Ok(vec![Event::MemberDismissed { id }])
}

/// Records a change of Raft's configuration; `raft_members` are its voters and learners. Call it
/// for final configurations, not for the joint one in between.
pub fn record_configuration(
    state: &mut ClusterState,
    at: LogStamp,
    raft_members: &BTreeMap<u64, MemberAddress>,
    voters: &BTreeSet<u64>,
) {
    update_standings(state, raft_members, voters);

    // An audit record needs a timestamp, but Raft's first log entry has none. That entry lists the
    // cluster's founding members, and `record_founding` audits them with the first command.
    let is_founding = state.is_new() && raft_members.values().any(|address| address.founding);
    if !is_founding {
        let learners = raft_members.keys().filter(|id| !voters.contains(id));
        append_audit_record(
            state,
            at,
            join_with_commas(voters),
            join_with_commas(learners),
        );
    }
}

fn update_standings(
    state: &mut ClusterState,
    raft_members: &BTreeMap<u64, MemberAddress>,
    voters: &BTreeSet<u64>,
) {
    // Add unknown members, and promote those that have become voters.
    for (id, address) in raft_members {
        let member = state.members.entry(*id).or_insert_with(|| Member {
            address: MemberAddress {
                // This mark matters only in Raft's first log entry.
                founding: false,
                ..address.clone()
            },
            standing: MemberState::Joining,
        });
        if voters.contains(id) && member.standing == MemberState::Joining {
            member.standing = MemberState::Voter;
        }
    }

    // Members that the configuration lacks are removed. A joining one is just not in it yet.
    for (id, member) in &mut state.members {
        if !raft_members.contains_key(id) && member.standing != MemberState::Joining {
            member.standing = MemberState::Removed;
        }
    }
}

fn append_audit_record(state: &mut ClusterState, at: LogStamp, voters: String, learners: String) {
    let detail = format!("voters {voters}; learners {learners}");
    let draft = AuditDraft {
        verb: "member.configure",
        detail,
        ..AuditDraft::default()
    };
    state.audit.append(at, CONTROL_PLANE, draft);
}

/// If the command at `at` is the cluster's first, adds the founding members to the audit log.
pub(super) fn record_founding(state: &mut ClusterState, at: LogStamp) {
    if state.is_new() && !state.members.is_empty() {
        let members_in = |standing| {
            state
                .members
                .iter()
                .filter(move |(_, member)| member.standing == standing)
                .map(|(id, _)| id)
        };
        let voters = join_with_commas(members_in(MemberState::Voter));
        let learners = join_with_commas(members_in(MemberState::Joining));
        append_audit_record(state, at, voters, learners);
    }
}
