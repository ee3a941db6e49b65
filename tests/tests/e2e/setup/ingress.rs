//! Nodes whose configuration comes from the Kong Ingress Controller, which a test double plays.
//!
//! The controller turns Kubernetes objects, such as a KongPlugin, into a configuration that it
//! posts to each pod. kctl cannot delete these objects. So before a pod drops a plugin, kctl names
//! the `kubectl` command, and waits until the posted configuration no longer uses the plugin.

mod controller;
mod schemas;

use std::fs;
use std::path::{Path, PathBuf};

use controller::{
    admin_address, admin_listen, cluster_plugin, kong_plugin, post_config, post_plugins,
    start_pods, until_ready,
};
use kctl_tests::cluster::{Cluster, request};
use kctl_tests::kong_nodes::{restart_with_settings, str_field, use_on_route, wait_until_served};
use kctl_tests::output::assert_contains;
use kctl_tests::process::{freeze, signal};
use kctl_tests::{DevNode, exit_code, plugins, until};
use reqwest::Method;
use serde_json::{Value, json};

const DELETE_PLUGIN: &str = "kubectl delete kongplugin limits -n shop";
const DELETE_CLUSTER_PLUGIN: &str = "kubectl delete kongclusterplugin everywhere";
const REMOVE: [&str; 5] = ["plugin", "remove", "golden", "--all-nodes", "--yes"];

/// The entity of the KongPlugin that [`DELETE_PLUGIN`] deletes.
fn limits_object() -> Value {
    kong_plugin("golden", "shop", "limits")
}

fn install(cluster: &Cluster) {
    cluster
        .install(&plugins::working(cluster.temp(), "golden", "1.0.0"))
        .ok();
}

/// Starts an operation and returns its id.
fn start_operation(cluster: &Cluster, command: &[&str], extra_args: &[&str]) -> String {
    cluster
        .kctl(&[command, extra_args, &["--detach"]].concat())
        .ok()
        .trim()
        .to_owned()
}

fn start_install(cluster: &Cluster, plugin: &Path, extra_args: &[&str]) -> String {
    start_operation(
        cluster,
        &["plugin", "install", plugin.to_str().unwrap(), "--all-nodes"],
        extra_args,
    )
}

/// Waits until the operation waits for `reason`, with `expected_text` in its message. Returns that
/// entry.
fn wait_for_reason(cluster: &Cluster, id: &str, reason: &str, expected_text: &str) -> Value {
    until(
        &format!("{id} to wait with {reason}: {expected_text}"),
        || {
            let reasons = cluster.operation(id)["waiting_on"].as_array()?.clone();
            reasons
                .into_iter()
                .find(|w| w["reason"] == reason && str_field(w, "message").contains(expected_text))
        },
    )
}

#[track_caller]
fn assert_ends_as(cluster: &Cluster, id: &str, phase: &str) {
    let operation = cluster.wait_until_ended(id);
    assert_eq!(operation["phase"], phase, "{operation:#}");
}

/// Starts a removal that pauses after its first pod. Returns its id and the pod that still has the
/// plugin.
fn remove_from_first(cluster: &Cluster) -> (String, DevNode) {
    let id = start_operation(
        cluster,
        &REMOVE,
        &["--waves", "1,100%", "--pause-after", "canary"],
    );
    wait_for_reason(cluster, &id, "CANARY_PAUSED", "");
    (id, pod_with_plugin(cluster))
}

fn pod_with_plugin(cluster: &Cluster) -> DevNode {
    cluster
        .nodes()
        .into_iter()
        .find(|pod| cluster.plugins_directive(pod).contains("golden"))
        .unwrap()
}

fn in_prefix(pod: &DevNode, name: &str) -> PathBuf {
    Path::new(&pod.prefix).join(name)
}

/// Installs a plugin that stalls the pod's next reload, while the old workers still serve.
///
/// When Kong loads the plugin, it loops for up to 20 seconds while the file `brake` exists. It
/// creates the file `braking` to show the test that the reload has begun.
fn stall_next_reload(cluster: &Cluster, pod: &DevNode) {
    let code = r#"local prefix, limit = ngx.config.prefix(), os.time() + 20
        repeat
          local brake = io.open(prefix .. "/brake")
          if brake then brake:close(); io.open(prefix .. "/braking", "w"):close() end
        until not brake or os.time() > limit"#;
    cluster
        .install_without_lint(&plugins::with_code(cluster.temp(), "brake", "1.0.0", code))
        .ok();
    fs::write(in_prefix(pod, "brake"), "").unwrap();
}

/// Runs `meanwhile` during the reload that [`stall_next_reload`] stops.
fn during_reload(pod: &DevNode, meanwhile: impl FnOnce()) {
    until("the reload to begin", || {
        in_prefix(pod, "braking").exists().then_some(())
    });
    meanwhile();
    fs::remove_file(in_prefix(pod, "brake")).unwrap();
}

#[test]
fn a_removal_names_the_objects_of_every_pod() {
    let cluster = start_pods(2, &[]);
    let first = cluster.node("kong-1");
    let second = cluster.node("kong-2");
    install(&cluster);
    post_plugins(&first, &[limits_object()]);
    post_plugins(
        &second,
        &[limits_object(), cluster_plugin("golden", "everywhere")],
    );
    wait_until_served(&cluster.nodes(), Some("1.0.0"));
    cluster
        .install(&plugins::working(cluster.temp(), "golden", "2.0.0"))
        .ok();
    wait_until_served(&cluster.nodes(), Some("2.0.0"));

    // The preview names each object once.
    let dry_run = [&REMOVE[..], &["--dry-run"]].concat();
    let preview = cluster.kctl(&dry_run).ok();
    for command in [DELETE_PLUGIN, DELETE_CLUSTER_PLUGIN] {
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
        DELETE_PLUGIN
    );

    // The removal waits for each pod in turn, and reloads none until the objects are gone.
    let reloads = || [&first, &second].map(|pod| cluster.sighup_count(pod));
    let before = reloads();
    let id = start_operation(&cluster, &REMOVE, &[]);
    assert_eq!(
        wait_for_reason(&cluster, &id, "DECLARED_IN_FILE", DELETE_PLUGIN)["node"],
        "kong-1"
    );

    post_plugins(&first, &[]);
    let both = format!("{DELETE_CLUSTER_PLUGIN}; {DELETE_PLUGIN}");
    assert_eq!(
        wait_for_reason(&cluster, &id, "DECLARED_IN_FILE", &both)["node"],
        "kong-2"
    );

    // A tag that is not a valid Kubernetes name never appears in a suggested command.
    post_plugins(&second, &[kong_plugin("golden", "shop", "limits;more")]);
    let reason = wait_for_reason(&cluster, &id, "DECLARED_IN_FILE", "kubectl get kongplugins");
    assert!(!str_field(&reason, "message").contains("more"), "{reason}");
    assert_eq!(reloads(), before);

    post_plugins(&second, &[]);
    assert_ends_as(&cluster, &id, "Succeeded");
    cluster.nodes().iter().for_each(until_ready);
}

/// The barrier is the removal's check that no pod's configuration uses the plugin any more.
#[test]
fn a_pod_waits_if_the_plugin_comes_back_after_the_barrier() {
    let cluster = start_pods(2, &[]);
    install(&cluster);
    let (id, pod) = remove_from_first(&cluster);
    post_plugins(&pod, &[limits_object()]);
    let reloads = cluster.sighup_count(&pod);

    cluster
        .kctl(&["operation", "promote", &id, "--detach"])
        .ok();
    assert_eq!(
        wait_for_reason(&cluster, &id, "IN_USE_NOT_ENABLED", DELETE_PLUGIN)["node"],
        pod.id
    );
    assert_eq!(cluster.sighup_count(&pod), reloads);
    assert!(cluster.plugins_directive(&pod).contains("golden"));

    post_plugins(&pod, &[]);
    assert_ends_as(&cluster, &id, "Succeeded");
    until_ready(&pod);
}

#[test]
fn a_pod_waits_while_its_configuration_cannot_be_read() {
    let cluster = start_pods(2, &[]);
    install(&cluster);
    let (id, pod) = remove_from_first(&cluster);

    // The agent cannot use an Admin API that expects the PROXY protocol.
    restart_with_settings(
        &pod,
        &[(
            "admin_listen",
            &format!("{} proxy_protocol", admin_address(&pod)),
        )],
    );
    let reloads = cluster.sighup_count(&pod);

    cluster
        .kctl(&["operation", "promote", &id, "--detach"])
        .ok();
    wait_for_reason(
        &cluster,
        &id,
        "NO_ADMIN_API",
        "cannot read the configuration that was posted",
    );
    assert_eq!(cluster.sighup_count(&pod), reloads);
    assert!(cluster.plugins_directive(&pod).contains("golden"));

    restart_with_settings(&pod, &[("admin_listen", &admin_listen(&pod))]);
    assert_ends_as(&cluster, &id, "Succeeded");
}

#[test]
fn a_leftover_stays_while_the_pod_uses_it() {
    let cluster = start_pods(2, &[]);
    install(&cluster);
    let (id, pod) = remove_from_first(&cluster);
    post_plugins(&pod, &[limits_object()]);
    let reloads = cluster.sighup_count(&pod);

    // The removal ends without this pod, which keeps the plugin as a leftover.
    cluster
        .kctl(&[
            "operation",
            "excuse",
            &id,
            "--node",
            &pod.id,
            "-m",
            "it is behind",
        ])
        .ok();
    cluster
        .kctl(&["operation", "promote", &id, "--detach"])
        .ok();
    cluster.wait_until_ended(&id);
    until("the pod to name the object", || {
        cluster
            .json(&["node", "list"])
            .to_string()
            .contains(DELETE_PLUGIN)
            .then_some(())
    });
    assert_eq!(cluster.sighup_count(&pod), reloads);

    post_plugins(&pod, &[]);
    until("the leftover to go", || {
        cluster
            .plugin_files(&pod, "golden")
            .is_empty()
            .then_some(())
    });
    until_ready(&pod);
}

#[test]
fn a_pod_gets_the_plugin_back_if_it_is_posted_during_the_reload() {
    // Without an error log, only the Admin API shows what happened.
    let cluster = start_pods(1, &[("proxy_error_log", "/dev/null")]);
    let pod = cluster.node("kong-1");
    install(&cluster);
    stall_next_reload(&cluster, &pod);

    let id = start_operation(&cluster, &REMOVE, &[]);
    during_reload(&pod, || post_plugins(&pod, &[limits_object()]));
    wait_for_reason(&cluster, &id, "IN_USE_NOT_ENABLED", DELETE_PLUGIN);
    until_ready(&pod);
    wait_until_served(&cluster.nodes(), Some("1.0.0"));

    post_plugins(&pod, &[]);
    assert_ends_as(&cluster, &id, "Succeeded");
}

#[test]
fn an_aborted_install_waits_for_the_objects() {
    let cluster = start_pods(2, &[]);
    let plugin = plugins::working(cluster.temp(), "golden", "1.0.0");
    let id = start_install(
        &cluster,
        &plugin,
        &["--waves", "1,100%", "--pause-after", "canary"],
    );
    wait_for_reason(&cluster, &id, "CANARY_PAUSED", "");
    let pod = pod_with_plugin(&cluster);
    post_plugins(&pod, &[limits_object()]);
    let reloads = cluster.sighup_count(&pod);

    cluster.kctl(&["operation", "abort", &id, "--detach"]).ok();
    wait_for_reason(&cluster, &id, "IN_USE_NOT_ENABLED", DELETE_PLUGIN);
    assert_eq!(cluster.sighup_count(&pod), reloads);

    post_plugins(&pod, &[]);
    assert_ends_as(&cluster, &id, "Aborted");
    until_ready(&pod);
}

#[test]
fn the_rollback_of_a_failed_reload_waits_for_the_objects() {
    let cluster = start_pods(1, &[]);
    let pod = cluster.node("kong-1");
    stall_next_reload(&cluster, &pod);
    // This file makes the release below fail on the pod.
    fs::write(in_prefix(&pod, "poison"), "").unwrap();

    // Freeze the agent, so that the controller configures the new plugin before the agent notices
    // that the reload failed.
    let id = start_install(
        &cluster,
        &plugins::broken_on_poisoned_node(cluster.temp(), "golden", "1.0.0"),
        &[],
    );
    during_reload(&pod, || freeze(&pod.agent_pid));
    post_plugins(&pod, &[limits_object()]);
    let reloads = cluster.sighup_count(&pod);
    signal(&pod.agent_pid, "CONT");

    wait_for_reason(&cluster, &id, "IN_USE_NOT_ENABLED", DELETE_PLUGIN);
    assert_eq!(cluster.sighup_count(&pod), reloads);
    assert!(cluster.plugins_directive(&pod).contains("golden"));

    post_plugins(&pod, &[]);
    assert_ends_as(&cluster, &id, "Failed");
    assert!(!cluster.plugins_directive(&pod).contains("golden"));
    until_ready(&pod);
}

#[test]
fn only_a_pod_that_never_had_a_configuration_may_be_unready() {
    let cluster = start_pods(2, &[]);
    let write_release = |version| plugins::working(cluster.temp(), "golden", version);

    // No pod has a configuration yet, so none is ready. The install succeeds, although it watches
    // the first pod (`--bake`) for longer than the 10 seconds for which a node may be unready.
    let id = start_install(
        &cluster,
        &write_release("1.0.0"),
        &["--waves", "1,100%", "--bake", "12s", "--probe", "GET /r"],
    );
    assert_ends_as(&cluster, &id, "Succeeded");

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

    // Give the pods a configuration, and then an empty one, which makes them unready again.
    for pod in &cluster.nodes() {
        post_plugins(pod, &[]);
    }
    until_reported(true);
    for pod in &cluster.nodes() {
        post_config(pod, &json!({ "_format_version": "3.0" }));
    }
    until_reported(false);

    // Now an unready pod fails the upgrade.
    let id = start_install(
        &cluster,
        &write_release("2.0.0"),
        &["--waves", "1,100%", "--bake", "1h"],
    );
    let operation = cluster.wait_until_ended(&id);
    assert_eq!(operation["phase"], "Failed", "{operation:#}");
    assert_eq!(operation["error"]["code"], "NOT_READY", "{operation:#}");
}

#[test]
fn posted_configurations_can_be_listed_but_not_changed() {
    let cluster = start_pods(1, &[]);
    install(&cluster);
    post_plugins(&cluster.node("kong-1"), &[limits_object()]);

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
        let output = cluster.kctl(command);
        assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
        assert!(output.stderr.contains("CONFIG_UNSUPPORTED"), "{output:?}");
        assert!(output.stderr.contains("KongPlugin"), "{output:?}");
    }
    assert_contains(&cluster.kctl(&["config", "list"]).ok(), "golden");
}

#[test]
fn kctl_leaves_the_controllers_entities_in_a_database_alone() {
    let cluster = Cluster::start(1, 1);
    let node = cluster.node("kong-1");
    install(&cluster);
    use_on_route(&cluster, "golden");
    let entities = || cluster.entities(&node, "golden").unwrap();
    let url = format!("{}/plugins/{}", node.admin, str_field(&entities()[0], "id"));

    // Tag the entity as the controller would.
    assert_eq!(
        request(
            Method::PATCH,
            &url,
            Some(json!({ "tags": limits_object()["tags"] }))
        )
        .unwrap()
        .0,
        200
    );

    assert_contains(
        &cluster.kctl(&[&REMOVE[..], &["--dry-run"]].concat()).ok(),
        DELETE_PLUGIN,
    );
    let id = start_operation(&cluster, &REMOVE, &[]);
    wait_for_reason(&cluster, &id, "DECLARED_IN_FILE", DELETE_PLUGIN);
    assert_eq!(entities().len(), 1);

    assert_eq!(request(Method::DELETE, &url, None).unwrap().0, 204);
    assert_ends_as(&cluster, &id, "Succeeded");
}
