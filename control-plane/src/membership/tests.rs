//! Tests the pure decisions about members and feature levels.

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
            level: FeatureLevel::TWO,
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
    let mut report = report_at_level(FeatureLevel::TWO);
    report.applied_index = 10;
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

    // The same learner is not promoted if its feature level is below the cluster's.
    cluster.reports.insert(
        4,
        MemberReport {
            applied_index: 999,
            ..report_at_level(FeatureLevel::ONE)
        },
    );
    assert_eq!(
        next_change(cluster.view()),
        None,
        "it could not follow the log"
    );
}

fn report_at_level(level: FeatureLevel) -> MemberReport {
    MemberReport {
        level,
        version: "0.1.0".into(),
        ..MemberReport::default()
    }
}

/// The state of members 1 to 3 before their first command.
fn new_cluster() -> ClusterState {
    ClusterState {
        members: Cluster::new().wanted,
        ..ClusterState::default()
    }
}

/// The same after a command, which has left an audit record.
fn used_cluster() -> ClusterState {
    let mut state = new_cluster();
    state.audit.count = 1;
    state
}

/// Asks for level 3 while member 1 supports it, and member 3 is silent.
fn require_level_three(state: &ClusterState, level_of_member_2: FeatureLevel) -> Result<(), Fault> {
    let reports = BTreeMap::from([
        (1, report_at_level(FeatureLevel::THREE)),
        (2, report_at_level(level_of_member_2)),
    ]);
    ensure_all_support(state, &reports, FeatureLevel::THREE)
}

#[test]
fn an_older_member_blocks_a_level() {
    let fault = require_level_three(&new_cluster(), FeatureLevel::TWO).unwrap_err();
    assert!(
        fault
            .message
            .contains("member 2 runs kctl 0.1.0 with level 2")
    );
}

#[test]
fn a_silent_member_does_not_keep_a_new_cluster_from_starting() {
    require_level_three(&new_cluster(), FeatureLevel::THREE).unwrap();
}

#[test]
fn a_silent_member_blocks_a_level_once_the_cluster_is_in_use() {
    let fault = require_level_three(&used_cluster(), FeatureLevel::THREE).unwrap_err();
    assert!(fault.message.contains("member 3 does not answer"));
}

#[test]
fn a_removed_member_blocks_no_level() {
    let mut state = used_cluster();
    state.members.insert(3, member(MemberState::Removed));
    require_level_three(&state, FeatureLevel::THREE).unwrap();
}

#[test]
fn the_level_rises_to_that_of_the_oldest_member() {
    let later = FeatureLevel(FeatureLevel::SUPPORTED.0 + 1);
    for (current, oldest, expected) in [
        // A member of level 2 cannot decode the command that raises the level.
        (FeatureLevel::ONE, FeatureLevel::TWO, None),
        (
            FeatureLevel::ONE,
            FeatureLevel::THREE,
            Some(FeatureLevel::THREE),
        ),
        (
            FeatureLevel::ONE,
            FeatureLevel::FOUR,
            Some(FeatureLevel::FOUR),
        ),
        (FeatureLevel::THREE, FeatureLevel::THREE, None),
        (
            FeatureLevel::THREE,
            FeatureLevel::FOUR,
            Some(FeatureLevel::FOUR),
        ),
        // The leader never goes beyond the level that its own build supports.
        (FeatureLevel::THREE, later, Some(FeatureLevel::SUPPORTED)),
        (FeatureLevel::SUPPORTED, later, None),
    ] {
        let state = ClusterState {
            members: Cluster::new().wanted,
            feature_level: current,
            ..ClusterState::default()
        };
        let reports = BTreeMap::from([
            (1, report_at_level(later)),
            (2, report_at_level(oldest)),
            (3, report_at_level(later)),
        ]);
        assert_eq!(
            next_level(&state, &reports),
            expected,
            "at {current}, with a member of {oldest}"
        );
    }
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
