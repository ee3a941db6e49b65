//! What kctl reports about pods that cannot start or have disappeared, and the doctor in a pod.
//!
//! A [`Pod`] simulates a container with a directory and environment variables. Its
//! `supervised_command` runs under `kctl node-agent run`, whose boot gate first fetches the group's
//! plugins from a member of the control plane.

use std::fs;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::container::Pod;
use kctl_tests::daemon::Daemon;
use kctl_tests::process::stop;
use kctl_tests::{exit_code, plugins, until};
use serde_json::Value;

use super::start_with_plugin_in_use;

/// A plugin that loads on the first node, and a pod in which it misses a module.
fn start_with_incompatible_pod() -> (Cluster, Pod) {
    let cluster = Cluster::start(1, 1);
    let code = "if os.getenv('OTHER_IMAGE') then require 'ours' end";
    cluster
        .install(&plugins::with_code(cluster.temp(), "tracer", "1.0.0", code))
        .ok();
    let mut pod = Pod::new(&cluster, "pod");
    pod.set_variable("OTHER_IMAGE", "yes");
    (cluster, pod)
}

/// The problems in `kctl status`, except the old workers that a reload leaves for a moment.
fn problems(cluster: &Cluster) -> Vec<Value> {
    let all = cluster.json(&["status"])["attention"]
        .as_array()
        .unwrap()
        .clone();
    all.into_iter()
        .filter(|item| item["code"] != "OLD_WORKERS")
        .collect()
}

fn assert_start_failure_is_reported(cluster: &Cluster) {
    let status = cluster.kctl(&["status"]).stdout;
    for expected_text in [
        "pod: Kong 3.",
        "because of tracer 1.0.0",
        "module 'ours' not found",
        "START_FAILED",
    ] {
        assert!(status.contains(expected_text), "{expected_text}: {status}");
    }
    assert!(
        status.contains("kctl plugin lint --installed --kong 3."),
        "{status}"
    );
    assert_eq!(problems(cluster).len(), 1, "{status}");
}

#[test]
fn a_pod_that_cannot_start_is_named_until_the_plugin_is_replaced() {
    let (cluster, pod) = start_with_incompatible_pod();

    assert_ne!(
        pod.spawn(pod.supervised_command(&[pod.kong(), "start"]))
            .wait_for_exit(),
        Some(0)
    );
    assert_start_failure_is_reported(&cluster);
    let overview = format!("{}/", cluster.members()[0]["http"].as_str().unwrap());
    until("the page to name the pod, without a link to a node", || {
        let page = cluster.page(&overview)?.1.to_string();
        (page.contains("START_FAILED") && !page.contains("/nodes/pod")).then_some(())
    });

    cluster
        .install(&plugins::working(cluster.temp(), "tracer", "2.0.0"))
        .ok();
    assert_eq!(problems(&cluster), Vec::<Value>::new());
    pod.start(&cluster);
}

#[test]
fn a_job_that_keeps_retrying_a_failing_start_is_ended_and_reported() {
    let (cluster, mut pod) = start_with_incompatible_pod();
    pod.set_variable("KONG_NGINX_DAEMON", "on");
    let wait_for_db = format!("until {} start; do sleep 1; done", pod.kong());

    assert_ne!(
        pod.spawn(pod.supervised_command(&["bash", "-c", &wait_for_db]))
            .wait_for_exit(),
        Some(0)
    );
    assert_start_failure_is_reported(&cluster);
}

#[test]
fn pods_that_ended_without_deregistering_do_not_make_an_install_partial() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let pods = ["killed", "deleted"].map(|id| Pod::new(&cluster, id));
    let [killed_container, mut deleted_container] = pods.each_ref().map(|pod| pod.start(&cluster));
    let install = |name| {
        cluster
            .install(&plugins::working(cluster.temp(), name, "1.0.0"))
            .ok()
    };

    // One pod is killed.
    drop(killed_container);
    let stdout = install("first");
    assert!(stdout.contains("on 2 nodes"), "{stdout}");
    assert!(stdout.contains("not checked: killed"), "{stdout}");

    // The other stops cleanly, but while no member can hear it.
    stop(&cluster.members()[0]["pid"]);
    assert_eq!(deleted_container.stop("QUIT"), Some(0));
    let _member = Daemon::member(&cluster.member_config(1));
    until("the member", || {
        (cluster.kctl(&["status"]).code == 0).then_some(())
    });
    let stdout = install("second");
    assert!(stdout.contains("on 1 node "), "{stdout}");
    assert!(stdout.contains("not checked: deleted, killed"), "{stdout}");

    // Both pods share one notice, which asks for no action.
    let items = problems(&cluster);
    assert_eq!(items.len(), 1, "{items:#?}");
    assert!(
        items[0]["fix"].as_str().unwrap().starts_with("nothing"),
        "{items:#?}"
    );
}

#[test]
fn the_doctor_reads_the_variables_of_a_container() {
    let cluster = start_with_plugin_in_use();
    let mut pod = Pod::new(&cluster, "pod");
    let doctor = |pod: &Pod| {
        let kctl = kctl_binary();
        let args = [
            kctl.to_str().unwrap(),
            "doctor",
            "--local",
            "--kong",
            pod.kong(),
        ];
        KctlOutput::from(pod.command(&args).output().unwrap())
    };

    let mut container = pod.start(&cluster);
    let stdout = doctor(&pod).ok();
    assert!(stdout.contains("1 besides the bundled"), "{stdout}");
    assert_eq!(container.stop("QUIT"), Some(0));

    // Now only the variables describe Kong: there is no prefix and no kong.conf. They list a plugin
    // that is not on the Lua path, so the doctor suggests a variable as the fix.
    fs::remove_dir_all(pod.path("prefix")).unwrap();
    pod.set_variable("KONG_PLUGINS", "bundled,moody");
    let output = doctor(&pod);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stdout.contains("moody"), "{output:?}");
    assert!(
        output.stdout.contains("set KONG_LUA_PACKAGE_PATH="),
        "{output:?}"
    );
    assert!(!output.stdout.contains("CONF_MISSING"), "{output:?}");
}
