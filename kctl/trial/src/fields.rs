//! Fits the values of `FIELD=VALUE` to the schemas of the tried plugins. Pure.

use kctl_apply::problem::explain_quoting;
use kctl_kong_config::patch::remove_field;
use kctl_lint::InspectedSchema;
use kctl_protocol::spelling::did_you_mean;
use serde_json::{Map, Value};

use crate::staged::StagedPlugin;

/// Returns the values for each of `plugins`. A field goes to the first plugin that has it, and
/// `PLUGIN.FIELD` to that plugin. An unknown field goes to the first plugin, so that Kong reports
/// it.
pub fn distribute(config: &Value, plugins: &[StagedPlugin<'_>]) -> Vec<Value> {
    let config = unwrap_config(config, plugins[0].schema.as_ref());
    let mut configs = vec![Value::Object(Map::new()); plugins.len()];
    for (field, value) in config.as_object().into_iter().flatten() {
        let owner = plugins.iter().position(|plugin| has_field(plugin, field));
        let named = plugins
            .iter()
            .position(|plugin| plugin.name().as_str() == field);
        match (owner, named) {
            (None, Some(position)) if value.is_object() => merge(&mut configs[position], value),
            _ => merge(&mut configs[owner.unwrap_or(0)][field], value),
        }
    }
    configs
}

fn has_field(plugin: &StagedPlugin<'_>, field: &str) -> bool {
    let path = format!("config.{field}");
    plugin
        .schema
        .as_ref()
        .is_some_and(|schema| schema.fields.contains_key(&path))
}

/// Writes `values` over `config`. Records keep their other fields.
pub fn merge(config: &mut Value, values: &Value) {
    match values {
        Value::Object(fields) if config.is_object() => {
            for (field, value) in fields {
                merge(&mut config[field], value);
            }
        }
        _ => config.clone_from(values),
    }
}

/// A schema demands a field with `required = true`, or with `ne = null` ("not equal").
pub fn is_required(schema: &InspectedSchema, path: &str) -> bool {
    schema.fields.get(path).is_some_and(|attributes| {
        attributes.get("required") == Some(&Value::Bool(true))
            || attributes.get("ne") == Some(&Value::Null)
    })
}

/// The fields at the top of `config`.
pub fn list_names(schema: &InspectedSchema) -> impl Iterator<Item = &str> {
    schema
        .fields
        .keys()
        .filter_map(|path| path.strip_prefix("config."))
        // These characters lead into a record, an array or a map.
        .filter(|field| !field.contains(['.', '[', '{']))
}

/// Says how to correct the first misspelt field or unquoted value in `values`, the record at
/// `path`.
pub fn suggest_correction(schema: &InspectedSchema, path: &str, values: &Value) -> Option<String> {
    let prefix = format!("{path}.");
    values.as_object()?.iter().find_map(|(name, value)| {
        let path = format!("{prefix}{name}");
        let Some(attributes) = schema.fields.get(&path) else {
            let names = schema
                .fields
                .keys()
                .filter_map(|known| known.strip_prefix(&prefix));
            let similar = did_you_mean(name, names.filter(|name| !name.contains(['[', '{'])));
            return (!similar.is_empty()).then(|| format!("it has no field {name}{similar}"));
        };
        match (attributes.get("type")?.as_str()?, value) {
            ("record", _) => suggest_correction(schema, &path, value),
            ("string", Value::Number(_) | Value::Bool(_))
            | ("array" | "set", Value::String(_) | Value::Number(_)) => {
                Some(explain_quoting(&path))
            }
            _ => None,
        }
    })
}

/// Whether a required field has no default. Kong fills in a required record itself.
pub fn needs_values(schema: &InspectedSchema) -> bool {
    list_names(schema).any(|field| {
        let path = format!("config.{field}");
        let attributes = &schema.fields[&path];
        let is_record = attributes.get("type").and_then(Value::as_str) == Some("record");
        is_required(schema, &path) && !attributes.contains_key("default") && !is_record
    })
}

/// Reads `config.minute=5`, the notation of Kong's Admin API, as `minute=5`, unless the plugin may
/// have a field named `config`.
fn unwrap_config(config: &Value, schema: Option<&InspectedSchema>) -> Value {
    // A schema lists the plugin's field `x` under the path `config.x`.
    let has_no_field_named_config =
        schema.is_some_and(|schema| !schema.fields.contains_key("config.config"));
    let has_one_field = config.as_object().is_some_and(|fields| fields.len() == 1);
    let inner = &config["config"];
    if has_no_field_named_config && has_one_field && inner.is_object() {
        inner.clone()
    } else {
        config.clone()
    }
}

/// Fits `config` to the release with the schema `own`, when `--against` compares it with another
/// release. Removes the fields that only the `other` schema has, and returns their paths. A field
/// that both lack stays, so that Kong reports a misspelt name.
pub fn remove_foreign_fields(
    config: &mut Value,
    own: &InspectedSchema,
    other: &InspectedSchema,
) -> Vec<String> {
    let foreign_paths = other
        .fields
        .keys()
        .filter(|path| !may_have_field(own, path));

    let mut removed = Vec::new();
    for field in foreign_paths.filter_map(|path| path.strip_prefix("config.")) {
        let before = config.clone();
        if let Value::Object(fields) = config {
            remove_field(fields, field);
        }
        if *config != before {
            removed.push(field.to_owned());
        }
    }
    removed
}

/// Whether the plugin's schema is known to have no `config` record.
pub fn lacks_config(plugin: &StagedPlugin<'_>) -> bool {
    let schema = plugin.schema.as_ref();
    schema.is_some_and(|schema| !may_have_field(schema, "config"))
}

/// The schema comes from the linter, which only simulates some of Kong's modules. The parts that
/// depend on those may have any field.
fn may_have_field(schema: &InspectedSchema, path: &str) -> bool {
    // `simulated` has their paths, which may end in a wildcard.
    let mut unknown_parts = schema
        .simulated
        .iter()
        .map(|part| part.trim_end_matches('*'));
    schema.fields.contains_key(path) || unknown_parts.any(|part| path.starts_with(part))
}
