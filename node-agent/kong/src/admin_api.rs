//! A small client for Kong's Admin and Status API on this machine.
//!
//! This file has the client, the plugin entities and workspaces. `request` sends single requests,
//! `paging` reads collections, and the other modules each add the calls for one topic. A *row* is
//! the JSON of an entity.

mod configuration;
mod consumers;
mod credentials;
mod database;
mod declarative;
mod hybrid;
pub mod listen;
mod metrics;
mod new_entities;
mod ordering;
mod page;
mod paging;
mod request;
mod root;
pub mod scrape;
pub mod secret;
mod suggestable;
mod workspace;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use kctl_kong_config::scope::ScopeKind;
use kctl_kong_config::secret::Secrets;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Entity, Failure};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, StatusCode};
use serde_json::Value;

use self::secret::Secret;
use crate::conf::kong_env::KongEnv;
use crate::entities::ingress;
use crate::phrases;
pub use credentials::Credentials;
pub use database::LastOutage;
use database::{Database, OutageKind};
pub use hybrid::DataPlane;
use listen::{Endpoint, Server};
pub use metrics::{ServerGauges, requests_sent};
use page::Page;
use request::{
    bad_response, error_excerpt, error_message, parse_response, read_body, status_failure,
    to_printable_line,
};
pub use root::Root;
pub use scrape::ResponseCounters;

/// Tells the agent's requests from those of clients in a log that has both. Clients cannot guess
/// it, and it is the same for all agents and commands on this machine.
pub static USER_AGENT: LazyLock<String> = LazyLock::new(|| {
    format!(
        "kctl-node-agent/{}",
        Digest::of(crate::process::boot_id().as_bytes()).short()
    )
});
const PAGE_SIZE: usize = 1000;
/// An error quotes at most this much of an invalid id.
const MAX_QUOTED_ID_CHARS: usize = 80;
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
/// Stands for the workspace in a Kong whose URLs have no `/WORKSPACE` prefix.
const NO_WORKSPACE: &str = "";
/// The default of Kong Enterprise's setting `rbac_auth_header`.
const TOKEN_HEADER: &str = "Kong-Admin-Token";

/// A client for one listener of one Kong. It keeps no connection open.
#[derive(Clone, Debug)]
pub struct AdminApi {
    endpoint: Endpoint,
    /// Time limit for one request.
    timeout: Duration,
    credentials: Credentials,
    token_header: String,
    /// The header value that a *scratch Kong* demands: a temporary Kong that tests a change.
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
    /// Its parent is gone, or Kong has not loaded the plugin that defines it.
    NoRows,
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
        matches!(self, Self::NotReady(reason) if reason.contains(phrases::NO_CONFIGURATION))
    }
}

impl AdminApi {
    pub fn new(endpoint: Endpoint, timeout: Duration) -> Self {
        Self {
            endpoint,
            timeout,
            credentials: Credentials::default(),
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

    /// The Admin API of a Kong, if it has one that the agent can use.
    pub fn admin(prepared: &KongEnv, credentials: &Credentials, timeout: Duration) -> Option<Self> {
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
        credentials: &Credentials,
        timeout: Duration,
    ) -> Option<Self> {
        let credentials = Credentials {
            token_file: None,
            ..credentials.clone()
        };
        Some(Self {
            credentials,
            database: Database::of(prepared),
            ..Self::new(prepared.listener(Server::Status).endpoint()?, timeout)
        })
    }

    /// Asks `/status/ready` whether Kong can serve requests.
    ///
    /// # Errors
    /// `ADMIN_API_UNREACHABLE`, `ADMIN_API_BAD_ANSWER`, `DATABASE_UNREACHABLE`.
    pub async fn readiness(&self) -> Result<Readiness, Failure> {
        let (status, body) = self.request(Method::GET, "/status/ready").await?;
        let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
        // An unreachable database is reported as an outage, and not as a Kong that is not ready.
        if let Some(database) = &self.database
            && answer["message"] == phrases::NOT_READY_WITHOUT_DATABASE
        {
            return Err(database.record(OutageKind::Refuses));
        }
        Ok(match (status, answer["message"].as_str()) {
            (StatusCode::OK, _) => Readiness::Ready,
            (StatusCode::NOT_FOUND, _) => Readiness::Unknown,
            (_, None | Some("")) => Readiness::NotReady(status.to_string()),
            (_, Some(_)) => Readiness::NotReady(error_excerpt(&body)),
        })
    }

    /// Asks for one entity, as a cheap test of Kong's database and the agent's credentials.
    ///
    /// # Errors
    /// `ADMIN_API_UNREACHABLE`, `DATABASE_UNREACHABLE`.
    pub async fn can_list_entities(&self) -> Result<bool, Failure> {
        let (status, _) = self.request(Method::GET, "/plugins?size=1").await?;
        Ok(status == StatusCode::OK)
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
        let mut entities_by_plugin = vec![Vec::new(); plugins.len()];
        self.for_each_entity(|workspace, id, row| {
            if let Some(at) = plugins
                .iter()
                .position(|plugin| row["name"] == plugin.as_str())
            {
                entities_by_plugin[at].push(entity_from_row(id, row, workspace));
            }
        })
        .await?;
        entities_by_plugin
            .iter_mut()
            .for_each(|entities| entities.sort());
        Ok(entities_by_plugin)
    }

    /// Those of `plugins` that have entities, each with the Kubernetes objects behind them.
    ///
    /// # Errors
    /// As [`Self::entities`].
    pub async fn find_uses(
        &self,
        plugins: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, ingress::Objects>, Failure> {
        let mut uses = BTreeMap::<String, ingress::Objects>::new();
        self.for_each_entity(|_, _, row| {
            if let Some(plugin) = row["name"].as_str().filter(|name| plugins.contains(*name)) {
                uses.entry(plugin.to_owned()).or_default().add(row);
            }
        })
        .await?;
        Ok(uses)
    }

    /// Calls `visit` with the workspace, the id and the row of every entity.
    async fn for_each_entity(
        &self,
        mut visit: impl FnMut(&str, &str, &Value) + Send,
    ) -> Result<(), Failure> {
        for workspace in self.workspaces().await? {
            self.for_each_row(
                &format!("{}/plugins", workspace_path(&workspace)),
                |id, row| visit(&workspace, id, row),
            )
            .await?;
        }
        Ok(())
    }

    /// The name of the service, route, consumer or consumer group with this `id`. `kind` says which
    /// of these it is, in the singular.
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
        let object = self
            .get_json(&format!("{}/{kind}s/{id}", workspace_path(workspace)))
            .await?;
        let text = |key: &str| {
            object
                .get(key)
                .and_then(Value::as_str)
                .filter(|name| !name.is_empty())
        };
        Ok(["name", "username", "custom_id"]
            .into_iter()
            .find_map(text)
            .map(to_printable_line))
    }

    /// The plugin entity with this id in the default workspace.
    ///
    /// # Errors
    /// As [`Self::delete`].
    pub async fn entity(&self, id: &str) -> Result<Option<Value>, Failure> {
        check_id(id)?;
        self.get_optional(&format!("/plugins/{id}")).await
    }

    /// Deletes by id, in every workspace. A missing entity counts as success.
    ///
    /// # Errors
    /// As [`Self::root`]; `BAD_ENTITY_ID` when `id` is not a UUID.
    pub async fn delete(&self, id: &str) -> Result<(), Failure> {
        check_id(id)?;
        for workspace in self.workspaces().await? {
            let path = format!("{}/plugins/{id}", workspace_path(&workspace));
            let (status, body) = self.request(Method::DELETE, &path).await?;
            if !matches!(
                status,
                StatusCode::NO_CONTENT | StatusCode::OK | StatusCode::NOT_FOUND
            ) {
                return Err(status_failure(&format!("DELETE {path}"), status, &body));
            }
        }
        Ok(())
    }

    /// Creates or replaces the entity with its id and body, in its workspace.
    ///
    /// # Errors
    /// `ENTITY_REFUSED` with Kong's message, values masked, when Kong rejects the entity for good:
    /// an entity that it refers to is gone, another entity is in its place, or it no longer fits
    /// the schema. Otherwise as [`Self::delete`].
    pub async fn put(&self, entity: &Entity) -> Result<(), Failure> {
        check_id(&entity.id)?;
        let path = format!(
            "{}/plugins/{}",
            workspace_path(&entity.workspace),
            entity.id
        );
        let (status, body) = self.send(Method::PUT, &path, Some(&entity.body)).await?;
        let message = error_message(&body);
        match status {
            StatusCode::OK | StatusCode::CREATED => Ok(()),
            // "not enabled" is temporary: the worker that answered has not loaded the plugin yet.
            _ if is_refusal(status) && !message.contains(phrases::NOT_ENABLED) => {
                // The viewers of all groups see the message, so no value may stay in it.
                let sent = serde_json::from_str(&entity.body).unwrap_or_default();
                let message = to_printable_line(&Secrets::all().scrub(&sent, &message));
                Err(Failure::new(Code::ENTITY_REFUSED, message))
            }
            _ => Err(status_failure(&format!("PUT {path}"), status, &body)),
        }
    }

    /// The names of Kong's workspaces, or only [`NO_WORKSPACE`] if its URLs have no workspace
    /// prefix.
    ///
    /// Only Kong Enterprise has such URLs. Open-source Kong 2.1 to 3.6 lists a workspace `default`,
    /// but serves nothing below `/default`.
    async fn workspaces(&self) -> Result<Vec<String>, Failure> {
        let (status, body) = self
            .request(Method::GET, &format!("/workspaces?size={PAGE_SIZE}"))
            .await?;
        if status == StatusCode::NOT_FOUND {
            return Ok(vec![NO_WORKSPACE.to_owned()]);
        }

        let page: Page = parse_response("/workspaces", status, &body)?;
        let rows = page.rows("/workspaces")?;
        if !page.next.is_null() {
            return Err(bad_response(
                "there are more workspaces than one page holds",
            ));
        }
        let names: Option<Vec<String>> = rows
            .map(|row| row["name"].as_str().map(str::to_owned))
            .collect();
        let names = names.ok_or_else(|| bad_response("a workspace has no name"))?;
        let lists_default = names.iter().any(|name| name == DEFAULT_WORKSPACE);
        if lists_default && !self.has_workspace_urls().await? {
            return Ok(vec![NO_WORKSPACE.to_owned()]);
        }
        Ok(names)
    }

    /// Tests a URL below `/default`. That workspace cannot be deleted, so a 404 means that this
    /// Kong has no such URLs.
    async fn has_workspace_urls(&self) -> Result<bool, Failure> {
        let path = format!("{}/plugins?size=1", workspace_path(DEFAULT_WORKSPACE));
        Ok(self.get_optional(&path).await?.is_some())
    }
}

/// Whether this status of `PUT /plugins/ID` means that Kong rejects the entity. Kong before 1.0 has
/// no such request, and answers 405.
fn is_refusal(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::BAD_REQUEST
            | StatusCode::CONFLICT
            | StatusCode::NOT_FOUND
            | StatusCode::METHOD_NOT_ALLOWED
    )
}

/// Path prefix of a workspace.
fn workspace_path(workspace: &str) -> String {
    if workspace == NO_WORKSPACE {
        String::new()
    } else {
        format!("/{}", percent_encode(workspace))
    }
}

fn check_id(id: &str) -> Result<(), Failure> {
    if uuid::Uuid::parse_str(id).is_ok() {
        return Ok(());
    }
    let excerpt: String = id.chars().take(MAX_QUOTED_ID_CHARS).collect();
    Err(Failure::new(
        Code::BAD_ENTITY_ID,
        format!("{excerpt:?} is not the id of a plugin entity"),
    ))
}

pub(crate) fn entity_from_row(id: &str, row: &Value, workspace: &str) -> Entity {
    let (scope, target) = format_scope(|kind| row[kind.as_str()]["id"].as_str());
    Entity {
        id: id.to_owned(),
        scope,
        target,
        body: row.to_string(),
        workspace: workspace.to_owned(),
    }
}

/// Formats the [`Entity::scope`] (`route+consumer`) and [`Entity::target`] (`route=r,consumer=c`)
/// of a plugin entity. `target` gives the object of each kind that it is attached to.
pub(crate) fn format_scope<'a>(target: impl Fn(ScopeKind) -> Option<&'a str>) -> (String, String) {
    let mut kinds = Vec::new();
    let mut targets = Vec::new();
    for kind in ScopeKind::ALL {
        if let Some(name) = target(kind) {
            kinds.push(kind.as_str());
            targets.push(format!("{}={name}", kind.as_str()));
        }
    }
    let scope = if kinds.is_empty() {
        "global".to_owned()
    } else {
        kinds.join("+")
    };
    (scope, targets.join(","))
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
