//! Gives the plugin configurations in a rehearsal's declarative `document` the values that their
//! releases would really get on this node. `schemas` are those of the releases, by plugin.

use std::collections::BTreeMap;

use kctl_kong::entities::config_cache;
use kctl_kong_config::fit::{carry_over, fit_entity};
use kctl_kong_config::late_defaults;
use kctl_kong_config::schema::Schema;
use kctl_rehearsal::planner::id_of_copy;
use serde_json::Value;

use crate::node::KongNode;
use crate::preflight::late_defaults::read_prepared_if_cached;

/// The document with the values that releases with these `schemas` would get on this node.
pub(super) fn fit_document(
    node: &KongNode,
    document: &Value,
    schemas: &BTreeMap<String, Schema>,
) -> Value {
    let mut document = document.clone();
    imitate_cache(node, &mut document, schemas);
    fit_to_schemas(document, schemas)
}

/// The document without the values for which the schemas of their plugins have no field.
pub(super) fn fit_to_schemas(mut document: Value, schemas: &BTreeMap<String, Schema>) -> Value {
    let entities = document.get_mut("plugins").and_then(Value::as_array_mut);
    for entity in entities.into_iter().flatten() {
        if let Some(schema) = entity["name"].as_str().and_then(|name| schemas.get(name)) {
            fit_entity(schema, entity);
        }
    }
    document
}

/// Some nodes reload from a cache of their configuration. A release then reads the values that are
/// stored there, and lacks the defaults that [`late_defaults`] names.
fn imitate_cache(node: &KongNode, document: &mut Value, schemas: &BTreeMap<String, Schema>) {
    let Some(prepared) = read_prepared_if_cached(node) else {
        return;
    };
    let mut stored = config_cache::read_stored(node.prefix(), &prepared).unwrap_or_default();
    for (id, row) in stored.clone() {
        stored.insert(id_of_copy(&id), row);
    }
    let running_schemas = node.schemas().of(&node.running_plugins());

    let entities = document.get_mut("plugins").and_then(Value::as_array_mut);
    for entity in entities.into_iter().flatten() {
        let name = entity["name"].as_str().unwrap_or_default().to_owned();
        let row = entity["id"].as_str().and_then(|id| stored.get(id));
        let Some(Value::Object(config)) = entity.get_mut("config") else {
            continue;
        };
        if let Some(stored_config) = row.and_then(|row| row["config"].as_object())
            && let Some(running_schema) = running_schemas.get(&name)
        {
            carry_over(running_schema, stored_config, config);
        }
        if let Some(schema) = schemas.get(&name) {
            late_defaults::unset(schema, config);
        }
    }
}
