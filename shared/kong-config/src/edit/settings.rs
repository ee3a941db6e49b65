//! A plugin configuration in a normal form, whose fields can be compared and set one by one. A
//! field has a path, such as `["config", "redis", "port"]` or `["enabled"]`.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::FieldEdit;
use crate::ConfigEntry;
use crate::canonical::{build_writable, minimize};
use crate::compare::{TAG, comparable_form};
use crate::fit::carry_over;
use crate::schema::Schema;
use crate::secret::child_path;

/// The editable fields of a configuration: not its id, plugin or scope, and not kctl's own tag.
/// With a schema, the values are normalized, and the defaults are filled in.
#[derive(Clone, Debug, PartialEq)]
pub struct ConfigSettings<'a> {
    values: Value,
    schema: Option<&'a Schema>,
}

impl<'a> ConfigSettings<'a> {
    pub fn of(entry: &ConfigEntry, schema: Option<&'a Schema>) -> Self {
        let values = json!({
            "enabled": entry.enabled,
            "instance_name": entry.instance_name,
            "protocols": entry.protocols,
            "tags": entry.tags,
            "ordering": entry.ordering,
            "config": entry.config,
        });
        Self::of_entity(values.as_object().unwrap_or(&Map::new()), schema)
    }

    /// `entity` is a row of Kong, or the body of a write.
    pub fn of_entity(entity: &Map<String, Value>, schema: Option<&'a Schema>) -> Self {
        let mut values = comparable_form(entity, schema);
        if let Value::Array(tags) = &mut values["tags"] {
            tags.retain(|tag| tag != TAG);
        }
        Self { values, schema }
    }

    /// The edits that lead to `other`.
    pub fn diff(&self, other: &Self) -> Vec<FieldEdit> {
        let mut edits = Vec::new();
        collect_edits(&[], Some(&self.values), Some(&other.values), &mut edits);
        edits
    }

    /// The paths in which `other` differs, as far as they are [comparable](Self::is_comparable).
    pub fn list_differences(&self, other: &Self) -> Vec<Vec<String>> {
        let paths = self.diff(other).into_iter().map(|edit| edit.path);
        paths.filter(|path| self.is_comparable(path)).collect()
    }

    /// Whether a difference in this field proves that a writer has changed it. It does not for a
    /// generated value, which a Kong without a database chooses anew at each load. Nor does it for
    /// a missing value without a schema, which stands for an unknown default.
    pub(super) fn is_comparable(&self, path: &[String]) -> bool {
        match (self.schema, path.split_first()) {
            (Some(schema), Some((first, rest))) if first == "config" => {
                let field = schema.config.field_at(rest);
                field.is_none_or(|field| !field.is_generated())
            }
            (Some(_), _) => true,
            (None, _) => self.get(path).is_some_and(|value| !value.is_null()),
        }
    }

    pub(super) fn get(&self, path: &[String]) -> Option<&Value> {
        path.iter()
            .try_fold(&self.values, |value, name| value.get(name))
    }

    /// Whether setting the field to `value` would change nothing.
    pub(super) fn has(&self, path: &[String], value: Option<&Value>) -> bool {
        self.get(path) == value || self.with(path, value) == *self
    }

    pub(super) fn with(&self, path: &[String], value: Option<&Value>) -> Self {
        let mut entity = self.values.as_object().cloned().unwrap_or_default();
        set_field(&mut entity, path, value);
        Self::of_entity(&entity, self.schema)
    }

    /// Returns a copy of `entry` with these settings. Unchanged fields stay as the user wrote them,
    /// and so do fields that the schema lacks.
    pub fn write_into(&self, entry: &ConfigEntry) -> ConfigEntry {
        let old = Self::of(entry, self.schema);
        let mut result = entry.clone();
        let is_different = |name: &str| old.values[name] != self.values[name];
        let read_set =
            |name: &str| serde_json::from_value::<BTreeSet<String>>(self.values[name].clone()).ok();

        result.enabled = self.values["enabled"] != false;
        result.instance_name = self.values["instance_name"].as_str().map(str::to_owned);
        if is_different("protocols") {
            let default = self.schema.map(|schema| &schema.protocols);
            result.protocols = read_set("protocols").filter(|names| Some(names) != default);
        }
        if is_different("tags") {
            result.tags = read_set("tags").unwrap_or_default();
        }
        if is_different("ordering") {
            result.ordering = Some(self.values["ordering"].clone()).filter(Value::is_object);
        }
        if is_different("config") {
            result.config = self.build_config(&old, entry.config.unpack()).into();
        }
        result
    }

    /// Builds an entry's new `config` from its present one, `given`, whose normal form is `old`.
    /// Rewrites only the top-level fields in which `self` differs from `old`.
    fn build_config(&self, old: &Self, given: Map<String, Value>) -> Map<String, Value> {
        let wanted = self.values["config"].as_object();
        let wanted = wanted.cloned().unwrap_or_default();
        let Some(schema) = self.schema else {
            return wanted;
        };
        let mut edited_fields = BTreeSet::new();
        for FieldEdit { path, before, .. } in old.diff(self) {
            // If the entry leaves a value for Kong to generate, do not write Kong's choice into it.
            let is_generated = !self.is_comparable(&path);
            let is_left_to_kong = is_generated && before == Some(Value::Null);
            if let [first, name, ..] = &path[..]
                && first == "config"
                && !is_left_to_kong
            {
                edited_fields.insert(name.clone());
            }
        }
        if edited_fields.is_empty() {
            return given;
        }

        let mut without_defaults = minimize(schema, &wanted);
        // Start from `given` with its deprecated field names replaced by the current ones, because
        // Kong rejects different values under a field's two names.
        let mut config = build_writable(schema, &given, None).unwrap_or_else(|_| given.clone());
        for name in edited_fields {
            match without_defaults.shift_remove(&name) {
                Some(value) => config.insert(name, value),
                None => config.shift_remove(&name),
            };
        }
        // Copy the values whose fields the schema lacks back from `given`.
        carry_over(schema, &given, &mut config);
        config
    }
}

fn collect_edits(
    path: &[String],
    before: Option<&Value>,
    after: Option<&Value>,
    edits: &mut Vec<FieldEdit>,
) {
    match (before, after) {
        _ if before == after => {}
        (Some(Value::Object(before)), Some(Value::Object(after))) => {
            let added = after.keys().filter(|name| !before.contains_key(*name));
            for name in before.keys().chain(added) {
                let path = child_path(path, name);
                collect_edits(&path, before.get(name), after.get(name), edits);
            }
        }
        _ => edits.push(FieldEdit {
            path: path.to_vec(),
            before: before.cloned(),
            after: after.cloned(),
        }),
    }
}

/// Sets the field and creates the records on the way, or removes the field for `None`.
pub(super) fn set_field(record: &mut Map<String, Value>, path: &[String], value: Option<&Value>) {
    match (path, value) {
        ([], _) => {}
        ([name], Some(value)) => drop(record.insert(name.clone(), value.clone())),
        ([name], None) => drop(record.shift_remove(name)),
        ([name, rest @ ..], _) => {
            if value.is_some() && !record.get(name).is_some_and(Value::is_object) {
                record.insert(name.clone(), Map::new().into());
            }
            if let Some(Value::Object(inner)) = record.get_mut(name) {
                set_field(inner, rest, value);
            }
        }
    }
}
