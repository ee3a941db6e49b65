//! The members of the control plane: what people decided, and how far that is carried out.
//!
//! A decision is a command. The leader then changes the consensus configuration, whose entries come back here through
//! [`configured`]. A used id is never accepted again: a member that returned under its old id with an empty store could
//! vote twice in the same term.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::codes::Code;

use super::audit::{AuditDraft, CONTROL_PLANE, list};
use super::command::{Event, LogStamp, Rejection};
use super::model::ClusterState;
pub use super::stored::members::{Member, MemberAddress, MemberState};

/// Most members at once, including those that are joining or leaving: five, and two more while members are replaced.
pub const MAX_MEMBERS: usize = 7;

pub(super) fn admit(
    state: &mut ClusterState,
    id: u64,
    address: MemberAddress,
) -> Result<Vec<Event>, Rejection> {
    let admitted = Event::MemberAdmitted { id };

    // Look up the id first: a retry would otherwise conflict with its own address.
    match state.members.get(&id) {
        Some(known) if known.address == address && known.is_wanted() => return Ok(vec![admitted]),
        Some(known) => {
            let message = match known.standing {
                MemberState::Removed => {
                    format!("member id {id} was used before, by a member that was removed")
                }
                _ => format!("member id {id} is in use, at {}", known.address.grpc),
            };
            return Err(Rejection::new(Code::MEMBER_ID_REUSED, message)
                .hint("give the new member an id that was never used, and an empty data_dir"));
        }
        None => {}
    }

    let others = || {
        state
            .members
            .iter()
            .filter(|(_, m)| m.standing != MemberState::Removed)
    };
    let same = |m: &MemberAddress| m.raft == address.raft || m.grpc == address.grpc;
    if let Some((other, _)) = others().find(|(_, m)| same(&m.address)) {
        return Err(Rejection::new(
            Code::MEMBER_ADDRESS_IN_USE,
            format!("member {other} already uses an address of member {id}"),
        )
        .hint(format!("give the new member its own addresses, or remove the other one first: kctl cluster remove {other}")));
    }
    if others().count() >= MAX_MEMBERS {
        return Err(Rejection::new(
            Code::TOO_MANY_MEMBERS,
            format!("a cluster has at most {MAX_MEMBERS} members at once"),
        )
        .hint("kctl cluster remove ID"));
    }

    state.members.insert(
        id,
        Member {
            address,
            standing: MemberState::Joining,
        },
    );
    Ok(vec![admitted])
}

pub(super) fn dismiss(state: &mut ClusterState, id: u64) -> Result<Vec<Event>, Rejection> {
    let is_other_voter =
        |(other, m): (&u64, &Member)| *other != id && m.standing == MemberState::Voter;
    let has_other_voter = state.members.iter().any(is_other_voter);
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

/// Records a change of the consensus configuration. Call it for final configurations, not for the joint one in between.
pub fn configured(
    state: &mut ClusterState,
    at: LogStamp,
    nodes: &BTreeMap<u64, MemberAddress>,
    voters: &BTreeSet<u64>,
) {
    for (id, address) in nodes {
        let votes = voters.contains(id);
        let now = if votes {
            MemberState::Voter
        } else {
            MemberState::Joining
        };
        let address = || MemberAddress {
            founding: false,
            ..address.clone()
        };
        let member = state.members.entry(*id).or_insert_with(|| Member {
            address: address(),
            standing: now,
        });
        if votes && member.standing == MemberState::Joining {
            member.standing = MemberState::Voter;
        }
    }
    for (_, member) in state
        .members
        .iter_mut()
        .filter(|(id, _)| !nodes.contains_key(id))
    {
        // A joining member is not in the configuration yet.
        if member.standing != MemberState::Joining {
            member.standing = MemberState::Removed;
        }
    }
    if state.audit.count > 0 || nodes.values().all(|address| !address.founding) {
        let learners = nodes.keys().filter(|id| !voters.contains(id));
        record(state, at, list(voters), list(learners));
    }
}

fn record(state: &mut ClusterState, at: LogStamp, voters: String, learners: String) {
    let detail = format!("voters {voters}; learners {learners}");
    let draft = AuditDraft {
        verb: "member.configure",
        detail,
        ..AuditDraft::default()
    };
    state.audit.append(at, CONTROL_PLANE, draft);
}

/// Records the first members in the audit log with the first command, because their own log entry has no time.
pub(super) fn record_founding(state: &mut ClusterState, at: LogStamp) {
    if state.audit.count == 0 && !state.members.is_empty() {
        let standing = |wanted| {
            state
                .members
                .iter()
                .filter(move |(_, m)| m.standing == wanted)
                .map(|(id, _)| id)
        };
        let voters = list(standing(MemberState::Voter));
        let learners = list(standing(MemberState::Joining));
        record(state, at, voters, learners);
    }
}
