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

/// Some nodes reload from a cache of their configuration. A release then reads the cached values,
/// and lacks the defaults that Kong adds only with the next configuration ([`late_defaults`]).
fn imitate_cache(node: &KongNode, document: &mut Value, schemas: &BTreeMap<String, Schema>) {
    let Some(prepared) = read_prepared_if_cached(node) else {
        return;
    };
    let mut cached_rows = config_cache::read_stored(node.prefix(), &prepared).unwrap_or_default();
    // The document may have a copy of an entity under a derived id. It has the same cached row.
    for (id, row) in cached_rows.clone() {
        cached_rows.insert(id_of_copy(&id), row);
    }
    let running_schemas = node.schemas().of(&node.running_plugins());

    let entities = document.get_mut("plugins").and_then(Value::as_array_mut);
    for entity in entities.into_iter().flatten() {
        let name = entity["name"].as_str().unwrap_or_default().to_owned();
        let row = entity["id"].as_str().and_then(|id| cached_rows.get(id));
        let Some(Value::Object(config)) = entity.get_mut("config") else {
            continue;
        };
        // The cache also has values that Kong does not show, because the running release has no
        // field for them. Another release may read them.
        if let Some(cached_config) = row.and_then(|row| row["config"].as_object())
            && let Some(running_schema) = running_schemas.get(&name)
        {
            carry_over(running_schema, cached_config, config);
        }
        if let Some(schema) = schemas.get(&name) {
            late_defaults::unset(schema, config);
        }
    }
}
