//! A *batch* is one command for several plugins. Each plugin gets its own operation. Either all of
//! these operations begin or none, and each node reloads once for the whole batch.

use std::path::PathBuf;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::kong_nodes::{run_kong, stop_kong, str_field, use_on_route};
use kctl_tests::process::{freeze, signal};
use kctl_tests::{exit_code, plugins, until};
use serde_json::Value;

/// Installs version 1.0.0 of these plugins with one command.
fn install(cluster: &Cluster, names: &[&str], extra_args: &[&str]) -> KctlOutput {
    let root = cluster.temp();
    let sources: Vec<_> = names
        .iter()
        .map(|name| plugins::working(root, name, "1.0.0"))
        .collect();
    let sources: Vec<_> = sources.iter().map(|path| path.to_str().unwrap()).collect();
    cluster.kctl(
        &[
            &["plugin", "install"],
            &sources[..],
            &["--all-nodes"],
            extra_args,
        ]
        .concat(),
    )
}

fn reload_counts(cluster: &Cluster) -> Vec<usize> {
    cluster
        .nodes()
        .iter()
        .map(|node| cluster.sighup_count(node))
        .collect()
}

#[track_caller]
fn assert_each_node_reloaded_once(cluster: &Cluster, counts_before: &[usize]) {
    let expected: Vec<_> = counts_before.iter().map(|count| count + 1).collect();
    assert_eq!(reload_counts(cluster), expected);
}

fn operations(cluster: &Cluster) -> Vec<Value> {
    cluster
        .json(&["operation", "list"])
        .as_array()
        .unwrap()
        .clone()
}

#[test]
fn a_batch_reloads_each_node_once() {
    let cluster = Cluster::start(1, 3);
    let before = reload_counts(&cluster);
    let output = install(&cluster, &["alpha", "beta"], &[]);
    assert_eq!(output.code, 0, "{output:?}");
    for name in ["alpha", "beta"] {
        assert!(
            output
                .stdout
                .contains("✔ Installed alpha 1.0.0, beta 1.0.0 on 3 nodes"),
            "{output:?}"
        );
        assert_eq!(
            cluster.loaded_versions(name),
            vec![Some("1.0.0".to_owned()); 3]
        );
    }
    assert_each_node_reloaded_once(&cluster, &before);

    // Each plugin has its own operation, in the same batch.
    let batch = operations(&cluster);
    assert_eq!(batch.len(), 2);
    assert!(
        batch[0]["batch"].as_str().is_some_and(|b| !b.is_empty()),
        "{:#}",
        batch[0]
    );
    assert_eq!(batch[0]["batch"], batch[1]["batch"]);
    assert_eq!(batch[0]["created_at"], batch[1]["created_at"]);

    let output = install(&cluster, &["alpha", "beta"], &[]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stdout.contains("nothing to do for alpha, beta"),
        "{output:?}"
    );

    let before = reload_counts(&cluster);
    let output = cluster.kctl(&["plugin", "remove", "alpha", "beta", "--all-nodes", "--yes"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stdout.contains("✔ Removed alpha, beta from 3 nodes"),
        "{output:?}"
    );
    for name in ["alpha", "beta"] {
        for node in &cluster.nodes() {
            assert!(cluster.plugin_files(node, name).is_empty());
        }
    }
    assert_each_node_reloaded_once(&cluster, &before);
}

#[test]
fn a_removal_of_more_plugins_than_nodes_reloads_each_node_once() {
    let cluster = Cluster::start(1, 2);
    let names = ["p0", "p1", "p2", "p3", "p4", "p5", "p6", "p7", "p8", "p9"];
    install(&cluster, &names, &[]).ok();
    use_on_route(&cluster, "p4");

    let before = reload_counts(&cluster);
    cluster
        .kctl(&[&["plugin", "remove", "--all-nodes", "--yes"], &names[..]].concat())
        .ok();
    assert_each_node_reloaded_once(&cluster, &before);
}

#[test]
fn a_configuration_that_returns_does_not_block_a_batch_with_one_applier() {
    let cluster = Cluster::start(1, 1);
    install(&cluster, &["alpha", "beta"], &[]).ok();
    cluster
        .kctl(&[
            "plugin",
            "remove",
            "alpha",
            "beta",
            "--all-nodes",
            "--yes",
            "--step=detach",
            "--detach",
        ])
        .ok();
    let plugins = ["alpha", "beta"];
    for plugin in plugins {
        until("the pause after the detach step", || {
            (cluster.operation(plugin)["phase"] == "Paused").then_some(())
        });
    }
    use_on_route(&cluster, "alpha");

    until("both removals to end", || {
        for plugin in plugins {
            cluster.kctl(&["operation", "resume", plugin, "--detach"]);
        }
        plugins
            .iter()
            .all(|plugin| cluster.operation(plugin)["phase"] == "Succeeded")
            .then_some(())
    });
    assert_eq!(cluster.loaded_versions("alpha"), [None]);
}

#[test]
fn a_disabled_plugin_does_not_keep_the_only_node_from_other_removals() {
    let cluster = Cluster::start(1, 1);
    install(&cluster, &["alpha", "beta", "gamma"], &[]).ok();
    cluster
        .kctl(&["plugin", "disable", "beta", "gamma", "--all-nodes", "--yes"])
        .ok();
    cluster.remove("alpha").ok();
    assert_eq!(cluster.loaded_versions("alpha"), [None]);
}

#[test]
fn one_rejected_plugin_rejects_the_whole_batch() {
    let cluster = Cluster::start(1, 2);
    // No operation ends while the agents are stopped.
    let agents: Vec<_> = cluster
        .nodes()
        .iter()
        .map(|n| n.agent_pid.clone())
        .collect();
    agents.iter().for_each(freeze);
    let root = cluster.temp();
    let alpha = plugins::working(root, "alpha", "1.0.0");
    let output = cluster.install_with(&alpha, &["--detach"]);
    assert_eq!(output.code, 0, "{output:?}");
    let first_id = output.stdout.trim().to_owned();

    // The running operation locks alpha, which rejects a batch that contains it.
    let output = install(&cluster, &["beta", "alpha"], &["--detach"]);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("PLUGIN_BUSY"), "{output:?}");
    assert!(output.stderr.contains("alpha: change 1"), "{output:?}");
    assert!(!output.stderr.contains("beta: "), "{output:?}");
    assert_eq!(
        operations(&cluster).len(),
        1,
        "beta must not be installed without alpha"
    );

    // `--name` cannot apply to several plugins.
    let output = install(&cluster, &["beta", "gamma"], &["--name", "beta"]);
    assert_eq!(output.code, exit_code::USAGE, "{output:?}");
    assert!(output.stderr.contains("SEVERAL_PLUGINS"), "{output:?}");
    for agent in &agents {
        signal(agent, "CONT");
    }
    assert_eq!(cluster.wait_until_ended(&first_id)["phase"], "Succeeded");

    assert_repeated_batch_starts_nothing(&cluster);
    assert_unknown_plugin_rejects_removals(&cluster);
}

/// A repeated request returns the operations of the first one.
fn assert_repeated_batch_starts_nothing(cluster: &Cluster) {
    let request_id = ["--request-id", "0192f000-0000-7000-8000-000000000001"];
    install(cluster, &["beta", "gamma"], &request_id).ok();
    let operation_count = operations(cluster).len();
    install(cluster, &["beta", "gamma"], &request_id).ok();
    assert_eq!(operations(cluster).len(), operation_count);
    let output = install(cluster, &["beta", "delta"], &request_id);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("REQUEST_ID_REUSED"), "{output:?}");
}

/// An unknown plugin rejects a batch of removals.
fn assert_unknown_plugin_rejects_removals(cluster: &Cluster) {
    let output = cluster.kctl(&[
        "plugin",
        "remove",
        "beta",
        "nowhere",
        "--all-nodes",
        "--yes",
    ]);
    assert_eq!(output.code, exit_code::NOT_FOUND, "{output:?}");
    assert!(output.stderr.contains("nowhere: "), "{output:?}");
    assert_eq!(
        cluster.loaded_versions("beta"),
        vec![Some("1.0.0".to_owned()); 2]
    );
}

#[test]
fn interventions_apply_to_the_whole_batch() {
    let cluster = Cluster::start(1, 2);
    let waves = [
        "--waves",
        "1,100%",
        "--pause-after",
        "1",
        "--detach",
        "-o",
        "json",
    ];
    let output = install(&cluster, &["alpha", "beta"], &waves);
    let response: Value =
        serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));
    let batch = response["batch"].as_str().unwrap();
    let batch_operations = || {
        cluster.json(&["operation", "status", batch])["operations"]
            .as_array()
            .unwrap()
            .clone()
    };
    until("both to wait after the first wave", || {
        batch_operations()
            .iter()
            .all(|o| o["phase"] == "Paused")
            .then_some(())
    });

    let output = cluster.kctl(&["operation", "promote", batch, "--dry-run"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        batch_operations().iter().all(|o| o["phase"] == "Paused"),
        "{output:?}"
    );

    // With the same request id, a second promotion succeeds too.
    let request_id = ["--request-id", "0192f000-0000-7000-8000-000000000002"];
    for _again in 0..2 {
        let output = cluster.kctl(&[&["operation", "promote", batch][..], &request_id].concat());
        assert_eq!(output.code, 0, "{output:?}");
        assert!(output.stdout.matches(" 1.0.0").count() == 2, "{output:?}");
    }

    for name in ["alpha", "beta"] {
        assert_eq!(
            cluster.loaded_versions(name),
            vec![Some("1.0.0".to_owned()); 2]
        );
        let output = cluster.kctl(&["operation", "logs", batch]);
        assert_eq!(output.code, 0, "{output:?}");
        assert!(
            output.stdout.contains(&format!("{name} enable wave 2")),
            "{output:?}"
        );
    }

    let output = cluster.kctl(&["operation", "abort", batch]);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("OPERATION_ENDED"), "{output:?}");
    let output = cluster.kctl(&["operation", "status", "nowhere"]);
    assert_eq!(output.code, exit_code::NOT_FOUND, "{output:?}");
    assert!(output.stderr.contains("OPERATION_NOT_FOUND"), "{output:?}");
}

#[test]
fn a_failed_install_rolls_the_whole_batch_back() {
    let cluster = Cluster::start(1, 4);
    let root = cluster.temp();
    install(&cluster, &["alpha"], &[]).ok();
    let nodes = cluster.nodes();

    // This file makes the plugin `moody` fail on the third node.
    std::fs::write(format!("{}/poison", nodes[2].prefix), "").unwrap();

    // The install fails in the third wave. By then, the first two waves have both of the other
    // plugins.
    let sources = [
        plugins::working(root, "alpha", "2.0.0"),
        plugins::working(root, "beta", "1.0.0"),
        plugins::broken_on_poisoned_node(root, "moody", "1.0.0"),
    ];
    let sources: Vec<_> = sources.iter().map(|path| path.to_str().unwrap()).collect();
    let rollout = ["--all-nodes", "--waves", "1,2,100%", "--bake", "0s"];
    let output = cluster.kctl(&[&["plugin", "install"], &sources[..], &rollout[..]].concat());
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(
        output.stderr.contains("this node is poisoned"),
        "{output:?}"
    );
    assert!(
        output.stderr.contains("Also rolled back: alpha, beta"),
        "{output:?}"
    );
    assert_eq!(
        cluster.loaded_versions("alpha"),
        vec![Some("1.0.0".to_owned()); 4]
    );

    for name in ["beta", "moody"] {
        assert_eq!(cluster.loaded_versions(name), vec![None; 4]);
        for node in &nodes {
            assert!(cluster.plugin_files(node, name).is_empty());
        }
    }

    let phases: Vec<_> = operations(&cluster)
        .iter()
        .map(|o| o["phase"].clone())
        .collect();
    assert_eq!(
        phases.iter().filter(|p| **p == "Failed").count(),
        3,
        "{phases:?}"
    );
}

/// Writes a release that contains the module `motto`. The module returns the release's version, and
/// the handler loads only with that value. So plugins that share it must be upgraded together.
///
/// The release's workers fail on a node whose prefix has a file `NAME-VERSION`.
fn write_with_shared_module(cluster: &Cluster, name: &str, version: &str) -> PathBuf {
    let code = format!(
        "assert(require('motto') == '{version}')\n\
         function Handler:init_worker() assert(not io.open(ngx.config.prefix() \
         .. '/{name}-{version}'), 'poisoned') end"
    );
    let root = plugins::with_code(cluster.temp(), name, version, &code);
    std::fs::write(root.join("motto.lua"), format!("return '{version}'")).unwrap();
    root
}

/// Installs the plugins `seal` and `stamp`, which share a module, as one batch.
fn install_both(cluster: &Cluster, version: &str, extra_args: &[&str]) -> KctlOutput {
    let sources = ["seal", "stamp"].map(|name| write_with_shared_module(cluster, name, version));
    let sources = sources.each_ref().map(|path| path.to_str().unwrap());
    cluster.kctl(
        &[
            &["plugin", "install"],
            &sources[..],
            &["--all-nodes", "--bake", "0s"],
            extra_args,
        ]
        .concat(),
    )
}

fn assert_both_run(cluster: &Cluster, version: &str) {
    for name in ["seal", "stamp"] {
        assert_eq!(
            cluster.loaded_versions(name),
            vec![Some(version.to_owned()); cluster.nodes().len()]
        );
    }
}

#[test]
fn plugins_change_a_shared_module_in_one_reload_and_roll_back_together() {
    let cluster = Cluster::start(1, 2);
    install_both(&cluster, "1.0.0", &[]).ok();

    // One plugin alone cannot change the module that the other needs too.
    let alone = write_with_shared_module(&cluster, "seal", "2.0.0");
    cluster
        .install_with(&alone, &["--dry-run"])
        .fails_with("MODULE_CONFLICT");
    install_both(&cluster, "2.0.0", &["--dry-run"]).ok();
    cluster.install(&alone).fails_with("MODULE_CONFLICT");

    let before = reload_counts(&cluster);
    install_both(&cluster, "2.0.0", &[]).ok();
    assert_both_run(&cluster, "2.0.0");
    assert_each_node_reloaded_once(&cluster, &before);

    // One plugin fails on the second node. The first node reloads twice: forward, and back.
    std::fs::write(format!("{}/stamp-3.0.0", cluster.nodes()[1].prefix), "").unwrap();
    let before = reload_counts(&cluster)[0];
    install_both(&cluster, "3.0.0", &[]).fails_with("poisoned");
    assert_both_run(&cluster, "2.0.0");
    assert_eq!(reload_counts(&cluster)[0], before + 2);

    install_both(&cluster, "1.0.0", &["--allow-downgrade"]).ok();
    assert_both_run(&cluster, "1.0.0");
}

#[test]
fn a_node_that_missed_the_change_of_a_shared_module_catches_up() {
    let cluster = Cluster::start_with(1, 3, &["--no-restart"]);
    install_both(&cluster, "1.0.0", &[]).ok();
    let nodes = cluster.nodes();

    // The upgrade misses one node whose agent is frozen, and one whose Kong is down.
    freeze(&nodes[1].agent_pid);
    stop_kong(&nodes[2]);

    let response: Value =
        serde_json::from_str(&install_both(&cluster, "2.0.0", &["--detach", "-o", "json"]).ok())
            .unwrap();
    cluster
        .kctl(&[
            "operation",
            "excuse",
            str_field(&response, "batch"),
            "--node",
            "kong-2",
            "-m",
            "away",
        ])
        .ok();
    until("the operations to end", || {
        operations(&cluster)
            .iter()
            .all(|o| o["phase"] == "Succeeded")
            .then_some(())
    });

    signal(&nodes[1].agent_pid, "CONT");
    run_kong(
        &nodes[2],
        &["start", "-c", &nodes[2].conf, "-p", &nodes[2].prefix],
    );
    until("all nodes to catch up", || {
        let loaded = ["seal", "stamp"]
            .map(|name| cluster.loaded_versions(name))
            .concat();
        let is_new = loaded
            .iter()
            .all(|version| version.as_deref() == Some("2.0.0"));
        if !is_new {
            return None;
        }
        let status = cluster.json(&["status"]);
        status["attention"].as_array()?.is_empty().then_some(())
    });
}

#[test]
fn a_batch_is_tried_once_on_each_node_and_a_failure_names_its_plugin() {
    let cluster = Cluster::start(1, 2);

    // Before a reload, an agent tests plugins in a temporary "scratch" Kong: the preflight. One
    // preflight covers the whole batch.
    install(&cluster, &["alpha", "beta", "gamma"], &[]).ok();
    for node in cluster.nodes() {
        let log = cluster.dir.join(format!("log/agent-{}.log", node.id));
        let log = std::fs::read_to_string(log).unwrap();
        assert_eq!(log.matches("trying a scratch Kong").count(), 1, "{log}");
    }

    // The shared preflight fails, and only the broken plugin gets Kong's error.
    let root = cluster.temp();
    let before = reload_counts(&cluster);
    let sources = [
        plugins::working(root, "alpha", "2.0.0"),
        plugins::broken_init_worker(root, "beta", "2.0.0"),
    ];
    let sources = sources.each_ref().map(|path| path.to_str().unwrap());
    let output = cluster.kctl(
        &[
            &[
                "plugin",
                "install",
                "--all-nodes",
                "--no-lint",
                "-o",
                "json",
            ],
            &sources[..],
        ]
        .concat(),
    );
    let response: Value =
        serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));
    let codes = [0, 1].map(|n| &response["operations"][n]["error"]["code"]);
    assert_eq!(
        codes,
        ["BATCH_WENT_BACK", "INIT_WORKER_FAILED"],
        "{output:?}"
    );
    assert_eq!(reload_counts(&cluster), before);
}
