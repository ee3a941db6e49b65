use kctl_shared::probe::Probe;
use kctl_shared::rehearsal::{IntendedEffects, Severity};
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::plan::{Coverage, Origin, Request, Route, Sample};
use crate::run::{
    Answer, Bypass, Call, Exchange, LoadedPlugin, Message, Need, Phase, UpstreamRequest,
};

fn plugin() -> PluginName {
    PluginName::parse("guard").unwrap()
}

fn generated() -> Origin {
    Origin::Generated(Sample {
        route_id: "1".into(),
        consumer_id: None,
        configurations: 3,
    })
}

/// One request to the route `pay`, which has `key-auth` too.
fn plan(origin: Origin) -> Plan {
    let route = Route {
        label: "pay".into(),
        plugins: ["guard", "key-auth"].map(String::from).into(),
    };
    let request = Request {
        plugin: plugin(),
        origin,
        head: Probe::parse("/pay", "", &["authorization: Bearer t0ken".into()], 0).unwrap(),
        body: String::new(),
        is_https: false,
    };
    let coverage = Coverage {
        configurations: 3,
        gaps: Vec::new(),
    };
    Plan {
        document: json!({"plugins": [{"name": "guard", "config": {"key": "sesame"}}]}),
        routes: [("1".into(), route)].into(),
        requests: vec![request],
        coverage: [(plugin(), coverage)].into(),
        secrets: Vec::new(),
    }
}

/// A 200 comes from the upstream, and any other status from the plugin.
fn answer(status: u16) -> Exchange {
    Exchange {
        answer: Answer::Response {
            status,
            message: Message::default(),
        },
        upstream: (status == 200).then(UpstreamRequest::default),
        route_id: Some("1".into()),
        calls: vec![Call {
            plugin: "guard".into(),
            has_answered: status != 200,
            ..Call::default()
        }],
        log: String::new(),
        bypass: None,
    }
}

fn with_call(mut exchange: Exchange, edit: impl FnOnce(&mut Call)) -> Exchange {
    edit(&mut exchange.calls[0]);
    exchange
}

fn to_upstream(header: Option<&str>, body: &str) -> Exchange {
    let mut exchange = answer(200);
    exchange.upstream.as_mut().unwrap().message = Message {
        headers: Vec::from_iter(header.map(|value| ("x-user".into(), value.into()))),
        body: body.into(),
    };
    exchange
}

fn run(rounds: impl IntoIterator<Item = Exchange>) -> Run {
    Run {
        exchanges: [(0, rounds.into_iter().collect())].into(),
        ..Run::default()
    }
}

fn report(
    origin: Origin,
    intended: IntendedEffects,
    former: &[Run],
    new: &[Run],
) -> RehearsalReport {
    let task = RehearsalTask {
        intended,
        ..RehearsalTask::default()
    };
    let verdict = compare(&plan(origin), &[(plugin(), task)].into(), former, new);
    verdict.reports[&plugin()].clone()
}

/// The report's differences and gaps, without their places.
fn summarize(report: &RehearsalReport) -> String {
    let differences = report.differences.iter();
    let differences = differences.map(|found| format!("{}: {}", found.severity, found.change));
    let gaps = report.gaps.iter().map(|gap| format!("gap: {}", gap.reason));
    differences.chain(gaps).collect::<Vec<_>>().join("; ")
}

fn judge_runs(former: &[Run], new: &[Run]) -> String {
    summarize(&report(
        generated(),
        IntendedEffects::default(),
        former,
        new,
    ))
}

fn judge(former: Exchange, new: Exchange) -> String {
    judge_runs(&[run([former])], &[run([new])])
}

#[test]
fn a_change_of_status_has_the_documented_severity() {
    use Severity::{Failure, Note, Warning};
    let nothing = IntendedEffects::default();
    let everything = IntendedEffects {
        open: true,
        rejections: true,
        slower: true,
    };
    for (former, new, origin, intended, expected) in [
        (401, 200, generated(), nothing, Failure),
        (403, 200, Origin::Probe, nothing, Failure),
        (401, 200, generated(), everything, Warning),
        (401, 500, generated(), everything, Failure),
        (200, 401, generated(), nothing, Warning),
        (200, 401, Origin::Probe, nothing, Failure),
        (200, 401, Origin::Probe, everything, Warning),
        (302, 200, generated(), nothing, Warning),
        (401, 403, generated(), nothing, Note),
        (503, 500, generated(), nothing, Note),
    ] {
        let report = report(
            origin,
            intended,
            &[run([answer(former)])],
            &[run([answer(new)])],
        );
        assert_eq!(summarize(&report), format!("{expected}: {former} → {new}"));
    }
}

#[test]
fn hangs_crashes_and_errors_after_the_response_fail() {
    for end in [Answer::TimedOut, Answer::Crashed, Answer::Broken] {
        let new = Exchange {
            answer: end,
            ..answer(200)
        };
        assert!(judge(answer(200), new).starts_with("failure: 200 → "));
    }
    let throws = with_call(answer(200), |call| call.error = Some("boom".into()));
    assert_eq!(
        judge(answer(200), throws),
        "failure: 200 → 200, uncaught error in guard: boom"
    );
}

#[test]
fn an_error_quotes_no_configuration_vault_or_probe() {
    let throws = with_call(answer(500), |call| {
        call.error = Some("/opt/kong/plugins/guard/handler.lua:7: sesame t0ken vaulted".into());
        call.secrets = vec!["vaulted".into()];
    });
    let former = [run([answer(200)])];
    let report = report(
        Origin::Probe,
        IntendedEffects::default(),
        &former,
        &[run([throws])],
    );
    assert_eq!(
        report.differences[0].to_string(),
        "route pay, probe GET /pay: 200 → 500, uncaught error in guard/handler.lua:7: \
         **** **** ****"
    );
}

#[test]
fn a_collector_excuses_nothing() {
    let mut opened = answer(200);
    opened.calls.push(Call {
        plugin: "guard".into(),
        phase: Phase::Log,
        need: Some(Need::Network),
        error: Some("permission denied".into()),
        ..Call::default()
    });
    assert_eq!(judge(answer(401), opened), "failure: 401 → 200");
}

#[test]
fn a_plugin_that_no_longer_runs_fails_although_it_needed_the_network() {
    let former = with_call(answer(401), |call| call.need = Some(Need::Network));
    let new = with_call(answer(200), |call| call.phase = Phase::Log);
    assert_eq!(judge(former, new), "failure: 401 → 200");
}

#[test]
fn a_need_of_the_former_release_excuses_no_error() {
    let former = with_call(answer(200), |call| call.need = Some(Need::Network));
    let new = with_call(answer(500), |call| call.error = Some("boom".into()));
    assert!(judge(former, new).starts_with("failure: 200 → 500"));
}

#[test]
fn a_release_that_opens_without_its_peer_warns() {
    let new = with_call(answer(200), |call| call.need = Some(Need::Network));
    assert!(judge(answer(401), new).starts_with("warning: 401 → 200; gap: "));
}

#[test]
fn the_worst_round_counts() {
    let former = [run([401, 401].map(answer))];
    assert_eq!(
        judge_runs(&former, &[run([403, 200].map(answer))]),
        "failure: 401 → 200"
    );
}

#[test]
fn a_difference_behind_another_plugin_only_warns() {
    let behind_key_auth = |exchange| Exchange {
        bypass: Some(Box::new(Bypass {
            skipped: ["key-auth".into()].into(),
            exchange,
        })),
        ..with_call(answer(401), |call| call.plugin = "key-auth".into())
    };
    assert_eq!(
        judge(behind_key_auth(answer(403)), behind_key_auth(answer(500))),
        "warning: 403 → 500"
    );
}

#[test]
fn a_varying_value_hides_neither_its_loss_nor_the_rest_of_the_body() {
    let former = [
        run([to_upstream(Some("1"), r#"{"id": 1, "role": "user"}"#)]),
        run([to_upstream(Some("2"), r#"{"id": 2, "role": "user"}"#)]),
    ];
    let judge = |header, body| judge_runs(&former, &[run([to_upstream(header, body)])]);
    assert_eq!(judge(Some("3"), r#"{"role": "user", "id": 3}"#), "");
    assert_eq!(
        judge(None, r#"{"id": 3, "role": "admin"}"#),
        "note: the upstream no longer gets the header x-user; note: the upstream gets another body"
    );
}

#[test]
fn chance_is_ignored_but_a_used_up_limit_is_no_chance() {
    let new = [run([429, 429].map(answer))];
    assert_eq!(
        judge_runs(&[run([200, 200, 429, 200].map(answer))], &new),
        "gap: the former release's answers vary"
    );
    assert_eq!(
        judge_runs(&[run([200, 200, 429, 429].map(answer))], &new),
        "warning: 200 → 429"
    );
}

#[test]
fn a_failure_that_does_not_repeat_only_warns() {
    assert_eq!(
        judge_runs(
            &[run([answer(200)])],
            &[run([answer(500)]), run([answer(200)])]
        ),
        "warning: in one of two runs, 200 → 500"
    );
}

#[test]
fn another_order_is_named_but_the_plugins_own_version_is_not() {
    let release = |order: [&str; 3], version: &str| {
        let load = |name: &str| LoadedPlugin {
            name: name.into(),
            version: if name == "guard" { version } else { "3.9.1" }.into(),
        };
        Run {
            plugins: order.map(load).into(),
            ..run([to_upstream(Some(&format!("guard/{version}")), "")])
        }
    };
    assert_eq!(
        judge_runs(
            &[release(["jwt", "key-auth", "guard"], "1.0.0")],
            &[release(["guard", "jwt", "key-auth"], "1.1.0")]
        ),
        "note: guard now runs before key-auth"
    );
}

fn any_exchange() -> impl Strategy<Value = Exchange> {
    let status = prop::sample::select(&[200, 302, 401, 403, 429, 500, 503][..]);
    prop_oneof![
        (status, any::<Option<String>>())
            .prop_map(|(status, error)| with_call(answer(status), |call| call.error = error)),
        any::<(Option<String>, String)>()
            .prop_map(|(header, body)| to_upstream(header.as_deref(), &body)),
    ]
}

proptest! {
    #[test]
    fn what_a_run_of_the_former_release_did_is_no_difference(
        first in any_exchange(),
        second in any_exchange(),
    ) {
        let former = [run([first]), run([second])];
        for new in former.chunks(1) {
            let report = report(generated(), IntendedEffects::default(), &former, new);
            prop_assert_eq!(report.differences, []);
        }
    }

    #[test]
    fn a_request_that_lacks_the_network_is_never_judged(
        former in any_exchange(),
        new in any_exchange(),
    ) {
        let new = with_call(new, |call| call.need = Some(Need::Network));
        let report = report(generated(), IntendedEffects::default(), &[run([former])], &[run([new])]);
        prop_assert!(summarize(&report).contains("gap: guard needs the network"));
        prop_assert_eq!(report.failures().count(), 0);
        prop_assert_eq!(report.rehearsed, 0);
    }
}
