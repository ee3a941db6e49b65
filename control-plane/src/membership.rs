//! Compares the wanted members with the actual ones, and decides the next change.
//!
//! This file is pure. [`controller`] makes the changes on the leader, [`departure`] detects on any member that it was
//! removed.
//!
//! The wanted members are replicated state; the actual ones are the consensus configuration. They change one at a time.
#![deny(clippy::disallowed_methods)]

pub mod controller;
pub mod departure;
pub mod join;
pub mod levels;

use std::collections::BTreeMap;

use kctl_shared::certificate::CertificateReport;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::plural;

use crate::raft::MemberInfo;
use crate::state::ClusterState;
use crate::state::members::{Member, MemberAddress, MemberState};

/// A learner that is at most this many entries behind the leader counts as caught up.
pub const CAUGHT_UP: u64 = 100;

/// What a member has stored, by its last report to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Holdings {
    pub applied_index: u64,
    /// Number of the catalogue's artifacts that the member lacks.
    pub artifacts_missing: u32,
    /// The version of kctl, and the highest feature level that it supports.
    pub version: String,
    pub level: Level,
    pub certificate: Option<CertificateReport>,
    /// Public ids of the keys in its `sealing_key_file`.
    pub sealing_keys: Vec<String>,
}

/// The inputs of every decision here.
#[derive(Clone, Copy, Debug)]
pub struct MembershipView<'a> {
    pub me: u64,
    /// The leader's applied index.
    pub applied_index: u64,
    /// The cluster's feature level.
    pub level: Level,
    pub wanted: &'a BTreeMap<u64, Member>,
    pub actual: &'a BTreeMap<u64, MemberInfo>,
    pub holdings: &'a BTreeMap<u64, Holdings>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    AddLearner(u64, MemberAddress),
    Promote(u64),
    /// This member is leaving but leads, so another one must take over first.
    HandOver(u64),
    TakeOut(u64),
}

/// The next change, if one is due. Consensus makes one change at a time.
pub fn next(view: MembershipView<'_>) -> Option<MembershipChange> {
    let leaving = |id: &u64| view.wanted.get(id).is_some_and(|m| !m.is_wanted());
    if let Some(id) = view.actual.keys().find(|id| **id != view.me && leaving(id)) {
        return Some(MembershipChange::TakeOut(*id));
    }
    if leaving(&view.me) && view.actual.contains_key(&view.me) {
        return successor(view).map(MembershipChange::HandOver);
    }
    let joining = || {
        view.wanted
            .iter()
            .filter(|(_, m)| m.standing == MemberState::Joining)
    };
    if let Some((id, member)) = joining().find(|(id, _)| !view.actual.contains_key(id)) {
        return Some(MembershipChange::AddLearner(*id, member.address.clone()));
    }
    joining()
        .find(|(id, _)| is_ready(view, **id))
        .map(|(id, _)| MembershipChange::Promote(*id))
}

/// Whether a learner has the log and every artifact in the catalogue, and can follow the log from here on.
fn is_ready(view: MembershipView<'_>, id: u64) -> bool {
    let near = |index: u64| index + CAUGHT_UP >= view.applied_index;
    let log = view
        .actual
        .get(&id)
        .and_then(|m| m.matched)
        .is_some_and(near);
    let is_complete =
        |h: &Holdings| near(h.applied_index) && h.artifacts_missing == 0 && h.level >= view.level;
    log && view.holdings.get(&id).is_some_and(is_complete)
}

/// Checks that every member supports the level `needed`. A member that does not answer may be of any version. Only in a new
/// cluster is it left out: a majority must be enough to start one, and that member has no data yet.
///
/// # Errors
/// `FEATURE_LEVEL`, for the first member that is in the way.
pub fn supports(
    state: &ClusterState,
    holdings: &BTreeMap<u64, Holdings>,
    needed: Level,
) -> Result<(), Fault> {
    let members = state
        .members
        .iter()
        .filter(|(_, member)| member.standing != MemberState::Removed);
    for (id, _) in members {
        let (why, hint) = match holdings.get(id) {
            Some(Holdings { version, level, .. }) if *level < needed => (
                format!("runs kctl {version} with level {level}"),
                format!("upgrade member {id}"),
            ),
            None if !state.is_new() => (
                "does not answer, so its version is unknown".to_owned(),
                format!("upgrade and start member {id}, or remove it: kctl cluster remove {id}"),
            ),
            _ => continue,
        };
        let message =
            format!("this needs feature level {needed} on all members, but member {id} {why}");
        return Err(Fault::new(Code::FEATURE_LEVEL, message).hint(hint));
    }
    Ok(())
}

/// The highest level above the cluster's that this build and all members support. Members below level 3 cannot decode the
/// command that raises it.
pub fn next_level(state: &ClusterState, holdings: &BTreeMap<u64, Holdings>) -> Option<Level> {
    let mut levels = (Level::THREE.0..=Level::SUPPORTED.0).rev().map(Level);
    levels.find(|level| *level > state.feature_level && supports(state, holdings, *level).is_ok())
}

/// The reachable voter with the longest log that is not leaving.
pub fn successor(view: MembershipView<'_>) -> Option<u64> {
    let stays = |id: &u64| view.wanted.get(id).is_none_or(Member::is_wanted);
    let fit = view
        .actual
        .iter()
        .filter(|(id, m)| **id != view.me && m.voter && m.reachable == Some(true) && stays(id));
    fit.max_by_key(|(id, m)| (m.matched, std::cmp::Reverse(**id)))
        .map(|(id, _)| *id)
}

/// Checks that a majority remains reachable without this member. The replicated state cannot check that, because it
/// does not know which members are reachable.
///
/// # Errors
/// `MEMBER_QUORUM` if too few of the remaining voters are reachable.
pub fn keeps_quorum(view: MembershipView<'_>, without: u64) -> Result<(), Fault> {
    let stays = |id: &u64| *id != without && view.wanted.get(id).is_none_or(Member::is_wanted);
    let left: Vec<_> = view
        .actual
        .iter()
        .filter(|(id, m)| m.voter && stays(id))
        .collect();
    let reached = left
        .iter()
        .filter(|(id, m)| **id == view.me || m.reachable == Some(true))
        .count();
    if reached > left.len() / 2 || left.is_empty() {
        return Ok(());
    }
    let message = format!(
        "without member {without}, only {reached} of {} would be reachable, which is not a majority",
        plural::count(left.len(), "voter")
    );
    Err(Fault::new(Code::MEMBER_QUORUM, message)
        .hint("start the members that are down, or add a member first: kctl cluster join URL"))
}

#[cfg(test)]
mod tests;
