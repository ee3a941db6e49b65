//! A request to change single values of one configuration, as `kctl config set` makes it.

use kctl_protocol::codes::Code;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::canonical::build_writable;
use crate::check::check;
use crate::edit::set_field;
use crate::problem::EntryProblem;
use crate::schema::{FieldKind, RecordSchema, Schema};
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
            let record = schema.map(|schema| &schema.config);
            let parts = split_path(path, record);
            // Kong drops the default of a record or map that is given. So start from that default.
            if let [name, _, ..] = &parts[..]
                && let Some(field) = record.and_then(|record| record.fields.get(name))
                && let Some(default @ Value::Object(_)) = &field.default
            {
                config.entry(name).or_insert_with(|| default.clone());
            }
            // A value under an old name replaces those under its new names.
            if !value.is_null() {
                for target in list_targets(&parts, record) {
                    set_field(&mut config, &target, None);
                }
            }
            assign_parts(&mut config, &parts, value)?;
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
            let parts = split_path(path, Some(&schema.config));
            set_field(&mut nulls, &parts, Some(&Value::Null));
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

/// Splits a path at its dots. The key of a map may have dots too, as `service.name` has, unless
/// the map's values have fields of their own.
fn split_path(path: &str, record: Option<&RecordSchema>) -> Vec<String> {
    let mut parts: Vec<_> = path.split('.').map(str::to_owned).collect();
    let is_plain_map = |end: &usize| {
        let field = record.and_then(|record| record.field_at(&parts[..*end]));
        let Some(FieldKind::Map(values)) = field.map(|field| &field.kind) else {
            return false;
        };
        !matches!(
            values.kind,
            FieldKind::Record(_) | FieldKind::Map(_) | FieldKind::Any
        )
    };
    if let Some(end) = (1..parts.len()).find(is_plain_map) {
        let key = parts.split_off(end).join(".");
        parts.push(key);
    }
    parts
}

/// The paths of the fields that replaced the one at `path`, if that is an old name.
pub(crate) fn list_targets(path: &[String], mut record: Option<&RecordSchema>) -> Vec<Vec<String>> {
    let Some((name, parents)) = path.split_last() else {
        return Vec::new();
    };
    for parent in parents {
        record = match record.and_then(|record| Some(&record.fields.get(parent)?.kind)) {
            Some(FieldKind::Record(inner)) => Some(inner),
            _ => None,
        };
    }
    let alias = record.and_then(|record| record.aliases.get(name));
    let targets = alias.into_iter().flat_map(|alias| alias.targets());
    targets.map(|target| [parents, target].concat()).collect()
}

/// Sets a field, or removes it for null: Kong fills in the default only for a missing field.
pub fn assign(
    config: &mut Map<String, Value>,
    path: &str,
    value: &Value,
) -> Result<(), NotARecord> {
    assign_parts(config, &split_path(path, None), value)
}

fn assign_parts(
    config: &mut Map<String, Value>,
    path: &[String],
    value: &Value,
) -> Result<(), NotARecord> {
    let mut record = &*config;
    for part in &path[..path.len().saturating_sub(1)] {
        match record.get(part) {
            Some(Value::Object(inner)) => record = inner,
            Some(inner) if !inner.is_null() && !value.is_null() => {
                return Err(NotARecord {
                    path: path.join("."),
                    part: part.clone(),
                });
            }
            _ => break,
        }
    }
    set_field(config, path, Some(value).filter(|value| !value.is_null()));
    Ok(())
}

pub fn remove_field(fields: &mut Map<String, Value>, path: &str) {
    set_field(fields, &split_path(path, None), None);
}
