//! Several plugins in one command: either all of their operations begin or none, and each node reloads once for all.

use std::path::PathBuf;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::process::{hold, signal};
use kctl_tests::shapes::{kong, stop_kong, text};
use kctl_tests::{plugins, until};
use serde_json::Value;

fn install(cluster: &Cluster, names: &[&str], more: &[&str]) -> KctlOutput {
    let root = cluster.temp().to_owned();
    let sources: Vec<_> = names
        .iter()
        .map(|name| plugins::good(&root, name, "1.0.0"))
        .collect();
    let sources: Vec<_> = sources.iter().map(|path| path.to_str().unwrap()).collect();
    cluster.kctl(&[&["plugin", "install"], &sources[..], &["--all-nodes"], more].concat())
}

fn hups(cluster: &Cluster) -> Vec<usize> {
    cluster
        .nodes()
        .iter()
        .map(|node| cluster.hups(node))
        .collect()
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
    let before = hups(&cluster);
    let ran = install(&cluster, &["alpha", "beta"], &[]);
    assert_eq!(ran.code, 0, "{ran:?}");
    for name in ["alpha", "beta"] {
        assert!(
            ran.out
                .contains(&format!("✔ {name} 1.0.0 is loaded on 3/3 nodes")),
            "{ran:?}"
        );
        assert_eq!(cluster.loaded_on(name), vec![Some("1.0.0".to_owned()); 3]);
    }
    assert_eq!(
        hups(&cluster),
        before.iter().map(|n| n + 1).collect::<Vec<_>>()
    );
    let begun = operations(&cluster);
    assert_eq!(begun.len(), 2);
    assert!(
        begun[0]["batch"].as_str().is_some_and(|b| !b.is_empty()),
        "{:#}",
        begun[0]
    );
    assert_eq!(begun[0]["batch"], begun[1]["batch"]);
    assert_eq!(begun[0]["created_at"], begun[1]["created_at"]);
    let ran = install(&cluster, &["alpha", "beta"], &[]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(ran.out.contains("alpha is already installed"), "{ran:?}");

    let before = hups(&cluster);
    let ran = cluster.kctl(&["plugin", "remove", "alpha", "beta", "--all-nodes", "--yes"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    for name in ["alpha", "beta"] {
        assert!(ran.out.contains(&format!("✔ removed {name}")), "{ran:?}");
        assert!(
            cluster
                .nodes()
                .iter()
                .all(|node| cluster.files(node, name).is_empty())
        );
    }
    assert_eq!(
        hups(&cluster),
        before.iter().map(|n| n + 1).collect::<Vec<_>>()
    );
}

#[test]
fn one_rejected_plugin_rejects_the_whole_batch() {
    let cluster = Cluster::start(1, 2);
    // No operation ends while the agents are stopped.
    let agents: Vec<_> = cluster
        .nodes()
        .iter()
        .map(|n| n["agent_pid"].clone())
        .collect();
    agents.iter().for_each(hold);
    let root = cluster.temp().to_owned();
    let alpha = plugins::good(&root, "alpha", "1.0.0");
    let ran = cluster.kctl(&[
        "plugin",
        "install",
        alpha.to_str().unwrap(),
        "--all-nodes",
        "--detach",
    ]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let first = ran.out.trim().to_owned();
    let ran = install(&cluster, &["beta", "alpha"], &["--detach"]);
    assert_eq!(ran.code, 6, "{ran:?}");
    assert!(ran.err.contains("PLUGIN_BUSY"), "{ran:?}");
    assert!(
        ran.err.contains(&format!("alpha: operation {first}")),
        "{ran:?}"
    );
    assert!(!ran.err.contains("beta: "), "{ran:?}");
    assert_eq!(
        operations(&cluster).len(),
        1,
        "beta must not be installed without alpha"
    );
    let ran = install(&cluster, &["beta", "gamma"], &["--name", "beta"]);
    assert!(ran.code == 64, "{ran:?}");
    assert!(ran.err.contains("SEVERAL_PLUGINS"), "{ran:?}");
    agents.iter().for_each(|agent| signal(agent, "CONT"));
    assert_eq!(cluster.wait_ended(&first)["phase"], "Succeeded");

    // A repeated request returns the operations of the first one.
    let id = ["--request-id", "0192f000-0000-7000-8000-000000000001"];
    assert_eq!(install(&cluster, &["beta", "gamma"], &id).code, 0);
    let begun = operations(&cluster).len();
    assert_eq!(install(&cluster, &["beta", "gamma"], &id).code, 0);
    assert_eq!(operations(&cluster).len(), begun);
    let ran = install(&cluster, &["beta", "delta"], &id);
    assert!(ran.code == 6, "{ran:?}");
    assert!(ran.err.contains("REQUEST_ID_REUSED"), "{ran:?}");
    let ran = cluster.kctl(&[
        "plugin",
        "remove",
        "beta",
        "nowhere",
        "--all-nodes",
        "--yes",
    ]);
    assert!(ran.code == 5, "{ran:?}");
    assert!(ran.err.contains("nowhere: "), "{ran:?}");
    assert_eq!(cluster.loaded_on("beta"), vec![Some("1.0.0".to_owned()); 2]);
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
    let ran = install(&cluster, &["alpha", "beta"], &waves);
    let begun: Value = serde_json::from_str(&ran.out).unwrap_or_else(|e| panic!("{e}: {ran:?}"));
    let batch = begun["batch"].as_str().unwrap();
    let all = || {
        cluster.json(&["operation", "status", batch])["operations"]
            .as_array()
            .unwrap()
            .clone()
    };
    until("both to wait after the first wave", || {
        all().iter().all(|o| o["phase"] == "Paused").then_some(())
    });

    let ran = cluster.kctl(&["operation", "promote", batch, "--dry-run"]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(all().iter().all(|o| o["phase"] == "Paused"), "{ran:?}");
    let id = ["--request-id", "0192f000-0000-7000-8000-000000000002"];
    for _again in 0..2 {
        let ran = cluster.kctl(&[&["operation", "promote", batch][..], &id].concat());
        assert!(ran.code == 0, "{ran:?}");
        assert!(ran.out.matches("Succeeded").count() >= 2, "{ran:?}");
    }
    for name in ["alpha", "beta"] {
        assert_eq!(cluster.loaded_on(name), vec![Some("1.0.0".to_owned()); 2]);
        let ran = cluster.kctl(&["operation", "logs", batch]);
        assert!(ran.code == 0, "{ran:?}");
        assert!(
            ran.out.contains(&format!("{name} enable wave 2")),
            "{ran:?}"
        );
    }
    let ran = cluster.kctl(&["operation", "abort", batch]);
    assert!(ran.code == 6, "{ran:?}");
    assert!(ran.err.contains("OPERATION_ENDED"), "{ran:?}");
    let ran = cluster.kctl(&["operation", "status", "nowhere"]);
    assert!(ran.code == 5, "{ran:?}");
    assert!(ran.err.contains("OPERATION_NOT_FOUND"), "{ran:?}");
}

#[test]
fn a_failed_install_rolls_the_whole_batch_back() {
    let cluster = Cluster::start(1, 4);
    let root = cluster.temp().to_owned();
    let ran = install(&cluster, &["alpha"], &[]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let nodes = cluster.nodes();
    std::fs::write(
        format!("{}/poison", nodes[2]["prefix"].as_str().unwrap()),
        "",
    )
    .unwrap();

    // The install fails in the third wave. By then, the first two waves have both of the other plugins.
    let sources = [
        plugins::good(&root, "alpha", "2.0.0"),
        plugins::good(&root, "beta", "1.0.0"),
        plugins::poisonable(&root, "moody", "1.0.0"),
    ];
    let sources: Vec<_> = sources.iter().map(|path| path.to_str().unwrap()).collect();
    let rollout = ["--all-nodes", "--waves", "1,2,100%", "--bake", "0s"];
    let ran = cluster.kctl(&[&["plugin", "install"], &sources[..], &rollout[..]].concat());
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(ran.err.contains("this node is poisoned"), "{ran:?}");
    assert!(ran.err.contains("BATCH_WENT_BACK"), "{ran:?}");
    assert_eq!(
        cluster.loaded_on("alpha"),
        vec![Some("1.0.0".to_owned()); 4]
    );
    for name in ["beta", "moody"] {
        assert_eq!(cluster.loaded_on(name), vec![None; 4]);
        assert!(
            nodes
                .iter()
                .all(|node| cluster.files(node, name).is_empty())
        );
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

/// A release that brings the module `motto` in its own version, and loads with no other.
fn with_motto(cluster: &Cluster, name: &str, version: &str) -> PathBuf {
    let code = format!(
        "assert(require('motto') == '{version}')\n\
         function Handler:init_worker() assert(not io.open(ngx.config.prefix() .. '/{name}-{version}'), 'poisoned') end"
    );
    let root = plugins::with_code(cluster.temp(), name, version, &code);
    std::fs::write(root.join("motto.lua"), format!("return '{version}'")).unwrap();
    root
}

fn install_both(cluster: &Cluster, version: &str, more: &[&str]) -> KctlOutput {
    let sources = ["seal", "stamp"].map(|name| with_motto(cluster, name, version));
    let sources = sources.each_ref().map(|path| path.to_str().unwrap());
    cluster.kctl(
        &[
            &["plugin", "install"],
            &sources[..],
            &["--all-nodes", "--bake", "0s"],
            more,
        ]
        .concat(),
    )
}

fn assert_both_run(cluster: &Cluster, version: &str) {
    for name in ["seal", "stamp"] {
        assert_eq!(
            cluster.loaded_on(name),
            vec![Some(version.to_owned()); cluster.nodes().len()]
        );
    }
}

#[test]
fn plugins_change_a_shared_module_in_one_reload_and_roll_back_together() {
    let cluster = Cluster::start(1, 2);
    install_both(&cluster, "1.0.0", &[]).ok();
    cluster
        .install(&with_motto(&cluster, "seal", "2.0.0"))
        .fails_with("MODULE_CONFLICT");

    let before = hups(&cluster);
    install_both(&cluster, "2.0.0", &[]).ok();
    assert_both_run(&cluster, "2.0.0");
    assert_eq!(
        hups(&cluster),
        before.iter().map(|n| n + 1).collect::<Vec<_>>()
    );

    std::fs::write(
        format!("{}/stamp-3.0.0", text(&cluster.nodes()[1], "prefix")),
        "",
    )
    .unwrap();
    let before = hups(&cluster)[0];
    install_both(&cluster, "3.0.0", &[]).fails_with("poisoned");
    assert_both_run(&cluster, "2.0.0");
    assert_eq!(hups(&cluster)[0], before + 2);

    install_both(&cluster, "1.0.0", &["--allow-downgrade"]).ok();
    assert_both_run(&cluster, "1.0.0");
}

#[test]
fn a_node_that_missed_the_change_of_a_shared_module_catches_up() {
    let cluster = Cluster::start_with(1, 3, &["--no-restart"]);
    install_both(&cluster, "1.0.0", &[]).ok();
    let nodes = cluster.nodes();
    hold(&nodes[1]["agent_pid"]);
    stop_kong(&nodes[2]);

    let begun: Value =
        serde_json::from_str(&install_both(&cluster, "2.0.0", &["--detach", "-o", "json"]).ok())
            .unwrap();
    cluster
        .kctl(&[
            "operation",
            "excuse",
            text(&begun, "batch"),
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

    signal(&nodes[1]["agent_pid"], "CONT");
    kong(
        &nodes[2],
        &[
            "start",
            "-c",
            text(&nodes[2], "conf"),
            "-p",
            text(&nodes[2], "prefix"),
        ],
    );
    until("all nodes to catch up", || {
        let loaded = ["seal", "stamp"]
            .map(|name| cluster.loaded_on(name))
            .concat();
        let is_new = loaded
            .iter()
            .all(|version| version.as_deref() == Some("2.0.0"));
        (is_new
            && cluster.json(&["status"])["attention"]
                .as_array()?
                .is_empty())
        .then_some(())
    });
}

#[test]
fn a_batch_is_tried_once_on_each_node_and_a_failure_names_its_plugin() {
    let cluster = Cluster::start(1, 2);
    install(&cluster, &["alpha", "beta", "gamma"], &[]).ok();
    for node in cluster.nodes() {
        let log = cluster
            .dir
            .join(format!("log/agent-{}.log", text(&node, "id")));
        let log = std::fs::read_to_string(log).unwrap();
        assert_eq!(log.matches("trying a scratch Kong").count(), 1, "{log}");
    }

    let root = cluster.temp();
    let before = hups(&cluster);
    let sources = [
        plugins::good(root, "alpha", "2.0.0"),
        plugins::broken_init_worker(root, "beta", "2.0.0"),
    ];
    let sources = sources.each_ref().map(|path| path.to_str().unwrap());
    let ran = cluster.kctl(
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
    let ended: Value = serde_json::from_str(&ran.out).unwrap_or_else(|e| panic!("{e}: {ran:?}"));
    let codes = [0, 1].map(|n| &ended["operations"][n]["error"]["code"]);
    assert_eq!(codes, ["BATCH_WENT_BACK", "INIT_WORKER_FAILED"], "{ran:?}");
    assert_eq!(hups(&cluster), before);
}
