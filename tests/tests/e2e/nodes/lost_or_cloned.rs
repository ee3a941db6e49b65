//! Nodes whose agent has gone silent, or runs twice because its machine was cloned.

use std::process::Command;

use kctl_tests::cluster::{Cluster, kctl_binary};
use kctl_tests::daemon::Daemon;
use kctl_tests::extra_nodes::new_node;
use kctl_tests::kong_nodes::run_kong;
use kctl_tests::output::wait_for_status;
use kctl_tests::process::{freeze, signal};
use kctl_tests::{exit_code, plugins, until};

use super::{has_condition, id, node_status, start_install};

#[test]
fn a_lost_node_is_announced_and_holds_up_no_rollback() {
    let cluster = Cluster::start(1, 2);
    let lost_node = cluster.nodes()[1].clone();
    freeze(&lost_node.agent_pid);
    until("the node to be lost", || {
        (node_status(&cluster, &id(&lost_node))["state"] == "Lost").then_some(())
    });
    let path = plugins::working(cluster.temp(), "golden", "1.0.0");
    let install = |flag| {
        cluster.kctl(&[
            "plugin",
            "install",
            path.to_str().unwrap(),
            "--all-nodes",
            flag,
        ])
    };

    // The plan warns of the node. The install fails at its deadline, and rolls back without it.
    let plan = install("--dry-run");
    assert!(
        plan.stderr.contains(&format!(
            "kctl operation excuse golden --node {}",
            id(&lost_node)
        )),
        "{plan:?}"
    );

    let output = install("--node-deadline=10s");
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(output.stderr.contains("NODE_LOST"), "{output:?}");
    assert!(
        output.stderr.contains("staged files may remain"),
        "{output:?}"
    );
    let wait_messages: Vec<_> = output
        .stderr
        .lines()
        .filter(|line| line.contains("AGENT_UNREACHABLE"))
        .collect();
    assert!(
        wait_messages.len() <= 2,
        "at most one for each step: {output:?}"
    );

    signal(&lost_node.agent_pid, "CONT");
    until("the node to catch up", || {
        (!has_condition(&node_status(&cluster, &id(&lost_node)), "LEFT_OVER")).then_some(())
    });
    assert!(cluster.plugin_files(&lost_node, "golden").is_empty());
}

/// A barrier is the check that ends a step of an operation. While two agents claim one node's id,
/// the operation must wait.
#[test]
fn no_barrier_passes_while_a_clone_runs() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let original = cluster.nodes()[1].clone();
    // The clone gets the original's id and a copy of its agent's state.
    let (home, config) = new_node(&cluster, "twin");
    let settings = std::fs::read_to_string(&config).unwrap();
    std::fs::write(
        &config,
        settings.replace("\"twin\"", &format!("{:?}", id(&original))),
    )
    .unwrap();
    assert!(
        Command::new("cp")
            .args(["-a", &original.agent_dir])
            .arg(&home)
            .status()
            .unwrap()
            .success()
    );
    assert!(
        run_kong(
            &original,
            &["start", "-c", home.join("kong.conf").to_str().unwrap()]
        )
        .contains("Kong started")
    );

    let clone_agent = Daemon::agent(&config);
    wait_for_status(&cluster, "NODE_ID_IN_USE");
    let operation = start_install(
        &cluster,
        &plugins::working(cluster.temp(), "golden", "1.0.0"),
    );
    cluster.wait_for_reason(&operation, "NODE_ID_IN_USE");

    // Once the clone is gone, the original needs an approval.
    drop(clone_agent);
    until("the original to ask", || {
        cluster
            .operation(&operation)
            .to_string()
            .contains("kctl node approve")
            .then_some(())
    });
    cluster.kctl(&["node", "approve", &id(&original)]).ok();
    assert_eq!(cluster.wait_until_ended(&operation)["phase"], "Succeeded");
    assert_eq!(
        cluster.loaded_version(&original, "golden").as_deref(),
        Some("1.0.0")
    );
}

#[test]
fn a_plugin_that_the_boot_gate_placed_does_not_count_as_installed_by_hand() {
    let cluster = Cluster::start(1, 1);
    cluster
        .install(&plugins::working(cluster.temp(), "golden", "1.0.0"))
        .ok();

    // The boot gate, which runs before Kong starts, puts the plugin on a new node.
    let (_, config) = new_node(&cluster, "late");
    let gate = Command::new(kctl_binary())
        .args(["node-agent", "sync", "--once", "--config"])
        .arg(&config)
        .output();
    assert!(gate.as_ref().unwrap().status.success(), "{gate:?}");

    // Its Kong never starts, so the agent proves nothing before it goes silent.
    let agent = Daemon::agent(&config);
    until("the agent to come to rest", || {
        let node = node_status(&cluster, "late");
        assert!(node["found"][0].is_null(), "{node:#}");
        (node["plugins"][0]["code"] == "AWAITS_START").then_some(())
    });
    drop(agent);

    // The plugin is not taken for a foreign one, so an upgrade can begin.
    assert!(!cluster.kctl(&["status"]).stdout.contains("BY HAND"));
    start_install(
        &cluster,
        &plugins::working(cluster.temp(), "golden", "1.1.0"),
    );
}
