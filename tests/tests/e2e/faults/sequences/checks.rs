//! The invariants that hold after every command of a random sequence: clients get the answers that
//! the [`Model`] predicts, `kctl status` becomes quiet, and every suggested command parses.
//!
//! The first line of each panic message names the invariant. Shrinking compares that line to
//! recognize the same failure.

use std::iter;
use std::process::Command;
use std::time::Duration;

use kctl_protocol::suggestion::find_commands;
use kctl_tests::DevNode;
use kctl_tests::cluster::{KctlOutput, kctl_binary};
use kctl_tests::go::NAME;
use kctl_tests::wait::within;
use serde_json::Value;

use super::gateway::Gateway;
use super::model::shared::Shared;
use super::model::{DEFAULT_EXTRA, Model, PRIORITY_BOUNDARY, Plugin, Release, Route};
use super::releases::HEADER;
use super::script::Language;
use super::websockets::send;

/// How often each request is sent, so that it reaches more than one worker.
const REPEATS: usize = 3;
/// Background clients send only the right key. If a quarter of the requests after them had a wrong
/// one, the route's log would show a lock-out. So the share of wrong keys is half of that.
const RIGHT_KEYS_PER_WRONG_KEY: usize = 7;
/// How long `status` may take to report no problem. This must be less than a minute: after a
/// minute, `status` forgets an error even if the release that caused it still runs.
const QUIET_WITHIN: Duration = Duration::from_secs(40);

#[derive(Debug, PartialEq)]
pub struct Answer {
    status: u16,
    /// The value of [`HEADER`], which the plugin in Lua sets.
    header: Option<String>,
}

fn send_request(node: &DevNode, route: Route, key: &str) -> Answer {
    let (_, head) = send(
        node,
        route.as_str(),
        &format!("Connection: close\r\nX-Key: {key}\r\n"),
    );
    let header = head
        .lines()
        .find_map(|line| line.strip_prefix(HEADER)?.strip_prefix(": "));
    let status = head
        .split(' ')
        .nth(1)
        .and_then(|status| status.parse().ok());
    Answer {
        status: status.unwrap_or_default(),
        header: header.map(str::to_owned),
    }
}

/// The test plugin accepts only the route's configured key. In Lua, it also reports its version and
/// its field `extra` in a header. Without the plugin, every request passes.
fn predict_answer(model: &Model, language: Language, route: Route, key: &str) -> Answer {
    let language = route.plugin().language(language);
    let Some((release, config)) = model.running(route.plugin()).zip(model.config(route)) else {
        return Answer {
            status: 200,
            header: None,
        };
    };
    let extra = if release.has_extra {
        config.extra.unwrap_or(DEFAULT_EXTRA).to_string()
    } else {
        "-".to_owned()
    };
    Answer {
        status: if key == config.key { 200 } else { 401 },
        header: (language == Language::Lua).then(|| format!("{} {extra}", release.version())),
    }
}

/// The keys of the requests with which a check tries one route of one proxy.
fn list_keys(right_key: &str) -> impl Iterator<Item = &str> {
    iter::once("wrong").chain(iter::repeat_n(right_key, RIGHT_KEYS_PER_WRONG_KEY))
}

/// The answers on the routes whose configurations a file decides.
pub fn record_answers(gateway: &Gateway, model: &Model) -> Vec<Answer> {
    let right_key = &model.config(Route::Busy).unwrap().key;
    let mut answers = Vec::new();
    for node in gateway.proxies() {
        for route in [Route::Busy, Route::Idle] {
            answers.extend(list_keys(right_key).map(|key| send_request(node, route, key)));
        }
    }
    answers
}

/// The first answer of a proxy that differs from the model.
pub fn find_wrong_answer(gateway: &Gateway, model: &Model) -> Option<String> {
    for node in gateway.proxies() {
        for &route in Route::ALL
            .iter()
            .filter(|route| model.is_in_play(route.plugin()))
        {
            let right_key = model.config(route).map_or("none", |config| &config.key);
            for key in list_keys(right_key) {
                let expected = predict_answer(model, gateway.setup.language, route, key);
                let answer = send_request(node, route, key);
                if answer != expected {
                    return Some(format!(
                        "{} /{route} with {key}: {answer:?}, not {expected:?}",
                        node.id
                    ));
                }
            }
        }
    }
    None
}

/// Panics with `violation` if an answer differs from the model.
pub fn assert_answers(gateway: &Gateway, model: &Model, violation: &str) {
    if let Some(wrong) = find_wrong_answer(gateway, model) {
        panic!("{violation}\n{wrong}");
    }
}

/// Whether a proxy answers a request that has these header lines with 5xx.
pub fn has_server_errors(gateway: &Gateway, route: Route, headers: &str) -> bool {
    let headers = format!("Connection: close\r\n{headers}");
    gateway.proxies().iter().any(|node| {
        (0..REPEATS).any(|_| {
            let (_, head) = send(node, route.as_str(), &headers);
            head.starts_with("http/1.1 5")
        })
    })
}

/// Checks that clients get what the model predicts. This does not wait, because a command may
/// end only when its result is served.
pub fn assert_served(gateway: &Gateway, model: &Model) {
    assert_answers(gateway, model, "clients do not get what the model says");

    // A plugin in Go or without configurations does not tell its version to clients.
    for &plugin in Plugin::ALL
        .iter()
        .filter(|plugin| model.is_in_play(**plugin))
    {
        let loaded = gateway
            .cluster()
            .loaded_version(&gateway.nodes[0], plugin.as_str());
        assert_eq!(
            loaded,
            model.running(plugin).map(Release::version),
            "Kong runs another release of {plugin}"
        );
    }
    let priority = gateway.cluster().loaded_priority(&gateway.nodes[0], NAME);
    assert_eq!(
        priority.filter(|priority| *priority > PRIORITY_BOUNDARY),
        model.release().and_then(|release| release.priority),
        "the plugin has another priority"
    );
}

/// The elements of a JSON list, which may be absent.
pub fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// The content of a JSON string, which may be absent.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The codes of the problems that `status` names.
pub fn problem_codes(status: &Value) -> Vec<&str> {
    items(&status["attention"])
        .iter()
        .filter_map(|item| item["code"].as_str())
        .collect()
}

/// Checks that no unexpected operation runs, and that `status` soon reports no problem.
pub fn assert_idle(gateway: &Gateway, model: &Model, has_websockets: bool) {
    // kctl disables a plugin by pausing its removal. That operation stays open, and `status`
    // reports it as waiting.
    let expected_operations = usize::from(model.is_disabled);
    let expected_codes: &[&str] = if model.is_disabled {
        &["OPERATION_WAITING"]
    } else {
        &[]
    };
    within(QUIET_WITHIN, "a quiet status", || {
        let status = gateway.status();
        let running = status["operations"].as_array().map_or(0, Vec::len);
        assert_eq!(
            running, expected_operations,
            "an operation is left running\n{status:#}"
        );
        assert_fixes_parse(&status);

        let mut codes = problem_codes(&status);
        if model.shared == Shared::Edited {
            codes.retain(|code| *code != "CONFIG_DRIFT");
        }
        if has_websockets {
            // Open websockets rightly keep old workers alive.
            codes.retain(|code| *code != "OLD_WORKERS");
        }
        (codes == expected_codes).then_some(())
    });
}

/// Checks the commands that `status` suggests as the fix of each problem.
pub fn assert_fixes_parse(status: &Value) {
    for item in items(&status["attention"]) {
        assert_commands_parse(text(&item["fix"]));
    }
}

/// Checks that kctl's own parser accepts every command that `text` suggests.
pub fn assert_commands_parse(text: &str) {
    for command in suggested_commands(text) {
        // The command must be parsed but not run. So it gets an unsupported output format and an
        // impossible state directory, which kctl rejects only after it has parsed its arguments.
        let mut kctl = Command::new(kctl_binary());
        kctl.args(command.split(' '))
            .args(["-o", "sarif"])
            .env("KCTL_LOCAL_DIR", "/dev/null/local");
        let error = KctlOutput::from(kctl.output().unwrap()).stderr;
        let has_parsed = error.contains("FORMAT_UNKNOWN") || error.contains("STATE_DIR");
        assert!(
            has_parsed,
            "a suggested command does not parse\nkctl {command}\n{error}"
        );
    }
}

/// The arguments of the kctl commands in a text.
pub fn suggested_commands(text: &str) -> impl Iterator<Item = &str> {
    find_commands(text).filter_map(|command| command.text.strip_prefix("kctl "))
}

#[test]
#[should_panic(expected = "a suggested command does not parse\nkctl operation excuse ID")]
fn a_suggested_command_without_a_required_option_fails_the_check() {
    assert_commands_parse(
        "kctl waits: kctl status --local; or: kctl operation excuse ID -m REASON.",
    );
}
