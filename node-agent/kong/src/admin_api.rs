//! A small client for Kong's Admin and Status API on this machine.
//!
//! `request` sends single requests, `paging` reads collections, and the other modules each add the
//! calls for one topic.

mod configuration;
mod consumers;
mod credentials;
mod database;
mod declarative;
mod hybrid;
pub mod listen;
mod metrics;
mod page;
mod paging;
mod plugins;
mod request;
mod root;
pub mod scrape;
pub mod secret;
mod suggestable;
mod workspace;

use std::sync::LazyLock;
use std::time::Duration;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, StatusCode};
use serde_json::Value;

use self::secret::Secret;
use crate::conf::kong_env::KongEnv;
use crate::phrases;
pub use credentials::AdminCredentials;
pub use database::LastOutage;
use database::{Database, OutageKind};
pub use hybrid::DataPlane;
use listen::{Endpoint, Server};
pub use metrics::{ServerGauges, requests_sent};
pub(crate) use plugins::{entity_from_row, format_scope};
use request::{
    bad_response, error_excerpt, error_message, parse_response, read_body, status_failure,
    to_printable_line,
};
pub use root::AdminRoot;
pub use scrape::ResponseCounters;
use workspace::Workspace;

/// Tells the agent's requests from those of clients in a log that has both. Clients cannot guess
/// it, and it is the same for all agents and commands on this machine.
pub static USER_AGENT: LazyLock<String> = LazyLock::new(|| {
    format!(
        "kctl-node-agent/{}",
        Digest::of(crate::process::boot_id().as_bytes()).short()
    )
});
const PAGE_SIZE: usize = 1000;
/// The ways in which a request fails because of Kong.
pub const FAILURES: [Code; 5] = [
    Code::ADMIN_API_UNREACHABLE,
    Code::ADMIN_API_UNTRUSTED,
    Code::ADMIN_API_REFUSED,
    Code::ADMIN_API_BROKEN,
    Code::ADMIN_API_BAD_ANSWER,
];
/// The default of Kong Enterprise's setting `rbac_auth_header`.
const TOKEN_HEADER: &str = "Kong-Admin-Token";

/// A client for one listener of one Kong. It keeps no connection open.
#[derive(Clone, Debug)]
pub struct AdminApi {
    endpoint: Endpoint,
    /// Time limit for one request.
    timeout: Duration,
    credentials: AdminCredentials,
    token_header: String,
    /// The header value that a scratch Kong, a temporary one for a test, demands of its clients.
    secret: Option<Secret>,
    /// Set if `GET /` may fail on this node because of a bug in Kong.
    root_workaround: Option<root::RootWorkaround>,
    /// Set if Kong has a database, whose outage may explain a failed request.
    database: Option<Database>,
}

/// What a 404 for a collection means.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfMissing {
    Fail,
    /// It is empty: the service or consumer in its path is gone, or Kong has not loaded the plugin
    /// that defines it.
    NoRows,
}

/// The answer of `/status/ready`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KongReadiness {
    Ready,
    /// With Kong's reason.
    NotReady(String),
    /// This Kong has no such endpoint.
    Unknown,
}

impl KongReadiness {
    /// Whether a Kong without a database has no configuration, or an empty one.
    pub fn lacks_configuration(&self) -> bool {
        matches!(self, Self::NotReady(reason) if reason.contains(phrases::NO_CONFIGURATION))
    }
}

impl AdminApi {
    pub fn new(endpoint: Endpoint, timeout: Duration) -> Self {
        Self {
            endpoint,
            timeout,
            credentials: AdminCredentials::default(),
            token_header: TOKEN_HEADER.into(),
            secret: None,
            root_workaround: None,
            database: None,
        }
    }

    /// For a scratch Kong.
    pub(crate) fn with_secret(self, secret: Secret) -> Self {
        Self {
            secret: Some(secret),
            ..self
        }
    }

    /// Gives each request more time.
    #[must_use]
    pub fn with_extra_time(mut self, extra: Duration) -> Self {
        self.timeout += extra;
        self
    }

    /// The Admin API of the Kong whose `.kong_env` is `prepared`, if the agent can use it.
    pub fn admin(
        prepared: &KongEnv,
        credentials: &AdminCredentials,
        timeout: Duration,
    ) -> Option<Self> {
        Some(Self {
            credentials: credentials.clone(),
            token_header: prepared
                .get("rbac_auth_header")
                .unwrap_or(TOKEN_HEADER)
                .into(),
            root_workaround: root::RootWorkaround::of(prepared),
            database: Database::of(prepared),
            ..Self::new(prepared.listener(Server::Admin).endpoint()?, timeout)
        })
    }

    /// The Status API, which needs no token.
    pub fn status(
        prepared: &KongEnv,
        credentials: &AdminCredentials,
        timeout: Duration,
    ) -> Option<Self> {
        let credentials = AdminCredentials {
            token_file: None,
            ..credentials.clone()
        };
        Some(Self {
            credentials,
            database: Database::of(prepared),
            ..Self::new(prepared.listener(Server::Status).endpoint()?, timeout)
        })
    }

    /// Checks that kctl and an API with TLS accept each other's certificates. Other failures do not
    /// count.
    ///
    /// # Errors
    /// `ADMIN_API_UNTRUSTED`, `ADMIN_API_REFUSED`, `CERTIFICATE_INVALID`.
    pub async fn check_certificates(&self) -> Result<(), Failure> {
        const CODES: [Code; 3] = [
            Code::ADMIN_API_UNTRUSTED,
            Code::ADMIN_API_REFUSED,
            Code::CERTIFICATE_INVALID,
        ];
        if !self.endpoint.is_encrypted() {
            return Ok(());
        }

        // nginx answers this path itself, without Lua or the database.
        match self.request(Method::GET, "/robots.txt").await {
            Err(failure) if CODES.contains(&failure.code) => Err(failure),
            _ => Ok(()),
        }
    }

    /// Asks `/status/ready` whether Kong can serve requests.
    ///
    /// # Errors
    /// `ADMIN_API_UNREACHABLE`, `ADMIN_API_BAD_ANSWER`, `DATABASE_UNREACHABLE`.
    pub async fn readiness(&self) -> Result<KongReadiness, Failure> {
        let (status, body) = self.request(Method::GET, "/status/ready").await?;
        let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
        // An unreachable database is reported as an outage, and not as a Kong that is not ready.
        if let Some(database) = &self.database
            && answer["message"] == phrases::NOT_READY_WITHOUT_DATABASE
        {
            return Err(database.record(OutageKind::Refuses));
        }
        Ok(match (status, answer["message"].as_str()) {
            (StatusCode::OK, _) => KongReadiness::Ready,
            (StatusCode::NOT_FOUND, _) => KongReadiness::Unknown,
            (_, None | Some("")) => KongReadiness::NotReady(status.to_string()),
            (_, Some(_)) => KongReadiness::NotReady(error_excerpt(&body)),
        })
    }

    /// How many plugin configurations and routes were created since `since`. Only these two kinds
    /// count, because each of Kong's workers keeps them in its own memory.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn count_new_entities(&self, since: Timestamp) -> Result<u64, Failure> {
        let since_seconds = since.shift_ms(-Timestamp::steady_lead_ms()).0 / 1000;
        let mut count = 0;
        for workspace in self.open_workspaces().await? {
            for kind in ["plugins", "routes"] {
                workspace
                    .for_each_row(kind, |_, row| {
                        if row["created_at"].as_u64() >= Some(since_seconds) {
                            count += 1;
                        }
                    })
                    .await?;
            }
        }
        Ok(count)
    }

    /// Asks for one entity, as a cheap test of Kong's database and the agent's credentials.
    ///
    /// # Errors
    /// `ADMIN_API_UNREACHABLE`, `DATABASE_UNREACHABLE`.
    pub async fn can_list_entities(&self) -> Result<bool, Failure> {
        let (status, _) = self.request(Method::GET, "/plugins?size=1").await?;
        Ok(status == StatusCode::OK)
    }
}

fn percent_encode(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'_')
        .remove(b'.')
        .remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

#[cfg(test)]
mod tests;
