//! Pods that cannot start, pods that have gone, and the doctor in a pod.

use std::fs;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::container::Pod;
use kctl_tests::daemon::Daemon;
use kctl_tests::process::stop;
use kctl_tests::{plugins, until};
use serde_json::Value;

use super::with_plugin;

/// A plugin that loads on the first node, and a pod in which it misses a module.
fn with_other_image() -> (Cluster, Pod) {
    let cluster = Cluster::start(1, 1);
    let code = "if os.getenv('OTHER_IMAGE') then require 'ours' end";
    cluster
        .install(&plugins::with_code(cluster.temp(), "tracer", "1.0.0", code))
        .ok();
    let mut pod = Pod::new(&cluster, "pod");
    pod.set("OTHER_IMAGE", "yes");
    (cluster, pod)
}

/// Without the old workers that a reload leaves for a moment.
fn attention(cluster: &Cluster) -> Vec<Value> {
    let all = cluster.json(&["status"])["attention"]
        .as_array()
        .unwrap()
        .clone();
    all.into_iter()
        .filter(|item| item["code"] != "OLD_WORKERS")
        .collect()
}

fn assert_named(cluster: &Cluster) {
    let status = cluster.kctl(&["status"]).out;
    for words in [
        "pod: Kong 3.",
        "because of tracer 1.0.0",
        "module 'ours' not found",
        "START_FAILED",
    ] {
        assert!(status.contains(words), "{words}: {status}");
    }
    assert!(
        status.contains("kctl plugin lint --installed --kong 3."),
        "{status}"
    );
    assert_eq!(attention(cluster).len(), 1, "{status}");
}

#[test]
fn a_pod_that_cannot_start_is_named_until_the_plugin_is_replaced() {
    let (cluster, pod) = with_other_image();

    assert_ne!(
        pod.spawn(pod.under_run(&[pod.kong(), "start"])).exit_code(),
        Some(0)
    );
    assert_named(&cluster);
    let overview = format!("{}/", cluster.members()[0]["http"].as_str().unwrap());
    until("the page to name the pod, without a link to a node", || {
        let page = cluster.page(&overview)?.1.to_string();
        (page.contains("START_FAILED") && !page.contains("/nodes/pod")).then_some(())
    });

    cluster
        .install(&plugins::good(cluster.temp(), "tracer", "2.0.0"))
        .ok();
    assert_eq!(attention(&cluster), [Value::Null; 0]);
    pod.start(&cluster);
}

#[test]
fn a_job_that_retries_such_a_kong_is_ended_and_named() {
    let (cluster, mut pod) = with_other_image();
    pod.set("KONG_NGINX_DAEMON", "on");
    let wait_for_db = format!("until {} start; do sleep 1; done", pod.kong());

    assert_ne!(
        pod.spawn(pod.under_run(&["bash", "-c", &wait_for_db]))
            .exit_code(),
        Some(0)
    );
    assert_named(&cluster);
}

#[test]
fn pods_that_went_without_a_goodbye_make_no_result_partial() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let pods = ["killed", "deleted"].map(|id| Pod::new(&cluster, id));
    let [killed, mut deleted] = pods.each_ref().map(|pod| pod.start(&cluster));
    let install = |name| {
        cluster
            .install(&plugins::good(cluster.temp(), name, "1.0.0"))
            .ok()
    };

    drop(killed);
    let said = install("first");
    assert!(said.contains("2/2 nodes"), "{said}");
    assert!(said.contains("Not checked: killed"), "{said}");

    stop(&cluster.members()[0]["pid"]);
    assert_eq!(deleted.stop("QUIT"), Some(0));
    let _member = Daemon::member(&cluster.member_config(1));
    until("the member", || {
        (cluster.kctl(&["status"]).code == 0).then_some(())
    });
    let said = install("second");
    assert!(said.contains("1/1 node "), "{said}");
    assert!(said.contains("Not checked: deleted, killed"), "{said}");

    let items = attention(&cluster);
    assert!(items.len() == 1, "{items:#?}");
    assert!(
        items[0]["fix"].as_str().unwrap().starts_with("nothing"),
        "{items:#?}"
    );
}

#[test]
fn the_doctor_reads_the_variables_of_a_container() {
    let cluster = with_plugin();
    let mut pod = Pod::new(&cluster, "pod");
    let doctor = |pod: &Pod| {
        let kctl = kctl_binary();
        let words = [
            kctl.to_str().unwrap(),
            "doctor",
            "--local",
            "--kong",
            pod.kong(),
        ];
        KctlOutput::from(pod.command(&words).output().unwrap())
    };

    let mut container = pod.start(&cluster);
    let passed = doctor(&pod).ok();
    assert!(passed.contains("1 besides the bundled"), "{passed}");
    assert_eq!(container.stop("QUIT"), Some(0));

    // Without `run`, and without a kong.conf.
    fs::remove_dir_all(pod.path("prefix")).unwrap();
    pod.set("KONG_PLUGINS", "bundled,moody");
    let found = doctor(&pod);
    assert!(found.code == 1, "{found:?}");
    assert!(found.out.contains("moody"), "{found:?}");
    assert!(
        found.out.contains("set KONG_LUA_PACKAGE_PATH="),
        "{found:?}"
    );
    assert!(!found.out.contains("CONF_MISSING"), "{found:?}");
}
