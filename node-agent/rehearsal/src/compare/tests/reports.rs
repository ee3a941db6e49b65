//! The lines, gaps and figures of a report.

use super::*;
use crate::run::{EarlyEnd, ObservedPlugin};

#[test]
fn one_cause_is_one_line_with_its_most_certain_request() {
    let scene = Scene::of(
        generated(),
        answer(200),
        throw_in_filter(&[MissingPart::UpstreamAnswer]),
    )
    .then(variant(), answer(401), throw_at(7, "bad a", &[]))
    .then(variant(), answer(200), throw_at(7, "bad b", &[]));
    assert_eq!(
        scene.summarize(),
        "failure: 401 → 500, uncaught error in guard/handler.lua:7: bad a"
    );
    let report = scene.report();
    assert!(report.differences[0].command.contains("curl"));
}

#[test]
fn only_other_requests_of_the_planner_count_as_repeats() {
    let scene = Scene::of(generated(), answer(200), throw(&[]))
        .then(generated(), answer(200), throw(&[]))
        .then(variant(), answer(200), throw(&[]));
    assert_eq!(scene.report().differences[0].repeats, 1);
}

#[test]
fn the_default_answer_of_the_upstream_comes_first() {
    let throw_late = |line| Exchange {
        upstream: Some(UpstreamRequest::default()),
        ..throw_at(line, "boom", &[MissingPart::UpstreamAnswer])
    };
    for other_line in [6, 7] {
        Scene::unchanged(200)
            .then(with_upstream(204), relay(204), throw_late(other_line))
            .then(variant(), answer(200), throw_late(7))
            .assert_warns_if("the upstream answers 200 with invented JSON");
    }
}

#[test]
fn the_smallest_request_stands_for_its_cause() {
    let large = PlannedRequest {
        body: "x".repeat(100),
        ..variant()
    };
    let scene = Scene::unchanged(200)
        .then(large, answer(200), answer(500))
        .then(variant(), answer(401), answer(500));
    assert_eq!(scene.summarize(), "failure: 401 → 500");
}

#[test]
fn headers_that_change_together_share_a_line() {
    let scene = Scene::of(
        generated(),
        forward(&[("x-a", "1"), ("x-b", "2")], ""),
        answer(200),
    );
    assert_eq!(
        scene.summarize(),
        "note: the upstream no longer gets the headers x-a, x-b"
    );
}

#[test]
fn an_error_quotes_no_configuration_vault_or_probe() {
    let mut new = throw_at(7, "Sesame t0ken vaulted", &[]);
    new.calls[0].secrets = vec!["vaulted".into()];
    assert_eq!(
        Scene::of(probe(), answer(200), new).summarize(),
        "failure: 200 → 500, uncaught error in guard/handler.lua:7: **** **** ****"
    );
}

#[test]
fn an_echo_of_a_variant_reveals_no_configuration() {
    let mut request = variant();
    request.head.path = "/pay?key=Sesame".into();
    for new in [
        forward(&[("x-sesame", "1")], ""),
        throw_at(7, "SESAME", &[]),
    ] {
        let summary = Scene::unchanged(200)
            .then(request.clone(), answer(200), new)
            .summarize();
        assert!(summary.ends_with("****"), "{summary}");
    }
}

#[test]
fn a_missing_database_is_a_gap_but_a_stubbed_service_is_not() {
    for (need, rehearsed) in [(MissingPart::Database, 0), (MissingPart::Service, 3)] {
        let scene = Scene::of(generated(), throw(&[need]), throw(&[need]));
        assert_eq!(scene.report().rehearsed, rehearsed);
    }
}

#[test]
fn variants_make_no_gaps_and_need_a_route() {
    let unrouted = Exchange {
        route_id: None,
        calls: Vec::new(),
        ..answer(404)
    };
    let scene = Scene::unchanged(200)
        .then(variant(), unrouted, answer(500))
        .then(
            variant(),
            throw(&[MissingPart::Database]),
            throw(&[MissingPart::Database]),
        );
    assert_eq!(scene.summarize(), "");
    assert_eq!(scene.report().rehearsed, 3);
}

#[test]
fn a_request_that_key_auth_denies_is_no_gap_if_its_twin_gets_through() {
    let scene = Scene::of(generated(), deny_by_key_auth(), deny_by_key_auth());
    assert_eq!(scene.report().rehearsed, 0);
    assert_eq!(
        scene
            .then(generated(), answer(200), answer(200))
            .report()
            .rehearsed,
        3
    );
}

#[test]
fn only_the_time_limit_cuts_a_rehearsal_short() {
    for (end, expected) in [(EarlyEnd::TimeLimit, true), (EarlyEnd::HangOrCrash, false)] {
        let mut scene = Scene::unchanged(200);
        scene.new[0].early_end = Some(end);
        assert_eq!(scene.report().is_cut_short, expected);
    }
}

#[test]
fn another_order_is_named_but_the_plugins_own_version_is_not() {
    let load = |name: &str, version: &str| ObservedPlugin {
        name: name.into(),
        version: version.into(),
        ..ObservedPlugin::default()
    };
    let mut scene = Scene::of(
        generated(),
        forward(&[], "guard/1.0.0"),
        forward(&[], "guard/1.1.0"),
    );
    scene.former[0].plugins = vec![load("key-auth", "3.9.1"), load("guard", "1.0.0")];
    scene.new[0].plugins = vec![load("guard", "1.1.0"), load("key-auth", "3.9.1")];
    assert_eq!(scene.summarize(), "note: guard now runs before key-auth");
}

#[test]
fn a_request_that_a_crash_keeps_back_is_a_gap_only_if_the_upgrade_goes_on() {
    for first in [generated(), probe()] {
        let crash = Exchange {
            answer: ClientResponse::Crashed,
            ..answer(200)
        };
        let mut scene = Scene::of(first, answer(200), crash);
        scene.plan.requests.push(generated());
        assert!(scene.stops());
        assert!(scene.report().gaps.is_empty());
        assert_eq!(scene.report().rehearsed, 3);

        scene.task.intended.findings = true;
        assert_eq!(scene.report().gaps.len(), 1);
    }
}
