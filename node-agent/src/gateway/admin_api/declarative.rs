//! Reads and replaces the configuration of a Kong without a database.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::declarative::{self, Entities, Entity, Schemas};
use kctl_kong_config::schema::Schema;
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use super::{AdminApi, bad, encoded, refusal, shown};

impl AdminApi {
    /// The MD5 of the text that Kong loaded last; `None` if this Kong does not tell.
    pub async fn configuration_hash(&self) -> Result<Option<String>, Failure> {
        Ok(self.json("/status").await?["configuration_hash"]
            .as_str()
            .map(str::to_owned))
    }

    /// All entities that Kong runs, as a declarative configuration.
    pub async fn exported(&self) -> Result<Value, Failure> {
        let answer = self.json("/config").await?;
        let text = answer["config"]
            .as_str()
            .ok_or_else(|| bad("GET /config has no configuration"))?;
        declarative::read(text).map_err(|why| bad(&format!("GET /config: {}", why.message)))
    }

    pub async fn schemas_of(&self, entities: &Entities<'_>) -> Result<Schemas, Failure> {
        let kinds: BTreeSet<&str> = entities.iter().map(|entity| entity.kind).collect();
        let plugins: BTreeSet<&str> = entities.plugins().filter_map(Entity::name).collect();

        let mut schemas = Schemas::default();
        for kind in kinds {
            let answer = self.row(&format!("/schemas/{}", encoded(kind))).await?;
            schemas
                .kinds
                .extend(answer.map(|answer| (kind.to_owned(), Schema::of_entity(&answer))));
        }
        for plugin in plugins {
            schemas.plugins.extend(
                self.schema("", plugin)
                    .await?
                    .map(|schema| (plugin.to_owned(), schema)),
            );
        }
        Ok(schemas)
    }

    /// Loads the whole configuration, unless Kong already runs it. Returns the plugin entities that Kong rejects, by id; then it
    /// keeps its present configuration.
    ///
    /// # Errors
    /// `DECLARATIVE_CONFIG_INVALID` when Kong rejects something else in it. Otherwise as [`Self::root`].
    pub async fn load_declarative(&self, text: &str) -> Result<BTreeMap<String, Failure>, Failure> {
        const PATH: &str = "/config?check_hash=1&flatten_errors=1";
        let body = json!({ "config": text }).to_string();
        let (status, answered) = self.send(Method::POST, PATH, Some(&body)).await?;
        match status {
            StatusCode::NOT_MODIFIED => Ok(BTreeMap::new()),
            StatusCode::BAD_REQUEST => {
                let value: Value = serde_json::from_slice(&answered).unwrap_or_default();
                let errors = value["flattened_errors"].as_array().into_iter().flatten();
                let errors: Vec<RejectedEntity> = errors.filter_map(rejected).collect();
                let others: Vec<_> = errors
                    .iter()
                    .filter(|e| e.kind != "plugin")
                    .map(RejectedEntity::text)
                    .collect();
                if !others.is_empty() {
                    return Err(Failure::new(
                        Code::DECLARATIVE_CONFIG_INVALID,
                        others.join("; "),
                    ));
                }
                if errors.is_empty() {
                    return Err(Failure::new(
                        Code::DECLARATIVE_CONFIG_INVALID,
                        shown(&answered),
                    ));
                }
                let refused =
                    |e: RejectedEntity| (e.id, Failure::new(Code::ENTITY_REFUSED, e.messages));
                Ok(errors.into_iter().map(refused).collect())
            }
            // Kong answers with all entities and their secrets, which must not get into a message.
            status if status.is_success() => Ok(BTreeMap::new()),
            _ => Err(refusal(PATH, status, &answered)),
        }
    }
}

/// An entity that Kong rejects.
struct RejectedEntity {
    /// Such as "plugin".
    kind: String,
    id: String,
    name: String,
    messages: String,
}

impl RejectedEntity {
    fn text(&self) -> String {
        let name = if self.name.is_empty() {
            &self.id
        } else {
            &self.name
        };
        format!("{} {name}: {}", self.kind, self.messages)
    }
}

fn rejected(error: &Value) -> Option<RejectedEntity> {
    let part = |key: &str| {
        error
            .get(key)
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    };
    let errors = error.get("errors").and_then(Value::as_array)?;
    let text = |error: &Value| {
        let field = error
            .get("field")
            .and_then(Value::as_str)
            .map(|field| format!("{field}: "));
        let message = error
            .get("message")
            .or_else(|| error.get("messages"))
            .cloned()
            .unwrap_or_default();
        let message = message
            .as_str()
            .map_or_else(|| message.to_string(), str::to_owned);
        field.unwrap_or_default() + &message
    };
    let messages = errors.iter().map(text).collect::<Vec<_>>().join(", ");
    let kind = part("entity_type");
    let id = part("entity_id");
    let name = part("entity_name");
    Some(RejectedEntity {
        kind,
        id,
        name,
        messages,
    })
}
