use kctl_protocol::codes::Code;
use kctl_protocol::routes::{RouteCounts, RouteLabel, RouteSelector};
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Period;

use super::*;
use crate::gateway::{LogHistory, Pace, TrafficSample};
use crate::traffic::recorder::TrafficRecorder;

const KEY: &str = "change";

fn answer(status: u16, time_ms: u32, sent_at: Option<u64>) -> ResponseBatch {
    ResponseBatch {
        route: Some(1),
        counts: RouteCounts::of(1, status, Some(time_ms)),
        period: sent_at.map(|at| Period::around(at, 1)),
        gateway_errors: 0,
    }
}

fn sample(worker: i32, answers: &[ResponseBatch]) -> TrafficSample {
    TrafficSample {
        serving: [worker].into(),
        responses: answers.to_vec(),
        ..TrafficSample::default()
    }
}

fn start_watching() -> TrafficRecorder {
    let now = Timestamp(1_000);
    let mut recorder = TrafficRecorder::default();
    let first = TrafficSample {
        history: Some(LogHistory::default()),
        ..sample(1, &[])
    };
    recorder.record(first, now);
    recorder.update_report(now);
    recorder
        .routes
        .watch([(KEY.into(), RouteSelector::default())].into(), now);
    let set = RouteSet {
        route_count: 1,
        members: [(1, RouteLabel::default())].into(),
        ..RouteSet::default()
    };
    recorder
        .routes
        .set_routes([(KEY.into(), Ok(set.into()))].into());
    recorder
}

fn report(recorder: &mut TrafficRecorder, now: u64) -> RouteReport {
    assert!(recorder.update_report(Timestamp(now)));
    recorder.report().unwrap().routes.unwrap()
}

#[test]
fn an_idle_node_reports_each_change_of_a_watch_once() {
    let mut recorder = start_watching();
    assert_eq!(report(&mut recorder, 1_000).watches[KEY].route_count, 1);
    assert!(!recorder.update_report(Timestamp(9_000)));

    let mut blind = sample(1, &[]);
    blind.blind_spots.paths = Some("no log".into());
    recorder.record(blind, Timestamp(9_000));
    assert_eq!(
        report(&mut recorder, 9_000).watches[KEY].unknown.as_deref(),
        Some("no log")
    );

    recorder.routes.watch(RouteWatches::new(), Timestamp(9_000));
    assert_eq!(report(&mut recorder, 9_000), RouteReport::default());
}

#[test]
fn answers_of_the_former_release_do_not_count_for_the_new_one() {
    let mut recorder = start_watching();
    for (now, worker, answers) in [
        (5_000, 1, vec![answer(500, 1, None)]),
        (5_100, 2, vec![answer(500, 1, None)]),
        (5_400, 2, vec![answer(500, 1, None)]),
        (6_000, 2, vec![answer(200, 1, None)]),
        (
            9_000,
            2,
            vec![answer(500, 1, Some(3_000)), answer(200, 1, Some(7_000))],
        ),
    ] {
        recorder.record(sample(worker, &answers), Timestamp(now));
    }
    let routes = report(&mut recorder, 9_000);
    let series = &routes.watches[KEY].listed[&1].series;
    assert_eq!(
        series.since(Timestamp(5_000)),
        RouteCounts::of(2, 200, Some(1))
    );
    assert_eq!(series.since(Timestamp(0)).server_errors, 2);

    assert_eq!(recorder.pace(Timestamp(36_000)), Pace::Compared);
    assert!(recorder.update_report(Timestamp(36_000)));
    assert!(!recorder.update_report(Timestamp(38_000)));
}

#[test]
fn answers_from_an_outage_of_the_database_are_left_out() {
    let mut recorder = start_watching();
    for (now, is_down, answers) in [
        (2_000, false, answer(200, 1, None)),
        (9_000, false, answer(500, 1, None)),
        (10_000, true, answer(500, 1, None)),
        (12_000, true, answer(500, 1, None)),
        (13_000, false, answer(500, 1, Some(11_000))),
        (14_000, false, answer(200, 1, None)),
    ] {
        let outage = is_down.then(|| Failure::new(Code::DATABASE_UNREACHABLE, "down"));
        recorder.note_outage(outage, Timestamp(now));
        recorder.record(sample(1, &[answers]), Timestamp(now));
    }
    let all = report(&mut recorder, 14_000).all;
    assert_eq!(all.since(Timestamp(0)), RouteCounts::of(2, 200, Some(1)));
}

#[test]
fn samples_with_thousands_of_routes_stay_whole_and_on_their_side_of_a_reload() {
    const ROUTES: u64 = 2_000;
    for samples_before in 1..5 {
        let mut recorder = start_watching();
        let mut now = 2_000;
        let mut record = |worker, status, pause_ms| {
            now += pause_ms;
            // Each sample shares only some routes with the previous one.
            let answers = Vec::from_iter((now..now + ROUTES).map(|route| ResponseBatch {
                route: Some(route),
                ..answer(status, 1, None)
            }));
            recorder.record(sample(worker, &answers), Timestamp(now));
            Timestamp(now)
        };
        let mut changed_at = Timestamp(0);
        for _ in 0..samples_before {
            changed_at = record(1, 500, 500);
        }
        // These two lie in the gap.
        record(2, 404, 100);
        record(2, 404, 400);
        for _ in 0..3 {
            record(2, 200, 500);
        }

        let all = report(&mut recorder, now).all;
        assert_eq!(all.since(changed_at).answers(), 3 * ROUTES);
        assert_eq!(all.since(changed_at).server_errors, 0);
        assert_eq!(
            all.since(Timestamp(0)).answers(),
            (samples_before + 3) * ROUTES
        );
    }
}

#[test]
fn a_watch_after_a_change_keeps_its_selector_is_not_awaited_and_ends_by_time() {
    let mut recorder = start_watching();
    recorder.record(sample(1, &[answer(500, 1, None)]), Timestamp(2_000));
    let wanted = recorder.routes.list_wanted();
    let selector = RouteSelector {
        later_ms: Some(60_000),
        ..RouteSelector::default()
    };
    recorder
        .routes
        .watch([(KEY.into(), selector)].into(), Timestamp(2_000));
    assert_eq!(recorder.routes.list_wanted(), wanted);
    assert!(!recorder.routes.is_request_awaited(Timestamp(2_000)));
    let routes = report(&mut recorder, 2_000);
    assert!(routes.watches.is_empty());
    assert!(routes.later.unwrap().trails[&1].watches.contains(KEY));

    recorder.record(sample(1, &[]), Timestamp(62_000));
    assert!(recorder.routes.list_wanted().is_empty());
    assert_eq!(report(&mut recorder, 62_000), RouteReport::default());
}

#[test]
fn a_watch_after_a_change_goes_on_while_its_route_is_worse() {
    let answers = |status| [status; 20].map(|status| answer(status, 1, None));
    let mut recorder = start_watching();
    recorder.record(sample(1, &answers(200)), Timestamp(2_000));
    let selector = RouteSelector {
        later_ms: Some(60_000),
        ..RouteSelector::default()
    };
    recorder
        .routes
        .watch([(KEY.into(), selector)].into(), Timestamp(2_000));
    recorder.record(sample(1, &answers(500)), Timestamp(9_000));
    assert!(report(&mut recorder, 9_000).later.is_some());

    let end = Timestamp(62_000);
    recorder.routes.advance(end);
    assert!(recorder.routes.list_wanted().contains_key(KEY));
    recorder
        .routes
        .advance(end.plus_ms(kctl_protocol::routes::MAX_OVERTIME_MS));
    assert!(recorder.routes.list_wanted().is_empty());
}

#[test]
fn an_idle_node_looks_up_the_routes_of_an_ended_change_at_its_first_request() {
    let mut recorder = start_watching();
    let selector = RouteSelector {
        later_ms: Some(60_000),
        ..RouteSelector::default()
    };
    recorder
        .routes
        .watch([("unchecked".into(), selector)].into(), Timestamp(2_000));
    assert!(recorder.routes.list_wanted().is_empty());

    recorder.record(sample(1, &[answer(200, 1, None)]), Timestamp(3_000));
    assert!(recorder.routes.list_wanted().contains_key("unchecked"));
}
