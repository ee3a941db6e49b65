//! The differences that stop an upgrade.

use super::*;

#[test]
fn a_change_of_status_has_the_documented_severity() {
    let varied_probe = PlannedRequest {
        origin: RequestOrigin::Probe,
        ..variant()
    };
    for (request, former, new, expected) in [
        (variant(), 401, 200, "failure"),
        (probe(), 403, 200, "failure"),
        (variant(), 200, 500, "failure"),
        (probe(), 200, 401, "failure"),
        (varied_probe, 200, 401, "warning"),
        (variant(), 200, 401, "warning"),
        (generated(), 200, 401, "warning"),
        (generated(), 302, 200, "warning"),
        (generated(), 503, 200, "warning"),
        (generated(), 401, 403, "note"),
        (generated(), 503, 500, "note"),
    ] {
        let scene = Scene::unchanged(401).then(request, answer(former), answer(new));
        assert_eq!(scene.summarize(), format!("{expected}: {former} → {new}"));
    }
}

#[test]
fn accepted_effects_only_warn() {
    let mut scene =
        Scene::of(generated(), answer(401), answer(200)).then(probe(), answer(200), answer(401));
    scene.task.intended.open = true;
    scene.task.intended.rejections = true;
    assert!(!scene.stops());
    scene = scene.then(variant(), answer(200), throw(&[]));
    assert!(scene.stops());
    scene.task.intended.findings = true;
    assert!(!scene.stops());
}

#[test]
fn the_expected_status_of_a_probe_holds_for_its_variants() {
    let mut scene =
        Scene::of(probe(), answer(200), answer(503)).then(variant(), answer(200), answer(503));
    scene.plan.requests[0].head.status = Some(503);
    assert!(!scene.stops());
}

#[test]
fn hangs_crashes_and_errors_after_the_response_stop() {
    for end in [
        ClientResponse::TimedOut,
        ClientResponse::Crashed,
        ClientResponse::Broken,
    ] {
        let new = Exchange {
            answer: end,
            ..answer(200)
        };
        assert!(Scene::of(generated(), answer(200), new).stops());
    }
    let new = append(answer(200), error(PluginPhase::Log, &[]));
    assert!(Scene::of(generated(), answer(200), new).stops());
}

#[test]
fn an_opening_stops_unless_the_service_agreed() {
    for (service, stops) in [
        (ServiceAnswer::Refuses, true),
        (ServiceAnswer::Fails(reply(500)), true),
        (ServiceAnswer::Denies(reply(200)), true),
        (ServiceAnswer::Agrees(reply(200)), false),
    ] {
        let former = answer_after(&[MissingPart::Service], 401);
        let new = answer_after(&[MissingPart::Service], 200);
        let scene = Scene::unchanged(401).then(with_service(service), former, new);
        assert_eq!(scene.stops(), stops);
    }
}

#[test]
fn an_opening_without_asking_stops_unless_the_token_may_be_valid() {
    let former = answer_after(&[MissingPart::Service], 401);
    assert!(Scene::of(generated(), former.clone(), answer(200)).stops());
    Scene::of(probe(), former, answer(200)).assert_warns_if("the probe's credentials are invalid");
}

#[test]
fn an_empty_lookup_is_a_denial_if_the_former_release_took_it_for_one() {
    let new = answer_after(&[MissingPart::Database], 200);
    assert!(
        Scene::of(
            generated(),
            answer_after(&[MissingPart::Database], 401),
            new.clone()
        )
        .stops()
    );
    Scene::of(generated(), answer(401), new).assert_warns_if("guard lacks Kong's database");
}

#[test]
fn a_lost_redirect_to_a_login_stops() {
    let message = Message {
        headers: vec![("location".into(), "https://id.test/login".into())],
        body: Vec::new(),
    };
    let former = Exchange {
        answer: ClientResponse::Response {
            status: 302,
            message,
        },
        ..answer(302)
    };
    assert!(Scene::of(generated(), former, answer(200)).stops());
}

#[test]
fn later_calls_and_timers_excuse_nothing() {
    let timer = Call {
        is_timer: true,
        ..call(PluginPhase::Access, &[MissingPart::Service])
    };
    let key_auth = Call {
        plugin: "key-auth".into(),
        ..call(PluginPhase::Access, &[MissingPart::Database])
    };
    for later in [
        error(PluginPhase::Log, &[MissingPart::Files]),
        timer,
        key_auth,
    ] {
        for new in [answer(200), throw(&[])] {
            assert!(Scene::of(generated(), answer(401), append(new, later.clone())).stops());
        }
    }
}

#[test]
fn a_need_of_the_former_release_excuses_no_error() {
    for former in [
        answer_after(&[MissingPart::Network], 200),
        throw_at(3, "no table", &[MissingPart::Database]),
    ] {
        assert!(Scene::of(generated(), former, throw(&[])).stops());
    }
}

#[test]
fn a_need_that_the_real_gateway_meets_alike_excuses_no_error() {
    for need in [
        MissingPart::Consumer,
        MissingPart::Captures,
        MissingPart::Handshake,
        MissingPart::SharedValue,
        MissingPart::UpstreamAnswer,
    ] {
        assert!(
            Scene::of(generated(), answer(200), throw(&[need])).stops(),
            "{need:?}"
        );
    }
}

#[test]
fn the_worst_round_counts() {
    let scene = Scene::of(generated(), answer(401), answer(403));
    assert!(scene.again(answer(401), answer(200)).stops());
}

#[test]
fn a_5xx_of_the_upstream_is_no_failure_of_the_plugin() {
    let scene = Scene::unchanged(200).then(with_upstream(500), relay(200), relay(500));
    assert_eq!(scene.summarize(), "note: 200 → 500");
}
