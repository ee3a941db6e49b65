//! Plugin configurations as messages of the API, and back.

use kctl_kong_config::{Entry, Scope};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::PluginConfig;
use serde_json::{Map, Value};

pub fn message(entry: &Entry) -> PluginConfig {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let Scope {
        service,
        route,
        consumer,
        consumer_group,
    } = &entry.scope;
    PluginConfig {
        id: text(&entry.id),
        plugin: entry.name.clone(),
        service: text(service),
        route: text(route),
        consumer: text(consumer),
        consumer_group: text(consumer_group),
        instance_name: text(&entry.instance_name),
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
pub fn entry(config: &PluginConfig) -> Result<Entry, Fault> {
    let text = |text: &String| (!text.is_empty()).then(|| text.clone());
    let invalid = |field: &str, why: &dyn std::fmt::Display| {
        let message = format!("{field} of a configuration of {}: {why}", config.plugin);
        Fault::new(Code::INVALID_REQUEST, message).hint("send a JSON object")
    };
    let json = |field: &str, text: &str| match text {
        "" => Ok(Value::Null),
        text => serde_json::from_str::<Value>(text).map_err(|e| invalid(field, &e)),
    };

    Ok(Entry {
        name: config.plugin.clone(),
        id: text(&config.id),
        scope: Scope {
            service: text(&config.service),
            route: text(&config.route),
            consumer: text(&config.consumer),
            consumer_group: text(&config.consumer_group),
        },
        instance_name: text(&config.instance_name),
        config: match json("config", &config.config)? {
            Value::Null => Map::new().into(),
            Value::Array(list) if list.is_empty() => Map::new().into(),
            Value::Object(fields) => fields.into(),
            _ => return Err(invalid("config", &"not an object")),
        },
        enabled: config.enabled.unwrap_or(true),
        protocols: (!config.protocols.is_empty())
            .then(|| config.protocols.iter().cloned().collect()),
        tags: config.tags.iter().cloned().collect(),
        ordering: Some(json("ordering", &config.ordering)?).filter(|value| !value.is_null()),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_entry_survives_the_way_through_a_message() {
        let entry: Entry = serde_json::from_value(json!({
            "name": "cors", "id": "x", "scope": {"route": "r"}, "config": {"a": [1, null]}, "enabled": false,
            "protocols": ["http"], "tags": ["t"], "ordering": {"before": {}},
        }))
        .unwrap();
        assert_eq!(super::entry(&message(&entry)).unwrap(), entry);
        let broken = PluginConfig {
            config: "[1]".into(),
            ..PluginConfig::default()
        };
        assert_eq!(
            super::entry(&broken).unwrap_err().code,
            Code::INVALID_REQUEST
        );
    }
}
