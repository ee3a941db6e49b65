//! `KCTL_FALLBACK_DIR`: while no member answers, a new container starts with the plugins of an
//! earlier `kctl plugin export`.
//!
//! A [`Pod`] simulates a container with a directory and environment variables. Its
//! `supervised_command` runs under `kctl node-agent run`, whose boot gate first fetches the group's
//! plugins from a member of the control plane.

use std::fs;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::container::Pod;
use kctl_tests::kong_nodes::use_on_route;
use kctl_tests::output::{assert_contains, wait_for_status};
use kctl_tests::process::stop;
use kctl_tests::{plugins, until};

use super::best_effort::{restart_member, start_cluster, start_kong};
use super::{has_loaded, require_signatures, wait_for_version};

const FALLBACK_NOTICE: &str = "starting from the fallback";

/// A pod whose fallback has the plugins that the cluster has now.
fn pod_with_fallback(cluster: &Cluster, id: &str) -> Pod {
    let mut pod = Pod::new(cluster, id);
    let dir = pod.path("fallback");
    cluster
        .kctl(&["plugin", "export", "--installed", "--to", &dir])
        .ok();
    pod.set_variable("KCTL_FALLBACK_DIR", &dir);
    pod
}

#[test]
fn new_pods_serve_from_the_fallback_and_catch_up() {
    let cluster = start_cluster();
    use_on_route(&cluster, "moody");
    // One pod's export predates an upgrade and a removal. The other's is current.
    cluster
        .install(&plugins::working(cluster.temp(), "gone", "1.0.0"))
        .ok();
    let stale_pod = pod_with_fallback(&cluster, "stale");
    cluster
        .install(&plugins::working(cluster.temp(), "moody", "2.0.0"))
        .ok();
    cluster.remove("gone").ok();
    let current_pod = pod_with_fallback(&cluster, "current");
    stop(&cluster.members()[0]["pid"]);

    let stale_container = start_kong(&stale_pod);
    let mut current_container = start_kong(&current_pod);
    wait_for_version(&stale_pod, "1.0.0");
    wait_for_version(&current_pod, "2.0.0");
    assert!(has_loaded(&stale_pod, "gone"));
    assert_contains(&stale_container.read_log(), FALLBACK_NOTICE);

    // With the member back, only the stale pod has to reload.
    let _member = restart_member(&cluster);
    wait_for_version(&stale_pod, "2.0.0");
    until("the removed plugin to go", || {
        stale_pod
            .loaded_plugins()?
            .get("gone")
            .is_none()
            .then_some(())
    });
    wait_for_status(
        &cluster,
        "stale: started from the fallback with gone 1.0.0, moody 1.0.0, \
         because no member answered; the group",
    );
    wait_for_status(
        &cluster,
        "current: started from the fallback with moody 2.0.0, because no member answered\n",
    );
    wait_for_status(&cluster, "✔ Nothing needs attention");
    assert!(!current_container.read_log().contains("(SIGHUP) received"));

    // With a member, the fallback leaves no trace.
    current_container.stop("QUIT");
    let restarted = current_pod.start(&cluster);
    assert!(!restarted.read_log().contains(FALLBACK_NOTICE));
    assert!(!cluster.kctl(&["status"]).ok().contains("current: started"));
}

#[test]
fn a_fallback_is_not_used_if_it_is_damaged_or_unsigned_or_the_token_is_rejected() {
    let cluster = start_cluster();
    let [mut damaged_pod, mut strict_pod, mut rejected_pod] =
        ["damaged", "strict", "rejected"].map(|id| pod_with_fallback(&cluster, id));
    let run = |pod: &Pod| {
        KctlOutput::from(
            pod.supervised_command(&["sh", "-c", "echo $KONG_PLUGINS"])
                .output()
                .unwrap(),
        )
    };
    fs::write(
        damaged_pod.path("fallback/kong/plugins/moody/handler.lua"),
        "return {}",
    )
    .unwrap();
    require_signatures(&mut strict_pod);

    // While a member answers, damage only causes a warning, and a rejection is final.
    let with_member = run(&damaged_pod);
    assert!(
        with_member
            .stderr
            .contains("the files of moody 1.0.0 were changed"),
        "{with_member:?}"
    );
    assert_eq!(with_member.ok(), "bundled,moody\n");
    rejected_pod.set_variable("KCTL_GROUP", "other");
    run(&rejected_pod).fails_with("rejects this agent");

    // Without a member, neither a damaged nor an unsigned fallback is used.
    stop(&cluster.members()[0]["pid"]);
    damaged_pod.set_variable("KCTL_DIR", &damaged_pod.path("new"));
    damaged_pod.set_variable("KCTL_WAIT", "200ms");
    run(&damaged_pod).fails_with("NO_SPEC");
    run(&strict_pod).fails_with("SIGNATURE_MISSING");
}
