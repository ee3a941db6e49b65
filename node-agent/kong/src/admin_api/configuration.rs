//! Reads what a comparison of plugin configurations needs, and asks Kong's validator.
//!
//! kctl compares the configurations that a user wants with the plugin *entities* that Kong has
//! stored. An entity may be limited to *objects*: a service, route, consumer or consumer group.
//! `base` is the URL prefix of the workspace, which is empty in open-source Kong.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::Scope;
use kctl_kong_config::compare::live_scope;
use kctl_kong_config::exchange::{KongSnapshot, RequiredData, row_digest};
use kctl_kong_config::schema::Schema;
use kctl_kong_config::scope::{Object, Objects, ScopeKind};
use kctl_kong_config::secret::KongText;
use kctl_protocol::spec::Failure;
use reqwest::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{AdminApi, NO_WORKSPACE, bad_response, error_message, parse_response, percent_encode};

impl AdminApi {
    /// All plugin entities of the default workspace, the schemas of the needed and the configured
    /// plugins, and the objects that plugins can be limited to. A plugin that is not enabled has no
    /// schema.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn configuration(&self, needs: &RequiredData) -> Result<KongSnapshot, Failure> {
        let base = self.default_base().await?;
        let mut snapshot = KongSnapshot::default();
        self.add_schemas(&base, &mut snapshot, needs.plugins.clone())
            .await?;

        // Read the collections concurrently, so that Kong's workers and its database share the
        // work.
        let plugins_path = format!("{base}/plugins");
        let services_path = format!("{base}/services");
        let routes_path = format!("{base}/routes");
        let groups_path = format!("{base}/consumer_groups");
        let ((), services, routes, consumer_groups) = tokio::try_join!(
            self.for_each_row(&plugins_path, |_, row| snapshot.add_row(row)),
            self.objects(&services_path),
            self.objects(&routes_path),
            self.consumer_groups(&groups_path),
        )?;

        snapshot.objects = Objects {
            services,
            routes,
            // `complete_in` looks them up.
            consumers: Vec::new(),
            consumer_groups,
        };
        self.complete_in(&base, &mut snapshot, needs).await?;
        Ok(snapshot)
    }

    /// Adds the schemas and consumers that `needs` names to a snapshot from an earlier comparison.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn complete(
        &self,
        snapshot: &mut KongSnapshot,
        needs: &RequiredData,
    ) -> Result<(), Failure> {
        self.complete_in(&self.default_base().await?, snapshot, needs)
            .await
    }

    /// Looks up the consumers anew, and adds the schemas that `snapshot` still lacks.
    async fn complete_in(
        &self,
        base: &str,
        snapshot: &mut KongSnapshot,
        needs: &RequiredData,
    ) -> Result<(), Failure> {
        // Of the consumers, look up only those that an entity or the request refers to.
        let attached = snapshot.rows.iter().flat_map(|row| &row.scope.consumer);
        let references = attached.chain(&needs.consumers).cloned().collect();
        snapshot.objects.consumers = self.consumers(base, references).await?;

        // Only the entities tell which other plugins need a schema.
        let configured = snapshot.rows.iter().map(|row| &row.plugin);
        let other_plugins = configured
            .chain(&needs.plugins)
            .filter(|plugin| !snapshot.schemas.contains_key(*plugin))
            .cloned()
            .collect();
        self.add_schemas(base, snapshot, other_plugins).await?;

        // Boxed, because the futures of all callers would grow with it.
        let suggestable = Box::pin(self.read_suggestable(base, snapshot, needs)).await;
        snapshot.suggestable = suggestable;
        Ok(())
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

    async fn add_schemas(
        &self,
        base: &str,
        snapshot: &mut KongSnapshot,
        plugins: BTreeSet<String>,
    ) -> Result<(), Failure> {
        for plugin in plugins {
            if let Some(schema) = self.schema(base, &plugin).await? {
                snapshot.schemas.insert(plugin, schema);
            }
        }
        Ok(())
    }

    /// A sum over the hashes of all plugin entities of the default workspace.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn configuration_digest(&self) -> Result<u64, Failure> {
        let mut sum = 0_u64;
        let base = self.default_base().await?;
        self.for_each_row(&format!("{base}/plugins"), |_, row| {
            sum = sum.wrapping_add(row_digest(row))
        })
        .await?;
        Ok(sum)
    }

    /// Like [`Self::objects`], but a 403 also counts as no rows. Kong Enterprise answers that
    /// without a licence for consumer groups, or without the right to read them.
    async fn consumer_groups(&self, path: &str) -> Result<Vec<Object>, Failure> {
        match self.probe_collection(path).await? {
            StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => Ok(Vec::new()),
            _ => self.objects(path).await,
        }
    }

    /// Asks for a single row, only to learn the status that Kong answers for the collection.
    async fn probe_collection(&self, path: &str) -> Result<StatusCode, Failure> {
        let (status, _) = self.request(Method::GET, &format!("{path}?size=1")).await?;
        Ok(status)
    }

    /// All rows of a collection; none where this Kong does not have it.
    async fn objects<T: DeserializeOwned + Send>(&self, path: &str) -> Result<Vec<T>, Failure> {
        let status = self.probe_collection(path).await?;
        let mut objects = Vec::new();
        if status == StatusCode::NOT_FOUND {
            return Ok(objects);
        }
        let mut unreadable = None;
        self.for_each_row(path, |id, row| match T::deserialize(row) {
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

    /// The plugin's schema in the workspace with the path `base`; `None` if the plugin is not
    /// enabled.
    pub async fn schema(&self, base: &str, plugin: &str) -> Result<Option<Schema>, Failure> {
        let path = format!("{base}/schemas/plugins/{}", percent_encode(plugin));
        let Some(value) = self.get_optional(&path).await? else {
            return Ok(None);
        };
        Schema::parse(&value)
            .map(Some)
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
