//! What a change of configurations shows, and what stops it.

use super::*;
use crate::plan::{ClientKind, Coverage, InventedCredential, RehearsalSubject};
use crate::run::{ObservedPlugin, SourceFile};

fn change(request: PlannedRequest, former: Exchange, new: Exchange) -> Scene {
    let mut scene = Scene::of(request, former, new);
    scene.plan.subject = RehearsalSubject::Configurations(
        json!({"plugins": [{"name": "guard", "config": {"key": "Simsalabim"}}]}),
    );
    scene.plan.coverage.insert(plugin(), Coverage::default());
    scene
}

fn change_without_effect() -> Scene {
    change(generated(), answer(200), answer(200))
}

fn with_key() -> PlannedRequest {
    let credential = InventedCredential {
        plugin: "key-auth".into(),
        inputs: Vec::new(),
        holder: ClientKind::Usual,
    };
    PlannedRequest {
        credentials: vec![credential],
        ..generated()
    }
}

fn throw_in(plugin: &str, message: &str) -> Exchange {
    let call = Call {
        plugin: plugin.into(),
        error: Some(message.into()),
        ..call(PluginPhase::Log, &[])
    };
    append(answer(200), call)
}

fn list_lines(scene: &Scene) -> Vec<String> {
    scene
        .report()
        .differences
        .iter()
        .map(ToString::to_string)
        .collect()
}

#[test]
fn an_opening_or_a_5xx_fails_and_the_denial_of_an_invented_request_warns() {
    for (former, new, severity) in [
        (200, 401, "warning"),
        (401, 200, "failure"),
        (200, 503, "failure"),
    ] {
        let scene = change(generated(), answer(former), answer(new));
        assert_eq!(scene.summarize(), format!("{severity}: {former} → {new}"));
    }
}

#[test]
fn a_valid_key_under_its_new_name_is_no_opening() {
    let mut request = with_key();
    request.credentials[0].holder = ClientKind::Migrated;
    let scene = change(request, answer(401), answer(200));
    assert_eq!(scene.summarize(), "note: 401 → 200");
}

#[test]
fn a_hang_or_a_crash_stops_unless_it_is_accepted() {
    for end in [ClientResponse::TimedOut, ClientResponse::Crashed] {
        let mut scene = change(
            generated(),
            answer(200),
            Exchange {
                answer: end,
                ..answer(200)
            },
        );
        assert!(scene.stops());
        scene.task.intended.findings = true;
        assert!(!scene.stops());
    }
}

#[test]
fn a_denied_key_is_one_line_without_assumptions() {
    let scene = change(
        with_key(),
        answer(200),
        answer_after(&[MissingPart::Consumer], 401),
    )
    .then(variant(), answer(400), answer(401));
    assert_eq!(
        list_lines(&scene),
        ["route pay, GET with a valid key: 200 → 401"]
    );
}

#[test]
fn a_line_names_ten_of_the_routes_that_change_for_the_same_clients() {
    let mut scene = change(with_key(), answer(200), answer(401));
    for label in ('a'..='l').map(String::from) {
        let sample = Sample {
            route_id: label.clone(),
            consumer_id: None,
            is_spare: false,
            configurations: 0,
        };
        scene.plan.routes.insert(
            label.clone(),
            PlannedRoute {
                label,
                ..PlannedRoute::default()
            },
        );
        let request = PlannedRequest {
            origin: RequestOrigin::Generated(sample),
            ..generated()
        };
        scene = scene.then(request, answer(200), answer(401));
    }
    assert_eq!(
        list_lines(&scene),
        [
            "routes a, b, c, d, e, f, g, h, i, j and 2 more, GET without credentials: 200 → 401",
            "route pay, GET with a valid key: 200 → 401",
        ]
    );
}

#[test]
fn an_error_of_another_plugin_stops_and_quotes_neither_side() {
    let new = throw_in("audit", "/lib/text.lua:3: Sesame Simsalabim");
    assert_eq!(
        change(generated(), answer(200), new).summarize(),
        "failure: 200 → 200, uncaught error in audit, at text.lua:3: **** ****"
    );
}

#[test]
fn an_error_in_kongs_code_stops_unless_only_a_variant_causes_it() {
    for (request, stops) in [(generated(), true), (variant(), false)] {
        let scene = change_without_effect().then(request, answer(200), throw_in("jwt", "boom"));
        assert_eq!(scene.stops(), stops);
    }
}

#[test]
fn an_error_in_configured_code_stops_and_does_not_quote_the_code() {
    let message = r#"/kong/tools/sandbox.lua:164: [string "local key = 'hun..."]:2: boom"#;
    let scene =
        change_without_effect().then(variant(), answer(200), throw_in("pre-function", message));
    assert_eq!(
        scene.summarize(),
        "failure: 200 → 200, uncaught error in pre-function, line 2 of its configured code: boom"
    );
}

#[test]
fn a_partial_fix_is_not_refused() {
    let scene = change(
        generated(),
        throw(&[MissingPart::Database]),
        throw_at(9, "next", &[]),
    );
    assert!(!scene.stops());
}

#[test]
fn a_former_error_is_new_only_if_it_spreads_to_ordinary_requests() {
    for (request, stops) in [(variant(), false), (generated(), true)] {
        let scene = change_without_effect()
            .then(variant(), throw(&[]), answer(200))
            .then(request, answer(200), throw(&[]));
        assert_eq!(scene.stops(), stops);
    }
}

#[test]
fn the_invented_consumer_excuses_only_an_error_about_its_data() {
    for (code, message, stops) in [
        (
            "use(conf.tiers[user.id].limit)",
            "attempt to index a nil value",
            false,
        ),
        (
            "use(conf.tiers[conf.tier].limit)",
            "attempt to index a nil value",
            true,
        ),
        (
            "user.id:match(conf.pattern)",
            "malformed pattern (missing ']')",
            true,
        ),
        (
            "use(user.id .. conf.tail)",
            "attempt to concatenate field 'tail'",
            true,
        ),
        ("if not user.tags then\nerror('no')", "no", false),
        ("if conf.is_broken then\nerror('no')", "no", true),
    ] {
        let text = format!("local user = kong.client.get_consumer()\n{code}");
        let line = u32::try_from(text.lines().count()).unwrap();
        let mut scene = change(
            with_key(),
            answer(200),
            throw_at(line, message, &[MissingPart::Consumer]),
        );
        let file = SourceFile {
            text,
            ..SourceFile::default()
        };
        scene.new[0]
            .sources
            .insert("guard".into(), [("handler.lua".into(), file)].into());
        assert_eq!(scene.stops(), stops, "{code}");
    }
}

#[test]
fn an_error_stops_if_every_answer_of_the_upstream_causes_it() {
    let thrown = throw_in_filter(&[MissingPart::UpstreamAnswer]);
    for (after_404, stops) in [(thrown.clone(), true), (relay(404), false)] {
        let scene = change(generated(), answer(200), thrown.clone()).then(
            with_upstream(404),
            relay(404),
            after_404,
        );
        assert_eq!(scene.stops(), stops);
    }
}

#[test]
fn an_error_in_configure_stops_unless_the_rehearsal_has_no_configuration_left() {
    let mut scene = change_without_effect();
    scene.new[0]
        .background
        .push(error(PluginPhase::Configure, &[]));
    assert!(scene.stops());
    scene.plan.subject = RehearsalSubject::Configurations(serde_json::Value::Null);
    scene.assert_warns_if("guard has no other configuration");
}

#[test]
fn a_plugin_that_goes_changes_no_order() {
    let load = |name: &str| ObservedPlugin {
        name: name.into(),
        ..ObservedPlugin::default()
    };
    let mut scene = change_without_effect();
    scene.former[0].plugins = vec![load("guard"), load("key-auth")];
    scene.new[0].plugins = vec![load("key-auth")];
    assert_eq!(scene.summarize(), "");
}

#[test]
fn an_error_at_the_start_of_another_plugin_warns_if_it_is_new() {
    let thrown = Call {
        plugin: "audit".into(),
        error: Some("/opt/kong/plugins/audit/handler.lua:3: no guard".into()),
        ..call(PluginPhase::InitWorker, &[])
    };
    let mut scene = change_without_effect();
    scene.former[0].plugins.push(ObservedPlugin {
        name: "audit".into(),
        ..ObservedPlugin::default()
    });
    scene.new[0].background.push(thrown.clone());
    assert_eq!(
        scene.summarize(),
        "warning: uncaught error in audit/handler.lua:3: no guard"
    );

    scene.former[0].background.push(thrown);
    assert_eq!(scene.summarize(), "");
}
