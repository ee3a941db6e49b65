//! Describes an entity of a Kong as an entry, as a user would write it.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use crate::canonical::minimize;
use crate::compare::{TAG, live_scope};
use crate::entry::ConfigEntry;
use crate::schema::Schema;
use crate::scope::{Scope, ScopeIndex};
use crate::secret::Secrets;

/// The entry for a row of `GET /plugins`: with names instead of ids, without defaults, and with
/// the `secrets` masked, if any are given. Applying it changes nothing. `None`: the row is no plugin entity.
pub fn export(
    row: &Map<String, Value>,
    schema: Option<&Schema>,
    secrets: Option<&Secrets>,
    objects: &ScopeIndex,
) -> Option<ConfigEntry> {
    let string_set = |field: &str| {
        let list = row.get(field)?.as_array()?.iter().filter_map(Value::as_str);
        Some(list.map(str::to_owned).collect::<BTreeSet<_>>())
    };
    let scope_ids = live_scope(row);
    let config = row
        .get("config")
        .and_then(Value::as_object)
        .cloned()
        .unwrap_or_default();
    let config = match schema {
        Some(schema) => minimize(schema, &config),
        None => config,
    };
    let mut tags = string_set("tags").unwrap_or_default();
    tags.remove(TAG);
    // The plugin's default protocols are left out, like every other default.
    let protocols = string_set("protocols")
        .filter(|protocols| schema.is_none_or(|schema| schema.protocols != *protocols));

    Some(ConfigEntry {
        name: row.get("name")?.as_str()?.to_owned(),
        id: None,
        scope: Scope::from_fn(|part| Some(objects.reference(part, scope_ids.get(part)?))),
        instance_name: row
            .get("instance_name")
            .and_then(Value::as_str)
            .map(str::to_owned),
        config: match secrets {
            Some(secrets) => secrets.masked_config(config),
            None => config.into(),
        },
        enabled: row.get("enabled").and_then(Value::as_bool).unwrap_or(true),
        protocols,
        tags,
        ordering: row
            .get("ordering")
            .filter(|ordering| !ordering.is_null())
            .cloned(),
        unknown_fields: None,
    })
}
