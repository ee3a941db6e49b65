//! A test double of the Kong Ingress Controller, and nodes with the listeners of Kong's chart.

use std::net::TcpListener;

use kctl_tests::cluster::{Cluster, get};
use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::web::block_on;
use kctl_tests::{DevNode, until};
use serde_json::{Value, json};

/// Starts nodes that have neither a database nor a declarative file, and an Admin API with TLS
/// only.
pub fn start_pods(count: usize, extra_settings: &[(&str, &str)]) -> Cluster {
    let cluster = Cluster::start_with(1, count, &["--no-restart"]);
    for pod in cluster.nodes() {
        restart_with_settings(
            &pod,
            &[
                &[("database", "off"), ("admin_listen", &admin_listen(&pod))],
                extra_settings,
            ]
            .concat(),
        );
    }
    until("the agents to report the restarted Kongs", || {
        let nodes = cluster.json(&["node", "list"]);

        // Such a Kong is not ready before its first configuration, and that is no fault.
        let awaits_configuration = |node: &Value| {
            node["kong_state"] == "running"
                && node["ready"] == false
                && !node["conditions"].to_string().contains("NOT_READY")
        };
        nodes
            .as_array()
            .unwrap()
            .iter()
            .all(awaits_configuration)
            .then_some(())
    });
    cluster
}

pub fn admin_address(pod: &DevNode) -> &str {
    pod.admin.trim_start_matches("http://")
}

/// The chart's `admin_listen`: TLS on IPv4, and on IPv6 if this machine has it.
pub fn admin_listen(pod: &DevNode) -> String {
    let address = admin_address(pod);
    let ipv4 = format!("{address} http2 ssl");
    if TcpListener::bind("[::1]:0").is_err() {
        return ipv4;
    }
    let ipv6 = ipv4.replace("127.0.0.1", "[::1]");
    format!("{ipv4}, {ipv6}")
}

/// The plugin entity of a KongPlugin on the route `/r`.
pub fn kong_plugin(plugin: &str, namespace: &str, name: &str) -> Value {
    let tags = [
        &tags("KongPlugin", name)[..],
        &[format!("k8s-namespace:{namespace}")],
    ]
    .concat();
    json!({ "name": plugin, "route": "r", "tags": tags })
}

/// The plugin entity of a global KongClusterPlugin.
pub fn cluster_plugin(plugin: &str, name: &str) -> Value {
    json!({ "name": plugin, "tags": tags("KongClusterPlugin", name) })
}

/// The tags with which the controller marks the entity of a Kubernetes object.
fn tags(kind: &str, name: &str) -> [String; 4] {
    [
        format!("k8s-name:{name}"),
        format!("k8s-kind:{kind}"),
        "k8s-group:configuration.konghq.com".into(),
        "k8s-version:v1".into(),
    ]
}

/// Posts the route `/r` with these plugin entities, again and again until the pod accepts them.
pub fn post_plugins(pod: &DevNode, plugins: &[Value]) {
    post_config(pod, &build_config(plugins));
}

pub fn build_config(plugins: &[Value]) -> Value {
    let route = json!({ "name": "r", "paths": ["/r"] });
    let service = json!({ "name": "s", "url": "http://127.0.0.1:9", "routes": [route] });
    json!({ "_format_version": "3.0", "services": [service], "plugins": plugins })
}

pub fn post_config(pod: &DevNode, config: &Value) {
    // 304 means that the pod has this configuration already.
    until("the pod to accept the configuration", || {
        matches!(post_once(pod, config)?, 201 | 304).then_some(())
    });
}

/// Returns the status of Kong's answer.
pub fn post_once(pod: &DevNode, config: &Value) -> Option<u16> {
    let url = format!(
        "https://{}/config?check_hash=1&flatten_errors=1",
        admin_address(pod)
    );

    // Kong has made its own certificate, and the chart tells the controller not to verify it.
    let answer = block_on(async {
        let client = kctl_net::http::direct_client().tls_danger_accept_invalid_certs(true);
        client.build()?.post(&url).json(config).send().await
    });
    Some(answer.ok()?.status().as_u16())
}

/// Waits until the pod passes the chart's readiness probe.
pub fn until_ready(pod: &DevNode) {
    let url = format!("{}/status/ready", pod.status);
    until("the pod to be ready", || {
        get(&url).ok().filter(|(status, _)| *status == 200)
    });
}
