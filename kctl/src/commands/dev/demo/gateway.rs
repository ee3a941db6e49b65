//! Prepares the demo's Kong nodes, and checks what they run without asking kctl.

use std::fs::File;
use std::io::{self, Write as _};
use std::time::Duration;

use futures_util::future::try_join_all;
use kctl_client::{CliError, CommandOutcome};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::runtime::Poller;
use kctl_stand_in::dev::plan::DevNode;
use kctl_stand_in::dev::{DevPlan, health};
use reqwest::{Response, StatusCode};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::sample::{GOOD, GREETING_HEADER, PLUGIN};
use crate::commands::dev::POLL_INTERVAL;

/// The name of the route and of its service, and the route's path.
pub(super) const ROUTE: &str = "shop";

/// How long Kong may take to answer or to apply a change, on a busy machine.
const KONG_TIMEOUT: Duration = Duration::from_secs(90);
/// Each worker learns of a new route on its own, within a second. This many polls take longer.
const SUCCESSES_OF_READY_ROUTE: usize = 15;

const ACCESS_LOG_SETTINGS: &str = r#"
nginx_http_log_format = kctl "$msec $status $request_time \"$upstream_status\" $host \"$request\""
nginx_proxy_access_log = logs/kctl_access.log kctl
"#;

/// Adds the log that `kctl doctor` recommends, because Kong's default log has no times. Call this
/// before Kong starts.
pub fn extend_access_logs(plan: &DevPlan) -> io::Result<()> {
    for node in &plan.nodes {
        let mut conf = File::options().append(true).open(&node.conf)?;
        conf.write_all(ACCESS_LOG_SETTINGS.as_bytes())?;
    }
    Ok(())
}

pub(super) struct Gateway<'a> {
    plan: &'a DevPlan,
    http: reqwest::Client,
}

impl<'a> Gateway<'a> {
    pub fn new(plan: &'a DevPlan) -> CommandOutcome<Self> {
        let http = health::http_client()?;
        Ok(Self { plan, http })
    }

    pub fn list_route_urls(&self) -> Vec<String> {
        self.plan.nodes.iter().map(route_url).collect()
    }

    /// Creates the route with its upstream, and waits until every node serves it.
    pub async fn create_route(&self) -> CommandOutcome {
        let upstream = start_upstream().await?;
        let service = json!({"name": ROUTE, "url": upstream});
        self.create_entity("/services", &service).await?;
        let route = json!({"name": ROUTE, "paths": [format!("/{ROUTE}")]});
        self.create_entity(&format!("/services/{ROUTE}/routes"), &route)
            .await?;

        let nodes = self.plan.nodes.iter();
        try_join_all(nodes.map(|node| self.wait_for_route(node))).await?;
        Ok(())
    }

    async fn create_entity(&self, path: &str, body: &Value) -> CommandOutcome {
        // A plan has at least one node.
        let url = format!("{}{path}", self.plan.nodes[0].admin);
        let request = self.http.post(&url).json(body).timeout(KONG_TIMEOUT);
        let error = match request.send().await {
            Ok(response) if response.status() == StatusCode::CREATED => return Ok(()),
            Ok(response) => response.text().await.unwrap_or_default(),
            Err(error) => error.to_string(),
        };
        Err(self.not_proven_error(format!("{url}: {error}")))
    }

    async fn wait_for_route(&self, node: &DevNode) -> CommandOutcome {
        let poller = Poller::every(POLL_INTERVAL).for_at_most(KONG_TIMEOUT);
        let mut successes_in_a_row = 0;
        while successes_in_a_row < SUCCESSES_OF_READY_ROUTE {
            if poller.pause().await.is_err() {
                return Err(self.not_proven_error(format!("{} does not serve /{ROUTE}", node.id)));
            }
            successes_in_a_row = match self.call_route(node).await {
                Some(_) => successes_in_a_row + 1,
                None => 0,
            };
        }
        Ok(())
    }

    /// Waits until every node answers with 200 and the plugin's header.
    pub async fn wait_for_greeting(&self) -> CommandOutcome {
        let poller = Poller::every(POLL_INTERVAL).for_at_most(KONG_TIMEOUT);
        for node in &self.plan.nodes {
            while !self.greets(node).await {
                if poller.pause().await.is_err() {
                    let message = format!("{} does not answer with the plugin's header", node.id);
                    return Err(self.not_proven_error(message));
                }
            }
        }
        Ok(())
    }

    async fn greets(&self, node: &DevNode) -> bool {
        let response = self.call_route(node).await;
        response.is_some_and(|response| response.headers().contains_key(GREETING_HEADER))
    }

    /// Returns the response if its status is 200.
    async fn call_route(&self, node: &DevNode) -> Option<Response> {
        let response = self.http.get(route_url(node)).send().await.ok()?;
        (response.status() == StatusCode::OK).then_some(response)
    }

    pub async fn check_good_release_runs(&self) -> CommandOutcome {
        for node in &self.plan.nodes {
            let version = self.fetch_loaded_version(node).await?;
            // Before 3.0, Kong reports an empty version.
            let is_good = version.is_some_and(|v| v.is_empty() || v == GOOD.version);
            if !is_good {
                let message = format!("{} does not run {PLUGIN} {}", node.id, GOOD.version);
                return Err(self.not_proven_error(message));
            }
        }
        Ok(())
    }

    pub async fn check_plugin_is_gone(&self) -> CommandOutcome {
        for node in &self.plan.nodes {
            if self.fetch_loaded_version(node).await?.is_some() {
                return Err(self.not_proven_error(format!("{} still runs {PLUGIN}", node.id)));
            }
        }
        Ok(())
    }

    /// `None` if Kong has not loaded the plugin. Retries, because a request can time out on a busy
    /// machine.
    async fn fetch_loaded_version(&self, node: &DevNode) -> Result<Option<String>, Fault> {
        let poller = Poller::every(POLL_INTERVAL).for_at_most(KONG_TIMEOUT);
        loop {
            let result = health::loaded_version(&self.http, &node.admin, PLUGIN).await;
            if result.is_ok() || poller.pause().await.is_err() {
                return result;
            }
        }
    }

    pub fn not_proven_error(&self, message: String) -> CliError {
        Fault::new(Code::NOT_PROVEN, message)
            .hint(format!("see {}", self.plan.dir.join("log").display()))
            .into()
    }
}

fn route_url(node: &DevNode) -> String {
    format!("{}/{ROUTE}", node.proxy)
}

/// Answers every request with 200 until the process ends. Returns its URL.
async fn start_upstream() -> io::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let router: axum::Router = axum::Router::new().fallback(|| async { "ok\n" });
    tokio::spawn(async move { axum::serve(listener, router).await });
    Ok(url)
}
