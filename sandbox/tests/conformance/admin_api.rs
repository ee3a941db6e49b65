//! Replays the requests in `tests/recorded` against the stand-in's Admin API, and compares its
//! answers with those that a real Kong 3.9.1 gave.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::node::{Answer, Datastore, EMPTY_CONFIG, Node, http};
use crate::recorded::{Exchange, compare, read};
use crate::skip::skip;

fn recordings_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded")
}

fn load_exchanges(name: &str) -> Vec<Exchange> {
    read(&std::fs::read_to_string(recordings_dir().join(name)).unwrap())
}

/// Starts a node with the plugins of the recordings, and compares its answers.
fn replay(name: &str, datastore: &Datastore<'_>) {
    let node = Node::new(datastore);
    node.set_conf(
        "lua_package_path",
        &format!("{}/lua/?.lua;;", recordings_dir().display()),
    );
    node.set_conf("plugins", "bundled,shapes,rewrites,stamps");
    node.start();
    let differences = compare(&load_exchanges(name), |request| {
        node.send(&request.method, &request.path, &request.body)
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
    replay("config.txt", &Datastore::Declarative(EMPTY_CONFIG));
}

#[test]
fn schemas_rewrite_the_values_of_a_request() {
    replay_on_database("rewrites.txt");
}

#[test]
fn only_transformations_rewrite_a_declarative_configuration() {
    replay("rewrites_config.txt", &Datastore::Declarative(EMPTY_CONFIG));
}

fn send(address: SocketAddr, method: &str, path: &str, body: &str) -> Answer {
    http(address, method, path, Some(body)).unwrap()
}

/// Empties the database, because each recording starts without entities.
fn delete_all_entities(address: SocketAddr) {
    for kind in ["plugins", "routes", "services", "consumers"] {
        let rows = send(address, "GET", &format!("/{kind}?size=1000"), "").json();
        for row in rows["data"].as_array().unwrap() {
            let id = row["id"].as_str().unwrap();
            send(address, "DELETE", &format!("/{kind}/{id}"), "");
        }
    }
}

#[test]
#[ignore = "needs an empty real Kong with the plugins of tests/recorded/lua: \
            KCTL_TEST_ADMIN=ADDRESS:PORT"]
fn a_real_kong_gives_the_recorded_answers() {
    let Ok(address) = std::env::var("KCTL_TEST_ADMIN") else {
        return skip("KCTL_TEST_ADMIN is not set");
    };
    let address = address.parse().unwrap();
    // Only a Kong without a database accepts a declarative configuration.
    let is_dbless = send(address, "POST", "/config", r#"{"_format_version":"3.0"}"#).status == 201;
    let names: &[&str] = if is_dbless {
        &["config.txt", "rewrites_config.txt"]
    } else {
        &[
            "schemas.txt",
            "writes.txt",
            "scopes.txt",
            "entities.txt",
            "rewrites.txt",
        ]
    };
    for name in names {
        if !is_dbless {
            delete_all_entities(address);
        }
        let differences = compare(&load_exchanges(name), |request| {
            send(address, &request.method, &request.path, &request.body)
        });
        assert!(
            differences.is_empty(),
            "{name}:\n{}",
            differences.join("\n")
        );
    }
}
