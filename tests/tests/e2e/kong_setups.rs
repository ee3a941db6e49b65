//! Installs, upgrades and removals on nodes with different setups: without an Admin API, a database or a kong.conf.
//! Also plugins with database tables.

mod distribution;
pub mod hybrid;
mod kong_down;
mod kong_upgrade;
mod migrations;
mod plugin_servers;
mod repairs;
mod tls;

use std::fs;
use std::path::Path;
use std::process::Command;

use kctl_tests::cluster::Cluster;
use kctl_tests::shapes::stop_kong;
use kctl_tests::shapes::{comes, goes, kong, reshape, text, until_served, use_on_route};
use kctl_tests::{plugins, until};
use serde_json::Value;

#[test]
fn a_node_without_an_admin_api_works_with_the_others() {
    let cluster = Cluster::start_with(1, 3, &["--no-restart"]);
    let proxy = cluster.nodes()[2].clone();
    reshape(&proxy, &[("admin_listen", "off")]);
    comes(&cluster, "golden", || use_on_route(&cluster, "golden"));
    let reloads = cluster.hups(&proxy);
    goes(&cluster, "golden");
    // One reload to drop the plugin, and none for the deletion of its files.
    assert_eq!(cluster.hups(&proxy), reloads + 1);
}

fn declare(node: &Value, plugins: &str) {
    let file = Path::new(text(node, "conf")).with_file_name("kong.yml");
    let routes = format!("  routes:\n  - name: r\n    paths: [/r]\n{plugins}");
    fs::write(
        file,
        format!(
            "_format_version: '3.0'\nservices:\n- name: s\n  url: http://127.0.0.1:9\n{routes}"
        ),
    )
    .unwrap();
}

#[test]
fn nodes_without_a_database_keep_their_own_configuration() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let nodes = cluster.nodes();
    for node in &nodes {
        declare(node, "");
        let file = Path::new(text(node, "conf")).with_file_name("kong.yml");
        reshape(
            node,
            &[
                ("database", "off"),
                ("declarative_config", file.to_str().unwrap()),
            ],
        );
    }
    let uses = "    plugins:\n    - name: golden\n";
    comes(&cluster, "golden", || {
        for node in &nodes {
            declare(node, uses);
            kong(
                node,
                &[
                    "reload",
                    "-p",
                    text(node, "prefix"),
                    "-c",
                    text(node, "conf"),
                ],
            );
        }
    });
    let preview = cluster.kctl(&["plugin", "remove", "golden", "--all-nodes", "--dry-run"]);
    for node in &nodes {
        let file = Path::new(text(node, "conf")).with_file_name("kong.yml");
        let line = format!("{}: {}", text(node, "id"), file.display());
        assert!(preview.out.contains(&line), "{preview:?}");
    }
    let begun = cluster.kctl(&[
        "plugin",
        "remove",
        "golden",
        "--all-nodes",
        "--yes",
        "--detach",
    ]);
    let id = begun.out.trim();
    until("the removal to wait for the declarative file", || {
        (cluster.operation(id)["waiting_on"][0]["reason"] == "DECLARED_IN_FILE").then_some(())
    });
    assert!(
        nodes
            .iter()
            .all(|node| cluster.directive(node).contains("golden"))
    );
    nodes.iter().for_each(|node| declare(node, ""));
    assert_eq!(cluster.wait_ended(id)["phase"], "Succeeded");
    until_served(&nodes, None);
}

/// Starts Kong with these settings as environment variables, without a kong.conf.
fn start_from_environment(node: &Value, settings: &str, more: &[(&str, &str)]) {
    let variables = settings.lines().filter_map(|line| line.split_once('='));
    let variables =
        variables.map(|(key, value)| (format!("KONG_{}", key.trim().to_uppercase()), value.trim()));
    let ended = Command::new(text(node, "kong"))
        .args(["start", "-p", text(node, "prefix")])
        .envs(variables)
        .envs(more.iter().copied())
        .output()
        .unwrap();
    assert!(ended.status.success(), "{ended:?}");
}

#[test]
fn settings_from_the_environment_are_kept() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let nodes = cluster.nodes();
    let settings: Vec<_> = nodes
        .iter()
        .map(|node| fs::read_to_string(text(node, "conf")).unwrap())
        .collect();
    let restart = |more: &[(&str, &str)]| {
        for (node, settings) in nodes.iter().zip(&settings) {
            stop_kong(node);
            start_from_environment(node, settings, more);
        }
    };
    nodes
        .iter()
        .for_each(|node| fs::write(text(node, "conf"), "# see the environment\n").unwrap());
    restart(&[]);
    comes(&cluster, "golden", || use_on_route(&cluster, "golden"));
    goes(&cluster, "golden");

    restart(&[("KONG_PLUGINS", "bundled")]);
    let named = cluster.install(&plugins::good(cluster.temp(), "hidden", "1.0.0"));
    assert!(
        format!("{named:?}").contains("KONG_PLUGINS=bundled,hidden"),
        "{named:?}"
    );
}

#[test]
fn migrations_run_before_the_first_reload_and_finish_after_the_last() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp().to_owned();
    let state = |node: &Value| kong(node, &["migrations", "list", "-c", text(node, "conf")]);
    let first = plugins::with_tables(&root, "tabled", "1.0.0", &[("000_base", false)]);
    let installed = cluster.install(&first);
    assert_eq!(installed.code, 0, "{installed:?}");
    let node = cluster.nodes()[0].clone();
    assert!(
        state(&node).contains("tabled: 000_base\n"),
        "{}",
        state(&node)
    );
    use_on_route(&cluster, "tabled");
    let next = plugins::with_tables(
        &root,
        "tabled",
        "2.0.0",
        &[("000_base", false), ("001_more", true)],
    );
    let upgraded = cluster.install(&next);
    assert_eq!(upgraded.code, 0, "{upgraded:?}");
    until("the second part to run", || {
        state(&node)
            .contains("tabled: 000_base, 001_more\n")
            .then_some(())
    });
    let plain = cluster.install(&plugins::good(&root, "plain", "1.0.0"));
    assert_eq!(plain.code, 0, "{plain:?}");
    let removed = cluster.kctl(&[
        "plugin",
        "remove",
        "tabled",
        "plain",
        "--all-nodes",
        "--yes",
    ]);
    assert_eq!(removed.code, 0, "{removed:?}");
    assert!(
        removed.out.contains("tabled_000_base, tabled_001_more"),
        "{removed:?}"
    );
}

#[test]
fn kctl_writes_its_configurations_into_declarative_files_if_it_may() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let nodes = cluster.nodes();
    let file = |node: &Value| Path::new(text(node, "conf")).with_file_name("kong.yml");
    for node in &nodes {
        declare(node, "    plugins:\n    - name: key-auth\n");
        reshape(
            node,
            &[
                ("database", "off"),
                ("declarative_config", file(node).to_str().unwrap()),
            ],
        );
    }
    assert_eq!(
        cluster
            .install(&plugins::good(cluster.temp(), "golden", "1.0.0"))
            .code,
        0
    );
    let set = [
        "config",
        "set",
        "golden",
        "header=x-mine",
        "--route",
        "r",
        "-y",
    ];
    let ran = cluster.kctl(&set);
    assert!(ran.code == 6, "{ran:?}");
    assert!(ran.err.contains("--own-config"), "{ran:?}");
    assert_eq!(cluster.kctl(&["group", "set", "--own-config"]).code, 0);
    let ran = cluster.kctl(&set);
    assert_eq!(ran.code, 0, "{ran:?}");
    for node in &nodes {
        let declared = fs::read_to_string(file(node)).unwrap();
        assert!(declared.contains("x-mine"), "{declared}");
        assert!(declared.contains("key-auth"), "{declared}");
        let entities = cluster.entities(node, "golden").unwrap();
        assert_eq!(entities[0]["config"]["header"], "x-mine", "{entities:#?}");
    }
    // Its removal takes the configuration out of the files without help.
    assert_eq!(cluster.remove("golden").code, 0);
    assert!(
        nodes
            .iter()
            .all(|node| !fs::read_to_string(file(node)).unwrap().contains("golden"))
    );
}
