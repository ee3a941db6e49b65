//! Installs, upgrades and removals on nodes with different setups: without an Admin API, a database
//! or a kong.conf. Also plugins with database tables.

mod distribution;
pub mod hybrid;
mod kong_down;
mod kong_upgrade;
mod konnect;
mod migrations;
mod plugin_servers;
mod repairs;
mod tls;

use std::fs;
use std::path::Path;
use std::process::Command;

use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::{
    install_upgrade_and_undo, remove_and_verify, restart_with_settings, run_kong, stop_kong,
    use_on_route, wait_until_served,
};
use kctl_tests::{DevNode, exit_code, plugins, until};

#[test]
fn a_node_without_an_admin_api_works_with_the_others() {
    let cluster = Cluster::start_with(1, 3, &["--no-restart"]);
    let proxy = cluster.nodes()[2].clone();
    restart_with_settings(&proxy, &[("admin_listen", "off")]);
    install_upgrade_and_undo(&cluster, "golden", || use_on_route(&cluster, "golden"));
    let reloads = cluster.sighup_count(&proxy);
    remove_and_verify(&cluster, "golden");

    // One reload to drop the plugin, and none for the deletion of its files.
    assert_eq!(cluster.sighup_count(&proxy), reloads + 1);
}

/// Writes the node's declarative file with one route. `plugins` is the YAML of that route's
/// plugins.
fn write_declarative_file(node: &DevNode, plugins: &str) {
    let file = Path::new(&node.conf).with_file_name("kong.yml");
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
        write_declarative_file(node, "");
        let file = Path::new(&node.conf).with_file_name("kong.yml");
        restart_with_settings(
            node,
            &[
                ("database", "off"),
                ("declarative_config", file.to_str().unwrap()),
            ],
        );
    }

    let route_plugins = "    plugins:\n    - name: golden\n";
    install_upgrade_and_undo(&cluster, "golden", || {
        for node in &nodes {
            write_declarative_file(node, route_plugins);
            run_kong(node, &["reload", "-p", &node.prefix, "-c", &node.conf]);
        }
    });

    // The files belong to the user. A removal names them, and waits until they drop the plugin.
    let preview = cluster.kctl(&["plugin", "remove", "golden", "--all-nodes", "--dry-run"]);
    for node in &nodes {
        let file = Path::new(&node.conf).with_file_name("kong.yml");
        let line = format!("{}: {}", node.id, file.display());
        assert!(preview.stdout.contains(&line), "{preview:?}");
    }

    let output = cluster.kctl(&[
        "plugin",
        "remove",
        "golden",
        "--all-nodes",
        "--yes",
        "--detach",
    ]);
    let id = output.stdout.trim();
    until("the removal to wait for the declarative file", || {
        (cluster.operation(id)["waiting_on"][0]["reason"] == "DECLARED_IN_FILE").then_some(())
    });

    for node in &nodes {
        assert!(cluster.plugins_directive(node).contains("golden"));
    }
    for node in &nodes {
        write_declarative_file(node, "");
    }
    assert_eq!(cluster.wait_until_ended(id)["phase"], "Succeeded");
    wait_until_served(&nodes, None);
}

/// Starts Kong with these settings as environment variables, without a kong.conf.
fn start_from_environment(node: &DevNode, settings: &str, extra_settings: &[(&str, &str)]) {
    let variables = settings.lines().filter_map(|line| line.split_once('='));
    let variables =
        variables.map(|(key, value)| (format!("KONG_{}", key.trim().to_uppercase()), value.trim()));
    let output = Command::new(&node.kong)
        .args(["start", "-p", &node.prefix])
        .envs(variables)
        .envs(extra_settings.iter().copied())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn settings_from_the_environment_are_kept() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let nodes = cluster.nodes();
    let settings: Vec<_> = nodes
        .iter()
        .map(|node| fs::read_to_string(&node.conf).unwrap())
        .collect();
    let restart = |extra_settings: &[(&str, &str)]| {
        for (node, settings) in nodes.iter().zip(&settings) {
            stop_kong(node);
            start_from_environment(node, settings, extra_settings);
        }
    };

    for node in &nodes {
        fs::write(&node.conf, "# see the environment\n").unwrap();
    }
    restart(&[]);
    install_upgrade_and_undo(&cluster, "golden", || use_on_route(&cluster, "golden"));
    remove_and_verify(&cluster, "golden");

    // kctl cannot override a plugin list from the environment, so it suggests the new value.
    restart(&[("KONG_PLUGINS", "bundled")]);
    let output = cluster.install(&plugins::working(cluster.temp(), "hidden", "1.0.0"));
    assert!(
        format!("{output:?}").contains("KONG_PLUGINS=bundled,hidden"),
        "{output:?}"
    );
}

#[test]
fn migrations_run_before_the_first_reload_and_their_teardown_waits() {
    let cluster = Cluster::start(1, 3);
    let root = cluster.temp();
    let list_migrations =
        |node: &DevNode| run_kong(node, &["migrations", "list", "-c", &node.conf]);

    // The flag beside a migration's name says whether it has a second part: a `teardown`, which
    // `kong migrations finish` runs.
    let first = plugins::with_migrations(root, "tabled", "1.0.0", &[("000_base", false)]);
    cluster.install(&first).ok();
    let node = cluster.nodes()[0].clone();
    assert!(
        list_migrations(&node).contains("tabled: 000_base\n"),
        "{}",
        list_migrations(&node)
    );
    use_on_route(&cluster, "tabled");

    // The new migration has a second part, which waits while an undo is likely.
    let upgrade = plugins::with_migrations(
        root,
        "tabled",
        "2.0.0",
        &[("000_base", false), ("001_more", true)],
    );
    let output = cluster.install(&upgrade);
    assert!(output.stderr.contains("teardown"), "{output:?}");
    output.ok();
    assert!(list_migrations(&node).contains("Pending migrations:\ntabled: 001_more"));

    // A removal names the plugin's tables, also in a batch.
    cluster
        .install(&plugins::working(root, "plain", "1.0.0"))
        .ok();
    let output = cluster.kctl(&[
        "plugin",
        "remove",
        "tabled",
        "plain",
        "--all-nodes",
        "--yes",
    ]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stdout.contains("tabled_000_base, tabled_001_more"),
        "{output:?}"
    );
}

#[test]
fn kctl_writes_its_configurations_into_declarative_files_if_it_may() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let nodes = cluster.nodes();
    let file = |node: &DevNode| Path::new(&node.conf).with_file_name("kong.yml");
    for node in &nodes {
        write_declarative_file(node, "    plugins:\n    - name: key-auth\n");
        restart_with_settings(
            node,
            &[
                ("database", "off"),
                ("declarative_config", file(node).to_str().unwrap()),
            ],
        );
    }

    cluster
        .install(&plugins::working(cluster.temp(), "golden", "1.0.0"))
        .ok();
    let set = [
        "config",
        "set",
        "golden",
        "header=x-mine",
        "--route",
        "r",
        "-y",
    ];

    // kctl edits the files only after the group has allowed it.
    let output = cluster.kctl(&set);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("--own-config"), "{output:?}");
    cluster.kctl(&["group", "set", "--own-config"]).ok();
    cluster.kctl(&set).ok();
    for node in &nodes {
        let file_text = fs::read_to_string(file(node)).unwrap();
        assert!(file_text.contains("x-mine"), "{file_text}");
        assert!(file_text.contains("key-auth"), "{file_text}");
        let entities = cluster.entities(node, "golden").unwrap();
        assert_eq!(entities[0]["config"]["header"], "x-mine", "{entities:#?}");
    }

    // decK cannot write to such a node, so it is no advice for a new route.
    let next = cluster.temp().join("next.yml");
    let service = "{name: s2, url: 'http://127.0.0.1:9', routes: [{name: new, paths: [/new], plugins: [{name: cors}]}]}";
    fs::write(
        &next,
        format!("_format_version: '3.0'\nservices: [{service}]"),
    )
    .unwrap();
    for verb in ["diff", "apply"] {
        let text = cluster
            .kctl(&[verb, "-f", next.to_str().unwrap(), "-y"])
            .stdout;
        assert!(text.contains("each node's declarative file"), "{text}");
        assert!(!text.contains("decK"), "{text}");
    }

    // Its removal takes the configuration out of the files without help.
    cluster.remove("golden").ok();
    for node in &nodes {
        assert!(!fs::read_to_string(file(node)).unwrap().contains("golden"));
    }
}
