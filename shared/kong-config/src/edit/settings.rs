//! A plugin configuration in a normal form, whose fields can be compared and set one by one. A
//! field has a path, such as `["config", "redis", "port"]` or `["enabled"]`.

use std::collections::BTreeSet;

use kctl_protocol::mutant::Mutant;
use serde_json::{Map, Value, json};

use super::FieldEdit;
use crate::ConfigEntry;
use crate::canonical::{build_writable, minimize};
use crate::compare::{TAG, comparable_form, exact_form};
use crate::fit::carry_over;
use crate::patch::list_targets;
use crate::schema::{Schema, SchemaField};
use crate::secret::child_path;

/// The editable fields of a configuration: not its id, plugin or scope, and not kctl's own tag.
/// With a schema, the values are normalized, and the defaults are filled in.
#[derive(Clone, Debug)]
pub struct ConfigSettings<'a> {
    /// Edits and writes take their values from here.
    values: Value,
    /// The same values, with sorted sets and rounded fractions.
    comparable: Value,
    schema: Option<&'a Schema>,
}

impl PartialEq for ConfigSettings<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.comparable == other.comparable
    }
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
        let without_tag = |mut form: Value| {
            if let Value::Array(tags) = &mut form["tags"] {
                tags.retain(|tag| tag != TAG);
            }
            form
        };
        Self {
            values: without_tag(exact_form(entity, schema)),
            comparable: without_tag(comparable_form(entity, schema)),
            schema,
        }
    }

    /// The edits that lead to `other`.
    pub fn diff(&self, other: &Self) -> Vec<FieldEdit> {
        let mut paths = Vec::new();
        collect_differences(
            &[],
            Some(&self.comparable),
            Some(&other.comparable),
            &mut paths,
        );
        let edits = paths.into_iter().map(|path| FieldEdit {
            before: self.get(&path).cloned(),
            after: other.get(&path).cloned(),
            path,
        });
        edits.collect()
    }

    /// The paths in which `other` differs, as far as they are [comparable](Self::is_comparable).
    pub fn list_differences(&self, other: &Self) -> Vec<Vec<String>> {
        let paths = self.diff(other).into_iter().map(|edit| edit.path);
        paths.filter(|path| self.is_comparable(path)).collect()
    }

    /// Whether a difference in this field proves that a writer has changed it. It does not if the
    /// value is missing and could be any: a generated one, or a default without a schema.
    pub(super) fn is_comparable(&self, path: &[String]) -> bool {
        if Mutant::GeneratedNeverConflicts.is_planted() && self.is_generated(path) {
            return false;
        }
        let has_known_default = self.schema.is_some() && !self.is_generated(path);
        has_known_default || self.get(path).is_some_and(|value| !value.is_null())
    }

    pub(crate) fn is_generated(&self, path: &[String]) -> bool {
        let field = match (self.schema, path.split_first()) {
            (Some(schema), Some((first, rest))) if first == "config" => {
                schema.config.field_at(rest)
            }
            _ => None,
        };
        field.is_some_and(SchemaField::is_generated)
    }

    /// Whether the field has no value yet, and Kong generates one.
    pub(crate) fn is_left_to_kong(&self, path: &[String]) -> bool {
        self.get(path) == Some(&Value::Null) && self.is_generated(path)
    }

    pub(crate) fn get(&self, path: &[String]) -> Option<&Value> {
        get_field(self.values.as_object()?, path)
    }

    pub(crate) fn config(&self) -> Map<String, Value> {
        self.values["config"]
            .as_object()
            .cloned()
            .unwrap_or_default()
    }

    /// Whether setting the field to `value` would change nothing.
    pub(crate) fn has(&self, path: &[String], value: Option<&Value>) -> bool {
        self.get(path) == value || self.with([(path, value)]) == *self
    }

    pub(super) fn with<'b>(
        &self,
        fields: impl IntoIterator<Item = (&'b [String], Option<&'b Value>)>,
    ) -> Self {
        let mut entity = self.values.as_object().cloned().unwrap_or_default();
        for (path, value) in fields {
            // The fields that replaced an old name would overrule it.
            if let (Some(_), [top, rest @ ..]) = (value, path) {
                for target in list_targets(rest, self.schema.map(|schema| &schema.config)) {
                    set_field(&mut entity, &[vec![top.clone()], target].concat(), None);
                }
            }
            set_field(&mut entity, path, value);
        }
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
        let wanted = self.config();
        let Some(schema) = self.schema else {
            return wanted;
        };
        let mut edited_fields = BTreeSet::new();
        for FieldEdit { path, .. } in old.diff(self) {
            // If the entry leaves a value for Kong to generate, do not write Kong's choice into it.
            if let [first, name, ..] = &path[..]
                && first == "config"
                && !old.is_left_to_kong(&path)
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

fn collect_differences(
    path: &[String],
    before: Option<&Value>,
    after: Option<&Value>,
    paths: &mut Vec<Vec<String>>,
) {
    match (before, after) {
        _ if before == after => {}
        (Some(Value::Object(before)), Some(Value::Object(after))) => {
            let added = after.keys().filter(|name| !before.contains_key(*name));
            for name in before.keys().chain(added) {
                let path = child_path(path, name);
                collect_differences(&path, before.get(name), after.get(name), paths);
            }
        }
        _ => paths.push(path.to_vec()),
    }
}

pub(crate) fn get_field<'a>(record: &'a Map<String, Value>, path: &[String]) -> Option<&'a Value> {
    let (first, rest) = path.split_first()?;
    rest.iter()
        .try_fold(record.get(first)?, |value, name| value.get(name))
}

/// Sets the field and creates the records on the way, or removes the field for `None`.
pub(crate) fn set_field(record: &mut Map<String, Value>, path: &[String], value: Option<&Value>) {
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
