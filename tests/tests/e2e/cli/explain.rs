//! `kctl explain`.

use std::process::Command;

use kctl_shared::codes;
use kctl_tests::cluster::{KctlOutput, kctl_binary};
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
fn explain_works_offline_and_suggests_similar_codes() {
    let one = kctl(&["explain", "in_use_not_enabled"]);
    assert_eq!(one.code, 0, "{one:?}");
    assert!(one.out.starts_with("IN_USE_NOT_ENABLED\n"), "{one:?}");
    assert!(one.out.contains("to do"), "{one:?}");
    let json: Value =
        serde_json::from_str(&kctl(&["explain", "KONG_DOWN", "-o", "json"]).out).unwrap();
    for key in ["code", "family", "means", "why", "todo"] {
        assert!(json[key].is_string(), "{json}");
    }
    let all: Value = serde_json::from_str(&kctl(&["explain", "-o", "json"]).out).unwrap();
    assert_eq!(all.as_array().unwrap().len(), codes::all().count());
    assert_eq!(
        kctl(&["explain"]).out.lines().count(),
        codes::all().count() + 1
    );
    let unknown = kctl(&["explain", "IN_USE_NOT_ENABLD"]);
    assert_eq!((unknown.code, unknown.out.as_str()), (5, ""));
    assert!(unknown.err.contains("CODE_UNKNOWN"), "{unknown:?}");
    assert!(
        unknown.err.contains("did you mean IN_USE_NOT_ENABLED"),
        "{unknown:?}"
    );
    assert_eq!(kctl(&["explain", "qqqqqqqq"]).code, 5);
}
