//! The Admin API answers requests like a real Kong 3.9.1. `tests/recorded` has requests and answers.

use std::path::{Path, PathBuf};

use crate::node::{Datastore, Node, http};
use crate::recorded::{Exchange, compare, read};
use crate::skip::skip;

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded")
}

fn exchanges(name: &str) -> Vec<Exchange> {
    read(&std::fs::read_to_string(directory().join(name)).unwrap())
}

/// Starts a node with the plugins of the recordings, and compares its answers.
fn replay(name: &str, datastore: &Datastore<'_>) {
    let node = Node::new(datastore);
    node.set(
        "lua_package_path",
        &format!("{}/lua/?.lua;;", directory().display()),
    );
    node.set("plugins", "bundled,shapes");
    node.start();
    let differences = compare(&exchanges(name), |request| {
        let body = Some(request.body.as_str()).filter(|body| !body.is_empty());
        let answer = node.http(&request.method, 8001, &request.path, body);
        (answer.status, answer.body)
    });
    assert!(
        differences.is_empty(),
        "{} differences:\n{}",
        differences.len(),
        differences.join("\n")
    );
}

fn replay_on_database(name: &str) {
    let directory = tempfile::tempdir().unwrap();
    replay(name, &Datastore::Database(directory.path()));
}

#[test]
fn schemas_are_shown_and_configurations_validated() {
    replay_on_database("schemas.txt");
}

#[test]
fn values_are_completed_merged_and_replaced() {
    replay_on_database("writes.txt");
}

#[test]
fn plugins_have_one_scope_and_valid_references() {
    replay_on_database("scopes.txt");
}

#[test]
fn services_routes_and_consumers_are_served() {
    replay_on_database("entities.txt");
}

#[test]
fn a_declarative_configuration_is_replaced_as_a_whole() {
    replay(
        "config.txt",
        &Datastore::Declarative("_format_version: \"3.0\"\n"),
    );
}

#[test]
#[ignore = "needs an empty real Kong with the plugins of tests/recorded/lua: KCTL_TEST_ADMIN=ADDRESS:PORT"]
fn a_real_kong_gives_the_recorded_answers() {
    let Ok(address) = std::env::var("KCTL_TEST_ADMIN") else {
        return skip("KCTL_TEST_ADMIN is not set");
    };
    let address = address.parse().unwrap();
    let send = |method: &str, path: &str, body: &str| {
        let answer = http(
            address,
            method,
            path,
            Some(body).filter(|body| !body.is_empty()),
        )
        .unwrap();
        (answer.status, answer.body)
    };
    let alone = send("POST", "/config", "{\"_format_version\":\"3.0\"}").0 == 201;
    let names: &[&str] = if alone {
        &["config.txt"]
    } else {
        &["schemas.txt", "writes.txt", "scopes.txt", "entities.txt"]
    };
    for name in names {
        for kind in ["plugins", "routes", "services", "consumers"]
            .iter()
            .filter(|_| !alone)
        {
            let (_, rows) = send("GET", &format!("/{kind}?size=1000"), "");
            let rows: serde_json::Value = serde_json::from_str(&rows).unwrap();
            for row in rows["data"].as_array().unwrap() {
                send(
                    "DELETE",
                    &format!("/{kind}/{}", row["id"].as_str().unwrap()),
                    "",
                );
            }
        }
        let differences = compare(&exchanges(name), |request| {
            send(&request.method, &request.path, &request.body)
        });
        assert!(
            differences.is_empty(),
            "{name}:\n{}",
            differences.join("\n")
        );
    }
}
