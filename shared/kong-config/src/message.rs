//! Converts between a plugin configuration ([`ConfigEntry`]) and its protobuf message.
//!
//! In the message, an empty string means an absent value, and `config` and `ordering` are JSON
//! text.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{Assignment, ConfigPatch, ConfigScope, PluginConfig};
use serde_json::{Map, Value};

use crate::patch::Patch;
use crate::{ConfigEntry, Scope};

pub fn to_message(entry: &ConfigEntry) -> PluginConfig {
    let Scope {
        service,
        route,
        consumer,
        consumer_group,
    } = &entry.scope;
    PluginConfig {
        id: or_empty(&entry.id),
        plugin: entry.name.clone(),
        service: or_empty(service),
        route: or_empty(route),
        consumer: or_empty(consumer),
        consumer_group: or_empty(consumer_group),
        instance_name: or_empty(&entry.instance_name),
        config: entry.config.to_value().to_string(),
        enabled: Some(entry.enabled),
        protocols: entry.protocols.iter().flatten().cloned().collect(),
        tags: entry.tags.iter().cloned().collect(),
        ordering: entry
            .ordering
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
    }
}

/// # Errors
/// `INVALID_REQUEST` when `config` or `ordering` is not JSON.
pub fn parse_entry(config: &PluginConfig) -> Result<ConfigEntry, Fault> {
    let plugin = &config.plugin;
    let fields = match parse_json(plugin, "config", &config.config)? {
        Value::Null => Map::new(),
        // Lua has one value for an empty list and an empty object, so accept both spellings.
        Value::Array(list) if list.is_empty() => Map::new(),
        Value::Object(fields) => fields,
        _ => return Err(invalid_field(plugin, "config", "not an object")),
    };
    let ordering = match parse_json(plugin, "ordering", &config.ordering)? {
        Value::Null => None,
        ordering => Some(ordering),
    };

    Ok(ConfigEntry {
        name: config.plugin.clone(),
        id: non_empty(&config.id),
        scope: Scope {
            service: non_empty(&config.service),
            route: non_empty(&config.route),
            consumer: non_empty(&config.consumer),
            consumer_group: non_empty(&config.consumer_group),
        },
        instance_name: non_empty(&config.instance_name),
        config: fields.into(),
        enabled: config.enabled.unwrap_or(true),
        protocols: (!config.protocols.is_empty())
            .then(|| config.protocols.iter().cloned().collect()),
        tags: config.tags.iter().cloned().collect(),
        ordering,
        unknown_fields: None,
    })
}

/// # Errors
/// `INVALID_REQUEST` when a value is not JSON.
pub fn parse_patch(patch: &ConfigPatch) -> Result<Patch, Fault> {
    let mut values = Vec::new();
    for Assignment { path, value } in &patch.values {
        values.push((path.clone(), parse_json(&patch.plugin, path, value)?));
    }
    Ok(Patch {
        plugin: patch.plugin.clone(),
        scope: parse_scope(&patch.scope.clone().unwrap_or_default()),
        values,
        enabled: patch.enabled,
        instance_name: patch.instance_name.clone(),
        restores: patch.restore,
    })
}

pub fn parse_scope(scope: &ConfigScope) -> Scope {
    Scope {
        service: non_empty(&scope.service),
        route: non_empty(&scope.route),
        consumer: non_empty(&scope.consumer),
        consumer_group: non_empty(&scope.consumer_group),
    }
}

/// Parses the text of a field. An empty text is `null`.
fn parse_json(plugin: &str, field: &str, text: &str) -> Result<Value, Fault> {
    if text.is_empty() {
        return Ok(Value::Null);
    }
    serde_json::from_str(text).map_err(|error| invalid_field(plugin, field, &error.to_string()))
}

fn invalid_field(plugin: &str, field: &str, why: &str) -> Fault {
    let message = format!("{field} of a configuration of {plugin}: {why}");
    Fault::new(Code::INVALID_REQUEST, message).hint("send a JSON object")
}

fn or_empty(text: &Option<String>) -> String {
    text.clone().unwrap_or_default()
}

pub fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_entry_round_trips_through_a_message() {
        let entry: ConfigEntry = serde_json::from_value(json!({
            "name": "cors",
            "id": "x",
            "scope": {"route": "r"},
            "config": {"a": [1, null]},
            "enabled": false,
            "protocols": ["http"],
            "tags": ["t"],
            "ordering": {"before": {}},
        }))
        .unwrap();
        assert_eq!(super::parse_entry(&to_message(&entry)).unwrap(), entry);
    }

    #[test]
    fn a_config_that_is_not_an_object_is_rejected() {
        let broken = PluginConfig {
            config: "[1]".into(),
            ..PluginConfig::default()
        };
        assert_eq!(
            super::parse_entry(&broken).unwrap_err().code,
            Code::INVALID_REQUEST
        );
    }
}
