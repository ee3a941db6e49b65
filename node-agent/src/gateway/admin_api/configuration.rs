//! Reads what a comparison of plugin configurations needs, and asks Kong's validator.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::Scope;
use kctl_kong_config::compare::live_scope;
use kctl_kong_config::exchange::{KongSnapshot, Needs, row_digest};
use kctl_kong_config::schema::Schema;
use kctl_kong_config::scope::{Object, Objects, ScopeKind};
use kctl_shared::spec::Failure;
use reqwest::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{AdminApi, DEFAULT_WORKSPACE, answer, bad, encoded, prefix, shown};

impl AdminApi {
    /// All plugin entities of the default workspace, the schemas of the needed and the configured plugins, and the objects
    /// that plugins can be limited to. A plugin that is not enabled has no schema.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn configuration(&self, needs: &Needs) -> Result<KongSnapshot, Failure> {
        let plugins = &needs.plugins;
        let base = self.default_workspace().await?;
        let mut kong = KongSnapshot::default();
        self.add_schemas(&base, &mut kong, plugins.clone()).await?;
        let paths = ["plugins", "services", "routes", "consumer_groups"]
            .map(|kind| format!("{base}/{kind}"));
        let [plugins_path, services, routes, groups] = &paths;
        // Kong's workers and its database share the work.
        let ((), services, routes, consumer_groups) = tokio::try_join!(
            self.each_row(plugins_path, |_, row| kong.add_row(row)),
            self.objects(services),
            self.objects(routes),
            self.consumer_groups(groups),
        )?;

        let attached = kong.rows.iter().flat_map(|row| &row.scope.consumer);
        let references = attached.chain(&needs.consumers).cloned().collect();
        let consumers = self.consumers(&base, references).await?;
        kong.objects = Objects {
            services,
            routes,
            consumers,
            consumer_groups,
        };
        let configured = kong.rows.iter().map(|row| &row.plugin);
        let others = configured
            .filter(|plugin| !plugins.contains(*plugin))
            .cloned()
            .collect();
        self.add_schemas(&base, &mut kong, others).await?;
        Ok(kong)
    }

    /// What a plugin entity is limited to, with names where they can be found.
    pub async fn scope_of(&self, entity: &Value) -> Scope {
        let mut scope = entity.as_object().map(live_scope).unwrap_or_default();
        for part in ScopeKind::ALL {
            if let Some(id) = scope.get(part)
                && let Ok(Some(name)) = self.name_of("", part.as_str(), id).await
            {
                scope.set(part, Some(name));
            }
        }
        scope
    }

    async fn add_schemas(
        &self,
        base: &str,
        kong: &mut KongSnapshot,
        plugins: BTreeSet<String>,
    ) -> Result<(), Failure> {
        for plugin in plugins {
            if let Some(schema) = self.schema(base, &plugin).await? {
                kong.schemas.insert(plugin, schema);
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
        let base = self.default_workspace().await?;
        self.each_row(&format!("{base}/plugins"), |_, row| {
            sum = sum.wrapping_add(row_digest(row))
        })
        .await?;
        Ok(sum)
    }

    /// The path before all requests to the default workspace.
    async fn default_workspace(&self) -> Result<String, Failure> {
        let workspaces = self.workspaces().await?;
        let workspace = workspaces
            .iter()
            .find(|name| *name == DEFAULT_WORKSPACE)
            .or(workspaces.first());
        Ok(prefix(workspace.map(String::as_str).unwrap_or_default()))
    }

    /// Kong Enterprise answers 403 without a licence for consumer groups, or without the right to read them.
    async fn consumer_groups(&self, path: &str) -> Result<Vec<Object>, Failure> {
        match self.ask(Method::GET, &format!("{path}?size=1")).await? {
            (StatusCode::FORBIDDEN | StatusCode::NOT_FOUND, _) => Ok(Vec::new()),
            _ => self.objects(path).await,
        }
    }

    /// All rows of a collection; none where this Kong does not have it.
    async fn objects<T: DeserializeOwned + Send>(&self, path: &str) -> Result<Vec<T>, Failure> {
        let (status, _) = self.ask(Method::GET, &format!("{path}?size=1")).await?;
        let mut objects = Vec::new();
        if status == StatusCode::NOT_FOUND {
            return Ok(objects);
        }
        let mut unreadable = None;
        self.each_row(path, |id, row| match T::deserialize(row) {
            Ok(object) => objects.push(object),
            Err(error) => {
                unreadable = Some(bad(&format!("{path} has an unreadable row {id}: {error}")))
            }
        })
        .await?;
        unreadable.map_or(Ok(objects), Err)
    }

    /// `None`: the plugin is not enabled.
    pub async fn schema(&self, base: &str, plugin: &str) -> Result<Option<Schema>, Failure> {
        let path = format!("{base}/schemas/plugins/{}", encoded(plugin));
        let Some(value) = self.row(&path).await? else {
            return Ok(None);
        };
        Schema::parse(&value)
            .map(Some)
            .map_err(|e| bad(&format!("{path}: {e}")))
    }

    /// What Kong's validator has against the body of a plugin entity: messages by the path of the field.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn validate(&self, body: &Value) -> Result<BTreeMap<String, String>, Failure> {
        const PATH: &str = "/schemas/plugins/validate";
        let (status, answered) = self
            .send(Method::POST, PATH, Some(&body.to_string()))
            .await?;
        match status {
            StatusCode::BAD_REQUEST => {
                let value: Value = serde_json::from_slice(&answered).unwrap_or_default();
                let mut found = BTreeMap::new();
                collect(&mut found, "", &value["fields"]);
                if found.is_empty() {
                    found.insert(String::new(), shown(&answered));
                }
                Ok(found)
            }
            // Kong before 2.0 has no validator. A write then gives the verdict.
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => Ok(BTreeMap::new()),
            _ => answer::<Value>(PATH, status, &answered).map(|_| BTreeMap::new()),
        }
    }
}

/// Flattens Kong's `fields`, which nests its messages like the body.
fn collect(found: &mut BTreeMap<String, String>, path: &str, value: &Value) {
    let below = |part: &str| match (path, part) {
        ("", part) => part.to_owned(),
        // Messages about the whole record.
        (path, "@entity") => path.to_owned(),
        (path, part) => format!("{path}.{part}"),
    };
    match value {
        Value::Null => {}
        Value::Object(fields) => fields
            .iter()
            .for_each(|(part, inner)| collect(found, &below(part), inner)),
        Value::Array(items) if items.iter().all(Value::is_string) => {
            let texts: Vec<_> = items.iter().filter_map(Value::as_str).collect();
            found.insert(path.to_owned(), texts.join("; "));
        }
        Value::Array(items) => {
            for (index, inner) in items.iter().enumerate() {
                collect(found, &below(&index.to_string()), inner);
            }
        }
        Value::String(text) => drop(found.insert(path.to_owned(), text.clone())),
        other => drop(found.insert(path.to_owned(), other.to_string())),
    }
}
