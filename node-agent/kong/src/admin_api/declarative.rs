//! Reads and replaces the configuration of a Kong without a database.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::declarative::{self, DeclaredEntities, DeclaredEntity, Schemas};
use kctl_kong_config::schema::Schema;
use kctl_kong_config::secret::KongText;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use super::workspace::NO_WORKSPACE;
use super::{
    AdminApi, bad_response, error_message, percent_encode, status_failure, to_printable_line,
};
use crate::secrets::mask_complaint;

impl AdminApi {
    /// The MD5 of the text that Kong loaded last; `None` if this Kong does not tell.
    pub async fn configuration_hash(&self) -> Result<Option<String>, Failure> {
        Ok(self.get_json("/status").await?["configuration_hash"]
            .as_str()
            .map(str::to_owned))
    }

    /// All entities that Kong runs, as a declarative configuration.
    pub async fn export_config(&self) -> Result<Value, Failure> {
        let answer = self.get_json("/config").await?;
        let text = answer["config"]
            .as_str()
            .ok_or_else(|| bad_response("GET /config has no configuration"))?;
        declarative::read(text)
            .map_err(|why| bad_response(&format!("GET /config: {}", why.message)))
    }

    /// Fetches the schemas of all kinds of entities and all plugins that occur in `entities`.
    pub async fn schemas_of(&self, entities: &DeclaredEntities<'_>) -> Result<Schemas, Failure> {
        let kinds: BTreeSet<&str> = entities.iter().map(|entity| entity.kind).collect();
        let plugins: BTreeSet<&str> = entities
            .plugins()
            .filter_map(DeclaredEntity::name)
            .collect();

        let mut schemas = Schemas::default();
        for kind in kinds {
            if let Some(json) = self
                .get_optional(&format!("/schemas/{}", percent_encode(kind)))
                .await?
            {
                schemas
                    .kinds
                    .insert(kind.to_owned(), Schema::of_entity(&json));
            }
        }
        for plugin in plugins {
            if let Some(schema) = self.schema(NO_WORKSPACE, plugin).await? {
                schemas.plugins.insert(plugin.to_owned(), schema);
            }
        }
        Ok(schemas)
    }

    /// Empties this node's `kong.cache`, as each new configuration does.
    pub async fn purge_cache(&self) -> Result<(), Failure> {
        const PATH: &str = "/cache";
        let (status, body) = self.send(Method::DELETE, PATH, None).await?;
        if status.is_success() {
            Ok(())
        } else {
            Err(status_failure(PATH, status, &body))
        }
    }

    /// Loads the whole configuration, unless Kong already runs it. An empty result means success.
    /// Any other has the plugin entities that Kong rejects, by id, and Kong has loaded nothing.
    ///
    /// # Errors
    /// `DECLARATIVE_CONFIG_INVALID` when Kong rejects something else in it. Otherwise as
    /// [`Self::root`].
    pub async fn load_declarative(
        &self,
        text: &str,
    ) -> Result<BTreeMap<String, KongText>, Failure> {
        const PATH: &str = "/config?check_hash=1&flatten_errors=1";
        let body = json!({ "config": text }).to_string();
        let (status, response_body) = self.send(Method::POST, PATH, Some(&body)).await?;
        match status {
            StatusCode::NOT_MODIFIED => Ok(BTreeMap::new()),
            StatusCode::BAD_REQUEST => parse_rejected_plugins(&response_body),
            // Ignore the body: it has all entities with their secrets, which no message may quote.
            status if status.is_success() => Ok(BTreeMap::new()),
            _ => Err(status_failure(PATH, status, &response_body)),
        }
    }
}

/// Reads Kong's reasons for rejecting a configuration. Fails unless all are about plugin entities.
fn parse_rejected_plugins(body: &[u8]) -> Result<BTreeMap<String, KongText>, Failure> {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let errors = json["flattened_errors"].as_array().into_iter().flatten();
    let entities: Vec<_> = errors.filter_map(RejectedEntity::parse).collect();
    let invalid = |why: String| Err(Failure::new(Code::DECLARATIVE_CONFIG_INVALID, why));
    if entities.is_empty() {
        return invalid(to_printable_line(&mask_complaint(&error_message(body))));
    }
    let others = entities.iter().filter(|entity| entity.kind != "plugin");
    let other_errors = Vec::from_iter(others.map(RejectedEntity::describe));
    if !other_errors.is_empty() {
        return invalid(other_errors.join("; "));
    }
    let plugins = entities.into_iter();
    Ok(plugins.map(|plugin| (plugin.id, plugin.messages)).collect())
}

/// An entity that Kong rejects.
struct RejectedEntity {
    /// Such as "plugin".
    kind: String,
    id: String,
    name: String,
    messages: KongText,
}

impl RejectedEntity {
    /// Parses an item of `flattened_errors`:
    ///
    /// ```text
    /// {"entity_type": "plugin", "entity_id": "…", "entity_name": "acl",
    ///  "errors": [{"field": "config.allow", "message": "expected an array"}]}
    /// ```
    fn parse(item: &Value) -> Option<Self> {
        let text_at = |key: &str| item[key].as_str().unwrap_or_default().to_owned();
        let messages: Vec<_> = item["errors"]
            .as_array()?
            .iter()
            .map(describe_error)
            .collect();
        Some(Self {
            kind: text_at("entity_type"),
            id: text_at("entity_id"),
            name: text_at("entity_name"),
            messages: messages.join(", ").into(),
        })
    }

    fn describe(&self) -> String {
        let name = if self.name.is_empty() {
            &self.id
        } else {
            &self.name
        };
        format!("{} {name}: {}", self.kind, mask_complaint(&self.messages))
    }
}

fn describe_error(error: &Value) -> String {
    let message = match error.get("message").unwrap_or(&error["messages"]) {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    match error["field"].as_str() {
        Some(field) => format!("{field}: {message}"),
        None => message,
    }
}
