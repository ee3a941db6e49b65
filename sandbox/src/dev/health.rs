//! Checks whether a development cluster is up, as a user would.

use std::time::Duration;

use kctl_net::network::{Dialer, MAX_MESSAGE, Timeouts};
use kctl_net::tls::Bearer;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::node_state::NodeState;
use kctl_protocol::proto::v1::cluster_service_client::ClusterServiceClient;
use kctl_protocol::proto::v1::{StatusRequest, StatusView};
use serde_json::Value;
use tokio::time::Instant;
use tonic::Response;

use super::access::load_admin_credentials;
use super::plan::DevPlan;
use super::start_failure;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A client that makes a new connection for every request. After a reload of Kong, a reused
/// connection could still lead to an old worker.
///
/// # Errors
/// `INTERNAL`.
pub fn http_client() -> Result<reqwest::Client, Fault> {
    let client = kctl_net::http::direct_client()
        .timeout(REQUEST_TIMEOUT)
        .pool_max_idle_per_host(0)
        .build();
    client.map_err(|e| Fault::new(Code::INTERNAL, format!("http client: {e}")))
}

/// Requests the cluster's status from the member at `url`. `None` unless that member leads.
async fn fetch_status(dialer: &Dialer, token: &Bearer, url: &str) -> Option<StatusView> {
    let timeouts = Timeouts {
        connect: REQUEST_TIMEOUT,
        keepalive: REQUEST_TIMEOUT,
    };
    let channel = dialer.connect(url, timeouts).await.ok()?;
    let client = ClusterServiceClient::with_interceptor(channel, token.clone());
    let answer = client
        .max_decoding_message_size(MAX_MESSAGE)
        .status(StatusRequest {})
        .await;
    answer.ok().map(Response::into_inner)
}

fn is_node_ready(view: &StatusView, id: &str) -> bool {
    view.nodes.iter().any(|node| {
        node.id == id && node.state == NodeState::Live && node.kong_state == "running" && node.ready
    })
}

/// Waits until a leader is known and every node is live with a running, ready Kong.
///
/// # Errors
/// `DEV_UNHEALTHY` as soon as a process does not start, or with what is missing after `timeout`.
pub async fn wait_until_ready(plan: &DevPlan, timeout: Duration) -> Result<StatusView, Fault> {
    let (dialer, token) = load_admin_credentials(&plan.dir)?;
    let deadline = Instant::now() + timeout;
    loop {
        let mut missing = "no member leads".to_owned();
        for member in &plan.members {
            let Some(view) = fetch_status(&dialer, &token, &member.grpc).await else {
                continue;
            };
            let unready_nodes: Vec<_> = plan
                .nodes
                .iter()
                .map(|node| node.id.as_str())
                .filter(|id| !is_node_ready(&view, id))
                .collect();
            if unready_nodes.is_empty() {
                return Ok(view);
            }
            missing = format!("not ready: {}", unready_nodes.join(", "));
        }
        let failure = start_failure::read(plan);
        if failure.is_some() || Instant::now() > deadline {
            return Err(Fault::new(Code::DEV_UNHEALTHY, failure.unwrap_or(missing))
                .hint(format!("see {}", plan.dir.join("log").display())));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The version of `plugin` that a node's Kong reports (empty before Kong 3.0), or `None` if the
/// plugin is not loaded.
///
/// # Errors
/// `UNREACHABLE`.
pub async fn loaded_version(
    http: &reqwest::Client,
    admin: &str,
    plugin: &str,
) -> Result<Option<String>, Fault> {
    let unreachable = |e: reqwest::Error| Fault::new(Code::UNREACHABLE, format!("{admin}: {e}"));
    let root: Value = http
        .get(format!("{admin}/"))
        .send()
        .await
        .map_err(unreachable)?
        .json()
        .await
        .map_err(unreachable)?;
    let entry = &root["plugins"]["available_on_server"][plugin];
    if entry.is_null() {
        return Ok(None);
    }
    Ok(Some(
        entry["version"].as_str().unwrap_or_default().to_owned(),
    ))
}
