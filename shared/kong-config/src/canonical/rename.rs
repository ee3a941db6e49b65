//! Moves values from the deprecated names of fields to the current ones, as Kong does: `redis_host`
//! becomes `redis.host`. A value that only Kong can translate stays under its old name.

use std::borrow::Cow;

use serde_json::{Map, Value};

use super::canonicalize;
use crate::defaults::add_missing;
use crate::edit::{get_field, set_field};
use crate::schema::{Alias, AliasTarget, FieldKind, RecordSchema, Schema};

/// The fields of a record under their present names. A value under the new name wins over the one
/// under the old name.
pub(super) fn apply_aliases<'a>(
    record: &RecordSchema,
    given: &'a Map<String, Value>,
) -> Cow<'a, Map<String, Value>> {
    if !given.keys().any(|name| record.aliases.contains_key(name)) {
        return Cow::Borrowed(given);
    }

    let current_fields = given
        .iter()
        .filter(|(name, _)| !record.aliases.contains_key(*name));
    let mut config: Map<String, Value> = current_fields
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    for (name, alias) in &record.aliases {
        match given.get(name) {
            Some(value) if !alias.is_opaque => move_to_new_names(record, alias, value, &mut config),
            Some(value) if !value.is_null() && !has_new_names(alias, given) => {
                config.insert(name.clone(), value.clone());
            }
            _ => {}
        }
    }
    Cow::Owned(config)
}

/// For a `config` that Kong has got already: replaces the old names that only Kong can translate.
/// The fields that they stand for get the values of `live`. If these are unknown, all do that
/// `config` leaves out. Returns whether `config` had such a name.
pub(crate) fn assume_translated(
    schema: &Schema,
    config: &mut Map<String, Value>,
    live: impl FnOnce() -> Map<String, Value>,
) -> bool {
    let old_names = list_opaque_names(&schema.config, config);
    if old_names.is_empty() {
        return false;
    }
    let live = canonicalize(schema, &live());
    for (path, alias) in old_names {
        set_field(config, &path, None);
        if alias.target == AliasTarget::Unknown {
            add_missing(config, &live, &schema.config);
        }
        for target in alias.targets() {
            let target = [&path[..path.len() - 1], target].concat();
            if get_field(config, &target).is_none() {
                set_field(config, &target, get_field(&live, &target));
            }
        }
    }
    true
}

/// The old names in `config` that only Kong can translate, with their paths.
pub(crate) fn list_opaque_names<'a>(
    record: &'a RecordSchema,
    config: &Map<String, Value>,
) -> Vec<(Vec<String>, &'a Alias)> {
    let mut names = Vec::new();
    for (name, value) in config {
        let kind = record.fields.get(name).map(|field| &field.kind);
        if let (Some(FieldKind::Record(inner)), Value::Object(fields)) = (kind, value) {
            for (mut path, alias) in list_opaque_names(inner, fields) {
                path.insert(0, name.clone());
                names.push((path, alias));
            }
        }
        let alias = record.aliases.get(name).filter(|alias| alias.is_opaque);
        names.extend(alias.map(|alias| (vec![name.clone()], alias)));
    }
    names
}

/// Kong's rows show an old name beside the new ones, which then have the real values.
fn has_new_names(alias: &Alias, given: &Map<String, Value>) -> bool {
    let paths = alias.targets();
    !paths.is_empty() && paths.iter().all(|path| get_field(given, path).is_some())
}

fn move_to_new_names(
    record: &RecordSchema,
    alias: &Alias,
    value: &Value,
    config: &mut Map<String, Value>,
) {
    let paths = alias.targets();
    // Enterprise's `redis.timeout` stands for three fields and has no effect if it is null.
    if value.is_null() && paths.len() > 1 {
        return;
    }
    for path in paths {
        if let Some(field) = record.field_at(path) {
            set_if_unset(config, path, alias.translate(value, path, field));
        }
    }
}

/// Sets the value at `path` unless there is one, and creates the records on the way.
fn set_if_unset(config: &mut Map<String, Value>, path: &[String], value: Value) {
    match path {
        [] => {}
        [name] => {
            let slot = config.entry(name.clone()).or_insert(Value::Null);
            if slot.is_null() {
                *slot = value;
            }
        }
        [name, rest @ ..] => {
            let inner = config
                .entry(name.clone())
                .or_insert_with(|| Value::Object(Map::new()));
            // An empty list can stand for an empty record, because Lua has one type for both.
            let is_record_unset = inner.is_null() || inner.as_array().is_some_and(Vec::is_empty);
            // Kong returns `redis_host: null` beside `redis: null`; this must not create a record.
            if is_record_unset && !value.is_null() {
                *inner = Value::Object(Map::new());
            }
            if let Some(inner) = inner.as_object_mut() {
                set_if_unset(inner, rest, value);
            }
        }
    }
}
