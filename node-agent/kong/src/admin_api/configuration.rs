//! Reads a snapshot of Kong's plugin entities, which kctl compares with those that a user wants.
//! Also asks Kong's validator about a single entity.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::Scope;
use kctl_kong_config::compare::live_scope;
use kctl_kong_config::exchange::{KongSnapshot, RequiredData, row_digest};
use kctl_kong_config::schema::Schema;
use kctl_kong_config::scope::{Object, ScopeKind, ScopeObjects};
use kctl_kong_config::secret::KongText;
use kctl_protocol::spec::Failure;
use reqwest::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::workspace::NO_WORKSPACE;
use super::{
    AdminApi, Workspace, bad_response, consumers, error_message, parse_response, percent_encode,
    suggestable,
};

impl AdminApi {
    /// Reads the default workspace: all plugin entities, their schemas, and the services, routes
    /// and consumer groups that they can apply to. `required` names further schemas and consumers
    /// to read. A plugin that Kong has not loaded has no schema.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn configuration(&self, required: &RequiredData) -> Result<KongSnapshot, Failure> {
        let workspace = self.open_default_workspace().await?;
        let mut snapshot = KongSnapshot::default();
        add_schemas(&workspace, &mut snapshot, required.plugins.clone()).await?;

        // Read the collections concurrently, so that Kong's workers and its database share the
        // work.
        let ((), services, routes, consumer_groups) = tokio::try_join!(
            workspace.for_each_row("plugins", |_, row| snapshot.add_row(row)),
            read_objects(&workspace, "services"),
            read_objects(&workspace, "routes"),
            read_consumer_groups(&workspace),
        )?;

        snapshot.objects = ScopeObjects {
            services,
            routes,
            // There may be millions, so only the required ones are looked up below.
            consumers: Vec::new(),
            consumer_groups,
        };
        add_consumers_and_schemas(&workspace, &mut snapshot, required).await?;
        Ok(snapshot)
    }

    /// Adds the `required` schemas and consumers to a snapshot from an earlier comparison.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn complete(
        &self,
        snapshot: &mut KongSnapshot,
        required: &RequiredData,
    ) -> Result<(), Failure> {
        let workspace = self.open_default_workspace().await?;
        add_consumers_and_schemas(&workspace, snapshot, required).await
    }

    /// The service, route and consumer that a plugin entity applies to, by name where they have
    /// one.
    pub async fn scope_of(&self, entity: &Value) -> Scope {
        let mut scope = entity.as_object().map(live_scope).unwrap_or_default();
        for kind in ScopeKind::ALL {
            if let Some(id) = scope.get(kind)
                && let Ok(Some(name)) = self.name_of(NO_WORKSPACE, kind.as_str(), id).await
            {
                scope.set(kind, Some(name));
            }
        }
        scope
    }

    /// A digest of all plugin entities of the default workspace. It adds up their hashes, so their
    /// order does not matter.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn configuration_digest(&self) -> Result<u64, Failure> {
        let mut sum = 0_u64;
        let workspace = self.open_default_workspace().await?;
        workspace
            .for_each_row("plugins", |_, row| sum = sum.wrapping_add(row_digest(row)))
            .await?;
        Ok(sum)
    }

    /// The plugin's schema in the workspace with this name; `None` if the plugin is not enabled.
    pub async fn schema(&self, workspace: &str, plugin: &str) -> Result<Option<Schema>, Failure> {
        let workspace = self.open(workspace);
        let path = workspace.path(&format!("schemas/plugins/{}", percent_encode(plugin)));
        let Some(value) = self.get_optional(&path).await? else {
            return Ok(None);
        };
        Schema::parse(&value)
            .map(|schema| Some(schema.of_plugin(plugin)))
            .map_err(|e| bad_response(&format!("{path}: {e}")))
    }

    /// Runs Kong's validator on the body of a plugin entity. Returns its errors by the path of the
    /// field.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn validate(&self, body: &Value) -> Result<BTreeMap<String, KongText>, Failure> {
        const PATH: &str = "/schemas/plugins/validate";
        let (status, response_body) = self
            .send(Method::POST, PATH, Some(&body.to_string()))
            .await?;
        match status {
            StatusCode::BAD_REQUEST => {
                let value: Value = serde_json::from_slice(&response_body).unwrap_or_default();
                let mut errors = BTreeMap::new();
                flatten_errors(&mut errors, "", &value["fields"]);
                if errors.is_empty() {
                    // Kong named no field. The empty path stands for the whole entity.
                    errors.insert(String::new(), error_message(&response_body));
                }
                Ok(errors)
            }
            // Kong before 2.0 has no validator. A write then gives the verdict.
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => Ok(BTreeMap::new()),
            // 200 means that the body is valid. Any other status is a failure.
            _ => parse_response::<Value>(PATH, status, &response_body).map(|_| BTreeMap::new()),
        }
    }
}

/// Looks up the consumers anew, and adds the schemas that `snapshot` still lacks. If Kong lacks a
/// required one, also adds the names to suggest instead.
async fn add_consumers_and_schemas(
    workspace: &Workspace<'_>,
    snapshot: &mut KongSnapshot,
    required: &RequiredData,
) -> Result<(), Failure> {
    // Of the consumers, look up only those that an entity or the request refers to.
    let attached = snapshot.rows.iter().flat_map(|row| &row.scope.consumer);
    let references = attached.chain(&required.consumers).cloned().collect();
    snapshot.objects.consumers = consumers::find(workspace, references).await?;

    // Only the entities tell which other plugins need a schema.
    let configured = snapshot.rows.iter().map(|row| &row.plugin);
    let other_plugins = configured
        .chain(&required.plugins)
        .filter(|plugin| !snapshot.schemas.contains_key(*plugin))
        .cloned()
        .collect();
    add_schemas(workspace, snapshot, other_plugins).await?;

    // Boxed, because the futures of all callers would grow with it.
    snapshot.suggestable = Box::pin(suggestable::read(workspace, snapshot, required)).await;
    Ok(())
}

async fn add_schemas(
    workspace: &Workspace<'_>,
    snapshot: &mut KongSnapshot,
    plugins: BTreeSet<String>,
) -> Result<(), Failure> {
    for plugin in plugins {
        if let Some(schema) = workspace.api.schema(&workspace.name, &plugin).await? {
            snapshot.schemas.insert(plugin, schema);
        }
    }
    Ok(())
}

/// Like [`read_objects`], but a 403 also counts as no rows. Kong Enterprise answers that without a
/// licence for consumer groups, or without the right to read them.
async fn read_consumer_groups(workspace: &Workspace<'_>) -> Result<Vec<Object>, Failure> {
    match fetch_status(workspace, "consumer_groups").await? {
        StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => Ok(Vec::new()),
        _ => read_objects(workspace, "consumer_groups").await,
    }
}

/// Asks for a single row, only to learn the status that Kong answers for the collection.
async fn fetch_status(workspace: &Workspace<'_>, collection: &str) -> Result<StatusCode, Failure> {
    let path = workspace.path(&format!("{collection}?size=1"));
    let (status, _) = workspace.api.request(Method::GET, &path).await?;
    Ok(status)
}

/// All rows of a collection; none where this Kong does not have it.
async fn read_objects<T: DeserializeOwned + Send>(
    workspace: &Workspace<'_>,
    collection: &str,
) -> Result<Vec<T>, Failure> {
    let status = fetch_status(workspace, collection).await?;
    let mut objects = Vec::new();
    if status == StatusCode::NOT_FOUND {
        return Ok(objects);
    }
    let mut unreadable = None;
    let path = workspace.path(collection);
    workspace
        .for_each_row(collection, |id, row| match T::deserialize(row) {
            Ok(object) => objects.push(object),
            Err(error) => {
                unreadable = Some(bad_response(&format!(
                    "{path} has an unreadable row {id}: {error}"
                )))
            }
        })
        .await?;
    match unreadable {
        Some(failure) => Err(failure),
        None => Ok(objects),
    }
}

/// Flattens Kong's `fields`, which nests its messages like the body. For example,
/// `{"config": {"port": "required"}}` gives the path `config.port` with the message `required`.
fn flatten_errors(errors: &mut BTreeMap<String, KongText>, path: &str, value: &Value) {
    match value {
        Value::Null => {}
        Value::Object(fields) => {
            for (name, inner) in fields {
                flatten_errors(errors, &child_path(path, name), inner);
            }
        }
        Value::Array(items) if items.iter().all(Value::is_string) => {
            let texts: Vec<_> = items.iter().filter_map(Value::as_str).collect();
            errors.insert(path.to_owned(), texts.join("; ").into());
        }
        Value::Array(items) => {
            for (index, inner) in items.iter().enumerate() {
                flatten_errors(errors, &child_path(path, &index.to_string()), inner);
            }
        }
        Value::String(text) => {
            errors.insert(path.to_owned(), text.into());
        }
        other => {
            errors.insert(path.to_owned(), other.to_string().into());
        }
    }
}

fn child_path(path: &str, name: &str) -> String {
    match (path, name) {
        ("", name) => name.to_owned(),
        // Kong puts messages about the whole record under this key.
        (path, "@entity") => path.to_owned(),
        (path, name) => format!("{path}.{name}"),
    }
}
