//! Checks a wanted configuration against the plugin's schema: names and types of its fields. Ranges
//! and other rules are left to Kong's own validation.
//!
//! An [`Alias`] is an old name of a field that Kong still accepts. `****` stands for a secret value
//! that stays as Kong has it.

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::spelling::find_similar;
use serde_json::{Map, Value};

use crate::canonical::{canonical_field, is_unset};
use crate::edit::get_field;
use crate::schema::{Alias, AliasTarget, FieldKind, RecordSchema, Schema, SchemaField};
use crate::secret::{is_masked, is_vault_reference};

/// What is wrong with one field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldFinding {
    pub code: Code,
    /// Like `config.redis.host`.
    pub path: String,
    pub message: String,
}

/// Unknown fields, values of a wrong type, and old names that contradict the new ones.
pub fn check(schema: &Schema, config: &Map<String, Value>) -> Vec<FieldFinding> {
    let mut checker = Checker::default();
    checker.check_record(&schema.config, config, "config");
    checker.findings
}

#[derive(Default)]
struct Checker {
    findings: Vec<FieldFinding>,
}

impl Checker {
    fn report(&mut self, code: Code, path: &str, message: String) {
        self.findings.push(FieldFinding {
            code,
            path: path.to_owned(),
            message,
        });
    }

    fn check_record(&mut self, record: &RecordSchema, given: &Map<String, Value>, path: &str) {
        for (name, value) in given {
            let path = format!("{path}.{name}");
            if let Some(field) = record.fields.get(name) {
                self.check_value(field, value, &path);
            } else if let Some(alias) = record.aliases.get(name) {
                self.check_value(&alias.field, value, &path);
                self.check_alias(record, alias, given, value, &path);
            } else {
                let hint = suggest_field(record, name);
                let message = format!("the plugin has no field `{path}`{hint}");
                self.report(Code::CONFIG_FIELD_UNKNOWN, &path, message);
            }
        }
    }

    /// Kong rejects a configuration whose old and new names of a field have different values. A
    /// mask under the old name asks for no change, so it contradicts nothing.
    fn check_alias(
        &mut self,
        record: &RecordSchema,
        alias: &Alias,
        given: &Map<String, Value>,
        value: &Value,
        path: &str,
    ) {
        let paths = match &alias.target {
            AliasTarget::At(paths) => paths,
            AliasTarget::Ignored => return,
            // A deprecated name would lose against the default of its unknown target.
            AliasTarget::Unknown if alias.is_opaque && !alias.is_deprecated => return,
            AliasTarget::Unknown => {
                let message = format!(
                    "`{path}` is an old name, and Kong does not say what replaced it; \
                     use the new name"
                );
                return self.report(Code::CONFIG_FIELD_UNKNOWN, path, message);
            }
        };

        if value.is_null() || is_masked(value) {
            return;
        }

        for new_path in paths {
            let Some(field) = record.field_at(new_path) else {
                continue;
            };
            let is_given = |new_value: &&Value| alias.is_opaque || !new_value.is_null();
            let Some(new_value) = get_field(given, new_path).filter(is_given) else {
                continue;
            };
            let translated = alias.translate(value, new_path, field);
            if canonical_field(field, new_value) != canonical_field(field, &translated) {
                let parent = path.rsplit_once('.').map_or("", |(parent, _)| parent);
                let new = format!("{parent}.{}", new_path.join("."));
                let message = format!(
                    "`{path}` is an old name of `{new}`, and their values differ; remove `{path}`"
                );
                self.report(Code::CONFIG_FIELD_CONFLICT, path, message);
            }
        }
    }

    /// An element of a list or map. Unlike a field, it cannot be unset.
    fn check_element(&mut self, field: &SchemaField, value: &Value, path: &str) {
        if is_unset(field, value) && field.kind != FieldKind::Any {
            let message = format!("`{path}` must not be empty");
            self.report(Code::CONFIG_FIELD_TYPE, path, message);
        } else {
            self.check_value(field, value, path);
        }
    }

    fn check_value(&mut self, field: &SchemaField, value: &Value, path: &str) {
        // Null, a mask and a reference to a vault can stand for a value of every type.
        let is_from_vault = field.referenceable && is_vault_reference(value);
        if value.is_null() || is_masked(value) || is_from_vault {
            return;
        }

        if !has_type(value, &field.kind) {
            let expected = describe_kind(&field.kind);
            let message = format!("`{path}` must be {expected}, not {}", describe_type(value));
            return self.report(Code::CONFIG_FIELD_TYPE, path, message);
        }

        match (&field.kind, value) {
            (FieldKind::Array(element) | FieldKind::Set(element), Value::Array(list)) => {
                for (index, value) in list.iter().enumerate() {
                    self.check_element(element, value, &format!("{path}.{index}"));
                }
            }
            (FieldKind::Map(values), Value::Object(map)) => {
                for (key, value) in map {
                    self.check_element(values, value, &format!("{path}.{key}"));
                }
            }
            (FieldKind::Record(record), Value::Object(map)) => self.check_record(record, map, path),
            _ => {}
        }
    }
}

/// Names the type that a field of this kind expects.
fn describe_kind(kind: &FieldKind) -> &'static str {
    match kind {
        FieldKind::String => "a string",
        FieldKind::Boolean => "true or false",
        FieldKind::Number => "a number",
        FieldKind::Integer => "an integer",
        FieldKind::Array(_) | FieldKind::Set(_) => "a list",
        FieldKind::Map(_) | FieldKind::Record(_) => "a map",
        FieldKind::Any => "any value",
    }
}

/// Whether the value itself has the type `kind`. Its elements are not checked.
fn has_type(value: &Value, kind: &FieldKind) -> bool {
    // Lua has one type for lists and maps: Kong accepts an empty one for the other.
    let is_empty_list = value.as_array().is_some_and(Vec::is_empty);
    let is_empty_map = value.as_object().is_some_and(Map::is_empty);
    match kind {
        FieldKind::String => value.is_string(),
        FieldKind::Boolean => value.is_boolean(),
        FieldKind::Number => value.is_number(),
        FieldKind::Integer => value.as_f64().is_some_and(|number| number.fract() == 0.0),
        FieldKind::Array(_) | FieldKind::Set(_) => value.is_array() || is_empty_map,
        FieldKind::Map(_) | FieldKind::Record(_) => value.is_object() || is_empty_list,
        FieldKind::Any => true,
    }
}

/// Names the type only: the value can be a secret.
fn describe_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(number) if number.as_f64().is_some_and(|number| number.fract() != 0.0) => {
            "a fraction"
        }
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "a map",
    }
}

/// The end of the message about an unknown field: a similar name, or else some that exist.
fn suggest_field(record: &RecordSchema, written: &str) -> String {
    let names = record.fields.keys().chain(record.aliases.keys());
    match find_similar(written, names).first() {
        Some(nearest) => format!("; did you mean `{nearest}`?"),
        None if record.fields.is_empty() => String::new(),
        None => format!(
            "; it has {}",
            join_names(&Vec::from_iter(record.fields.keys()))
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake::Kong;

    fn findings_for(plugin: &str, config: Value) -> Vec<FieldFinding> {
        let schema = Schema::parse(&Kong::new().schemas[plugin]).unwrap();
        check(&schema, config.as_object().unwrap())
    }

    #[test]
    fn an_unknown_field_is_reported_with_the_nearest_name() {
        let typo = findings_for("rate-limiting", json!({"redis": {"hosts": "r"}})).remove(0);
        assert_eq!(typo.code, Code::CONFIG_FIELD_UNKNOWN);
        assert_eq!(typo.path, "config.redis.hosts");
        assert_eq!(
            typo.message,
            "the plugin has no field `config.redis.hosts`; did you mean `host`?"
        );

        let unrelated = findings_for("rate-limiting", json!({"something_else": 1})).remove(0);
        let expected = "the plugin has no field `config.something_else`; it has ";
        assert!(unrelated.message.starts_with(expected), "{unrelated:?}");
    }

    #[test]
    fn a_value_of_a_wrong_type_is_reported_without_the_value() {
        let wrong =
            json!({"minute": "5", "redis": {"port": 1.5, "password": 4711}, "fault_tolerant": []});
        let messages: Vec<String> = findings_for("rate-limiting", wrong)
            .into_iter()
            .map(|finding| finding.message)
            .collect();
        let expected = [
            "`config.minute` must be a number, not a string",
            "`config.redis.port` must be an integer, not a fraction",
            "`config.redis.password` must be a string, not a number",
            "`config.fault_tolerant` must be true or false, not a list",
        ];
        assert_eq!(messages, expected);
    }

    #[test]
    fn elements_of_lists_and_maps_are_checked_too() {
        let in_list = findings_for("shapes", json!({"paths": ["/a", ""]})).remove(0);
        assert_eq!(in_list.message, "`config.paths.1` must not be empty");

        let in_map = findings_for("shapes", json!({"limits": {"a": {"burst": "x"}}})).remove(0);
        assert_eq!(in_map.path, "config.limits.a.burst");
    }

    #[test]
    fn values_that_kong_accepts_are_fine() {
        let fine = json!({
            "minute": null,
            "redis": {"port": 1.0, "password": "{vault://env/p}", "username": "****"}
        });
        assert_eq!(findings_for("rate-limiting", fine), []);
        assert_eq!(
            findings_for("shapes", json!({"headers": [], "methods": {}, "queue": []})),
            []
        );
    }

    #[test]
    fn an_old_name_may_not_contradict_the_new_one() {
        assert_eq!(
            findings_for(
                "rate-limiting",
                json!({"redis_host": "r", "redis": {"host": "r"}})
            ),
            []
        );
        assert_eq!(
            findings_for(
                "rate-limiting",
                json!({"redis_port": 1.0, "redis": {"port": 1}})
            ),
            []
        );
        assert_eq!(
            findings_for(
                "rate-limiting",
                json!({"redis_host": "****", "redis": {"host": "r"}})
            ),
            []
        );

        let FieldFinding {
            code,
            path,
            message,
        } = findings_for(
            "rate-limiting",
            json!({"redis_host": "r", "redis": {"host": "s"}}),
        )
        .remove(0);
        assert_eq!(code, Code::CONFIG_FIELD_CONFLICT);
        assert_eq!(path, "config.redis_host");
        assert!(
            message.ends_with("their values differ; remove `config.redis_host`"),
            "{message}"
        );
    }
}
