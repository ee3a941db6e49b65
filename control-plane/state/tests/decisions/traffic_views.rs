//! Tests what people see of the agents' traffic reports: the table of the plugin's routes, and
//! warnings about blind spots. Each test edits the reports that the leader has.

use kctl_protocol::codes::Code;
use kctl_protocol::route_table::RouteResultTable;
use kctl_protocol::routes::{RouteCounts, RouteLabel, RouteLedger, RouteReport, RouteSet};
use kctl_protocol::timeline::{Counts, Slice};
use kctl_protocol::traffic::TrafficReport;
use kctl_rollout::route_watches::operation_key;
use kctl_state::state::operation::{Phase, TrafficCheck};

use crate::world::{World, node};

const NODES: usize = 3;

fn report_of(world: &mut World, n: usize) -> &mut TrafficReport {
    let report = world.fleet.reports.get_mut(&node(n)).unwrap();
    report.status.traffic.get_or_insert_default()
}

#[test]
fn the_table_lists_a_small_route_that_differs_before_busy_ones() {
    let mut world = World::new(1, NODES);
    world.policy.pause_after = [1].into();
    let answers = Counts::from(RouteCounts::of(10, 200, None));
    for n in 0..NODES {
        world.set_answers(n, answers, answers);
    }
    world.install("1.0.0");
    world.run_until("the pause", |world| world.phase() == Phase::Paused);
    world.run(8);
    let table = RouteResultTable::new(&world.sources().operation(world.operation()));
    assert!(table.notes[0].starts_with("no figures by route: "));

    // Route 1 has the fewest requests, and route 10 the most.
    let label = |key| RouteLabel {
        name: format!("r\u{1b}{key}"),
        is_certain: key != 10,
        ..RouteLabel::default()
    };
    let set = RouteSet {
        route_count: 13,
        members: (1..=13).map(|key| (key, label(key))).collect(),
        ..RouteSet::default()
    };
    let watch_key = operation_key(world.operation());
    for n in 0..NODES {
        let is_canary = world.has_loaded(n);
        let report = report_of(&mut world, n);
        let now = report.timeline.until;
        let mut ledger = RouteLedger::default();
        ledger.advance(now, None);
        for key in 1..=10 {
            let status = if is_canary && key == 1 { 403 } else { 200 };
            ledger.record(
                Some(key.into()),
                RouteCounts::of(10 * key, status, Some(70)),
                now,
            );
        }
        report.routes = Some(RouteReport {
            later: None,
            all: ledger.all().clone(),
            watches: [(watch_key.clone(), ledger.report(&set, now))].into(),
        });
    }

    let view = world.sources().operation(world.operation());
    let table = RouteResultTable::new(&view);
    let titles: Vec<_> = table.rows.iter().map(|row| &row.title).collect();
    assert_eq!(titles[..4], ["all 13 routes", "r1", "r10 *", "r9"]);
    assert_eq!(table.rows[0].figures[0], "900 → 450");
    assert_eq!(
        table.rows[1].figures,
        ["20 → 10", "0 % → 100.0 %", "0 % → 0 %", "70 ms → 70 ms"]
    );
    assert_eq!(
        table.notes[0],
        "2 more routes had requests; 3 routes had no request"
    );
    assert_eq!(view.new_traffic.unwrap().time_ms, Some(70));
}

#[test]
fn a_change_warns_once_of_the_blind_spots_that_matter() {
    let warnings = |world: &World| world.sources().warnings(world.operation());
    let attention = |world: &World| world.sources().status(Default::default()).attention;
    let mut world = World::new(1, NODES);
    world.policy.traffic = TrafficCheck::Enforce;
    world.install("1.0.0");
    world.run(2);
    report_of(&mut world, 0).blind_spots.statuses = Some("off".into());
    assert!(warnings(&world).is_empty(), "nothing uses the plugin yet");
    world.finish();

    world.install("2.0.0");
    let usual_attention = attention(&world);
    for n in 0..NODES {
        *report_of(&mut world, n) = TrafficReport::default();
        report_of(&mut world, n).blind_spots.times = Some("no times".into());
    }
    let note = |world: &World| world.sources().describe_log_gap(world.operation());
    assert!(note(&world).is_empty(), "the group has no clients");
    let one_request = Slice {
        counts: Counts {
            requests: 1,
            ..Counts::default()
        },
        ..Slice::default()
    };
    report_of(&mut world, 0).timeline.slices = vec![one_request, Slice::default()];
    assert!(warnings(&world).is_empty());
    assert_eq!(
        note(&world),
        "kctl does not see times by route (no times); to change that: kctl doctor"
    );
    assert_eq!(attention(&world), usual_attention);

    report_of(&mut world, 1).blind_spots.statuses = Some("off".into());
    let [warning] = warnings(&world).try_into().unwrap();
    assert!(warning.starts_with(&format!("{}: kctl does not see status codes", node(1))));
    let idle = world.sources().ensure_nodes_are_seen(world.operation());
    assert!(idle.is_ok());
    report_of(&mut world, 1).busy = true;
    let refusal = world.sources().ensure_nodes_are_seen(world.operation());
    assert_eq!(refusal.unwrap_err().code, Code::STATUSES_UNSEEN);
    let item = attention(&world).pop().unwrap();
    assert_eq!(item.code, "STATUSES_UNSEEN");
    assert!(!item.is_error());

    let mut unchecked = world.operation().clone();
    unchecked.policy.traffic = TrafficCheck::Off;
    assert!(world.sources().warnings(&unchecked).is_empty());
}
