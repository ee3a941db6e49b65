//! Plugin configurations: revisions, the one node that writes them, and when Kong has them.

use std::collections::{BTreeMap, BTreeSet};

use kctl_core::desired::node_spec;
use kctl_core::rollout::configs::waiting;
use kctl_core::rollout::fleet::{AgentReport, Fleet};
use kctl_core::rollout::lease::LEASE_MS;
use kctl_core::rollout::plan;
use kctl_core::state::command::{Event, Rejection};
use kctl_core::state::configs::{ConfigRevision, RevisionWatch, WatchOutcome};
use kctl_core::state::maintenance::GroupChange;
use kctl_core::state::model::NodeFacts;
use kctl_core::state::operation::{RequestKey, TrafficCheck};
use kctl_core::state::{ClusterState, Command, LogStamp, apply, restored};
use kctl_shared::codes::Code;
use kctl_shared::configs::{ConfigReport, ConfigTask, HealReport};
use kctl_shared::digest::Digest;
use kctl_shared::name::NodeId;
use kctl_shared::spec::{Failure, KongState, LatePlane};
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{Counts, SLICE_MS, Slice};
use kctl_shared::traffic::TrafficReport;

use crate::world::group;

/// Two nodes with an Admin API, whose agents report at once.
struct Group {
    state: ClusterState,
    fleet: Fleet,
    now: Timestamp,
    index: u64,
}

fn node(n: usize) -> NodeId {
    NodeId::parse(&format!("n{n}")).unwrap()
}

pub fn revision(number: u32) -> ConfigRevision {
    ConfigRevision {
        number,
        set: Digest::of(&number.to_be_bytes()),
        count: 1,
        plugins: BTreeSet::from(["cors".to_owned()]),
        summary: "1 created".into(),
        undo_to: None,
        request: RequestKey {
            id: format!("request-{number}"),
            body: "body".into(),
        },
        reason: String::new(),
        at: Timestamp::default(),
        applied: None,
        watch: None,
    }
}

impl Group {
    fn new() -> Self {
        let mut group = Self {
            state: ClusterState::current(),
            fleet: Fleet::default(),
            now: Timestamp(1_000_000),
            index: 0,
        };
        for n in 0..2 {
            let facts = NodeFacts {
                has_admin_api: true,
                datastore: "db".into(),
                propagation_ms: 0,
            };
            let nonce = n.to_string();
            let group_name = crate::world::group();
            let register = Command::RegisterNode {
                node: node(n),
                group: group_name,
                nonce,
                boot: 1,
                facts,
            };
            group.apply(register).unwrap();
            group.hear(n, None);
        }
        group
    }

    fn apply(&mut self, command: Command) -> Result<Vec<Event>, Rejection> {
        self.index += 1;
        let at = LogStamp {
            index: self.index,
            offset: 0,
            proposed_at: self.now,
        };
        apply(&mut self.state, at, command)
    }

    fn set(&mut self, revision: ConfigRevision) -> Result<Vec<Event>, Rejection> {
        self.apply(Command::SetConfigs {
            group: group(),
            revision: Box::new(revision),
        })
    }

    fn hear(&mut self, n: usize, configs: Option<ConfigReport>) {
        let mut report = AgentReport {
            boot: 1,
            last_seen: self.now,
            ..AgentReport::default()
        };
        report.lease_until = self.now.plus_ms(LEASE_MS);
        report.status.configures = true;
        report.status.configs = configs;
        report.status.kong.state = KongState::Running;
        report.status.kong.has_admin_api = true;
        self.fleet.reports.insert(node(n), report);
    }

    /// Lets the leader decide until it has nothing to propose.
    fn decide(&mut self) -> usize {
        let mut decisions = 0;
        loop {
            let commands = plan(&self.state, &self.fleet, self.now).commands;
            if commands.is_empty() {
                return decisions;
            }
            for command in commands {
                self.apply(command).unwrap();
                decisions += 1;
            }
            assert!(decisions < 100, "the leader never rests");
        }
    }

    fn task(&self, n: usize) -> Option<ConfigTask> {
        node_spec(&self.state, &node(n)).configs
    }

    fn newest(&self) -> &ConfigRevision {
        self.state.groups[&group()].configs.newest().unwrap()
    }

    /// The node reports that Kong has everything but `refused`.
    fn finish(&mut self, n: usize, refused: BTreeMap<String, Failure>) {
        let task = self.task(n).unwrap();
        let differing = u32::try_from(refused.len()).unwrap();
        self.hear(
            n,
            Some(ConfigReport {
                scans: 1,
                differing,
                refused,
                ..ConfigReport::of(&task)
            }),
        );
    }
}

/// The outcome of a revision that Kong gets in second 20, with its default delay of 10 seconds.
/// `answers`: for a second, the successes, 4xx and 5xx in each half of it.
fn watched(phase: u64, answers: impl Fn(u64) -> [u64; 3]) -> WatchOutcome {
    let mut group = Group::new();
    let mut traffic = TrafficReport {
        busy: true,
        config_delay_ms: 10_000,
        ..TrafficReport::default()
    };
    for half in 0..100 {
        if half == 40 {
            let watch = RevisionWatch {
                check: TrafficCheck::Enforce,
                ..RevisionWatch::default()
            };
            group.hear(1, None);
            group
                .set(ConfigRevision {
                    watch: Some(watch),
                    ..revision(1)
                })
                .unwrap();
            group.decide();
            group.finish(0, BTreeMap::new());
        }

        group.now = group.now.plus_ms(SLICE_MS);
        let [successes, client_errors, server_errors] = answers(half / 2);
        let requests = successes + client_errors + server_errors;
        let counts = Counts {
            requests,
            successes,
            client_errors,
            server_errors,
            ..Counts::default()
        };
        traffic.timeline.push(
            Slice {
                counts,
                ..Slice::default()
            },
            group.now,
        );
        let report = group.fleet.reports.get_mut(&node(0)).unwrap();
        // Outside of an operation, an agent reports every three seconds.
        if half % 6 == phase || report.status.traffic.is_none() {
            (report.status.traffic, report.measured_at) = (Some(traffic.clone()), group.now);
        }
        (report.last_seen, report.lease_until) = (group.now, group.now.plus_ms(LEASE_MS));

        group.decide();
        if let Some(outcome) = (half >= 40).then(|| group.newest().outcome()).flatten() {
            return outcome.clone();
        }
    }
    panic!("the watch never ends");
}

#[test]
fn harm_is_found_although_the_workers_get_a_revision_at_the_last_moment() {
    let denied = watched(0, |second| match second {
        ..3 | 30.. => [0, 15, 0],
        _ => [15, 0, 0],
    });
    assert!(denied.is_worse, "{denied:?}");
    assert!(denied.checked.contains("were 4xx"), "{denied:?}");

    let failing = watched(
        0,
        |second| if second < 30 { [50, 0, 0] } else { [47, 0, 3] },
    );
    assert_eq!(failing.harm.map(|harm| harm.code), Some(Code::ERRORS_ROSE));
}

#[test]
fn a_denial_is_reported_although_requests_began_to_succeed_just_before_it() {
    for (phase, healthy_from) in
        (0..6).flat_map(|phase| (16..19).map(move |second| (phase, second)))
    {
        let denied = watched(phase, |second| match second {
            ..3 => [0, 5, 0],
            24.. => [0, 15, 0],
            _ => [if second < healthy_from { 0 } else { 15 }, 0, 0],
        });
        assert!(
            denied.is_worse,
            "phase {phase}, from second {healthy_from}: {denied:?}"
        );
    }
}

#[test]
fn one_node_writes_until_kong_has_the_revision_and_then_only_watches() {
    let mut group = Group::new();
    group.set(revision(1)).unwrap();
    assert_eq!(group.decide(), 1);
    let task = group.task(0).unwrap();
    assert!(task.write);
    assert!(task.set == revision(1).set);
    assert_eq!(group.task(1), None);
    let refused = BTreeMap::from([("id".to_owned(), Failure::new(Code::ENTITY_REFUSED, "no"))]);
    group.finish(0, refused.clone());
    assert_eq!(group.decide(), 1);
    assert_eq!(group.newest().applied, Some(refused));
    assert!(!group.task(0).unwrap().write);
    let heal = GroupChange::HealConfigs(true);
    let heal = Command::ChangeGroup {
        group: crate::world::group(),
        change: heal,
        reason: String::new(),
    };
    group.apply(heal).unwrap();
    assert!(group.task(0).unwrap().heal);
}

#[test]
fn an_answer_about_an_older_revision_does_not_count_for_the_newest() {
    let mut group = Group::new();
    group.set(revision(1)).unwrap();
    group.decide();
    group.finish(0, BTreeMap::new());
    group.set(revision(2)).unwrap();
    assert_eq!(group.decide(), 0);
    assert_eq!(group.newest().applied, None);
    group.finish(0, BTreeMap::new());
    group.decide();
    assert!(group.newest().applied.is_some());
}

#[test]
fn what_an_agent_restored_is_recorded_once() {
    let mut group = Group::new();
    group.set(revision(1)).unwrap();
    group.decide();
    group.finish(0, BTreeMap::new());
    group.decide();
    let healed = |at| {
        Some(HealReport {
            at: Timestamp(at),
            what: vec!["cors differs".into()],
        })
    };
    for (at, records) in [(5, 1), (5, 0), (6, 1)] {
        let report = ConfigReport {
            scans: 1,
            healed: healed(at),
            ..ConfigReport::of(&group.task(0).unwrap())
        };
        group.hear(0, Some(report));
        assert_eq!(group.decide(), records);
    }
    let last = group.state.audit.recent.back().unwrap();
    assert_eq!(
        (&*last.verb, &*last.detail),
        ("config.heal", "cors differs")
    );
}

#[test]
fn a_data_plane_that_lost_its_control_plane_counts_while_it_serves() {
    let mut group = Group::new();
    group.set(revision(1)).unwrap();
    group.decide();
    let late = |id: &str| LatePlane {
        id: id.into(),
        name: "vm (127.0.0.1)".into(),
        connected: false,
    };
    let answer = |group: &mut Group, late| {
        let report = ConfigReport::of(&group.task(0).unwrap());
        group.hear(
            0,
            Some(ConfigReport {
                scans: 1,
                late,
                ..report
            }),
        );
        group.decide()
    };
    group
        .fleet
        .reports
        .get_mut(&node(1))
        .unwrap()
        .status
        .kong
        .plane = "known".into();
    assert_eq!(answer(&mut group, vec![late("known")]), 0);
    let configs = &group.state.groups[&crate::world::group()].configs;
    let told = waiting(
        &group.state,
        &group.fleet,
        group.now,
        &crate::world::group(),
        configs,
    )
    .unwrap();
    assert_eq!(
        (told.reason.as_str(), told.node),
        ("DATA_PLANE_BEHIND", Some(node(1)))
    );
    // No agent runs beside the other one, which can be a machine that no longer exists.
    assert_eq!(answer(&mut group, vec![late("unknown")]), 1);
    group.set(revision(2)).unwrap();
    group
        .fleet
        .reports
        .get_mut(&node(1))
        .unwrap()
        .status
        .kong
        .state = KongState::Down;
    assert_eq!(answer(&mut group, vec![late("known")]), 1);
}

#[test]
fn another_node_takes_over_only_after_the_lease() {
    let mut group = Group::new();
    group.set(revision(1)).unwrap();
    group.decide();
    // The first node falls silent.
    group.now = group.now.plus_ms(LEASE_MS + 1);
    group.hear(1, None);
    assert_eq!((group.decide(), group.task(1)), (0, None));
    group.now = group.now.plus_ms(LEASE_MS);
    group.hear(1, None);
    assert_eq!(group.decide(), 1);
    assert!(group.task(1).is_some());
    assert!(group.task(0).is_none());
}

#[test]
fn another_node_takes_over_from_one_whose_kong_is_down() {
    let mut group = Group::new();
    group.set(revision(1)).unwrap();
    group.decide();
    group
        .fleet
        .reports
        .get_mut(&node(0))
        .unwrap()
        .status
        .kong
        .state = KongState::Down;
    assert_eq!(group.decide(), 1);
    assert!(group.task(1).is_some());
    assert!(group.task(0).is_none());
}

#[test]
fn after_a_restore_nodes_only_compare() {
    let mut group = Group::new();
    group.set(revision(1)).unwrap();
    group.decide();
    let at = LogStamp {
        index: 100,
        offset: 0,
        proposed_at: group.now,
    };
    restored(&mut group.state, at, 2, &BTreeMap::new(), 99);
    (group.index, group.fleet.reports) = (100, BTreeMap::new());
    group.hear(0, None);
    group.decide();
    let task = group.task(0).unwrap();
    assert!(!task.write);
    assert!(!task.heal);
}

#[test]
fn a_revision_that_does_not_follow_the_newest_is_rejected_and_a_retry_is_not() {
    let mut group = Group::new();
    group.set(revision(1)).unwrap();
    let late = ConfigRevision {
        request: revision(9).request,
        ..revision(1)
    };
    assert_eq!(group.set(late).unwrap_err().code, Code::CONFIG_CHANGED);
    let records = group.state.audit.count;
    let again = group.set(revision(1)).unwrap();
    assert!(matches!(again[..], [Event::ConfigsSet { revision: 1, .. }]));
    assert_eq!(group.state.audit.count, records);
    let mut other = revision(1);
    other.request.body = "another body".into();
    assert_eq!(group.set(other).unwrap_err().code, Code::REQUEST_ID_REUSED);
}

#[test]
fn a_held_group_writes_nothing() {
    let mut group = Group::new();
    group.set(revision(1)).unwrap();
    group.decide();
    for (change, held) in [(GroupChange::Hold, true), (GroupChange::Unhold, false)] {
        let group_name = crate::world::group();
        let before = node_spec(&group.state, &node(0)).generation;
        group
            .apply(Command::ChangeGroup {
                group: group_name,
                change,
                reason: String::new(),
            })
            .unwrap();
        assert_eq!(group.task(0).unwrap().held, held);
        // An agent rejects another spec of the same generation.
        assert!(node_spec(&group.state, &node(0)).generation > before);
    }
}

#[test]
fn old_revisions_are_forgotten() {
    let mut group = Group::new();
    for number in 1..=30 {
        group.set(revision(number)).unwrap();
    }
    let kept = &group.state.groups[&crate::world::group()].configs.revisions;
    assert_eq!((kept.len(), kept[0].number), (20, 11));
    assert!(group.state.artifacts().contains(&revision(30).set));
    assert!(!group.state.artifacts().contains(&revision(10).set));
}
