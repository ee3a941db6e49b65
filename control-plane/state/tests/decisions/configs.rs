//! Tests managed plugin configurations: their revisions, the one node that writes them to Kong, and
//! the watch on traffic afterwards.
//!
//! The leader gives the task of writing to node 0, as long as that node can do it. `run_leader`
//! returns how many commands the leader proposed, so 0 means that it waits.
//!
//! *Drift* is a change that others make in Kong, and to *heal* it is to undo it. An agent measures
//! traffic in *slices*, short spans of time. A *denial* is an answer with 4xx.

#[path = "configs/harm.rs"]
mod harm;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;
use kctl_protocol::configs::{ConfigReport, ConfigTask, HealReport};
use kctl_protocol::digest::Digest;
use kctl_protocol::spec::{Failure, KongFacts, KongState, LatePlane};
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, SLICE_MS, Slice};
use kctl_protocol::traffic::TrafficReport;
use kctl_rollout::configs::explain_group_wait;
use kctl_rollout::fleet::{AgentReport, Fleet};
use kctl_rollout::lease::LEASE_MS;
use kctl_rollout::plan;
use kctl_rollout::route_watches::list_changes;
use kctl_rollout::waiting::WaitingOn;
use kctl_state::desired::node_spec;
use kctl_state::state::command::{Event, Rejection};
use kctl_state::state::configs::{ConfigRevision, RevisionEdits, RevisionWatch, WatchOutcome};
use kctl_state::state::maintenance::GroupChange;
use kctl_state::state::model::NodeFacts;
use kctl_state::state::operation::{RequestKey, TrafficCheck};
use kctl_state::state::{ClusterState, Command, apply, restore_from_backup};

use crate::changes::leader::forget_changes;
use crate::world::{group, log_stamp, node};

/// Outside of an operation, an agent reports every three seconds.
const SLICES_PER_REPORT: u64 = 6;
/// When Kong gets the revision in [`run_watch`].
const REVISION_SECOND: u64 = 20;
const SLICES_PER_SECOND: u64 = 1_000 / SLICE_MS;

/// Two nodes with an Admin API. The test writes their reports by hand.
struct Cluster {
    state: ClusterState,
    fleet: Fleet,
    now: Timestamp,
    index: u64,
}

/// A revision with one configuration, of the plugin `cors`.
pub fn revision(number: u32) -> ConfigRevision {
    ConfigRevision {
        number,
        set: Digest::of(&number.to_be_bytes()),
        count: 1,
        plugins: BTreeSet::from(["cors".to_owned()]),
        summary: "1 created".into(),
        undo_to: None,
        edits: None,
        reverts: None,
        is_rescue: false,
        intent: None,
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

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self {
            state: ClusterState::default(),
            fleet: Fleet::default(),
            now: Timestamp(1_000_000),
            index: 0,
        };
        for n in 0..2 {
            let facts = NodeFacts {
                has_admin_api: true,
                datastore: "db".into(),
                propagation_ms: 0,
                other_format: None,
            };
            let nonce = n.to_string();
            let register = Command::RegisterNode {
                node: node(n),
                group: group(),
                nonce,
                boot: 1,
                facts,
            };
            cluster.apply(register).unwrap();
            cluster.report(n, None);
        }
        cluster
    }

    fn apply(&mut self, command: Command) -> Result<Vec<Event>, Rejection> {
        self.index += 1;
        let at = log_stamp(self.index, self.now);
        apply(&mut self.state, at, command)
    }

    fn set_revision(&mut self, revision: ConfigRevision) -> Result<Vec<Event>, Rejection> {
        self.apply(Command::SetConfigs {
            group: group(),
            revision: Box::new(revision),
        })
    }

    fn kong_mut(&mut self, n: usize) -> &mut KongFacts {
        &mut self.fleet.reports.get_mut(&node(n)).unwrap().status.kong
    }

    /// The node reports a running Kong, and `configs` as the result of its task.
    fn report(&mut self, n: usize, configs: Option<ConfigReport>) {
        let mut report = AgentReport {
            boot: 1,
            last_seen: self.now,
            ..AgentReport::default()
        };
        report.lease_until = self.now.plus_ms(LEASE_MS);
        report.status.spec_hash = "followed".to_owned();
        report.status.configures = true;
        report.status.configs = configs;
        report.status.kong.state = KongState::Running;
        report.status.kong.has_admin_api = true;
        self.fleet.reports.insert(node(n), report);
    }

    /// Lets the leader plan until it has nothing to propose. Returns the number of commands.
    fn run_leader(&mut self) -> usize {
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

    fn explain_wait(&self) -> WaitingOn {
        let configs = &self.state.groups[&group()].configs;
        explain_group_wait(&self.state, &self.fleet, self.now, &group(), configs).unwrap()
    }

    fn newest(&self) -> &ConfigRevision {
        self.state.groups[&group()].configs.newest().unwrap()
    }

    /// The node reports that Kong has everything but `refused`.
    fn report_done(&mut self, n: usize, refused: BTreeMap<String, Failure>) {
        let task = self.task(n).unwrap();
        let differing = u32::try_from(refused.len()).unwrap();
        self.report(
            n,
            Some(ConfigReport {
                scans: 1,
                differing,
                refused,
                ..ConfigReport::for_task(&task)
            }),
        );
    }

    /// Sets the first revision with a watch on traffic, and lets node 0 report it as written.
    fn write_watched_revision(&mut self) {
        let watch = RevisionWatch {
            check: TrafficCheck::Enforce,
            ..RevisionWatch::default()
        };
        self.report(1, None);
        self.set_revision(ConfigRevision {
            watch: Some(watch),
            ..revision(1)
        })
        .unwrap();
        self.run_leader();
        self.report_done(0, BTreeMap::new());
    }

    /// Node 0 reports that it is done, but that the data plane `id` has lost its connection.
    fn report_disconnected_plane(&mut self, id: &str) {
        let plane = LatePlane {
            id: id.into(),
            name: "vm (127.0.0.1)".into(),
            connected: false,
        };
        let report = ConfigReport {
            scans: 1,
            late: vec![plane],
            ..ConfigReport::for_task(&self.task(0).unwrap())
        };
        self.report(0, Some(report));
    }
}

#[test]
fn all_nodes_watch_the_routes_of_a_revision_until_it_has_an_outcome() {
    let mut cluster = Cluster::new();
    let watch = RevisionWatch {
        check: TrafficCheck::Enforce,
        scopes: BTreeSet::from([Default::default()]),
        ..RevisionWatch::default()
    };
    let revision = ConfigRevision {
        watch: Some(watch),
        ..revision(1)
    };
    cluster.set_revision(revision).unwrap();
    let changes = list_changes(&cluster.state, &cluster.fleet, &node(1));
    assert_eq!(changes[0].key, format!("{}/1", group()));

    cluster.run_leader();
    cluster.report_done(0, BTreeMap::new());
    cluster.run_leader();
    assert!(cluster.newest().outcome().is_some());
    assert!(list_changes(&cluster.state, &cluster.fleet, &node(1)).is_empty());
}

fn successes(count: u64) -> Counts {
    Counts {
        successes: count,
        ..Counts::default()
    }
}

fn denials(count: u64) -> Counts {
    Counts {
        client_errors: count,
        ..Counts::default()
    }
}

/// Runs traffic through node 0 until the watch of a revision has an outcome. Kong gets the revision
/// in [`REVISION_SECOND`], and its workers may need 10 seconds more.
///
/// `answers` takes a second of the run, and returns what clients get in each slice of that second.
/// The agent reports once in [`SLICES_PER_REPORT`] slices, and `report_offset` says in which.
fn run_watch(report_offset: u64, answers: impl Fn(u64) -> Counts) -> WatchOutcome {
    let mut cluster = Cluster::new();
    let mut traffic = TrafficReport {
        busy: true,
        config_delay_ms: 10_000,
        ..TrafficReport::default()
    };
    for slice_number in 0..100 {
        if slice_number == REVISION_SECOND * SLICES_PER_SECOND {
            cluster.write_watched_revision();
        }

        // Node 0 measures one more slice, and reports its timeline now and then.
        cluster.now = cluster.now.plus_ms(SLICE_MS);
        let second = slice_number / SLICES_PER_SECOND;
        let mut counts = answers(second);
        counts.requests = counts.answers();
        traffic.timeline.push(
            Slice {
                counts,
                ..Slice::default()
            },
            cluster.now,
        );
        let report = cluster.fleet.reports.get_mut(&node(0)).unwrap();
        if slice_number % SLICES_PER_REPORT == report_offset || report.status.traffic.is_none() {
            report.status.traffic = Some(traffic.clone());
            report.measured_at = cluster.now;
        }
        report.last_seen = cluster.now;
        report.lease_until = cluster.now.plus_ms(LEASE_MS);

        cluster.run_leader();
        if second >= REVISION_SECOND
            && let Some(outcome) = cluster.newest().outcome()
        {
            return outcome.clone();
        }
    }
    panic!("the watch never ends");
}

#[test]
fn harm_is_found_although_the_workers_get_a_revision_at_the_last_moment() {
    // Kong gets the revision in second 20, and its workers only in second 30. The denials of the
    // first seconds are earlier trouble that must not hide the new one.
    let denied = run_watch(0, |second| match second {
        ..3 | 30.. => denials(15),
        _ => successes(15),
    });
    assert!(denied.is_worse, "{denied:?}");
    assert!(denied.checked.contains("were 4xx"), "{denied:?}");

    // The same with 6 % of 5xx.
    let failing = run_watch(0, |second| match second {
        ..30 => successes(50),
        _ => Counts {
            server_errors: 3,
            ..successes(47)
        },
    });
    assert_eq!(failing.harm.map(|harm| harm.code), Some(Code::ERRORS_ROSE));
}

#[test]
fn a_denial_is_reported_although_requests_began_to_succeed_just_before_it() {
    // Early denials, a time without requests, and successes from 2 to 4 seconds before the
    // revision. From second 24, the revision denies every request.
    for report_offset in 0..SLICES_PER_REPORT {
        for healthy_from in 16..19 {
            let denied = run_watch(report_offset, |second| match second {
                ..3 => denials(5),
                24.. => denials(15),
                _ if second < healthy_from => Counts::default(),
                _ => successes(15),
            });
            assert!(
                denied.is_worse,
                "phase {report_offset}, from second {healthy_from}: {denied:?}"
            );
        }
    }
}

#[test]
fn one_node_writes_until_kong_has_the_revision_and_then_only_watches() {
    let mut cluster = Cluster::new();
    cluster.set_revision(revision(1)).unwrap();
    assert_eq!(cluster.run_leader(), 1);
    let task = cluster.task(0).unwrap();
    assert!(task.write);
    assert_eq!(task.set, revision(1).set);
    assert_eq!(cluster.task(1), None);

    // A configuration that Kong rejects does not keep the revision open.
    let refused = BTreeMap::from([("id".to_owned(), Failure::new(Code::ENTITY_REFUSED, "no"))]);
    cluster.report_done(0, refused.clone());
    assert_eq!(cluster.run_leader(), 1);
    assert_eq!(cluster.newest().applied, Some(refused));
    assert!(!cluster.task(0).unwrap().write);

    // The remaining task follows the group's setting for drift.
    let heal = GroupChange::HealConfigs(true);
    let heal = Command::ChangeGroup {
        group: group(),
        change: heal,
        reason: String::new(),
    };
    cluster.apply(heal).unwrap();
    assert!(cluster.task(0).unwrap().heal);
}

#[test]
fn an_answer_about_an_older_revision_does_not_count_for_the_newest() {
    let mut cluster = Cluster::new();
    cluster.set_revision(revision(1)).unwrap();
    cluster.run_leader();
    cluster.report_done(0, BTreeMap::new());
    cluster.set_revision(revision(2)).unwrap();
    assert_eq!(cluster.run_leader(), 0);
    assert_eq!(cluster.newest().applied, None);
    cluster.report_done(0, BTreeMap::new());
    cluster.run_leader();
    assert!(cluster.newest().applied.is_some());
}

#[test]
fn each_healing_of_drift_gets_one_audit_record() {
    let mut cluster = Cluster::new();
    cluster.set_revision(revision(1)).unwrap();
    cluster.run_leader();
    cluster.report_done(0, BTreeMap::new());
    cluster.run_leader();

    // Reports a healing at the time `at`, and returns how many records the leader proposes.
    let mut report_healing = |at: u64| {
        let healed = HealReport {
            at: Timestamp(at),
            what: vec!["cors differs".into()],
            plugins: Default::default(),
        };
        let report = ConfigReport {
            scans: 1,
            healed: Some(healed),
            ..ConfigReport::for_task(&cluster.task(0).unwrap())
        };
        cluster.report(0, Some(report));
        cluster.run_leader()
    };
    assert_eq!(report_healing(5), 1);
    // The same time means the same healing.
    assert_eq!(report_healing(5), 0);
    assert_eq!(report_healing(6), 1);
    let last = cluster.state.audit.recent.back().unwrap();
    assert_eq!(&*last.verb, "config.heal");
    assert_eq!(&*last.detail, "cors differs");
}

#[test]
fn a_revision_waits_for_a_disconnected_data_plane_only_while_it_serves() {
    let mut cluster = Cluster::new();
    cluster.set_revision(revision(1)).unwrap();
    cluster.run_leader();

    // Node 1 is the data plane, and its Kong runs.
    cluster.kong_mut(1).plane = "known".into();
    cluster.report_disconnected_plane("known");
    assert_eq!(cluster.run_leader(), 0);
    let wait = cluster.explain_wait();
    assert_eq!(wait.reason.as_str(), "DATA_PLANE_BEHIND");
    assert_eq!(wait.node, Some(node(1)));

    // A data plane without an agent may be a machine that no longer exists.
    cluster.report_disconnected_plane("unknown");
    assert_eq!(cluster.run_leader(), 1);

    // A data plane whose Kong is down serves nothing.
    cluster.set_revision(revision(2)).unwrap();
    cluster.kong_mut(1).state = KongState::Down;
    cluster.report_disconnected_plane("known");
    assert_eq!(cluster.run_leader(), 1);
}

#[test]
fn a_write_that_does_not_end_needs_attention_even_after_a_newer_revision() {
    let mut cluster = Cluster::new();
    cluster.set_revision(revision(1)).unwrap();
    cluster.run_leader();
    assert_eq!(cluster.explain_wait().reason, Code::IN_PROGRESS);

    cluster.now = cluster.now.plus_ms(121_000);
    cluster.report(0, None);
    cluster.set_revision(revision(2)).unwrap();
    assert_eq!(cluster.explain_wait().reason, Code::NODE_DEADLINE);
}

#[test]
fn only_the_present_grant_amends_the_newest_set() {
    let mut cluster = Cluster::new();
    let set = Digest::of(b"as Kong has stored it");
    let amend = |answer| Command::AmendConfigs {
        group: group(),
        answer,
        set,
    };
    cluster.set_revision(revision(1)).unwrap();
    cluster.run_leader();
    let former_grant = cluster.task(0).unwrap().grant;
    cluster.set_revision(revision(2)).unwrap();
    let rejection = cluster.apply(amend(former_grant)).unwrap_err();
    assert_eq!(rejection.code, Code::SUPERSEDED);

    cluster
        .apply(amend(cluster.task(0).unwrap().grant))
        .unwrap();
    assert_eq!(cluster.task(0).unwrap().set, set);
}

#[test]
fn another_node_takes_over_only_after_the_lease() {
    let mut cluster = Cluster::new();
    cluster.set_revision(revision(1)).unwrap();
    cluster.run_leader();

    // The first node falls silent.
    cluster.now = cluster.now.plus_ms(LEASE_MS + 1);
    cluster.report(1, None);
    assert_eq!(cluster.run_leader(), 0);
    assert_eq!(cluster.task(1), None);

    // Now the margin after the lease has passed too.
    cluster.now = cluster.now.plus_ms(LEASE_MS);
    cluster.report(1, None);
    assert_eq!(cluster.run_leader(), 1);
    assert!(cluster.task(1).is_some());
    assert!(cluster.task(0).is_none());
}

#[test]
fn another_node_takes_over_from_one_whose_kong_is_down() {
    let mut cluster = Cluster::new();
    cluster.set_revision(revision(1)).unwrap();
    cluster.run_leader();
    cluster.kong_mut(0).state = KongState::Down;
    assert_eq!(cluster.run_leader(), 1);
    assert!(cluster.task(1).is_some());
    assert!(cluster.task(0).is_none());
}

#[test]
fn after_a_restore_nodes_only_compare() {
    let mut cluster = Cluster::new();
    cluster.set_revision(revision(1)).unwrap();
    cluster.run_leader();

    let at = log_stamp(100, cluster.now);
    let new_epoch = 2;
    restore_from_backup(
        &mut cluster.state,
        at,
        new_epoch,
        &BTreeMap::new(),
        at.index - 1,
    );
    cluster.index = at.index;
    cluster.fleet.reports.clear();

    cluster.report(0, None);
    cluster.run_leader();
    let task = cluster.task(0).unwrap();
    assert!(!task.write);
    assert!(!task.heal);
}

#[test]
fn a_revision_that_does_not_follow_the_newest_is_rejected_and_a_retry_is_not() {
    let mut cluster = Cluster::new();
    cluster.set_revision(revision(1)).unwrap();

    // Another request wants the same number.
    let late = ConfigRevision {
        request: revision(9).request,
        ..revision(1)
    };
    assert_eq!(
        cluster.set_revision(late).unwrap_err().code,
        Code::CONFIG_CHANGED
    );

    // The first request again.
    let records = cluster.state.audit.count;
    let retry_events = cluster.set_revision(revision(1)).unwrap();
    assert!(matches!(
        retry_events[..],
        [Event::ConfigsSet { revision: 1, .. }]
    ));
    assert_eq!(cluster.state.audit.count, records);

    // The first request's id with another content.
    let mut other = revision(1);
    other.request.body = "another body".into();
    assert_eq!(
        cluster.set_revision(other).unwrap_err().code,
        Code::REQUEST_ID_REUSED
    );
}

#[test]
fn a_held_group_writes_nothing() {
    let mut cluster = Cluster::new();
    cluster.set_revision(revision(1)).unwrap();
    cluster.run_leader();
    for (change, held) in [(GroupChange::Hold, true), (GroupChange::Unhold, false)] {
        let before = node_spec(&cluster.state, &node(0)).generation;
        cluster
            .apply(Command::ChangeGroup {
                group: group(),
                change,
                reason: String::new(),
            })
            .unwrap();
        assert_eq!(cluster.task(0).unwrap().held, held);
        // An agent rejects another spec of the same generation.
        assert!(node_spec(&cluster.state, &node(0)).generation > before);
    }
}

#[test]
fn old_revisions_are_forgotten_if_no_change_refers_to_them() {
    let mut cluster = Cluster::new();
    for number in 1..=30 {
        cluster.set_revision(revision(number)).unwrap();
        forget_changes(&mut cluster.state);
    }

    // A group keeps the newest 20.
    let kept = &cluster.state.groups[&group()].configs.revisions;
    assert_eq!(kept.len(), 20);
    assert_eq!(kept[0].number, 11);
    assert!(cluster.state.artifacts().contains(&revision(30).set));
    assert!(!cluster.state.artifacts().contains(&revision(10).set));
}

/// The record of a revision that edits nothing.
pub fn no_edits() -> RevisionEdits {
    RevisionEdits {
        by_plugin: BTreeMap::new(),
        values: Digest::of(b""),
        variable_fields: Default::default(),
        only_adopts: false,
        is_repair: false,
        kept: Vec::new(),
        completes: Default::default(),
        meets_drift: Default::default(),
        has_former_edits: false,
        lists_deleted: false,
    }
}
