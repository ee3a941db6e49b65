//! Members and agents on simulated hosts that can be disconnected from the network.
//!
//! If this machine does not allow network namespaces, the tests are skipped, unless `KCTL_TESTS_STRICT` is 1.

use std::fs;
use std::time::Instant;

use kctl_tests::net::{DESK, MEMBERS, NODES, Net};
use kctl_tests::{plugins, until};

#[test]
fn a_disconnected_leader_is_replaced_and_commits_nothing() {
    let Some(net) = Net::start(false) else { return };
    let source = plugins::good(net.dir.path(), "remote", "1.0.0");
    let id = net.begin_paused(&["plugin", "install", source.to_str().unwrap()]);
    let old = net.leader(None);
    net.hosts.cut(old);
    let begun = Instant::now();
    let new = net.leader(Some(old));
    println!(
        "member {new} led {:.1} s after member {old} was cut off",
        begun.elapsed().as_secs_f64()
    );
    // A user who still reaches only the old leader gets an error, because it has no quorum.
    let ran = net.kctl_on(
        old,
        &[old],
        &[
            "plugin",
            "remove",
            "remote",
            "--all-nodes",
            "--yes",
            "--detach",
        ],
    );
    assert_eq!(ran.code, 7, "{ran:?}");
    assert!(
        ran.err.contains("NO_QUORUM") || ran.err.contains("UNREACHABLE"),
        "{ran:?}"
    );
    net.kctl(&["operation", "promote", &id, "--detach"]).ok();
    net.succeeds(&id);
    net.hosts.mend(old);
    until("the old leader to follow", || {
        let ran = net.kctl_on(old, &[old], &["operation", "status", &id, "-o", "json"]);
        ran.out.contains("\"Succeeded\"").then_some(())
    });
    for n in NODES {
        assert_eq!(net.hups(n), 1, "n{n}");
    }
    let id = net.begin(&["plugin", "remove", "remote", "--yes"]);
    net.succeeds(&id);
}

#[test]
fn a_leader_that_can_send_but_not_receive_is_replaced() {
    let Some(net) = Net::start(false) else { return };
    let old = net.leader(None);
    let others: Vec<_> = MEMBERS.into_iter().filter(|m| *m != old).collect();
    others
        .iter()
        .for_each(|other| net.hosts.deafen(old, *other));
    let source = plugins::good(net.dir.path(), "remote", "1.0.0");
    net.leader(Some(old));
    let id = net.begin(&["plugin", "install", source.to_str().unwrap()]);
    net.succeeds(&id);
    others
        .iter()
        .for_each(|other| net.hosts.undeafen(old, *other));
    until("all members to have the result", || {
        let says = |m: u8| {
            net.kctl_on(DESK, &[m], &["operation", "status", &id, "-o", "json"])
                .out
        };
        MEMBERS
            .iter()
            .all(|m| says(*m).contains("\"Succeeded\""))
            .then_some(())
    });
}

#[test]
fn a_disconnected_agent_is_named_and_catches_up() {
    let Some(net) = Net::start(false) else { return };
    let source = plugins::good(net.dir.path(), "remote", "1.0.0");
    net.hosts.cut(NODES[1]);
    let cut = Instant::now();
    let id = net.begin(&["plugin", "install", source.to_str().unwrap()]);
    until("the missing node to be named", || net.waits_for(&id, "n5"));
    println!(
        "named {:.1} s after it was disconnected",
        cut.elapsed().as_secs_f64()
    );
    assert_eq!(
        NODES.map(|n| net.hups(n)),
        [0; 3],
        "enabled although a node was unreachable"
    );
    net.hosts.mend(NODES[1]);
    let mended = Instant::now();
    until("the healed node to report", || {
        match net.waits_for(&id, "n5") {
            Some(()) => None,
            None => Some(()),
        }
    });
    println!(
        "reported {:.1} s after it was reconnected",
        mended.elapsed().as_secs_f64()
    );
    net.succeeds(&id);
    assert_eq!(NODES.map(|n| net.hups(n)), [1; 3]);

    // All members are disconnected from each other: no command succeeds, and Kong does not change.
    let before = NODES.map(|n| fs::read(net.path(&format!("conf-{n}"))).unwrap());
    MEMBERS.iter().for_each(|m| net.hosts.cut(*m));
    let ran = net.kctl(&[
        "plugin",
        "remove",
        "remote",
        "--all-nodes",
        "--yes",
        "--detach",
    ]);
    assert_eq!(ran.code, 7, "{ran:?}");
    MEMBERS.iter().for_each(|m| net.hosts.mend(*m));
    let id = until("the members to elect a leader", || {
        let ran = net.kctl(&[
            "plugin",
            "remove",
            "remote",
            "--all-nodes",
            "--yes",
            "--detach",
        ]);
        assert_eq!(
            NODES.map(|n| fs::read(net.path(&format!("conf-{n}"))).unwrap()),
            before
        );
        (ran.code == 0).then(|| ran.out.trim().to_owned())
    });
    net.succeeds(&id);
}
