//! The checks on traffic: kctl rolls a change back if it harms clients (I22, docs/reference/traffic.md).
//!
//! The tests put the plugin `moody` on the route `/r`, send requests to it, and install releases
//! whose handlers misbehave.

mod client_text;
mod database_outage;
mod everyday;
mod faults;
mod groupwide;
mod intent;
mod lua_errors;
mod overlap;
mod rehearsal;
mod releases;
mod rescue;
mod small_route;
mod way_back;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, KctlOutput, get};
use kctl_tests::kong_nodes::{use_on_route_to, wait_until_served};
use kctl_tests::rocks::WebServer;
use kctl_tests::{DevNode, plugins, until};
use serde_json::Value;

const PLUGIN: &str = "moody";

/// Installs a release of the plugin whose handler contains `code`, except in a rehearsal.
fn install(cluster: &Cluster, version: &str, code: &str, flags: &[&str]) -> KctlOutput {
    let path = plugins::with_live_code(cluster.temp(), PLUGIN, version, code);
    cluster.install_with(&path, flags)
}

/// A handler's access phase with this body.
fn access_phase(body: &str) -> String {
    format!("function Handler:access(conf) {body} end")
}

fn reload_counts(cluster: &Cluster) -> Vec<usize> {
    cluster
        .nodes()
        .iter()
        .map(|node| cluster.sighup_count(node))
        .collect()
}

/// The command that takes the newest change back.
fn format_undo_of_newest(cluster: &Cluster) -> String {
    format!(
        "kctl undo {}",
        cluster.json(&["status"])["changes"][0]["id"]
    )
}

/// The entry of `kctl status` with this code.
fn find_problem(cluster: &Cluster, code: &str) -> Option<Value> {
    let status = cluster.json(&["status"]);
    status["attention"]
        .as_array()?
        .iter()
        .find(|item| item["code"] == code)
        .cloned()
}

/// Waits until kctl knows that it does not see the statuses of a node with traffic.
fn wait_until_blind(cluster: &Cluster) {
    until("status to name the missing log", || {
        find_problem(cluster, "STATUSES_UNSEEN")
    });
}

/// A cluster with release 1.0.0 of the plugin on a route whose upstream answers.
struct LiveRoute {
    cluster: Cluster,
    upstream: WebServer,
}

impl LiveRoute {
    fn start(nodes: usize, code: &str) -> Self {
        Self::on_cluster(Cluster::start_with(1, nodes, &["--no-restart"]), code)
    }

    fn on_cluster(cluster: Cluster, code: &str) -> Self {
        install(&cluster, "1.0.0", code, &[]).ok();
        let route = Self {
            upstream: WebServer::start(cluster.temp(), None),
            cluster,
        };
        route.set_upstream_status(200);
        use_on_route_to(&route.cluster, PLUGIN, &route.upstream.url);
        wait_until_served(&route.cluster.nodes(), Some("1.0.0"));
        route
    }

    fn set_upstream_status(&self, status: u16) {
        self.upstream.respond_with(status);
    }
}

/// Starts clients, and waits for enough requests to give kctl a baseline.
fn start_clients(nodes: &[DevNode]) -> Clients {
    let clients = Clients::start(nodes);
    clients.wait_for_more_requests(100);
    clients
}

fn until_all_answer(nodes: &[DevNode], status: u16) {
    let has_status = |node: &DevNode| {
        get(&format!("{}/r", node.proxy)).is_ok_and(|(actual, _)| actual == status)
    };
    until(&format!("every node to answer with {status}"), || {
        nodes.iter().all(has_status).then_some(())
    });
}
