//! A small client for Kong's Admin and Status API on this machine.
//!
//! It copes with answers that are not JSON, too large or endless.

mod configuration;
mod consumers;
mod credentials;
mod database;
mod declarative;
mod hybrid;
pub(crate) mod listen;
mod metrics;
mod page;
mod root;
mod scrape;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::LazyLock;
use std::time::Duration;

use futures_util::StreamExt as _;
use kctl_kong_config::scope::ScopeKind;
use kctl_kong_config::secret::Secrets;
use kctl_net::http;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Entity, Failure};
use page::Page;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, StatusCode};
use serde::Deserialize;
use serde_json::Value;

use super::conf::kong_env::KongEnv;
use super::entities::ingress;
use super::scratch::secret::{self, Secret};
use database::{Database, Loss};
use listen::{Endpoint, Server};

pub use credentials::Credentials;
pub use database::LastOutage;
pub use hybrid::DataPlane;
pub use metrics::{ServerGauges, requests_sent};
pub use root::Root;

/// Tells the agent's requests from those of clients in a log that has both. Clients cannot guess it, and it is the same for all
/// agents and commands on this machine.
pub static USER_AGENT: LazyLock<String> = LazyLock::new(|| {
    format!(
        "kctl-node-agent/{}",
        Digest::of(super::process::boot_id().as_bytes()).short()
    )
});
/// Largest answer read, in bytes: a page of a thousand plugins with large configurations fits.
const MAX_BODY: usize = 64 << 20;
/// Pages of a thousand rows.
const MAX_PAGES: usize = 10_000;
const PAGE_SIZE: usize = 1000;
/// All requests are idempotent, so they can be retried.
const TRIES: usize = 3;
/// The ways in which a request fails because of Kong.
pub const FAILURES: [Code; 5] = [
    Code::ADMIN_API_UNREACHABLE,
    Code::ADMIN_API_UNTRUSTED,
    Code::ADMIN_API_REFUSED,
    Code::ADMIN_API_BROKEN,
    Code::ADMIN_API_BAD_ANSWER,
];
/// The workspace that every Kong with workspaces has.
const DEFAULT_WORKSPACE: &str = "default";
/// The default of Kong Enterprise's setting `rbac_auth_header`.
const TOKEN_HEADER: &str = "Kong-Admin-Token";

#[derive(Clone, Debug)]
pub struct AdminApi {
    endpoint: Endpoint,
    /// Time limit for one request.
    limit: Duration,
    credentials: Credentials,
    token_header: String,
    secret: Option<Secret>,
    detour: Option<root::Detour>,
    database: Option<Database>,
}

/// The answer of `/status/ready`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    /// With Kong's reason.
    NotReady(String),
    /// This Kong has no such endpoint.
    Unknown,
}

impl Readiness {
    /// Whether a Kong without a database has no configuration, or an empty one.
    pub fn lacks_configuration(&self) -> bool {
        matches!(self, Self::NotReady(reason) if reason.contains("no configuration available"))
    }
}

impl AdminApi {
    pub fn new(endpoint: Endpoint, limit: Duration) -> Self {
        Self {
            endpoint,
            limit,
            credentials: Credentials::default(),
            token_header: TOKEN_HEADER.into(),
            secret: None,
            detour: None,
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

    /// The Admin API of a Kong, if it has one that the agent can use.
    pub fn admin(prepared: &KongEnv, credentials: &Credentials, limit: Duration) -> Option<Self> {
        Some(Self {
            credentials: credentials.clone(),
            token_header: prepared
                .get("rbac_auth_header")
                .unwrap_or(TOKEN_HEADER)
                .into(),
            detour: root::Detour::of(prepared),
            database: Database::of(prepared),
            ..Self::new(prepared.listener(Server::Admin).endpoint()?, limit)
        })
    }

    /// The Status API, which needs no token.
    pub fn status(prepared: &KongEnv, credentials: &Credentials, limit: Duration) -> Option<Self> {
        let credentials = Credentials {
            token_file: None,
            ..credentials.clone()
        };
        Some(Self {
            credentials,
            database: Database::of(prepared),
            ..Self::new(prepared.listener(Server::Status).endpoint()?, limit)
        })
    }

    /// # Errors
    /// `ADMIN_API_UNREACHABLE`, `ADMIN_API_BAD_ANSWER`, `DATABASE_UNREACHABLE`.
    pub async fn readiness(&self) -> Result<Readiness, Failure> {
        let (status, body) = self.ask(Method::GET, "/status/ready").await?;
        let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
        if let Some(database) = &self.database
            && answer["message"] == "failed to connect to database"
        {
            return Err(database.record(Loss::Refuses));
        }
        Ok(match (status, answer["message"].as_str()) {
            (StatusCode::OK, _) => Readiness::Ready,
            (StatusCode::NOT_FOUND, _) => Readiness::Unknown,
            (_, None | Some("")) => Readiness::NotReady(status.to_string()),
            (_, Some(reason)) => Readiness::NotReady(reason.to_owned()),
        })
    }

    /// All entities of `plugin`, from every page of every workspace.
    ///
    /// # Errors
    /// As [`Self::root`]; pages that repeat themselves are `ADMIN_API_BAD_ANSWER`.
    pub async fn entities(&self, plugin: &PluginName) -> Result<Vec<Entity>, Failure> {
        Ok(self.entities_of(&[plugin]).await?.pop().unwrap_or_default())
    }

    /// The entities of each of `plugins`, in one pass over the pages.
    ///
    /// # Errors
    /// As [`Self::entities`].
    pub async fn entities_of(&self, plugins: &[&PluginName]) -> Result<Vec<Vec<Entity>>, Failure> {
        let mut found = vec![Vec::new(); plugins.len()];
        self.each_entity(|workspace, id, row| {
            if let Some(at) = plugins
                .iter()
                .position(|plugin| row["name"] == plugin.as_str())
            {
                found[at].push(entity(id, row, workspace));
            }
        })
        .await?;
        found.iter_mut().for_each(|entities| entities.sort());
        Ok(found)
    }

    /// Those of `plugins` that have entities, each with the Kubernetes objects behind them.
    ///
    /// # Errors
    /// As [`Self::entities`].
    pub async fn uses(
        &self,
        plugins: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, ingress::Objects>, Failure> {
        let mut uses = BTreeMap::<String, ingress::Objects>::new();
        self.each_entity(|_, _, row| {
            if let Some(plugin) = row["name"].as_str().filter(|name| plugins.contains(*name)) {
                uses.entry(plugin.to_owned()).or_default().add(row);
            }
        })
        .await?;
        Ok(uses)
    }

    /// Calls `take` with the workspace, the id and the row of every entity.
    async fn each_entity(
        &self,
        mut take: impl FnMut(&str, &str, &Value) + Send,
    ) -> Result<(), Failure> {
        for workspace in self.workspaces().await? {
            self.each_row(&format!("{}/plugins", prefix(&workspace)), |id, row| {
                take(&workspace, id, row)
            })
            .await?;
        }
        Ok(())
    }

    /// Calls `take` with every row of a collection and its id, page by page.
    async fn each_row(
        &self,
        path: &str,
        mut take: impl FnMut(&str, &Value) + Send,
    ) -> Result<(), Failure> {
        let mut offsets: HashSet<String> = HashSet::new();
        let mut ids: HashSet<String> = HashSet::new();
        let base = format!("{path}?size={PAGE_SIZE}");
        let mut next = base.clone();
        for _ in 0..MAX_PAGES {
            let (status, body) = self.ask(Method::GET, &next).await?;
            let page: Page = answer(&next, status, &body)?;
            for row in page.rows(path)? {
                let id = row["id"]
                    .as_str()
                    .ok_or_else(|| bad(&format!("a row of {path} has no id")))?;
                if !ids.insert(id.to_owned()) {
                    return Err(bad(&format!("{path} lists {id} twice")));
                }
                take(id, &row);
            }
            let Some(offset) = page.offset.as_str() else {
                return match page.next {
                    Value::Null => Ok(()),
                    _ => Err(bad(&format!("a page of {path} has `next` but no `offset`"))),
                };
            };
            if !offsets.insert(offset.to_owned()) {
                return Err(bad(&format!("the pages of {path} repeat endlessly")));
            }
            next = format!("{base}&offset={}", encoded(offset));
        }
        Err(bad(&format!("{path} has too many pages")))
    }

    /// The name of the service, route, consumer or consumer group that a plugin entity is attached to.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn name_of(
        &self,
        workspace: &str,
        kind: &str,
        id: &str,
    ) -> Result<Option<String>, Failure> {
        check_id(id)?;
        let found = self
            .json(&format!("{}/{kind}s/{id}", prefix(workspace)))
            .await?;
        let text = |key: &str| {
            found
                .get(key)
                .and_then(Value::as_str)
                .filter(|name| !name.is_empty())
        };
        Ok(["name", "username", "custom_id"]
            .into_iter()
            .find_map(text)
            .map(plain))
    }

    /// Deletes by id, in every workspace. A missing entity counts as success.
    ///
    /// # Errors
    /// As [`Self::root`]; `BAD_ENTITY_ID` when `id` is not a UUID.
    pub async fn delete(&self, id: &str) -> Result<(), Failure> {
        check_id(id)?;
        for workspace in self.workspaces().await? {
            let path = format!("{}/plugins/{id}", prefix(&workspace));
            let (status, body) = self.ask(Method::DELETE, &path).await?;
            if !matches!(
                status,
                StatusCode::NO_CONTENT | StatusCode::OK | StatusCode::NOT_FOUND
            ) {
                return Err(refusal(&format!("DELETE {path}"), status, &body));
            }
        }
        Ok(())
    }

    /// Creates or replaces the entity with its id and body, in its workspace.
    ///
    /// # Errors
    /// `ENTITY_REFUSED` with Kong's message, values masked, when Kong rejects the entity for good: an entity that it refers to is
    /// gone, another entity is in its place, or it no longer fits the schema. Otherwise as [`Self::delete`].
    pub async fn put(&self, entity: &Entity) -> Result<(), Failure> {
        check_id(&entity.id)?;
        let path = format!("{}/plugins/{}", prefix(&entity.workspace), entity.id);
        let (status, body) = self.send(Method::PUT, &path, Some(&entity.body)).await?;
        // Kong's validators quote values, and viewers read these messages. That comes before the message is cut short.
        let sent = serde_json::from_str(&entity.body).unwrap_or_default();
        let body = Secrets::all().scrub(&sent, &message(&body)).into_bytes();
        match status {
            StatusCode::OK | StatusCode::CREATED => Ok(()),
            // "not enabled" is temporary: the worker that answered has not loaded the plugin yet.
            StatusCode::BAD_REQUEST
            | StatusCode::CONFLICT
            | StatusCode::NOT_FOUND
            // Kong before 1.0 has no such request.
            | StatusCode::METHOD_NOT_ALLOWED
                if !shown(&body).contains("not enabled") =>
            {
                Err(Failure::new(Code::ENTITY_REFUSED, shown(&body)))
            }
            _ => Err(refusal(&format!("PUT {path}"), status, &body)),
        }
    }

    /// Names of the workspaces that have paths of their own; a single empty name where Kong has no such paths.
    ///
    /// Open-source Kong 2.1 to 3.6 lists `default` without serving anything below `/default`; only Enterprise does.
    async fn workspaces(&self) -> Result<Vec<String>, Failure> {
        const PATHLESS: &str = "";
        let (status, body) = self
            .ask(Method::GET, &format!("/workspaces?size={PAGE_SIZE}"))
            .await?;
        if status == StatusCode::NOT_FOUND {
            return Ok(vec![PATHLESS.to_owned()]);
        }
        let page: Page = answer("/workspaces", status, &body)?;
        let rows = page.rows("/workspaces")?;
        if !page.next.is_null() {
            return Err(bad("there are more workspaces than one page holds"));
        }
        let names: Option<Vec<String>> = rows
            .map(|row| row["name"].as_str().map(str::to_owned))
            .collect();
        let names = names.ok_or_else(|| bad("a workspace has no name"))?;
        // The default workspace of Enterprise cannot be deleted, so a 404 means that the path does not exist.
        let path = format!("{}/plugins?size=1", prefix(DEFAULT_WORKSPACE));
        if names.iter().any(|name| name == DEFAULT_WORKSPACE) && self.row(&path).await?.is_none() {
            return Ok(vec![PATHLESS.to_owned()]);
        }
        Ok(names)
    }

    async fn json(&self, path: &str) -> Result<Value, Failure> {
        let (status, body) = self.ask(Method::GET, path).await?;
        answer(path, status, &body)
    }

    /// Sends a request. Retries when the connection closes without an answer: the worker may have shut down, and
    /// another one will answer.
    async fn answer_to(
        &self,
        method: Method,
        path: &str,
        json: Option<&str>,
    ) -> Result<reqwest::Response, Failure> {
        let client = self
            .endpoint
            .client(self.limit, self.credentials.certificate.as_ref())?;
        let token = self.credentials.token()?;
        let url = format!("{}{path}", self.endpoint.url());

        let mut tries = 1;
        loop {
            let mut request = client
                .request(method.clone(), &url)
                .header("connection", "close")
                .header("user-agent", USER_AGENT.as_str());
            if let Some(token) = &token {
                request = request.header(&self.token_header, token);
            }
            if let Some(secret) = &self.secret {
                request = request.header(secret::HEADER, secret.as_str());
            }
            if let Some(json) = json {
                request = request
                    .header("content-type", "application/json")
                    .body(json.to_owned());
            }
            metrics::count_request();
            match request.send().await {
                Err(error) if tries < TRIES && !error.is_timeout() && !error.is_connect() => {
                    tries += 1
                }
                answer => return answer.map_err(|error| self.unanswered(&url, &error)),
            }
        }
    }

    async fn ask(&self, method: Method, path: &str) -> Result<(StatusCode, Vec<u8>), Failure> {
        self.send(method, path, None).await
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        json: Option<&str>,
    ) -> Result<(StatusCode, Vec<u8>), Failure> {
        // Boxed, because the futures of all callers would grow with it.
        Box::pin(self.unless_database_fails(&method, self.exchange(method.clone(), path, json)))
            .await
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        json: Option<&str>,
    ) -> Result<(StatusCode, Vec<u8>), Failure> {
        let response = self.answer_to(method, path, json).await?;
        let status = response.status();
        let mut body = Vec::new();
        read(path, response, MAX_BODY, |chunk| {
            body.extend_from_slice(chunk)
        })
        .await?;
        self.credentials
            .rejection(&self.endpoint.url(), status, &body)
            .map_or(Ok((status, body)), Err)
    }

    fn unanswered(&self, url: &str, error: &reqwest::Error) -> Failure {
        match self.endpoint.distrust(error) {
            Some(why) => Failure::new(
                Code::ADMIN_API_UNTRUSTED,
                format!("{}: {why}", self.endpoint.url()),
            ),
            None => Failure::new(
                Code::ADMIN_API_UNREACHABLE,
                format!("{url}: {}", http::reason(error)),
            ),
        }
    }
}

/// Passes a body to `take` chunk by chunk.
async fn read(
    path: &str,
    response: reqwest::Response,
    most: usize,
    mut take: impl FnMut(&[u8]) + Send,
) -> Result<(), Failure> {
    let mut length = 0;
    let mut stream = response.bytes_stream();
    while let Some(chunk) = stream.next().await {
        let chunk = chunk.map_err(|error| {
            bad(&format!(
                "the answer to {path} broke off: {}",
                http::reason(&error)
            ))
        })?;
        length += chunk.len();
        if length > most {
            return Err(bad(&format!(
                "the answer to {path} is larger than {most} bytes"
            )));
        }
        take(&chunk);
    }
    Ok(())
}

fn bad(message: &str) -> Failure {
    Failure::new(Code::ADMIN_API_BAD_ANSWER, message)
}

fn answer<'a, T: Deserialize<'a>>(
    path: &str,
    status: StatusCode,
    body: &'a [u8],
) -> Result<T, Failure> {
    if status != StatusCode::OK {
        return Err(refusal(path, status, body));
    }
    serde_json::from_slice(body)
        .map_err(|_| bad(&format!("{path} did not answer with JSON: {}", shown(body))))
}

fn refusal(path: &str, status: StatusCode, body: &[u8]) -> Failure {
    let code = match status.as_u16() {
        401 | 403 => Code::ADMIN_API_REFUSED,
        500..=599 => Code::ADMIN_API_BROKEN,
        _ => Code::ADMIN_API_BAD_ANSWER,
    };
    Failure::new(code, format!("{path} answered {status}: {}", shown(body)))
}

/// The message of Kong's error object, or the beginning of a body without one.
fn shown(body: &[u8]) -> String {
    plain(&message(body))
}

fn message(body: &[u8]) -> String {
    let answer: Value = serde_json::from_slice(body).unwrap_or_default();
    answer["message"]
        .as_str()
        .map_or_else(|| String::from_utf8_lossy(body).into_owned(), str::to_owned)
}

/// One line of bounded length, without control characters that could affect a terminal.
fn plain(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .take(200)
        .collect()
}

/// Path prefix of a workspace.
fn prefix(workspace: &str) -> String {
    if workspace.is_empty() {
        String::new()
    } else {
        format!("/{}", encoded(workspace))
    }
}

fn check_id(id: &str) -> Result<(), Failure> {
    if uuid::Uuid::parse_str(id).is_ok() {
        return Ok(());
    }
    let shown: String = id.chars().take(80).collect();
    Err(Failure::new(
        Code::BAD_ENTITY_ID,
        format!("{shown:?} is not the id of a plugin entity"),
    ))
}

pub(super) fn entity(id: &str, row: &Value, workspace: &str) -> Entity {
    let (scope, target) = attachment(|kind| row[kind.as_str()]["id"].as_str());
    Entity {
        id: id.to_owned(),
        scope,
        target,
        body: row.to_string(),
        workspace: workspace.to_owned(),
    }
}

/// [`Entity::scope`] and [`Entity::target`] of a plugin entity, from what it is attached to of each kind.
pub(super) fn attachment<'a>(target: impl Fn(ScopeKind) -> Option<&'a str>) -> (String, String) {
    let parts = ScopeKind::ALL
        .into_iter()
        .filter_map(|kind| Some((kind.as_str(), target(kind)?)));
    let (kinds, targets): (Vec<_>, Vec<_>) = parts
        .map(|(kind, name)| (kind, format!("{kind}={name}")))
        .unzip();
    let scope = if kinds.is_empty() {
        "global".to_owned()
    } else {
        kinds.join("+")
    };
    (scope, targets.join(","))
}

fn encoded(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'_')
        .remove(b'.')
        .remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

#[cfg(test)]
mod tests;
