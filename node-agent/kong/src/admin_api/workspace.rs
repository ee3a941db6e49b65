//! Finds Kong's workspaces, and reads the entities of one.

use async_trait::async_trait;
use kctl_protocol::spec::Failure;
use kctl_router::entities::{EntityKind, EntitySource, Query, Visitor};
use reqwest::{Method, StatusCode};
use serde_json::Value;

use super::page::Page;
use super::{AdminApi, IfMissing, PAGE_SIZE, bad_response, parse_response, percent_encode};

/// The workspace that every Kong with workspaces has.
const DEFAULT_WORKSPACE: &str = "default";
/// Stands for the workspace in a Kong whose URLs have no `/WORKSPACE` prefix.
pub(super) const NO_WORKSPACE: &str = "";
/// For scans that usually end within their first rows.
const SMALL_PAGE_SIZE: usize = 100;

#[derive(Debug)]
pub struct Workspace<'a> {
    pub(super) api: &'a AdminApi,
    pub(super) name: String,
}

impl Workspace<'_> {
    /// The path in the Admin API of a collection or entity, such as `plugins/ID`.
    pub(super) fn path(&self, rest: &str) -> String {
        if self.name == NO_WORKSPACE {
            format!("/{rest}")
        } else {
            format!("/{}/{rest}", percent_encode(&self.name))
        }
    }

    /// Calls `visit` with the id and the JSON of every entity in a collection.
    pub(super) async fn for_each_row(
        &self,
        collection: &str,
        visit: impl FnMut(&str, &Value) + Send,
    ) -> Result<(), Failure> {
        self.api.for_each_row(&self.path(collection), visit).await
    }
}

impl AdminApi {
    pub(super) fn open(&self, name: &str) -> Workspace<'_> {
        Workspace {
            api: self,
            name: name.to_owned(),
        }
    }

    /// For the entities that belong to no workspace.
    pub(crate) fn open_root(&self) -> Workspace<'_> {
        self.open(NO_WORKSPACE)
    }

    /// The workspace whose configurations kctl manages: `default`, or the first one if Kong does
    /// not list that.
    pub async fn open_default_workspace(&self) -> Result<Workspace<'_>, Failure> {
        let names = self.list_workspaces().await?;
        let default = names.iter().find(|name| *name == DEFAULT_WORKSPACE);
        let name = default.or(names.first());
        Ok(self.open(name.map_or(NO_WORKSPACE, String::as_str)))
    }

    pub async fn open_workspaces(&self) -> Result<Vec<Workspace<'_>>, Failure> {
        let names = self.list_workspaces().await?;
        Ok(names.iter().map(|name| self.open(name)).collect())
    }

    /// The names of Kong's workspaces, or only [`NO_WORKSPACE`] if its URLs have no workspace
    /// prefix.
    ///
    /// Only Kong Enterprise has such URLs. Open-source Kong 2.1 to 3.6 lists a workspace `default`,
    /// but serves nothing below `/default`.
    async fn list_workspaces(&self) -> Result<Vec<String>, Failure> {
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
        let path = self.open(DEFAULT_WORKSPACE).path("plugins?size=1");
        Ok(self.get_optional(&path).await?.is_some())
    }
}

#[async_trait]
impl EntitySource for Workspace<'_> {
    async fn scan(&self, query: Query<'_>, visit: &mut Visitor<'_>) -> Result<(), Failure> {
        let (collection, page_size) = match query {
            Query::All(kind) => (kind.endpoint().to_owned(), PAGE_SIZE),
            Query::FirstRoutes => ("routes".to_owned(), SMALL_PAGE_SIZE),
            Query::RoutesOfService(id) => (
                format!("services/{}/routes", percent_encode(id)),
                SMALL_PAGE_SIZE,
            ),
            Query::AclsOfConsumer(id) => {
                (format!("consumers/{}/acls", percent_encode(id)), PAGE_SIZE)
            }
        };
        let if_missing = match query {
            Query::All(EntityKind::Plugins | EntityKind::Routes) | Query::FirstRoutes => {
                IfMissing::Fail
            }
            _ => IfMissing::NoRows,
        };
        let path = self.path(&collection);
        self.api
            .scan_rows(&path, page_size, if_missing, |_, row| visit(row))
            .await
    }

    async fn get(&self, kind: EntityKind, key: &str) -> Result<Option<Value>, Failure> {
        // In a URL, these keys would name another endpoint.
        if matches!(key, "" | "." | "..") {
            return Ok(None);
        }
        let path = self.path(&format!("{}/{}", kind.endpoint(), percent_encode(key)));
        Ok(self
            .api
            .get_optional(&path)
            .await?
            .filter(|row| row["id"].is_string()))
    }
}
