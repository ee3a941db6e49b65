//! Checks whether a development cluster is up, as a user would.

use std::time::Duration;

use kctl_net::network::{Dialer, MAX_MESSAGE, Timeouts};
use kctl_net::tls::Bearer;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::node_state::NodeState;
use kctl_shared::proto::v1::cluster_service_client::ClusterServiceClient;
use kctl_shared::proto::v1::{StatusRequest, StatusView};
use serde_json::Value;
use tokio::time::Instant;
use tonic::Response;

use super::access::administrator;
use super::plan::Plan;

const PAUSE: Duration = Duration::from_millis(100);
const REQUEST: Duration = Duration::from_secs(5);

/// A client that makes a new connection for every request: old workers must not answer.
///
/// # Errors
/// `INTERNAL`.
pub fn http() -> Result<reqwest::Client, Fault> {
    let client = kctl_net::http::direct()
        .timeout(REQUEST)
        .pool_max_idle_per_host(0)
        .build();
    client.map_err(|e| Fault::new(Code::INTERNAL, format!("http client: {e}")))
}

/// The view of the member, if it leads.
async fn status(access: &(Dialer, Bearer), url: &str) -> Option<StatusView> {
    let timeouts = Timeouts {
        connect: REQUEST,
        keepalive: REQUEST,
    };
    let channel = access.0.connect(url, timeouts).await.ok()?;
    let client = ClusterServiceClient::with_interceptor(channel, access.1.clone());
    let answer = client
        .max_decoding_message_size(MAX_MESSAGE)
        .status(StatusRequest {})
        .await;
    answer.ok().map(Response::into_inner)
}

/// Waits until a leader is known and every node is live with a running, ready Kong.
///
/// # Errors
/// `DEV_UNHEALTHY` naming what is missing after `timeout`.
pub async fn wait(plan: &Plan, timeout: Duration) -> Result<StatusView, Fault> {
    let access = administrator(&plan.dir)?;
    let deadline = Instant::now() + timeout;
    loop {
        let mut missing = "no member leads".to_owned();
        for member in &plan.members {
            let Some(view) = status(&access, &member.grpc).await else {
                continue;
            };
            let down: Vec<_> = plan
                .nodes
                .iter()
                .filter(|n| {
                    !view.nodes.iter().any(|v| {
                        v.id == n.id
                            && v.state == NodeState::Live
                            && v.kong_state == "running"
                            && v.ready
                    })
                })
                .map(|n| n.id.as_str())
                .collect();
            if down.is_empty() {
                return Ok(view);
            }
            missing = format!("not ready: {}", down.join(", "));
        }
        if Instant::now() > deadline {
            return Err(Fault::new(Code::DEV_UNHEALTHY, missing)
                .hint(format!("see {}", plan.dir.join("log").display())));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The version of `plugin` that a node's Kong reports (empty before Kong 3.0), or `None` if the plugin is not loaded.
///
/// # Errors
/// `UNREACHABLE`.
pub async fn loaded(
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
    Ok((!entry.is_null()).then(|| entry["version"].as_str().unwrap_or_default().to_owned()))
}
