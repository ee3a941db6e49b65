//! Keeps an entry's meaning when a release changes a default.
//!
//! Kong's database stores the defaults of the moment of a write, and kctl's entries
//! (its stored configurations) leave defaults out. So kctl records each plugin's defaults. Once a
//! release changes one, kctl writes the former value into the entries.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::canonical::{build_writable, to_comparable};
use crate::schema::{FieldKind, RecordSchema, Schema};
use crate::{ConfigEntry, PackedJson};

/// By plugin: the values of the fields that an entry leaves out.
pub type Defaults = BTreeMap<String, PackedJson>;

pub fn list_defaults(schema: &Schema) -> PackedJson {
    to_comparable(schema, &Map::new()).into()
}

/// Adds to `entries` each `former` default that differs from the default in `schemas`.
pub(crate) fn pin<'a>(
    entries: impl IntoIterator<Item = &'a mut ConfigEntry>,
    former: &Defaults,
    schemas: &BTreeMap<String, Schema>,
) {
    let mut changed = BTreeMap::new();
    for (plugin, former) in former {
        if let Some(schema) = schemas.get(plugin) {
            let values = select_changed(&former.unpack(), schema);
            if !values.is_empty() {
                changed.insert(plugin, (schema, values));
            }
        }
    }
    for entry in entries {
        if let Some((schema, values)) = changed.get(&entry.name) {
            let given = entry.config.unpack();
            // Replace deprecated names first, so that a value under one counts as given.
            let mut config = build_writable(schema, &given, None).unwrap_or(given);
            add_missing(&mut config, values, &schema.config);
            entry.config = config.into();
        }
    }
}

/// The `former` defaults that differ from those of `schema`, both in canonical form.
fn select_changed(former: &Map<String, Value>, schema: &Schema) -> Map<String, Value> {
    let present = list_defaults(schema).unpack();
    let mut changed = to_comparable(schema, former);
    changed.retain(|name, old| present.get(name) != Some(old));
    changed
}

/// Adds the `former` values of the fields that `given` leaves out, also under an old name.
pub(crate) fn add_missing(
    given: &mut Map<String, Value>,
    former: &Map<String, Value>,
    record: &RecordSchema,
) {
    for (name, old) in former {
        let has_old_name = record.aliases.iter().any(|(old_name, alias)| {
            given.contains_key(old_name) && alias.targets().iter().any(|path| path[0] == *name)
        });
        if has_old_name {
            continue;
        }
        let value = given.entry(name).or_insert_with(|| old.clone());
        if let (Value::Object(given), Value::Object(old)) = (value, old)
            && let Some(FieldKind::Record(inner)) = record.fields.get(name).map(|field| &field.kind)
        {
            add_missing(given, old, inner);
        }
    }
}
