//! Tests the pure decisions about members.

use kctl_storage::member_report::MemberReport;

use super::*;

fn member(standing: MemberState) -> Member {
    Member {
        address: MemberAddress::default(),
        standing,
    }
}

/// A reachable voter whose log matches the leader's up to index `matched`.
fn voter(matched: u64) -> MemberInfo {
    MemberInfo {
        address: MemberAddress::default(),
        voter: true,
        matched: Some(matched),
        reachable: Some(true),
    }
}

fn unreachable_voter(matched: u64) -> MemberInfo {
    MemberInfo {
        reachable: Some(false),
        ..voter(matched)
    }
}

fn learner(matched: u64) -> MemberInfo {
    MemberInfo {
        voter: false,
        ..voter(matched)
    }
}

struct Cluster {
    wanted: BTreeMap<u64, Member>,
    actual: BTreeMap<u64, MemberInfo>,
    reports: BTreeMap<u64, MemberReport>,
}

impl Cluster {
    /// Voters 1 to 3, of which 1 leads. A member with a higher id has a longer log.
    fn new() -> Self {
        let all = 1..=3;
        Self {
            wanted: all
                .clone()
                .map(|id| (id, member(MemberState::Voter)))
                .collect(),
            actual: all.map(|id| (id, voter(900 + id))).collect(),
            reports: BTreeMap::new(),
        }
    }

    fn view(&self) -> MembershipView<'_> {
        MembershipView {
            me: 1,
            applied_index: 1_000,
            wanted: &self.wanted,
            actual: &self.actual,
            reports: &self.reports,
        }
    }
}

#[test]
fn a_learner_is_promoted_only_with_log_and_artifacts() {
    let mut cluster = Cluster::new();
    assert_eq!(next_change(cluster.view()), None);
    cluster.wanted.insert(4, member(MemberState::Joining));
    assert_eq!(
        next_change(cluster.view()),
        Some(MembershipChange::AddLearner(4, MemberAddress::default()))
    );

    cluster.actual.insert(4, learner(10));
    assert_eq!(next_change(cluster.view()), None, "its report is unknown");

    // The leader is at index 1,000. The learner has received and applied only 10 entries.
    let promotion = Some(MembershipChange::Promote(4));
    let mut report = MemberReport {
        applied_index: 10,
        ..MemberReport::default()
    };
    cluster.reports.insert(4, report.clone());
    assert_ne!(next_change(cluster.view()), promotion);

    // It has received the log, but not applied it.
    cluster.actual.insert(4, learner(999));
    assert_ne!(next_change(cluster.view()), promotion);

    // It has applied the log, but lacks an artifact.
    report.applied_index = 999;
    report.artifacts_missing = 1;
    cluster.reports.insert(4, report.clone());
    assert_ne!(next_change(cluster.view()), promotion);

    // It has everything.
    report.artifacts_missing = 0;
    cluster.reports.insert(4, report);
    assert_eq!(next_change(cluster.view()), promotion);
}

#[test]
fn a_leaving_leader_hands_over_first() {
    let mut cluster = Cluster::new();
    cluster.wanted.insert(1, member(MemberState::Leaving));
    assert_eq!(
        next_change(cluster.view()),
        Some(MembershipChange::HandOver(3)),
        "the one with the longest log"
    );
    cluster.actual.insert(3, unreachable_voter(903));
    assert_eq!(
        next_change(cluster.view()),
        Some(MembershipChange::HandOver(2)),
        "a reachable one"
    );
    cluster.wanted.insert(2, member(MemberState::Leaving));
    assert_eq!(
        next_change(cluster.view()),
        Some(MembershipChange::TakeOut(2))
    );
    cluster.actual.remove(&2);
    assert_eq!(next_change(cluster.view()), None, "no member can take over");
}

#[test]
fn a_removal_that_leaves_no_reachable_majority_is_rejected() {
    let mut cluster = Cluster::new();
    assert!(ensure_quorum_without(cluster.view(), 2).is_ok());
    cluster.actual.insert(3, unreachable_voter(0));
    assert_eq!(
        ensure_quorum_without(cluster.view(), 2).unwrap_err().code,
        Code::MEMBER_QUORUM
    );
    assert!(
        ensure_quorum_without(cluster.view(), 3).is_ok(),
        "the unreachable member may be removed"
    );
    cluster.wanted.insert(3, member(MemberState::Leaving));
    assert!(
        ensure_quorum_without(cluster.view(), 2).is_ok(),
        "the only voter left reaches itself"
    );
}
