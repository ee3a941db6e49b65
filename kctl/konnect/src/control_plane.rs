//! Calls the REST API of one control plane in Konnect. It reads plugin schemas, plugin
//! configurations and data planes, and changes only schemas.

use std::collections::BTreeSet;
use std::fmt;

use jiff::Timestamp;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use reqwest::{Method, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::transport::KonnectTransport;

const ENTITIES: &str = "core-entities";
const DEFAULT_WORKSPACE: &str = "default";
/// A data plane pings every 30 seconds. Konnect also lists data planes that are long gone.
const MAX_SILENCE_SECONDS: i64 = 120;

/// How a kind of list is split into pages.
struct Paging {
    items_field: &'static str,
    /// The name and the value of the query parameter for the size of a page.
    size_parameter: (&'static str, &'static str),
    cursor_parameter: &'static str,
    /// JSON pointers to the cursor, or to a link that contains it.
    cursors: [&'static str; 2],
}

const ENTITY_PAGING: Paging = Paging {
    items_field: "data",
    size_parameter: ("size", "1000"),
    cursor_parameter: "offset",
    cursors: ["/offset", "/next"],
};

/// Kong's own client and the OpenAPI file disagree on the cursor's name.
const NODE_PAGING: Paging = Paging {
    items_field: "items",
    size_parameter: ("page[size]", "100"),
    cursor_parameter: "page[after]",
    cursors: ["/page/next_cursor", "/page/next"],
};

#[derive(Debug, Deserialize)]
pub struct StoredSchema {
    lua_schema: String,
    /// Seconds since 1970.
    pub updated_at: Option<i64>,
}

impl StoredSchema {
    /// An upload by hand may have lost the last line break.
    pub fn equals(&self, text: &str) -> bool {
        self.lua_schema.trim() == text.trim()
    }
}

/// A configuration of a plugin. It displays without its values.
#[derive(Debug)]
pub struct Configuration {
    workspace: String,
    pub entity: Value,
}

impl fmt::Display for Configuration {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.entity["id"]
            .as_str()
            .unwrap_or_default()
            .escape_debug();
        write!(
            formatter,
            "{id} in workspace {}",
            self.workspace.escape_debug()
        )?;
        for scope in ["service", "route", "consumer", "consumer_group"] {
            if let Some(id) = self.entity[scope]["id"].as_str() {
                write!(formatter, ", {scope} {}", id.escape_debug())?;
            }
        }
        Ok(())
    }
}

#[derive(Debug, Deserialize)]
pub struct KonnectDataPlane {
    #[serde(default)]
    pub hostname: String,
    last_ping: Option<i64>,
    config_hash: Option<String>,
}

#[derive(Deserialize)]
struct Workspace {
    name: String,
}

/// Every call can fail with `KONNECT_DENIED` or `KONNECT_FAILED`.
#[derive(Debug)]
pub struct ControlPlane {
    transport: KonnectTransport,
}

impl ControlPlane {
    /// # Errors
    /// `KONNECT_GROUP` for a group of control planes and for its members: their data planes also
    /// get configurations that kctl would not see.
    pub async fn open(transport: KonnectTransport) -> Result<Self, Fault> {
        let plane = Self { transport };
        let kind: String = plane.read_field(&[], "/config/cluster_type").await?;
        let relation = if kind == "CLUSTER_TYPE_CONTROL_PLANE_GROUP" {
            "a group"
        } else if plane.is_group_member().await? {
            "a member of a group"
        } else {
            return Ok(plane);
        };
        let message =
            format!("KCTL_KONNECT_URL names {relation} of control planes, which is not supported");
        Err(Fault::new(Code::KONNECT_GROUP, message)
            .hint("unset KCTL_KONNECT_URL, and change the schemas by hand"))
    }

    async fn is_group_member(&self) -> Result<bool, Fault> {
        let url = self.url(&["group-member-status"]);
        Ok(self.find_field(&url, "/is_member").await? == Some(true))
    }

    pub async fn find_schema(&self, plugin: &str) -> Result<Option<StoredSchema>, Fault> {
        self.find_field(&self.schema_url(plugin), "/item").await
    }

    /// Creates or replaces the schema.
    pub async fn put_schema(&self, plugin: &str, text: &str) -> Result<(), Fault> {
        let url = self.schema_url(plugin);
        let body = json!({"lua_schema": text});
        let answer = self.transport.send(Method::PUT, &url, Some(&body)).await?;
        // `send` returns `None` for 404.
        answer.map(drop).ok_or_else(|| not_found(&url))
    }

    /// Konnect refuses this while the plugin has configurations. A missing schema is no error.
    pub async fn delete_schema(&self, plugin: &str) -> Result<(), Fault> {
        let url = self.schema_url(plugin);
        self.transport.send(Method::DELETE, &url, None).await?;
        Ok(())
    }

    /// The plugin's configurations in all workspaces, including disabled ones.
    pub async fn list_configurations(&self, plugin: &str) -> Result<Vec<Configuration>, Fault> {
        let mut configurations = self.scan(&[("filter[name][eq]", plugin)]).await?;
        // Filter again: Konnect's documentation does not promise that workspaces apply the filter.
        configurations.retain(|configuration| configuration.entity["name"] == plugin);
        Ok(configurations)
    }

    pub async fn list_all_configurations(&self) -> Result<Vec<Configuration>, Fault> {
        self.scan(&[]).await
    }

    /// Lists the configurations of every workspace. `filter` has query parameters.
    async fn scan(&self, filter: &[(&str, &str)]) -> Result<Vec<Configuration>, Fault> {
        let mut configurations = Vec::new();
        for workspace in self.list_workspaces().await? {
            let mut url = match workspace.as_str() {
                DEFAULT_WORKSPACE => self.url(&[ENTITIES, "plugins"]),
                name => self.url(&[ENTITIES, name, "plugins"]),
            };
            url.query_pairs_mut().extend_pairs(filter);
            let entities = self.list::<Value>(&url, &ENTITY_PAGING).await?;
            for entity in entities.ok_or_else(|| not_found(&url))? {
                let workspace = workspace.clone();
                configurations.push(Configuration { workspace, entity });
            }
        }
        Ok(configurations)
    }

    async fn list_workspaces(&self) -> Result<BTreeSet<String>, Fault> {
        let url = self.url(&[ENTITIES, "workspaces"]);
        // Not every organization has workspaces.
        let listed = self.list::<Workspace>(&url, &ENTITY_PAGING).await?;
        let names = listed.into_iter().flatten().map(|workspace| workspace.name);
        Ok(names.chain([DEFAULT_WORKSPACE.to_owned()]).collect())
    }

    /// The connected data planes that do not run the newest configuration.
    pub async fn list_lagging_data_planes(&self) -> Result<Vec<KonnectDataPlane>, Fault> {
        let expected: String = self
            .read_field(&["expected-config-hash"], "/expected_hash")
            .await?;
        let mut planes = self.list_connected_data_planes().await?;
        planes.retain(|plane| plane.config_hash.as_ref() != Some(&expected));
        Ok(planes)
    }

    pub async fn list_connected_data_planes(&self) -> Result<Vec<KonnectDataPlane>, Fault> {
        let url = self.url(&["nodes"]);
        let listed = self.list::<KonnectDataPlane>(&url, &NODE_PAGING).await?;
        let mut planes = listed.ok_or_else(|| not_found(&url))?;
        let oldest_ping = Timestamp::now().as_second() - MAX_SILENCE_SECONDS;
        // A data plane without a time counts as connected.
        planes.retain(|plane| plane.last_ping.is_none_or(|ping| ping >= oldest_ping));
        Ok(planes)
    }

    fn url(&self, segments: &[&str]) -> Url {
        self.transport.address.join(segments)
    }

    fn schema_url(&self, plugin: &str) -> Url {
        self.url(&[ENTITIES, "plugin-schemas", plugin])
    }

    /// Like [`Self::find_field`], but 404 is an error.
    async fn read_field<T: DeserializeOwned>(
        &self,
        path: &[&str],
        pointer: &str,
    ) -> Result<T, Fault> {
        let url = self.url(path);
        self.find_field(&url, pointer)
            .await?
            .ok_or_else(|| not_found(&url))
    }

    /// Gets `url`, and reads the field at the JSON `pointer`. `None` for 404.
    async fn find_field<T: DeserializeOwned>(
        &self,
        url: &Url,
        pointer: &str,
    ) -> Result<Option<T>, Fault> {
        let Some(body) = self.transport.send(Method::GET, url, None).await? else {
            return Ok(None);
        };
        let field = body.pointer(pointer).ok_or_else(|| malformed(url))?;
        T::deserialize(field).map(Some).map_err(|_| malformed(url))
    }

    /// Reads all pages. `None` if the first one is not found.
    async fn list<T: DeserializeOwned>(
        &self,
        url: &Url,
        paging: &Paging,
    ) -> Result<Option<Vec<T>>, Fault> {
        let mut first_url = url.clone();
        first_url
            .query_pairs_mut()
            .extend_pairs([paging.size_parameter]);
        let Some(mut page) = self.transport.send(Method::GET, &first_url, None).await? else {
            return Ok(None);
        };
        let mut items = Vec::new();
        let mut seen_cursors = BTreeSet::new();
        loop {
            let page_items = paging.read_items::<T>(&page);
            items.extend(page_items.ok_or_else(|| malformed(url))?);
            let Some(cursor) = paging.find_cursor(&page, url) else {
                return Ok(Some(items));
            };
            let mut next_url = first_url.clone();
            next_url
                .query_pairs_mut()
                .append_pair(paging.cursor_parameter, &cursor);
            // A repeated cursor would make this loop endless.
            if !seen_cursors.insert(cursor) {
                return Err(malformed(url));
            }
            let next_page = self.transport.send(Method::GET, &next_url, None).await?;
            page = next_page.ok_or_else(|| not_found(url))?;
        }
    }
}

impl Paging {
    fn read_items<T: DeserializeOwned>(&self, page: &Value) -> Option<Vec<T>> {
        match page.as_object()?.get(self.items_field) {
            // The OpenAPI file lets an empty list be absent.
            None | Some(Value::Null) => Some(Vec::new()),
            Some(items) => Vec::<T>::deserialize(items).ok(),
        }
    }

    /// The cursor of the next page; `None` on the last. If the page has a link instead, this takes
    /// only the cursor from it, because the link may name another host.
    fn find_cursor(&self, page: &Value, base: &Url) -> Option<String> {
        let text = self
            .cursors
            .iter()
            .filter_map(|pointer| page.pointer(pointer)?.as_str())
            .find(|text| !text.is_empty())?;
        if let Ok(link) = base.join(text) {
            for (name, value) in link.query_pairs() {
                if name == self.cursor_parameter {
                    return Some(value.into_owned());
                }
            }
        }
        Some(text.to_owned())
    }
}

fn not_found(url: &Url) -> Fault {
    let message = format!("Konnect answered 404 Not Found for {}", url.path());
    Fault::new(Code::KONNECT_FAILED, message)
        .hint("check the region and the id in KCTL_KONNECT_URL")
}

fn malformed(url: &Url) -> Fault {
    let message = format!("the answer for {} does not fit Konnect's API", url.path());
    Fault::new(Code::KONNECT_FAILED, message).hint("check KCTL_KONNECT_URL")
}
