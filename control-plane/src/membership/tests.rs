use super::*;

fn member(standing: MemberState) -> Member {
    Member {
        address: MemberAddress::default(),
        standing,
    }
}

fn info(voter: bool, matched: u64, reachable: bool) -> MemberInfo {
    MemberInfo {
        address: MemberAddress::default(),
        voter,
        matched: Some(matched),
        reachable: Some(reachable),
    }
}

struct World {
    wanted: BTreeMap<u64, Member>,
    actual: BTreeMap<u64, MemberInfo>,
    holdings: BTreeMap<u64, Holdings>,
}

impl World {
    /// Members 1 to 3, 1 leads.
    fn new() -> Self {
        let all = 1..=3;
        Self {
            wanted: all
                .clone()
                .map(|id| (id, member(MemberState::Voter)))
                .collect(),
            actual: all.map(|id| (id, info(true, 900 + id, true))).collect(),
            holdings: BTreeMap::new(),
        }
    }

    fn view(&self) -> MembershipView<'_> {
        MembershipView {
            me: 1,
            applied_index: 1_000,
            level: Level::TWO,
            wanted: &self.wanted,
            actual: &self.actual,
            holdings: &self.holdings,
        }
    }
}

#[test]
fn a_learner_is_promoted_only_with_log_and_artifacts() {
    let mut world = World::new();
    assert_eq!(next(world.view()), None);
    world.wanted.insert(4, member(MemberState::Joining));
    assert_eq!(
        next(world.view()),
        Some(MembershipChange::AddLearner(4, MemberAddress::default()))
    );
    world.actual.insert(4, info(false, 10, true));
    assert_eq!(next(world.view()), None, "its holdings are unknown");
    for (matched, applied_index, artifacts_missing, ready) in [
        (10, 10, 0, false),
        (999, 10, 0, false),
        (999, 999, 1, false),
        (999, 999, 0, true),
    ] {
        world.actual.insert(4, info(false, matched, true));
        world.holdings.insert(
            4,
            Holdings {
                applied_index,
                artifacts_missing,
                ..of_level(Level::TWO)
            },
        );
        assert_eq!(
            next(world.view()) == Some(MembershipChange::Promote(4)),
            ready,
            "{matched} {artifacts_missing}"
        );
    }
    world.holdings.insert(
        4,
        Holdings {
            applied_index: 999,
            ..of_level(Level::ONE)
        },
    );
    assert_eq!(next(world.view()), None, "it could not follow the log");
}

fn of_level(level: Level) -> Holdings {
    Holdings {
        level,
        version: "0.1.0".into(),
        ..Holdings::default()
    }
}

#[test]
fn a_level_needs_every_member_that_is_not_removed() {
    let mut state = ClusterState {
        members: World::new().wanted,
        ..ClusterState::default()
    };
    let mut holdings = BTreeMap::from([(1, of_level(Level::THREE)), (2, of_level(Level::TWO))]);
    let why = |state: &ClusterState, holdings: &_| {
        supports(state, holdings, Level::THREE)
            .err()
            .map(|f| f.message)
    };
    assert!(
        why(&state, &holdings)
            .unwrap()
            .contains("member 2 runs kctl 0.1.0 with level 2")
    );

    holdings.insert(2, of_level(Level::THREE));
    assert_eq!(why(&state, &holdings), None, "a majority starts a cluster");
    state.audit.count = 1;
    assert!(
        why(&state, &holdings)
            .unwrap()
            .contains("member 3 does not answer")
    );
    state.members.insert(3, member(MemberState::Removed));
    assert_eq!(why(&state, &holdings), None);
}

#[test]
fn the_level_rises_to_that_of_the_oldest_member() {
    let later = Level(Level::SUPPORTED.0 + 1);
    for (present, oldest, next) in [
        (Level::ONE, Level::TWO, None),
        (Level::ONE, Level::THREE, Some(Level::THREE)),
        (Level::ONE, Level::FOUR, Some(Level::FOUR)),
        (Level::THREE, Level::THREE, None),
        (Level::THREE, Level::FOUR, Some(Level::FOUR)),
        (Level::THREE, later, Some(Level::SUPPORTED)),
        (Level::SUPPORTED, later, None),
    ] {
        let state = ClusterState {
            members: World::new().wanted,
            feature_level: present,
            ..ClusterState::default()
        };
        let holdings = BTreeMap::from([
            (1, of_level(later)),
            (2, of_level(oldest)),
            (3, of_level(later)),
        ]);
        assert_eq!(
            next_level(&state, &holdings),
            next,
            "at {present}, with a member of {oldest}"
        );
    }
}

#[test]
fn a_leaving_leader_hands_over_first() {
    let mut world = World::new();
    world.wanted.insert(1, member(MemberState::Leaving));
    assert_eq!(
        next(world.view()),
        Some(MembershipChange::HandOver(3)),
        "the one with the longest log"
    );
    world.actual.insert(3, info(true, 903, false));
    assert_eq!(
        next(world.view()),
        Some(MembershipChange::HandOver(2)),
        "a reachable one"
    );
    world.wanted.insert(2, member(MemberState::Leaving));
    assert_eq!(next(world.view()), Some(MembershipChange::TakeOut(2)));
    world.actual.remove(&2);
    assert_eq!(next(world.view()), None, "no member can take over");
}

#[test]
fn a_removal_that_leaves_no_reachable_majority_is_rejected() {
    let mut world = World::new();
    assert!(keeps_quorum(world.view(), 2).is_ok());
    world.actual.insert(3, info(true, 0, false));
    assert_eq!(
        keeps_quorum(world.view(), 2).unwrap_err().code,
        Code::MEMBER_QUORUM
    );
    assert!(
        keeps_quorum(world.view(), 3).is_ok(),
        "the unreachable member may be removed"
    );
    world.wanted.insert(3, member(MemberState::Leaving));
    assert!(
        keeps_quorum(world.view(), 2).is_ok(),
        "the only voter left reaches itself"
    );
}
