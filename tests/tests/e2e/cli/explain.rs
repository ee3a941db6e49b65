//! `kctl explain`, which describes an error code without a cluster.

use std::process::Command;

use kctl_protocol::codes;
use kctl_tests::cluster::{KctlOutput, kctl_binary};
use kctl_tests::exit_code;
use serde_json::Value;

fn kctl(args: &[&str]) -> KctlOutput {
    Command::new(kctl_binary())
        .args(args)
        .env("HOME", "/nonexistent")
        .output()
        .unwrap()
        .into()
}

#[test]
fn a_code_is_explained_as_text_and_as_json() {
    let output = kctl(&["explain", "in_use_not_enabled"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stdout.starts_with("IN_USE_NOT_ENABLED\n"),
        "{output:?}"
    );
    assert!(output.stdout.contains("to do"), "{output:?}");
    let json: Value =
        serde_json::from_str(&kctl(&["explain", "KONG_DOWN", "-o", "json"]).stdout).unwrap();
    for key in ["code", "family", "means", "why", "todo"] {
        assert!(json[key].is_string(), "{json}");
    }
}

#[test]
fn without_an_argument_all_codes_are_listed() {
    let list: Value = serde_json::from_str(&kctl(&["explain", "-o", "json"]).stdout).unwrap();
    assert_eq!(list.as_array().unwrap().len(), codes::all().count());
    // The table has a header line.
    assert_eq!(
        kctl(&["explain"]).stdout.lines().count(),
        codes::all().count() + 1
    );
}

#[test]
fn an_unknown_code_fails_and_suggests_a_similar_one() {
    let unknown = kctl(&["explain", "IN_USE_NOT_ENABLD"]);
    assert_eq!(unknown.code, exit_code::NOT_FOUND);
    assert_eq!(unknown.stdout.as_str(), "");
    assert!(unknown.stderr.contains("CODE_UNKNOWN"), "{unknown:?}");
    assert!(
        unknown.stderr.contains("did you mean IN_USE_NOT_ENABLED"),
        "{unknown:?}"
    );
    assert_eq!(kctl(&["explain", "qqqqqqqq"]).code, exit_code::NOT_FOUND);
}
