//! Members and agents on simulated hosts that can be disconnected from the network.
//!
//! If this machine does not allow network namespaces, the tests are skipped, unless
//! `KCTL_TESTS_STRICT` is 1.
//!
//! `net.leader(except)` waits for a leader other than `except`. `net.kctl_on(host, members, …)`
//! runs kctl on `host`, with the addresses of only those members.

use std::fs;
use std::time::Instant;

use kctl_tests::network_cluster::{Encryption, MEMBERS, NODES, NetworkCluster, WORKSTATION};
use kctl_tests::{exit_code, plugins, until};

const REMOVE_PLUGIN: &[&str] = &[
    "plugin",
    "remove",
    "remote",
    "--all-nodes",
    "--yes",
    "--detach",
];

#[test]
fn a_disconnected_leader_is_replaced_and_commits_nothing() {
    let Some(net) = NetworkCluster::start(Encryption::Off) else {
        return;
    };
    let source = plugins::working(net.dir.path(), "remote", "1.0.0");
    let id = net.start_paused_operation(&["plugin", "install", source.to_str().unwrap()]);

    // Disconnect the leader while the install is paused.
    let old_leader = net.leader(None);
    net.hosts.disconnect(old_leader);
    let started_at = Instant::now();
    let new_leader = net.leader(Some(old_leader));
    println!(
        "member {new_leader} led {:.1} s after member {old_leader} was cut off",
        started_at.elapsed().as_secs_f64()
    );

    // A user who still reaches only the old leader gets an error, because it has no quorum.
    let output = net.kctl_on(old_leader, &[old_leader], REMOVE_PLUGIN);
    assert_eq!(output.code, exit_code::UNAVAILABLE, "{output:?}");
    assert!(
        output.stderr.contains("NO_QUORUM") || output.stderr.contains("UNREACHABLE"),
        "{output:?}"
    );

    // The new leader finishes the install, and the old one catches up once it is reconnected.
    net.kctl(&["operation", "promote", &id, "--detach"]).ok();
    net.wait_for_success(&id);
    net.hosts.reconnect(old_leader);
    until("the old leader to follow", || {
        let output = net.kctl_on(
            old_leader,
            &[old_leader],
            &["operation", "status", &id, "-o", "json"],
        );
        output.stdout.contains("\"Succeeded\"").then_some(())
    });

    // Despite the change of leader, each Kong has reloaded exactly once.
    for node in NODES {
        assert_eq!(net.sighup_count(node), 1, "n{node}");
    }
    let id = net.start_operation(&["plugin", "remove", "remote", "--yes"]);
    net.wait_for_success(&id);
}

#[test]
fn a_leader_that_can_send_but_not_receive_is_replaced() {
    let Some(net) = NetworkCluster::start(Encryption::Off) else {
        return;
    };
    let old_leader = net.leader(None);
    let followers: Vec<_> = MEMBERS
        .into_iter()
        .filter(|member| *member != old_leader)
        .collect();
    // Drop only the packets from the followers to the leader.
    for follower in &followers {
        net.hosts.drop_packets(old_leader, *follower);
    }

    let source = plugins::working(net.dir.path(), "remote", "1.0.0");
    net.leader(Some(old_leader));
    let id = net.start_operation(&["plugin", "install", source.to_str().unwrap()]);
    net.wait_for_success(&id);

    for follower in &followers {
        net.hosts.restore_packets(old_leader, *follower);
    }
    until("all members to have the result", || {
        let status_from = |member: u8| {
            net.kctl_on(
                WORKSTATION,
                &[member],
                &["operation", "status", &id, "-o", "json"],
            )
            .stdout
        };
        MEMBERS
            .iter()
            .all(|member| status_from(*member).contains("\"Succeeded\""))
            .then_some(())
    });
}

#[test]
fn a_disconnected_agent_is_named_and_catches_up() {
    let Some(net) = NetworkCluster::start(Encryption::Off) else {
        return;
    };
    let source = plugins::working(net.dir.path(), "remote", "1.0.0");
    // The install waits for the disconnected node, n5, before any node reloads.
    net.hosts.disconnect(NODES[1]);
    let disconnected_at = Instant::now();
    let id = net.start_operation(&["plugin", "install", source.to_str().unwrap()]);
    until("the missing node to be named", || {
        net.probe_unreachable_agent(&id, "n5")
    });
    println!(
        "named {:.1} s after it was disconnected",
        disconnected_at.elapsed().as_secs_f64()
    );
    assert_eq!(
        NODES.map(|node| net.sighup_count(node)),
        [0; 3],
        "enabled although a node was unreachable"
    );

    net.hosts.reconnect(NODES[1]);
    let reconnected_at = Instant::now();
    until("the healed node to report", || {
        net.probe_unreachable_agent(&id, "n5")
            .is_none()
            .then_some(())
    });
    println!(
        "reported {:.1} s after it was reconnected",
        reconnected_at.elapsed().as_secs_f64()
    );
    net.wait_for_success(&id);
    assert_eq!(NODES.map(|node| net.sighup_count(node)), [1; 3]);

    // All members are disconnected from each other: no command succeeds, and Kong does not change.
    let confs_before = NODES.map(|node| fs::read(net.path(&format!("conf-{node}"))).unwrap());
    for member in &MEMBERS {
        net.hosts.disconnect(*member);
    }

    let output = net.kctl(REMOVE_PLUGIN);
    assert_eq!(output.code, exit_code::UNAVAILABLE, "{output:?}");
    for member in &MEMBERS {
        net.hosts.reconnect(*member);
    }

    let id = until("the members to elect a leader", || {
        let output = net.kctl(REMOVE_PLUGIN);
        assert_eq!(
            NODES.map(|node| fs::read(net.path(&format!("conf-{node}"))).unwrap()),
            confs_before
        );
        (output.code == 0).then(|| output.stdout.trim().to_owned())
    });
    net.wait_for_success(&id);
}
