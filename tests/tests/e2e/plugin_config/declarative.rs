//! kctl in the declarative files of nodes without a database.

use std::fs;
use std::path::{Path, PathBuf};

use kctl_tests::cluster::{Cluster, get, request};
use kctl_tests::shapes::{reshape, text};
use kctl_tests::{plugins, until};
use reqwest::Method;
use serde_json::{Value, json};

use super::other_tools::{id_of, listed, ok};

const SHOP: &str = "_format_version: '3.0'
services:
- name: shop
  url: http://127.0.0.1:9/v1
  plugins: [{name: cors, config: {max_age: 3}}]
  routes:
  - paths: [/unnamed]
  - name: cart
    paths: [/cart]
    plugins:
    - name: key-auth
consumers:
- custom_id: acme
  keyauth_credentials: [{key: first-key}]
  plugins:
  - {name: rate-limiting, config: {hour: 7}}
";

fn file(node: &Value) -> PathBuf {
    Path::new(text(node, "conf")).with_file_name("release.yml")
}

fn content(node: &Value) -> String {
    fs::read_to_string(file(node)).unwrap()
}

/// One node for each text. Kong reaches its file through a link.
fn cluster(texts: &[&str]) -> Cluster {
    let cluster = Cluster::start_with(1, texts.len(), &["--no-restart"]);
    for (node, declared) in cluster.nodes().iter().zip(texts) {
        let link = file(node).with_file_name("current.yml");
        fs::write(file(node), declared).unwrap();
        std::os::unix::fs::symlink("release.yml", &link).unwrap();
        reshape(
            node,
            &[
                ("database", "off"),
                ("declarative_config", link.to_str().unwrap()),
            ],
        );
    }
    // An install ends only when every agent has seen its restarted Kong.
    assert_eq!(
        cluster
            .install(&plugins::good(cluster.temp(), "golden", "1.0.0"))
            .code,
        0
    );
    until("the files to be kctl's", || {
        (cluster.kctl(&["group", "set", "--own-config"]).code == 0).then_some(())
    });
    cluster
}

fn post(node: &Value, config: &str) {
    let url = format!("{}/config", text(node, "admin"));
    let (code, answer) = request(Method::POST, &url, Some(json!({ "config": config }))).unwrap();
    assert_eq!(code, 201, "{answer}");
}

#[test]
fn nested_plugins_are_adopted_in_linked_files() {
    let cluster = cluster(&[SHOP, &format!("\u{feff}{SHOP}...\n")]);
    let nodes = cluster.nodes();
    let draft = file(&nodes[0]).with_extension("new");
    fs::write(&draft, "the owner's").unwrap();

    for plugin in ["cors", "key-auth", "rate-limiting"] {
        let before = listed(&cluster, plugin);
        ok(
            &cluster,
            &format!("config adopt {} -y --timeout 30s", id_of(&cluster, plugin)),
        );
        let after = listed(&cluster, plugin);
        assert!(after["state"] == "in sync", "{after}");
        assert!(
            after["config"]["config"] == before["config"]["config"],
            "{after}"
        );
    }
    ok(
        &cluster,
        "config set rate-limiting hour=8 --consumer acme -y --timeout 30s",
    );
    ok(&cluster, "config undo --to 1 --timeout 30s");
    for node in &nodes {
        assert_eq!(
            content(node).matches("kctl").count(),
            3,
            "{}",
            content(node)
        );
        assert_eq!(
            cluster.entities(node, "rate-limiting").unwrap()[0]["config"]["hour"],
            7
        );
        assert!(file(node).with_file_name("current.yml").is_symlink());
    }
    assert!(draft.exists());

    // The file's owner restores an entry that kctl deleted. Kong gives it the same id, but kctl no longer manages it.
    ok(
        &cluster,
        &format!(
            "config delete {} -y --timeout 30s",
            id_of(&cluster, "key-auth")
        ),
    );
    for node in &nodes {
        fs::write(file(node), SHOP).unwrap();
        post(node, SHOP);
    }
    ok(&cluster, "config set golden -y --timeout 30s");
    assert_eq!(listed(&cluster, "key-auth")["managed"], false);
}

#[test]
fn what_was_posted_to_any_node_is_not_lost() {
    let cluster = cluster(&[SHOP, SHOP]);
    let nodes = cluster.nodes();

    for (posted, named) in [
        (SHOP.replace("first-key", "other-key"), "differs in key"),
        (
            SHOP.replace("  url:", "  retries: 1\n  url:"),
            "service shop differs in retries",
        ),
        (
            SHOP.replace("max_age: 3", "max_age: 4"),
            "differs in config.max_age",
        ),
        (
            SHOP.replace("  - paths: [/unnamed]\n", ""),
            "is only in the file",
        ),
        (
            format!("{SHOP}routes: [{{name: extra, paths: [/x]}}]\n"),
            "route extra is only in Kong",
        ),
    ] {
        post(&nodes[1], &posted);
        let ran = cluster.kctl(&["config", "set", "golden", "-y", "--timeout", "10s"]);
        assert!(ran.code == 6, "{ran:?}");
        assert!(ran.err.contains(named), "{ran:?}");
        assert!(!ran.err.contains("-key"), "{ran:?}");
    }
    let upgrade = plugins::good(cluster.temp(), "golden", "2.0.0");
    let ran = cluster.install(&upgrade);
    assert!(ran.code != 0, "{ran:?}");
    assert!(format!("{ran:?}").contains("route extra"), "{ran:?}");
    assert_eq!(
        get(&format!("{}/routes/extra", text(&nodes[1], "admin")))
            .unwrap()
            .0,
        200
    );
    assert!(nodes.iter().all(|node| content(node) == SHOP));

    // Another text with the same meaning is no obstacle.
    post(
        &nodes[1],
        &SHOP.replace(
            "url: http://127.0.0.1:9/v1",
            "host: 127.0.0.1\n  port: 9\n  path: /v1",
        ),
    );
    ok(&cluster, "config set golden -y --timeout 30s");
    assert_eq!(cluster.install(&upgrade).code, 0);
}

#[test]
fn a_configuration_that_only_one_file_has_is_not_overwritten() {
    let cluster = cluster(&[SHOP, &format!("{SHOP}plugins: [{{name: key-auth}}]\n")]);
    let ran = cluster.kctl(&["config", "set", "key-auth", "--enabled", "false", "-y"]);
    assert!(ran.code == 1, "{ran:?}");
    assert!(ran.out.contains("kong-2"), "{ran:?}");
    assert!(ran.out.contains("CONFIG_NOT_OURS"), "{ran:?}");
    assert_eq!(content(&cluster.nodes()[0]), SHOP);
}

#[test]
fn a_removal_and_its_undo_leave_the_rest_of_the_file() {
    let owners =
        format!("{SHOP}plugins:\n- {{name: correlation-id, tags: [kctl]}} # copied\n...\n");
    let cluster = cluster(&[&owners]);
    let node = cluster.node("kong-1");
    ok(&cluster, "config set golden --route cart -y --timeout 30s");
    let configured = content(&node);

    ok(
        &cluster,
        "plugin remove golden --all-nodes --yes --timeout 60s",
    );
    assert_eq!(content(&node), owners);
    ok(
        &cluster,
        "plugin undo golden --all-nodes --yes --timeout 60s",
    );
    until("the configuration to return", || {
        (content(&node) == configured).then_some(())
    });
}
