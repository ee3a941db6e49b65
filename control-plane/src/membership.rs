//! Compares the wanted members with the actual ones, and decides the next change.
//!
//! This file is pure. [`controller`] makes the changes on the leader, [`departure`] detects on any
//! member that it was removed.
//!
//! The wanted members are replicated state; the actual ones are the consensus configuration. They
//! change one at a time.
#![deny(clippy::disallowed_methods)]

pub mod controller;
pub mod departure;
pub mod join;

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_raft::MemberInfo;
use kctl_state::state::members::{Member, MemberAddress, MemberState};
use kctl_storage::member_report::MemberReports;

/// A learner that is at most this many entries behind the leader counts as caught up.
pub const MAX_LEARNER_LAG: u64 = 100;

/// The inputs of every decision here.
#[derive(Clone, Copy, Debug)]
pub struct MembershipView<'a> {
    pub me: u64,
    /// The leader's applied index.
    pub applied_index: u64,
    /// The members in the replicated state.
    pub wanted: &'a BTreeMap<u64, Member>,
    /// The members in Raft's configuration.
    pub actual: &'a BTreeMap<u64, MemberInfo>,
    /// What each member reports about itself: applied index and missing artifacts. A
    /// member that does not answer has no entry.
    pub reports: &'a MemberReports,
}

impl MembershipView<'_> {
    fn joining_members(&self) -> impl Iterator<Item = (&u64, &Member)> {
        self.wanted
            .iter()
            .filter(|(_, member)| member.standing == MemberState::Joining)
    }

    fn is_leaving(&self, id: u64) -> bool {
        self.wanted
            .get(&id)
            .is_some_and(|member| !member.is_wanted())
    }

    fn is_caught_up(&self, index: u64) -> bool {
        index + MAX_LEARNER_LAG >= self.applied_index
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    AddLearner(u64, MemberAddress),
    Promote(u64),
    /// Hand leadership to this member, because the leader is leaving.
    HandOver(u64),
    /// Remove the member from Raft's configuration.
    TakeOut(u64),
}

/// The next change, if one is due. Consensus makes one change at a time.
pub fn next_change(view: MembershipView<'_>) -> Option<MembershipChange> {
    // Leaving members go first, and the leader last among them.
    let mut other_members = view.actual.keys().filter(|id| **id != view.me);
    if let Some(id) = other_members.find(|id| view.is_leaving(**id)) {
        return Some(MembershipChange::TakeOut(*id));
    }
    if view.is_leaving(view.me) && view.actual.contains_key(&view.me) {
        return successor(view).map(MembershipChange::HandOver);
    }

    // A joining member becomes a learner, and a voter once it has caught up.
    for (id, member) in view.joining_members() {
        if !view.actual.contains_key(id) {
            return Some(MembershipChange::AddLearner(*id, member.address.clone()));
        }
    }
    view.joining_members()
        .find(|(id, _)| can_promote(view, **id))
        .map(|(id, _)| MembershipChange::Promote(*id))
}

/// Whether a learner may become a voter.
fn can_promote(view: MembershipView<'_>, id: u64) -> bool {
    let Some(replicated_index) = view.actual.get(&id).and_then(|member| member.matched) else {
        return false;
    };
    let Some(report) = view.reports.get(&id) else {
        return false;
    };
    let has_log = view.is_caught_up(replicated_index) && view.is_caught_up(report.applied_index);
    let has_all_artifacts = report.artifacts_missing == 0;
    has_log && has_all_artifacts
}

/// The other voter with the longest log, among those that are reachable and not leaving. The
/// lowest id wins a tie.
pub fn successor(view: MembershipView<'_>) -> Option<u64> {
    view.actual
        .iter()
        .filter(|(id, _)| **id != view.me && !view.is_leaving(**id))
        .filter(|(_, member)| member.voter && member.reachable == Some(true))
        .max_by_key(|(id, member)| (member.matched, std::cmp::Reverse(**id)))
        .map(|(id, _)| *id)
}

/// Checks that a majority remains reachable without this member. The replicated state cannot check
/// that, because it does not know which members are reachable.
///
/// # Errors
/// `MEMBER_QUORUM` if too few of the remaining voters are reachable.
pub fn ensure_quorum_without(view: MembershipView<'_>, removed_id: u64) -> Result<(), Fault> {
    let remaining_voters: Vec<_> = view
        .actual
        .iter()
        .filter(|(id, member)| member.voter && **id != removed_id && !view.is_leaving(**id))
        .collect();
    if remaining_voters.is_empty() {
        // The state machine rejects the removal of the last voter, with an error of its own.
        return Ok(());
    }

    let reachable = remaining_voters
        .iter()
        .filter(|(id, member)| **id == view.me || member.reachable == Some(true))
        .count();
    if reachable > remaining_voters.len() / 2 {
        return Ok(());
    }
    let message = format!(
        "without member {removed_id}, only {reachable} of {} would be reachable, which is not a \
         majority",
        plural::count(remaining_voters.len(), "voter")
    );
    Err(Fault::new(Code::MEMBER_QUORUM, message)
        .hint("start the members that are down, or add a member first: kctl cluster join URL"))
}

#[cfg(test)]
mod tests;
