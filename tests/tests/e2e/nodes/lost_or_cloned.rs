//! Nodes that are lost or cloned.

use std::process::Command;

use kctl_tests::cluster::{Cluster, kctl_binary};
use kctl_tests::daemon::Daemon;
use kctl_tests::newcomer::new_node;
use kctl_tests::process::{hold, signal};
use kctl_tests::shapes::{kong, text};
use kctl_tests::{plugins, until};

use super::{begin, id, says, shown};

#[test]
fn a_lost_node_is_announced_and_holds_up_no_rollback() {
    let cluster = Cluster::start(1, 2);
    let lost = cluster.nodes()[1].clone();
    hold(&lost["agent_pid"]);
    until("the node to be lost", || {
        (shown(&cluster, &id(&lost))["state"] == "Lost").then_some(())
    });
    let path = plugins::good(cluster.temp(), "golden", "1.0.0");
    let install = |flag| {
        cluster.kctl(&[
            "plugin",
            "install",
            path.to_str().unwrap(),
            "--all-nodes",
            flag,
        ])
    };

    let plan = install("--dry-run");
    assert!(
        plan.err
            .contains(&format!("kctl operation excuse ID --node {}", id(&lost))),
        "{plan:?}"
    );
    let ran = install("--node-deadline=10s");
    assert!(ran.code == 3, "{ran:?}");
    assert!(ran.err.contains("NODE_LOST"), "{ran:?}");
    assert!(ran.err.contains("staged files may remain"), "{ran:?}");
    let waits: Vec<_> = ran
        .err
        .lines()
        .filter(|line| line.contains("AGENT_UNREACHABLE"))
        .collect();
    assert!(waits.len() <= 2, "at most one for each step: {ran:?}");

    signal(&lost["agent_pid"], "CONT");
    until("the node to catch up", || {
        (!says(&shown(&cluster, &id(&lost)), "LEFT_OVER")).then_some(())
    });
    assert!(cluster.files(&lost, "golden").is_empty());
}

#[test]
fn no_barrier_passes_while_a_clone_runs() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let original = cluster.nodes()[1].clone();
    let (home, config) = new_node(&cluster, "twin");
    let settings = std::fs::read_to_string(&config).unwrap();
    std::fs::write(
        &config,
        settings.replace("\"twin\"", &format!("{:?}", id(&original))),
    )
    .unwrap();
    assert!(
        Command::new("cp")
            .args(["-a", text(&original, "agent_dir")])
            .arg(&home)
            .status()
            .unwrap()
            .success()
    );
    assert!(
        kong(
            &original,
            &["start", "-c", home.join("kong.conf").to_str().unwrap()]
        )
        .contains("Kong started")
    );

    let twin = Daemon::agent(&config);
    until("the clone to show", || {
        cluster
            .kctl(&["status"])
            .out
            .contains("NODE_ID_IN_USE")
            .then_some(())
    });
    let operation = begin(&cluster, &plugins::good(cluster.temp(), "golden", "1.0.0"));
    cluster.waits_for(&operation, "NODE_ID_IN_USE");

    drop(twin);
    until("the original to ask", || {
        cluster
            .operation(&operation)
            .to_string()
            .contains("kctl node approve")
            .then_some(())
    });
    assert_eq!(cluster.kctl(&["node", "approve", &id(&original)]).code, 0);
    assert_eq!(cluster.wait_ended(&operation)["phase"], "Succeeded");
    assert_eq!(
        cluster.loaded(&original, "golden").as_deref(),
        Some("1.0.0")
    );
}

#[test]
fn a_plugin_that_the_boot_gate_placed_is_not_installed_by_hand() {
    let cluster = Cluster::start(1, 1);
    assert_eq!(
        cluster
            .install(&plugins::good(cluster.temp(), "golden", "1.0.0"))
            .code,
        0
    );
    let (_, config) = new_node(&cluster, "late");
    let gate = Command::new(kctl_binary())
        .args(["node-agent", "sync", "--once", "--config"])
        .arg(&config)
        .output();
    assert!(gate.as_ref().unwrap().status.success(), "{gate:?}");

    // Its Kong never starts, so the agent proves nothing before it goes silent.
    let agent = Daemon::agent(&config);
    until("the agent to come to rest", || {
        let node = shown(&cluster, "late");
        assert!(node["found"][0].is_null(), "{node:#}");
        (node["plugins"][0]["code"] == "AWAITS_START").then_some(())
    });
    drop(agent);

    assert!(!cluster.kctl(&["status"]).out.contains("BY HAND"));
    begin(&cluster, &plugins::good(cluster.temp(), "golden", "1.1.0"));
}
