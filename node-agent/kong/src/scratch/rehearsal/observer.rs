//! Talks to the Kong of a rehearsal: as a client of its proxy, and to the observer.
//!
//! The observer, `observer.lua`, runs inside that Kong and records every call of a plugin. It
//! answers requests that have a [`Control`] in a special header, and returns a [`Trace`].
//!
//! Stubs, small fake servers, play the upstream and the services. Here a service is a server that a
//! plugin calls itself, such as an identity provider, and not Kong's entity.

mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use kctl_rehearsal::outputs::PluginOutput;
use kctl_rehearsal::plan::{PlannedRequest, RehearsalPlan};
use kctl_rehearsal::run::{
    Call, ClientResponse, Lines, Message, ObservedPlugin, PluginInput, SourceFile,
};
use reqwest::header::CONNECTION;
use reqwest::{Client, Method, redirect};
use serde::{Deserialize, Serialize};

pub use self::source::ObserverSetup;
use super::stub::{append_bounded, list_headers};
use crate::scratch::cpu;

const CONTROL_HEADER: &str = "Kctl-Rehearsal";
const BASE_URL: &str = "http://localhost";
/// A request without an answer for so long hangs.
pub const REQUEST_LIMIT: Duration = Duration::from_secs(5);
pub const WORKER_START_LIMIT: Duration = Duration::from_secs(10);

/// What a control request asks for.
#[derive(Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Control<'a> {
    /// Returns the trace of the last request, and prepares for the next one.
    Turn { instructions: &'a Instructions },
    /// Returns the trace of everything outside of requests. With `wants_sources`, it includes the
    /// plugins' files.
    Background { wants_sources: bool },
}

/// How the observer treats the next request.
#[derive(PartialEq, Eq, Serialize)]
pub struct Instructions {
    /// Plugins that Kong does not call.
    skip: BTreeSet<String>,
    is_https: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumer_id: Option<String>,
    /// The headers and arguments that carry an invented credential.
    credential_names: BTreeSet<String>,
    /// The length of the upstream's reply. When a plugin decodes a text, the observer recognises
    /// the reply by this length.
    upstream_body_bytes: usize,
    /// The same for the reply of services; `None` if they refuse connections.
    #[serde(skip_serializing_if = "Option::is_none")]
    service_body_bytes: Option<usize>,
    /// Changes whenever services get another reply. Kong then drops the former one from its cache.
    service_generation: u32,
    /// After the request, the timers of the tested plugins run without waiting for their time.
    runs_timers: bool,
    /// Equal for the requests of a series, a sequence that tests a plugin which keeps state. The
    /// series begins with empty counters, and its clock stands still.
    #[serde(skip_serializing_if = "Option::is_none")]
    series: Option<usize>,
    /// The consumers that configurations name, but that the node's Kong lacks.
    absent_consumers: BTreeSet<String>,
}

impl Instructions {
    pub fn new(
        plan: &RehearsalPlan,
        request: &PlannedRequest,
        skip: &BTreeSet<String>,
        service_generation: u32,
    ) -> Self {
        let credential_names = request
            .credentials
            .iter()
            .flat_map(|credential| &credential.inputs)
            .filter_map(|input| match input {
                PluginInput::Header(name) | PluginInput::Argument(name) => Some(name.clone()),
                _ => None,
            });
        Self {
            skip: skip.clone(),
            is_https: request.is_https,
            consumer_id: request.consumer_id().map(str::to_owned),
            credential_names: credential_names.collect(),
            upstream_body_bytes: request.stubs.upstream.body.len(),
            service_body_bytes: request.stubs.service.reply().map(|reply| reply.body.len()),
            service_generation,
            runs_timers: request.runs_timers(),
            series: request.series().map(|series| series.id),
            absent_consumers: plan.absent_consumers.clone(),
        }
    }
}

/// The observer's record of the last request, or of the calls outside of requests.
#[derive(Default, Deserialize)]
pub struct Trace {
    /// The pid of the worker that answered the control request.
    pub worker: i32,
    pub route_id: Option<String>,
    /// The upstream that Kong chose.
    pub address: Option<String>,
    #[serde(default)]
    pub calls: Vec<Call>,
    /// The loaded plugins. Only [`Control::Background`] returns them.
    #[serde(default)]
    pub plugins: Vec<ObservedPlugin>,
    /// What the tested plugins have read, such as a header.
    #[serde(default)]
    pub inputs: Vec<PluginInput>,
    /// Their side effects, such as calls to services and lines in the log.
    #[serde(default)]
    pub outputs: Vec<PluginOutput>,
    /// How long the handlers have slept.
    #[serde(default)]
    pub waited_seconds: f64,
    /// The lines of their code that have run.
    #[serde(default)]
    pub lines: Lines,
    /// Their Lua files, by plugin and file name.
    #[serde(default)]
    pub sources: BTreeMap<String, BTreeMap<String, SourceFile>>,
}

pub struct Observer {
    /// Opens a connection for each request, because a plugin may leave it in any state.
    client: Client,
    /// Keeps its connection.
    control_client: Client,
    /// The factor for all time limits. It is above 1 with less than a whole processor.
    slowdown: f64,
}

impl Observer {
    pub fn connect(proxy_socket: &Path) -> reqwest::Result<Self> {
        let slowdown = cpu::read_slowdown();
        let build = |idle_connections: usize| {
            kctl_net::http::direct_client()
                .unix_socket(proxy_socket)
                .redirect(redirect::Policy::none())
                .pool_max_idle_per_host(idle_connections)
                .timeout(REQUEST_LIMIT.mul_f64(slowdown))
                .build()
        };
        Ok(Self {
            client: build(0)?,
            control_client: build(1)?,
            slowdown,
        })
    }

    /// Sends a control request. Fails with `TimedOut` or `Broken`.
    pub async fn control(
        &self,
        control: Control<'_>,
        limit: Duration,
    ) -> Result<Trace, ClientResponse> {
        let request = self
            .control_client
            .get(BASE_URL)
            .header(
                CONTROL_HEADER,
                serde_json::json!(control).to_string().into_bytes(),
            )
            .timeout(limit.mul_f64(self.slowdown));
        let response = request.send().await.map_err(classify_error)?;
        let body = response.bytes().await.map_err(classify_error)?;
        // Lua's errors may have any bytes.
        serde_json::from_str(&String::from_utf8_lossy(&body)).map_err(|_| ClientResponse::Broken)
    }

    /// Waits for a new worker, and returns the calls of plugins during its start.
    pub async fn ask_after_start(&self) -> Result<Trace, ClientResponse> {
        let control = Control::Background {
            wants_sources: false,
        };
        self.control(control, WORKER_START_LIMIT).await
    }

    pub async fn send(&self, request: &PlannedRequest) -> ClientResponse {
        self.fetch(request).await.unwrap_or_else(classify_error)
    }

    async fn fetch(&self, request: &PlannedRequest) -> reqwest::Result<ClientResponse> {
        let head = &request.head;
        let method: Method = head.method.parse().unwrap_or_default();
        let mut outgoing = self
            .client
            .request(method, format!("{BASE_URL}{}", head.path));
        for (name, value) in &head.headers {
            outgoing = outgoing.header(name, value.as_bytes());
        }

        // On an open connection, a body that is too short would look like a hang.
        let outgoing = outgoing.header(CONNECTION, "close");
        let mut response = outgoing.body(request.body.clone()).send().await?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            append_bounded(&mut body, &chunk);
        }
        Ok(ClientResponse::Response {
            status: response.status().as_u16(),
            message: Message {
                headers: list_headers(response.headers()),
                body,
            },
        })
    }
}

fn classify_error(error: reqwest::Error) -> ClientResponse {
    if error.is_timeout() {
        ClientResponse::TimedOut
    } else {
        ClientResponse::Broken
    }
}
