//! Lets the planner of a rehearsal read the entities of one workspace.

use async_trait::async_trait;
use kctl_protocol::spec::Failure;
use kctl_router::entities::{Kind, Query, Source, Visitor};
use serde_json::Value;

use super::{AdminApi, IfMissing, PAGE_SIZE, percent_encode, workspace_path};

/// For scans that usually end within their first rows.
const SMALL_PAGE_SIZE: usize = 100;

#[derive(Debug)]
pub struct Workspace<'a> {
    api: &'a AdminApi,
    /// The prefix of its paths.
    path: String,
}

impl AdminApi {
    /// The workspace whose configurations kctl manages.
    pub async fn open_default_workspace(&self) -> Result<Workspace<'_>, Failure> {
        Ok(Workspace {
            api: self,
            path: self.default_base().await?,
        })
    }

    /// For the entities that belong to no workspace.
    pub(crate) fn open_root(&self) -> Workspace<'_> {
        Workspace {
            api: self,
            path: String::new(),
        }
    }

    pub async fn open_workspaces(&self) -> Result<Vec<Workspace<'_>>, Failure> {
        let names = self.workspaces().await?;
        Ok(names
            .iter()
            .map(|name| Workspace {
                api: self,
                path: workspace_path(name),
            })
            .collect())
    }
}

#[async_trait]
impl Source for Workspace<'_> {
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
            Query::All(Kind::Plugins | Kind::Routes) | Query::FirstRoutes => IfMissing::Fail,
            _ => IfMissing::NoRows,
        };
        let path = format!("{}/{collection}", self.path);
        self.api
            .scan_rows(&path, page_size, if_missing, |_, row| visit(row))
            .await
    }

    async fn get(&self, kind: Kind, key: &str) -> Result<Option<Value>, Failure> {
        // In a URL, these keys would name another endpoint.
        if matches!(key, "" | "." | "..") {
            return Ok(None);
        }
        let path = format!("{}/{}/{}", self.path, kind.endpoint(), percent_encode(key));
        Ok(self
            .api
            .get_optional(&path)
            .await?
            .filter(|row| row["id"].is_string()))
    }
}
