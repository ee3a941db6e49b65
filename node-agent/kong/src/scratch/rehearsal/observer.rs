//! Talks to the temporary Kong of a rehearsal: as a client of its proxy, and to the *observer*.
//!
//! The observer, `observer.lua`, runs inside that Kong and records every call of a plugin. It
//! answers *control requests*, which carry a special header. Each of them brings the
//! [`Instructions`] for the next ordinary request, and returns the [`Trace`] of the last one.

use std::collections::BTreeSet;
use std::os::fd::RawFd;
use std::path::Path;
use std::time::Duration;

use kctl_rehearsal::plan::Request;
use kctl_rehearsal::run::{Answer, Call, LoadedPlugin, Message};
use reqwest::header::CONNECTION;
use reqwest::{Client, Method, redirect};
use serde::{Deserialize, Serialize};

use super::stub::{MAX_BODY_BYTES, list_headers};

const SOURCE: &str = include_str!("observer.lua");
const CONTROL_HEADER: &str = "Kctl-Rehearsal";
const BASE_URL: &str = "http://localhost";
/// A request without an answer for so long hangs.
pub const REQUEST_LIMIT: Duration = Duration::from_secs(5);

/// The table `SETUP` of `observer.lua`.
pub struct ObserverSetup<'a> {
    /// The Landlock rules with which Kong gives up its access to the node's files.
    pub ruleset: Option<RawFd>,
    /// A file that exists once the agent reloads this Kong.
    pub reload_mark: &'a Path,
    /// A file that grows whenever Kong is denied the network.
    pub refusals: &'a Path,
    /// The socket that stands for every upstream.
    pub upstream: &'a Path,
    /// A directory in which Kong's workers may write.
    pub temporary: &'a Path,
}

impl ObserverSetup<'_> {
    /// The text of the Lua module.
    pub fn render(&self) -> String {
        // Rust's ASCII escapes are valid in a Lua string too.
        let quote =
            |path: &Path| format!("'{}'", path.as_os_str().as_encoded_bytes().escape_ascii());
        format!(
            "local SETUP = {{ ruleset = {}, reload_mark = {}, refusals = {}, upstream = {}, \
             temporary = {} }} {SOURCE}",
            self.ruleset
                .map_or("nil".into(), |ruleset| ruleset.to_string()),
            quote(self.reload_mark),
            quote(self.refusals),
            quote(self.upstream),
            quote(self.temporary),
        )
    }
}

/// How the observer treats the next request.
#[derive(Default, Serialize)]
pub struct Instructions {
    /// Plugins that Kong does not call.
    skip: BTreeSet<String>,
    is_https: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumer_id: Option<String>,
    /// Asks for the calls outside of requests.
    wants_background: bool,
}

impl Instructions {
    pub fn for_request(request: &Request, skip: &BTreeSet<String>) -> Self {
        Self {
            skip: skip.clone(),
            is_https: request.is_https,
            consumer_id: request.consumer_id().map(str::to_owned),
            wants_background: false,
        }
    }

    pub fn for_background() -> Self {
        Self {
            wants_background: true,
            ..Self::default()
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
    #[serde(default)]
    pub plugins: Vec<LoadedPlugin>,
}

pub struct Observer {
    client: Client,
}

impl Observer {
    pub fn connect(proxy_socket: &Path) -> reqwest::Result<Self> {
        let client = kctl_net::http::direct_client()
            .unix_socket(proxy_socket)
            .redirect(redirect::Policy::none())
            // A plugin may leave a connection in any state.
            .pool_max_idle_per_host(0)
            .timeout(REQUEST_LIMIT)
            .build()?;
        Ok(Self { client })
    }

    /// Sends a control request. Fails with [`Answer::TimedOut`] or [`Answer::Broken`].
    pub async fn control(
        &self,
        instructions: &Instructions,
        limit: Duration,
    ) -> Result<Trace, Answer> {
        let request = self
            .client
            .get(BASE_URL)
            .header(CONTROL_HEADER, serde_json::json!(instructions).to_string())
            .timeout(limit);
        let response = request.send().await.map_err(to_answer)?;
        let body = response.bytes().await.map_err(to_answer)?;
        // Lua's errors may have any bytes.
        serde_json::from_str(&String::from_utf8_lossy(&body)).map_err(|_| Answer::Broken)
    }

    pub async fn send(&self, request: &Request) -> Answer {
        self.fetch(request).await.unwrap_or_else(to_answer)
    }

    async fn fetch(&self, request: &Request) -> reqwest::Result<Answer> {
        let head = &request.head;
        let method: Method = head.method.parse().unwrap_or_default();
        let mut outgoing = self
            .client
            .request(method, format!("{BASE_URL}{}", head.path));
        for (name, value) in &head.headers {
            outgoing = outgoing.header(name, value);
        }

        // On an open connection, a body that is too short would look like a hang.
        let outgoing = outgoing.header(CONNECTION, "close");
        let mut response = outgoing.body(request.body.clone()).send().await?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            let room = MAX_BODY_BYTES - body.len();
            body.extend_from_slice(&chunk[..chunk.len().min(room)]);
        }
        Ok(Answer::Response {
            status: response.status().as_u16(),
            message: Message {
                headers: list_headers(response.headers()),
                body,
            },
        })
    }
}

fn to_answer(error: reqwest::Error) -> Answer {
    if error.is_timeout() {
        Answer::TimedOut
    } else {
        Answer::Broken
    }
}
