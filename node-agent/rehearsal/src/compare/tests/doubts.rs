//! The differences that only warn, because they may depend on an invented part.

use super::*;
use crate::plan::InventedCredential;
use crate::run::{Bypass, ObservedPlugin, SourceFile};

const REFUSED: &str = "the service of guard refuses the connection";

#[test]
fn an_error_names_the_part_that_its_call_used() {
    for (need, assumption) in [
        (MissingPart::Network, "guard lacks the network"),
        (MissingPart::Database, "guard lacks Kong's database"),
        (
            MissingPart::Files,
            "guard lacks the node's files or sockets",
        ),
        (
            MissingPart::Variable,
            "guard lacks a variable of the node's Kong",
        ),
        (MissingPart::Handshake, "guard lacks a TLS handshake"),
        (
            MissingPart::Captures,
            "guard lacks the captures of the route",
        ),
        (MissingPart::SharedValue, "rate-limiting does not run"),
        (MissingPart::Consumer, "a consumer is like the invented one"),
    ] {
        throw_among_inventions(&[need]).assert_warns_if(assumption);
    }
}

#[test]
fn an_outage_excuses_no_error() {
    let report = throw_among_inventions(&[MissingPart::Service]).report();
    assert_eq!(report.differences[0].severity, Severity::Failure);
    assert_eq!(report.differences[0].assumptions, [REFUSED]);

    let throws = throw_in_filter(&[MissingPart::UpstreamAnswer]);
    assert!(
        Scene::unchanged(200)
            .then(with_upstream(502), relay(502), throws)
            .stops()
    );
}

#[test]
fn unused_inventions_excuse_no_error() {
    assert!(throw_among_inventions(&[]).stops());
}

#[test]
fn a_left_out_plugin_that_runs_later_excuses_no_error() {
    let mut scene = throw_among_inventions(&[MissingPart::SharedValue]);
    scene.new[0].plugins.push(ObservedPlugin {
        name: "guard".into(),
        priority: Some(1000),
        ..ObservedPlugin::default()
    });
    assert!(scene.stops());
}

fn throw_among_inventions(needs: &[MissingPart]) -> Scene {
    let credential = InventedCredential {
        holder: crate::plan::ClientKind::Usual,
        plugin: "key-auth".into(),
        inputs: Vec::new(),
    };
    let request = PlannedRequest {
        is_https: true,
        credentials: vec![credential],
        ..generated()
    };
    let mut scene = Scene::of(request, answer(200), throw(needs));
    scene.route().has_lost_captures = true;
    scene
        .route()
        .left_out
        .insert("rate-limiting".into(), Some(910));
    scene
}

#[test]
fn an_error_after_a_replaced_upstream_warns() {
    let mut scene = Scene::of(generated(), answer(200), throw_in_filter(&[]));
    scene.route().left_out.insert("aws-lambda".into(), None);
    scene.assert_warns_if("aws-lambda does not run");
}

#[test]
fn an_error_for_one_good_answer_of_the_upstream_warns() {
    let scene = Scene::unchanged(200).then(
        with_upstream(204),
        relay(204),
        throw_in_filter(&[MissingPart::UpstreamAnswer]),
    );
    scene.assert_warns_if("the upstream answers 204");
}

#[test]
fn an_error_for_every_status_is_certain_unless_the_plugin_read_more() {
    for (need, is_certain) in [
        (MissingPart::UpstreamStatus, true),
        (MissingPart::UpstreamAnswer, false),
    ] {
        let scene = Scene::of(generated(), answer(200), throw_in_filter(&[need]));
        scene.assert_warns_if("the upstream answers 200 with invented JSON");
        let scene = scene.then(with_upstream(404), relay(404), throw_in_filter(&[need]));
        let assumptions = &scene.report().differences[0].assumptions;
        assert_eq!(assumptions.is_empty(), is_certain);
    }
}

#[test]
fn a_lack_in_the_background_excuses_errors_and_a_moved_check() {
    for new in [answer(401), answer(200), throw_at(9, "no rules", &[])] {
        let mut scene = Scene::of(generated(), answer(401), new);
        scene.new[0]
            .background
            .push(error(PluginPhase::InitWorker, &[MissingPart::Database]));
        scene.assert_warns_if("guard lacks Kong's database in the background");
    }
}

#[test]
fn a_difference_without_another_plugin_warns() {
    let behind_key_auth = |exchange| Exchange {
        bypass: Some(Box::new(Bypass {
            skipped: ["key-auth".into()].into(),
            exchange,
        })),
        ..deny_by_key_auth()
    };
    let skipped = Scene::of(
        generated(),
        behind_key_auth(answer(403)),
        behind_key_auth(answer(200)),
    );
    skipped.assert_warns_if("key-auth does not run");

    let mut unserved = Scene::of(generated(), answer(200), throw(&[]));
    unserved.new[0].unserved_plugins.insert("key-auth".into());
    unserved.assert_warns_if("key-auth does not run");
}

#[test]
fn an_earlier_need_excuses_its_own_error_and_a_circuit_breaker_but_no_other_error() {
    for (later, stops) in [
        (throw(&[]), false),
        (answer(503), false),
        (throw_at(2, "typo", &[]), true),
    ] {
        let scene = Scene::of(generated(), answer(200), throw(&[MissingPart::Network]));
        assert_eq!(scene.then(variant(), answer(200), later).stops(), stops);
    }
}

#[test]
fn an_error_after_a_cached_failure_stops() {
    let scene = Scene::of(
        generated(),
        answer(200),
        answer_after(&[MissingPart::Service], 200),
    )
    .again(answer(200), answer(200))
    .then(variant(), answer(200), throw(&[]));
    assert!(scene.stops());
}

#[test]
fn an_opening_after_a_cached_approval_warns() {
    let approved = with_service(ServiceAnswer::Agrees(reply(200)));
    let scene = Scene::unchanged(401)
        .then(
            approved.clone(),
            answer(200),
            answer_after(&[MissingPart::Service], 200),
        )
        .then(approved, answer(401), answer(200));
    scene.assert_warns_if("the service of guard answers 200");
}

#[test]
fn a_lack_in_the_background_excuses_no_typo() {
    for (code, attempt, stops) in [
        ("chek(key)", "call global 'chek'", true),
        ("kong.log.error(text)", "call field 'error'", true),
        ("use(rules.a) rules = load()", "index global 'rules'", false),
        ("kong.log.err(state.err())", "call field 'err'", false),
        ("kong.db.keys:each()", "index field 'keys'", false),
        ("use(rules.a)", "index upvalue 'rules'", false),
    ] {
        let new = throw_at(1, &format!("attempt to {attempt} (a nil value)"), &[]);
        let mut scene = Scene::of(generated(), answer(200), new);
        let file = SourceFile {
            text: code.into(),
            ..SourceFile::default()
        };
        let run = &mut scene.new[0];
        run.sources
            .insert("guard".into(), [("handler.lua".into(), file)].into());
        run.background
            .push(call(PluginPhase::InitWorker, &[MissingPart::Database]));
        assert_eq!(scene.stops(), stops, "{code}");
    }
}
