//! A change is taken back if clients are served worse than before.

mod client_text;
mod database_outage;
mod groupwide;
mod lua_errors;
mod releases;
mod rescue;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, KctlOutput, get};
use kctl_tests::rocks::WebServer;
use kctl_tests::shapes::{text, until_served, use_on_route_to};
use kctl_tests::{plugins, until};
use serde_json::Value;

const PLUGIN: &str = "moody";

fn install(cluster: &Cluster, version: &str, code: &str, flags: &[&str]) -> KctlOutput {
    let path = plugins::with_code(cluster.temp(), PLUGIN, version, code);
    cluster.kctl(
        &[
            &["plugin", "install", path.to_str().unwrap(), "--all-nodes"],
            flags,
        ]
        .concat(),
    )
}

/// A handler's access phase with this body.
fn access(body: &str) -> String {
    format!("function Handler:access(conf) {body} end")
}

fn hups(cluster: &Cluster) -> Vec<usize> {
    cluster
        .nodes()
        .iter()
        .map(|node| cluster.hups(node))
        .collect()
}

/// The entry of `kctl status` with this code.
fn problem(cluster: &Cluster, code: &str) -> Option<Value> {
    let status = cluster.json(&["status"]);
    status["attention"]
        .as_array()?
        .iter()
        .find(|item| item["code"] == code)
        .cloned()
}

/// A cluster with release 1.0.0 of the plugin on a route whose upstream answers.
struct Shop {
    cluster: Cluster,
    upstream: WebServer,
}

impl Shop {
    fn open(nodes: usize, code: &str) -> Self {
        Self::on(Cluster::start_with(1, nodes, &["--no-restart"]), code)
    }

    fn on(cluster: Cluster, code: &str) -> Self {
        install(&cluster, "1.0.0", code, &[]).ok();
        let shop = Self {
            upstream: WebServer::start(cluster.temp(), None),
            cluster,
        };
        shop.upstream_answers(200);
        use_on_route_to(&shop.cluster, PLUGIN, &shop.upstream.url);
        until_served(&shop.cluster.nodes(), Some("1.0.0"));
        shop
    }

    fn upstream_answers(&self, status: u16) {
        self.upstream.fail(
            "",
            &format!("HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"),
        );
    }
}

/// Sends traffic, and waits until the nodes have a past to compare with.
fn clients(nodes: &[Value]) -> Clients {
    let clients = Clients::of(nodes);
    until("the first requests", || {
        (clients.fewest_requests() >= 100).then_some(())
    });
    clients
}

fn until_all_answer(nodes: &[Value], status: u16) {
    let answers = |node: &Value| {
        get(&format!("{}/r", text(node, "proxy"))).is_ok_and(|(got, _)| got == status)
    };
    until(&format!("every node to answer with {status}"), || {
        nodes.iter().all(answers).then_some(())
    });
}
