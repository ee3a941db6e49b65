//! Nodes whose configuration comes from the Kong Ingress Controller, which a test double plays.

mod controller;

use std::fs;
use std::path::{Path, PathBuf};

use controller::{
    admin_address, admin_listen, cluster_plugin, kong_plugin, pods, post, post_whole, until_ready,
};
use kctl_tests::cluster::{Cluster, request};
use kctl_tests::process::{hold, signal};
use kctl_tests::shapes::{reshape, text, until_served, use_on_route};
use kctl_tests::{plugins, until};
use reqwest::Method;
use serde_json::{Value, json};

const DELETE: &str = "kubectl delete kongplugin limits -n shop";
const DELETE_GLOBAL: &str = "kubectl delete kongclusterplugin everywhere";
const REMOVE: [&str; 5] = ["plugin", "remove", "golden", "--all-nodes", "--yes"];

fn limits() -> Value {
    kong_plugin("golden", "shop", "limits")
}

fn install(cluster: &Cluster) {
    cluster
        .install(&plugins::good(cluster.temp(), "golden", "1.0.0"))
        .ok();
}

/// Starts an operation and returns its id.
fn begin(cluster: &Cluster, command: &[&str], more: &[&str]) -> String {
    cluster
        .kctl(&[command, more, &["--detach"]].concat())
        .ok()
        .trim()
        .to_owned()
}

fn begin_install(cluster: &Cluster, plugin: &Path, more: &[&str]) -> String {
    begin(
        cluster,
        &["plugin", "install", plugin.to_str().unwrap(), "--all-nodes"],
        more,
    )
}

/// Waits until the operation has this reason to wait with these words, and returns it.
fn waits(cluster: &Cluster, id: &str, reason: &str, words: &str) -> Value {
    until(&format!("{id} to wait with {reason}: {words}"), || {
        let reasons = cluster.operation(id)["waiting_on"].as_array()?.clone();
        reasons
            .into_iter()
            .find(|w| w["reason"] == reason && text(w, "message").contains(words))
    })
}

#[track_caller]
fn ends(cluster: &Cluster, id: &str, phase: &str) {
    let view = cluster.wait_ended(id);
    assert_eq!(view["phase"], phase, "{view:#}");
}

/// Starts a removal that pauses after its first pod. Returns its id and the pod that still has the plugin.
fn remove_from_first(cluster: &Cluster) -> (String, Value) {
    let id = begin(
        cluster,
        &REMOVE,
        &["--waves", "1,100%", "--pause-after", "canary"],
    );
    waits(cluster, &id, "CANARY_PAUSED", "");
    (
        id,
        cluster
            .nodes()
            .into_iter()
            .find(|pod| cluster.directive(pod).contains("golden"))
            .unwrap(),
    )
}

fn in_prefix(pod: &Value, name: &str) -> PathBuf {
    Path::new(text(pod, "prefix")).join(name)
}

/// Installs a plugin that stops the pod's next reload after the signal, while the old workers still serve.
fn brake(cluster: &Cluster, pod: &Value) {
    let code = r#"local prefix, limit = ngx.config.prefix(), os.time() + 20
        repeat
          local brake = io.open(prefix .. "/brake")
          if brake then brake:close(); io.open(prefix .. "/braking", "w"):close() end
        until not brake or os.time() > limit"#;
    cluster
        .install_unjudged(&plugins::with_code(cluster.temp(), "brake", "1.0.0", code))
        .ok();
    fs::write(in_prefix(pod, "brake"), "").unwrap();
}

/// Runs `meanwhile` during the reload that [`brake`] stops.
fn during_reload(pod: &Value, meanwhile: impl FnOnce()) {
    until("the reload to begin", || {
        in_prefix(pod, "braking").exists().then_some(())
    });
    meanwhile();
    fs::remove_file(in_prefix(pod, "brake")).unwrap();
}

#[test]
fn a_removal_names_the_objects_of_every_pod() {
    let cluster = pods(2, &[]);
    let first = cluster.node("kong-1");
    let second = cluster.node("kong-2");
    install(&cluster);
    post(&first, &[limits()]);
    post(&second, &[limits(), cluster_plugin("golden", "everywhere")]);
    until_served(&cluster.nodes(), Some("1.0.0"));
    cluster
        .install(&plugins::good(cluster.temp(), "golden", "2.0.0"))
        .ok();
    until_served(&cluster.nodes(), Some("2.0.0"));

    let dry_run = [&REMOVE[..], &["--dry-run"]].concat();
    let preview = cluster.kctl(&dry_run).ok();
    for command in [DELETE, DELETE_GLOBAL] {
        assert_eq!(
            preview
                .lines()
                .filter(|line| line.trim() == command)
                .count(),
            1,
            "{preview}"
        );
    }
    assert_eq!(
        cluster.json(&dry_run)["preview"]["entities"][0]["delete_command"],
        DELETE
    );

    let reloads = || [&first, &second].map(|pod| cluster.hups(pod));
    let before = reloads();
    let id = begin(&cluster, &REMOVE, &[]);
    assert_eq!(
        waits(&cluster, &id, "DECLARED_IN_FILE", DELETE)["node"],
        "kong-1"
    );
    post(&first, &[]);
    let both = format!("{DELETE_GLOBAL}; {DELETE}");
    assert_eq!(
        waits(&cluster, &id, "DECLARED_IN_FILE", &both)["node"],
        "kong-2"
    );

    // Tags that are no Kubernetes names never become a command.
    post(&second, &[kong_plugin("golden", "shop", "limits;more")]);
    let reason = waits(&cluster, &id, "DECLARED_IN_FILE", "kubectl get kongplugins");
    assert!(!text(&reason, "message").contains("more"), "{reason}");
    assert_eq!(reloads(), before);

    post(&second, &[]);
    ends(&cluster, &id, "Succeeded");
    cluster.nodes().iter().for_each(until_ready);
}

#[test]
fn a_pod_waits_if_the_plugin_comes_back_after_the_barrier() {
    let cluster = pods(2, &[]);
    install(&cluster);
    let (id, pod) = remove_from_first(&cluster);
    post(&pod, &[limits()]);
    let reloads = cluster.hups(&pod);

    cluster
        .kctl(&["operation", "promote", &id, "--detach"])
        .ok();
    assert_eq!(
        waits(&cluster, &id, "IN_USE_NOT_ENABLED", DELETE)["node"],
        pod["id"]
    );
    assert!(cluster.hups(&pod) == reloads);
    assert!(cluster.directive(&pod).contains("golden"));

    post(&pod, &[]);
    ends(&cluster, &id, "Succeeded");
    until_ready(&pod);
}

#[test]
fn a_pod_waits_while_its_configuration_cannot_be_read() {
    let cluster = pods(2, &[]);
    install(&cluster);
    let (id, pod) = remove_from_first(&cluster);
    reshape(
        &pod,
        &[(
            "admin_listen",
            &format!("{} proxy_protocol", admin_address(&pod)),
        )],
    );
    let reloads = cluster.hups(&pod);

    cluster
        .kctl(&["operation", "promote", &id, "--detach"])
        .ok();
    waits(
        &cluster,
        &id,
        "NO_ADMIN_API",
        "cannot read the configuration that was posted",
    );
    assert!(cluster.hups(&pod) == reloads);
    assert!(cluster.directive(&pod).contains("golden"));

    reshape(&pod, &[("admin_listen", &admin_listen(&pod))]);
    ends(&cluster, &id, "Succeeded");
}

#[test]
fn a_leftover_stays_while_the_pod_uses_it() {
    let cluster = pods(2, &[]);
    install(&cluster);
    let (id, pod) = remove_from_first(&cluster);
    post(&pod, &[limits()]);
    let reloads = cluster.hups(&pod);

    cluster
        .kctl(&[
            "operation",
            "excuse",
            &id,
            "--node",
            text(&pod, "id"),
            "-m",
            "it is behind",
        ])
        .ok();
    cluster
        .kctl(&["operation", "promote", &id, "--detach"])
        .ok();
    cluster.wait_ended(&id);
    until("the pod to name the object", || {
        cluster
            .json(&["node", "list"])
            .to_string()
            .contains(DELETE)
            .then_some(())
    });
    assert_eq!(cluster.hups(&pod), reloads);

    post(&pod, &[]);
    until("the leftover to go", || {
        cluster.files(&pod, "golden").is_empty().then_some(())
    });
    until_ready(&pod);
}

#[test]
fn a_pod_gets_the_plugin_back_if_it_is_posted_during_the_reload() {
    // Without an error log, only the Admin API shows what happened.
    let cluster = pods(1, &[("proxy_error_log", "/dev/null")]);
    let pod = cluster.node("kong-1");
    install(&cluster);
    brake(&cluster, &pod);

    let id = begin(&cluster, &REMOVE, &[]);
    during_reload(&pod, || post(&pod, &[limits()]));
    waits(&cluster, &id, "IN_USE_NOT_ENABLED", DELETE);
    until_ready(&pod);
    until_served(&cluster.nodes(), Some("1.0.0"));

    post(&pod, &[]);
    ends(&cluster, &id, "Succeeded");
}

#[test]
fn an_aborted_install_waits_for_the_objects() {
    let cluster = pods(2, &[]);
    let plugin = plugins::good(cluster.temp(), "golden", "1.0.0");
    let id = begin_install(
        &cluster,
        &plugin,
        &["--waves", "1,100%", "--pause-after", "canary"],
    );
    waits(&cluster, &id, "CANARY_PAUSED", "");
    let pod = cluster
        .nodes()
        .into_iter()
        .find(|pod| cluster.directive(pod).contains("golden"))
        .unwrap();
    post(&pod, &[limits()]);
    let reloads = cluster.hups(&pod);

    cluster.kctl(&["operation", "abort", &id, "--detach"]).ok();
    waits(&cluster, &id, "IN_USE_NOT_ENABLED", DELETE);
    assert_eq!(cluster.hups(&pod), reloads);

    post(&pod, &[]);
    ends(&cluster, &id, "Aborted");
    until_ready(&pod);
}

#[test]
fn the_rollback_of_a_failed_reload_waits_for_the_objects() {
    let cluster = pods(1, &[]);
    let pod = cluster.node("kong-1");
    brake(&cluster, &pod);
    fs::write(in_prefix(&pod, "poison"), "").unwrap();

    // The controller's retry succeeds before the agent sees that the reload failed.
    let id = begin_install(
        &cluster,
        &plugins::poisonable(cluster.temp(), "golden", "1.0.0"),
        &[],
    );
    during_reload(&pod, || hold(&pod["agent_pid"]));
    post(&pod, &[limits()]);
    let reloads = cluster.hups(&pod);
    signal(&pod["agent_pid"], "CONT");

    waits(&cluster, &id, "IN_USE_NOT_ENABLED", DELETE);
    assert!(cluster.hups(&pod) == reloads);
    assert!(cluster.directive(&pod).contains("golden"));

    post(&pod, &[]);
    ends(&cluster, &id, "Failed");
    assert!(!cluster.directive(&pod).contains("golden"));
    until_ready(&pod);
}

#[test]
fn only_a_pod_that_never_had_a_configuration_may_be_unready() {
    let cluster = pods(2, &[]);
    let good = |version| plugins::good(cluster.temp(), "golden", version);
    // The bake outlasts the 10 seconds for which a node may be unready.
    let id = begin_install(
        &cluster,
        &good("1.0.0"),
        &["--waves", "1,100%", "--bake", "12s", "--probe", "GET /r"],
    );
    ends(&cluster, &id, "Succeeded");

    let until_reported = |ready: bool| {
        until(&format!("all pods to report ready: {ready}"), || {
            let nodes = cluster.json(&["node", "list"]);
            nodes
                .as_array()?
                .iter()
                .all(|node| node["ready"] == ready)
                .then_some(())
        })
    };
    cluster.nodes().iter().for_each(|pod| post(pod, &[]));
    until_reported(true);
    cluster
        .nodes()
        .iter()
        .for_each(|pod| post_whole(pod, &json!({ "_format_version": "3.0" })));
    until_reported(false);

    let id = begin_install(
        &cluster,
        &good("2.0.0"),
        &["--waves", "1,100%", "--bake", "1h"],
    );
    let view = cluster.wait_ended(&id);
    assert_eq!(
        [&view["phase"], &view["error"]["code"]],
        ["Failed", "NOT_READY"],
        "{view:#}"
    );
}

#[test]
fn posted_configurations_are_only_shown() {
    let cluster = pods(1, &[]);
    install(&cluster);
    post(&cluster.node("kong-1"), &[limits()]);

    let set = [
        "config",
        "set",
        "golden",
        "header=x-mine",
        "--route",
        "r",
        "-y",
    ];
    for command in [&set[..], &["group", "set", "--own-config"]] {
        let ran = cluster.kctl(command);
        assert!(ran.code == 6, "{ran:?}");
        assert!(ran.err.contains("CONFIG_UNSUPPORTED"), "{ran:?}");
        assert!(ran.err.contains("KongPlugin"), "{ran:?}");
    }
    assert!(cluster.kctl(&["config", "list"]).ok().contains("golden"));
}

#[test]
fn kctl_leaves_the_controllers_entities_in_a_database_alone() {
    let cluster = Cluster::start(1, 1);
    let node = cluster.node("kong-1");
    install(&cluster);
    use_on_route(&cluster, "golden");
    let entities = || cluster.entities(&node, "golden").unwrap();
    let url = format!(
        "{}/plugins/{}",
        text(&node, "admin"),
        text(&entities()[0], "id")
    );
    assert_eq!(
        request(
            Method::PATCH,
            &url,
            Some(json!({ "tags": limits()["tags"] }))
        )
        .unwrap()
        .0,
        200
    );

    assert!(
        cluster
            .kctl(&[&REMOVE[..], &["--dry-run"]].concat())
            .ok()
            .contains(DELETE)
    );
    let id = begin(&cluster, &REMOVE, &[]);
    waits(&cluster, &id, "DECLARED_IN_FILE", DELETE);
    assert_eq!(entities().len(), 1);

    assert_eq!(request(Method::DELETE, &url, None).unwrap().0, 204);
    ends(&cluster, &id, "Succeeded");
}
