//! Checks that every error code in the sources is in the catalogue, and that the catalogue has no other codes.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_shared::codes;
use kctl_tests::cluster::{Ran, kctl_binary};
use serde_json::Value;

/// Literals that look like error codes but are not, such as environment variables.
const NOT_CODES: &[&str] = &[
    "CARGO_PKG_VERSION",
    "SCREAMING_SNAKE_CASE",
    "KCTL_KEY_PASSWORD",
    "KCTL_AGENT_CONFIG",
    "KCTL_CONFIG",
    "KCTL_CONTEXT",
    "KCTL_HOOK",
    "KCTL_INSECURE",
    "KCTL_JOIN_TOKEN",
    "KCTL_LOG",
    "KCTL_MUTANT",
    "KCTL_MEMBER_CONFIG",
    "KCTL_NODE",
    "KCTL_SERVER",
    "KCTL_TOKEN",
    "KCTL_TOKEN_FILE",
    "KCTL_TEST_FAULT",
    "KCTL_TEST_FAULT_TRACE",
    "KONG_ADMIN_LISTEN",
    "KONG_CUSTOM_PLUGINS",
    "KONG_CONF",
    "KONG_CUSTOM_PLUGINS",
    "KONG_DATABASE",
    "KONG_DECLARATIVE_CONFIG",
    "KONG_LUA_PACKAGE_PATH",
    "KONG_PLUGINS",
    "KONG_PROXY_LISTEN",
    "KONG_STATUS_LISTEN",
    "KONG_STREAM_LISTEN",
    "LUAROCKS_CONFIG",
    "LUA_CPATH",
    "LUA_PATH",
    "ALL_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "OUT_DIR",
    "XDG_STATE_HOME",
    // Kong's settings that the preflight sets.
    "ADMIN_ACCESS_LOG",
    "ADMIN_ERROR_LOG",
    "ADMIN_GUI_LISTEN",
    "ADMIN_SSL",
    "ANONYMOUS_REPORTS",
    "CLUSTER_DP_LABELS",
    "DECLARATIVE_CONFIG",
    "DECLARATIVE_CONFIG_STRING",
    "LMDB_ENVIRONMENT_PATH",
    "LOG_LEVEL",
    "NGINX_DAEMON",
    "NGINX_MAIN_DAEMON",
    "NGINX_MAIN_WORKER_PROCESSES",
    "NGINX_WORKER_PROCESSES",
    "PROXY_ACCESS_LOG",
    "PROXY_ERROR_LOG",
    "PROXY_STREAM_ACCESS_LOG",
    "PROXY_STREAM_ERROR_LOG",
    "PROXY_LISTEN",
    "STATUS_ACCESS_LOG",
    "STATUS_ERROR_LOG",
    "STREAM_LISTEN",
    "KONG_LICENSE_DATA",
    "KONG_LICENSE_PATH",
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AZURE_CLIENT_ID",
    "AZURE_CLIENT_SECRET",
    "GCP_SERVICE_ACCOUNT",
];

const CRATES: [&str; 9] = [
    "shared",
    "shared/net",
    "shared/package",
    "shared/kong-config",
    "control-plane/core",
    "control-plane",
    "node-agent",
    "sandbox",
    "kctl",
];

/// A literal after one of these is a code, even if it has only one word.
const MAKERS: [&str; 10] = [
    "Fault::new(",
    "Failure::new(",
    "PackageError::new(",
    "ConfError::new(",
    "Rejection::new(",
    "NameError::new(",
    "Finding::error(",
    "Finding::warning(",
    "Fail::usage(",
    "trouble(",
];

fn sources() -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut open: Vec<PathBuf> = CRATES.iter().map(|name| root.join(name).join("src")).collect();
    let mut found = Vec::new();
    while let Some(directory) = open.pop() {
        for entry in std::fs::read_dir(directory).unwrap().map(Result::unwrap) {
            let path = entry.path();
            if path.is_dir() {
                open.push(path);
            } else if path.extension().is_some_and(|e| e == "rs") && !path.ends_with("tests.rs") {
                let text = std::fs::read_to_string(&path).unwrap();
                let code = text.split("#[cfg(test)]").next().unwrap().to_owned();
                found.push((path, code));
            }
        }
    }
    found
}

/// String literals, each with the text right before it. Escapes are ignored, because no code has one.
fn literals(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.match_indices('"').filter_map(move |(at, _)| {
        let rest = &text[at + 1..];
        let literal = &rest[..rest.find('"')?];
        Some((text[..at].trim_end(), literal))
    })
}

fn is_word(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_uppercase())
        && text.bytes().all(|b| b.is_ascii_uppercase() || b.is_ascii_digit() || b == b'_')
}

#[test]
fn every_code_in_the_sources_is_explained_and_no_other() {
    let known: BTreeSet<&str> = codes::all().map(|entry| entry.code).collect();
    let (mut used, mut missing) = (BTreeSet::new(), BTreeMap::new());
    for (path, text) in sources() {
        for (before, literal) in literals(&text) {
            // Log lines can begin with a code: `LEDGER_WRITE_FAILED: …`.
            let word = literal.split(": ").next().unwrap();
            if !is_word(word) {
                continue;
            }
            if known.contains(word) {
                used.insert(word.to_owned());
            }
            let made = MAKERS.iter().any(|maker| before.ends_with(maker));
            let code = made || (word.contains('_') && word.len() > 3 && !word.ends_with('_'));
            if code && !known.contains(word) && !NOT_CODES.contains(&word) {
                missing.insert(word.to_owned(), path.clone());
            }
        }
    }
    assert!(missing.is_empty(), "missing in shared/src/codes: {missing:#?}");
    let unused: Vec<_> = known.iter().filter(|code| !used.contains(**code)).collect();
    assert!(unused.is_empty(), "{unused:?} are no longer used: remove them from shared/src/codes");
}

fn kctl(args: &[&str]) -> Ran {
    Command::new(kctl_binary()).args(args).env("HOME", "/nonexistent").output().unwrap().into()
}

#[test]
fn explain_works_offline_and_suggests_similar_codes() {
    let one = kctl(&["explain", "in_use_not_enabled"]);
    assert_eq!(one.code, 0, "{one:?}");
    assert!(one.out.starts_with("IN_USE_NOT_ENABLED\n") && one.out.contains("to do"), "{one:?}");
    let json: Value = serde_json::from_str(&kctl(&["explain", "KONG_DOWN", "-o", "json"]).out).unwrap();
    for key in ["code", "family", "means", "why", "todo"] {
        assert!(json[key].is_string(), "{json}");
    }
    let all: Value = serde_json::from_str(&kctl(&["explain", "-o", "json"]).out).unwrap();
    assert_eq!(all.as_array().unwrap().len(), codes::all().count());
    assert_eq!(kctl(&["explain"]).out.lines().count(), codes::all().count() + 1);
    let unknown = kctl(&["explain", "IN_USE_NOT_ENABLD"]);
    assert_eq!((unknown.code, unknown.out.as_str()), (5, ""));
    assert!(
        unknown.err.contains("CODE_UNKNOWN") && unknown.err.contains("did you mean IN_USE_NOT_ENABLED"),
        "{unknown:?}"
    );
    assert_eq!(kctl(&["explain", "qqqqqqqq"]).code, 5);
}
