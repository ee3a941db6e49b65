//! A request to change single values of one configuration, as `kctl config set` makes it.

use kctl_protocol::codes::Code;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::canonical::build_writable;
use crate::check::check;
use crate::problem::EntryProblem;
use crate::schema::Schema;
use crate::{ConfigEntry, Scope};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Patch {
    pub plugin: String,
    pub scope: Scope,
    /// Paths such as `redis.host`, with their values. Null restores the default.
    pub values: Vec<(String, Value)>,
    pub enabled: Option<bool>,
    pub instance_name: Option<String>,
    /// Begin with kctl's version of the configuration in place of Kong's, which ends its drift.
    pub restores: bool,
}

/// A path that leads through a value without fields.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{path}: {part} is not a record, so it has no fields")]
pub struct NotARecord {
    pub path: String,
    part: String,
}

/// Reads the value of `FIELD=VALUE`. A text that is not JSON is a string.
pub fn parse_value(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| Value::from(text))
}

impl Patch {
    /// A new configuration for the patch's plugin and scope, with all defaults.
    pub fn build_empty_entry(&self) -> ConfigEntry {
        ConfigEntry::new(self.plugin.clone(), self.scope.clone())
    }

    /// Returns `entry` with the patch's values. Fields that the patch does not name are kept.
    pub fn apply_to(
        &self,
        entry: &ConfigEntry,
        schema: Option<&Schema>,
    ) -> Result<ConfigEntry, NotARecord> {
        let mut config = entry.config.unpack();
        if let Some(schema) = schema
            && !self.values.is_empty()
        {
            // Replace deprecated names: Kong rejects different values under a field's two names.
            config = build_writable(schema, &config, None).unwrap_or(config);
        }
        for (path, value) in &self.values {
            let path = strip_config_prefix(path, schema);
            // Kong drops the default of a record or map that is given. So start from that default.
            if let Some((name, _)) = path.split_once('.')
                && let Some(field) = schema.and_then(|schema| schema.config.fields.get(name))
                && let Some(default @ Value::Object(_)) = &field.default
            {
                config.entry(name).or_insert_with(|| default.clone());
            }
            assign(&mut config, path, value)?;
        }
        Ok(ConfigEntry {
            config: config.into(),
            enabled: self.enabled.unwrap_or(entry.enabled),
            instance_name: match &self.instance_name {
                Some(name) => crate::message::non_empty(name),
                None => entry.instance_name.clone(),
            },
            ..entry.clone()
        })
    }

    /// Finds unknown fields in `FIELD=null`. That removes the field, so a check of the patched
    /// entry would miss a typo. `index` is the entry's number.
    pub(crate) fn check_reset_fields(&self, schema: &Schema, index: usize) -> Vec<EntryProblem> {
        let mut nulls = Map::new();
        for (path, _) in self.values.iter().filter(|(_, value)| value.is_null()) {
            let path = strip_config_prefix(path, Some(schema));
            let _reported_elsewhere = set_field(&mut nulls, path, Value::Null);
        }
        check(schema, &nulls)
            .into_iter()
            .filter(|finding| finding.code == Code::CONFIG_FIELD_UNKNOWN)
            .map(|finding| EntryProblem::new(finding.code, index, &finding.path, finding.message))
            .collect()
    }
}

/// Reads `config.minute`, the notation of Kong's Admin API, as `minute`, unless the plugin really
/// has a field named `config`.
fn strip_config_prefix<'a>(path: &'a str, schema: Option<&Schema>) -> &'a str {
    if schema.is_some_and(|schema| schema.config.fields.contains_key("config")) {
        return path;
    }
    path.trim_prefix("config.")
}

/// Sets a field, or removes it for null: Kong fills in the default only for a missing field.
pub fn assign(
    config: &mut Map<String, Value>,
    path: &str,
    value: &Value,
) -> Result<(), NotARecord> {
    if value.is_null() {
        remove_field(config, path);
        return Ok(());
    }
    set_field(config, path, value.clone()).map_err(|part| NotARecord {
        path: path.to_owned(),
        part: part.to_owned(),
    })
}

pub fn remove_field(fields: &mut Map<String, Value>, path: &str) {
    match path.split_once('.') {
        None => drop(fields.shift_remove(path)),
        Some((record, rest)) => {
            if let Some(Value::Object(inner)) = fields.get_mut(record) {
                remove_field(inner, rest);
            }
        }
    }
}

/// Creates missing records on the way. The error is the name of a field that is not a record.
fn set_field<'a>(
    fields: &mut Map<String, Value>,
    path: &'a str,
    new: Value,
) -> Result<(), &'a str> {
    let Some((name, rest)) = path.split_once('.') else {
        fields.insert(path.to_owned(), new);
        return Ok(());
    };
    let inner = fields.entry(name).or_insert(Value::Null);
    if inner.is_null() {
        *inner = Map::new().into();
    }
    set_field(inner.as_object_mut().ok_or(name)?, rest, new)
}
