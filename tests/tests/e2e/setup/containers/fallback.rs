//! Starts from `KCTL_FALLBACK_DIR` while no member answers.

use std::fs;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::container::Pod;
use kctl_tests::process::stop;
use kctl_tests::shapes::use_on_route;
use kctl_tests::{plugins, until};

use super::best_effort::{cluster, restart_member, start};
use super::until_serves;

const ANNOUNCED: &str = "starting from the fallback";

/// A pod whose fallback has the plugins that the cluster has now.
fn pod(cluster: &Cluster, id: &str) -> Pod {
    let mut pod = Pod::new(cluster, id);
    let dir = pod.path("fallback");
    cluster
        .kctl(&["plugin", "export", "--installed", "--to", &dir])
        .ok();
    pod.set("KCTL_FALLBACK_DIR", &dir);
    pod
}

fn until_status_has(cluster: &Cluster, words: &str) -> String {
    until(words, || {
        Some(cluster.kctl(&["status"]).out).filter(|status| status.contains(words))
    })
}

#[test]
fn new_pods_serve_from_the_fallback_and_catch_up() {
    let cluster = cluster();
    use_on_route(&cluster, "moody");
    cluster
        .install(&plugins::good(cluster.temp(), "gone", "1.0.0"))
        .ok();
    let stale = pod(&cluster, "stale");
    cluster
        .install(&plugins::good(cluster.temp(), "moody", "2.0.0"))
        .ok();
    cluster.remove("gone").ok();
    let current = pod(&cluster, "current");
    stop(&cluster.members()[0]["pid"]);

    let (stale_container, loaded) = start(&stale, ["gone"]);
    let (mut current_container, _) = start(&current, []);
    until_serves(&stale, "1.0.0");
    until_serves(&current, "2.0.0");
    assert!(loaded == [true]);
    assert!(stale_container.said().contains(ANNOUNCED));

    let _member = restart_member(&cluster);
    until_serves(&stale, "2.0.0");
    until("the removed plugin to go", || {
        stale.loaded()?.get("gone").is_none().then_some(())
    });
    until_status_has(
        &cluster,
        "stale: started from the fallback with gone 1.0.0, moody 1.0.0, because no member answered; the group",
    );
    until_status_has(
        &cluster,
        "current: started from the fallback with moody 2.0.0, because no member answered\n",
    );
    until_status_has(&cluster, "✔ Nothing needs attention.");
    assert!(!current_container.said().contains("(SIGHUP) received"));

    // With a member, the fallback leaves no trace.
    current_container.stop("QUIT");
    let restarted = current.start(&cluster);
    assert!(!restarted.said().contains(ANNOUNCED));
    assert!(!cluster.kctl(&["status"]).ok().contains("current: started"));
}

#[test]
fn a_fallback_is_not_used_if_it_is_damaged_or_unsigned_or_the_token_is_rejected() {
    let cluster = cluster();
    let [mut damaged, mut strict, mut rejected] =
        ["damaged", "strict", "rejected"].map(|id| pod(&cluster, id));
    let run = |pod: &Pod| {
        KctlOutput::from(
            pod.under_run(&["sh", "-c", "echo $KONG_PLUGINS"])
                .output()
                .unwrap(),
        )
    };
    fs::write(
        damaged.path("fallback/kong/plugins/moody/handler.lua"),
        "return {}",
    )
    .unwrap();
    let key = "RWQBAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4fICEiIyQlJico";
    fs::write(
        strict.path("agent.toml"),
        format!("signed_by = [{key:?}]\n"),
    )
    .unwrap();
    strict.set("KCTL_AGENT_CONFIG", &strict.path("agent.toml"));

    let with_member = run(&damaged);
    assert!(
        with_member
            .err
            .contains("the files of moody 1.0.0 were changed"),
        "{with_member:?}"
    );
    assert_eq!(with_member.ok(), "bundled,moody\n");
    rejected.set("KCTL_GROUP", "other");
    run(&rejected).fails_with("rejects this agent");

    stop(&cluster.members()[0]["pid"]);
    damaged.set("KCTL_DIR", &damaged.path("new"));
    damaged.set("KCTL_WAIT", "200ms");
    run(&damaged).fails_with("NO_SPEC");
    run(&strict).fails_with("SIGNATURE_MISSING");
}
