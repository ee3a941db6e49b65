//! Checks a wanted configuration against the plugin's schema: names and types of its fields. Ranges and other rules are
//! left to Kong's own validation.

use kctl_shared::codes::Code;
use serde_json::{Map, Value};

use crate::canonical::{canonical_field, is_unset};
use crate::schema::{Alias, AliasTarget, Field, Kind, Record, Schema};
use crate::secret::{is_masked, is_vault_reference};

/// What is wrong with one field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub code: Code,
    /// Like `config.redis.host`.
    pub path: String,
    pub message: String,
}

/// Unknown fields, values of a wrong type, and old names that contradict the new ones.
pub fn check(schema: &Schema, config: &Map<String, Value>) -> Vec<Finding> {
    let mut checker = Checker { found: Vec::new() };
    checker.record(&schema.config, config, "config");
    checker.found
}

struct Checker {
    found: Vec<Finding>,
}

impl Checker {
    fn report(&mut self, code: Code, path: &str, message: String) {
        self.found.push(Finding {
            code,
            path: path.to_owned(),
            message,
        });
    }

    fn record(&mut self, record: &Record, given: &Map<String, Value>, path: &str) {
        for (name, value) in given {
            let path = format!("{path}.{name}");
            if let Some(field) = record.fields.get(name) {
                self.value(field, value, &path);
            } else if let Some(alias) = record.aliases.get(name) {
                self.value(&alias.field, value, &path);
                self.alias(record, alias, given, value, &path);
            } else {
                let names = record.fields.keys().chain(record.aliases.keys());
                let hint = nearest(name, names)
                    .map(|near| format!("; did you mean `{near}`?"))
                    .unwrap_or_default();
                self.report(
                    Code::CONFIG_FIELD_UNKNOWN,
                    &path,
                    format!("the plugin has no field `{path}`{hint}"),
                );
            }
        }
    }

    /// Kong rejects a configuration whose old and new names of a field have different values. A mask under the old name
    /// asks for no change, so it contradicts nothing.
    fn alias(
        &mut self,
        record: &Record,
        alias: &Alias,
        given: &Map<String, Value>,
        value: &Value,
        path: &str,
    ) {
        let paths = match &alias.now {
            AliasTarget::At(paths) => paths,
            AliasTarget::Ignored => return,
            AliasTarget::Unknown => {
                let message = format!(
                    "`{path}` is an old name, and Kong does not say what replaced it; use the new name"
                );
                return self.report(Code::CONFIG_FIELD_UNKNOWN, path, message);
            }
        };
        for new in paths {
            let Some(field) = record.at(new) else {
                continue;
            };
            let Some(present) = at(given, new).filter(|present| !present.is_null()) else {
                continue;
            };
            let translated = alias.translate(value, new, field);
            if !value.is_null()
                && !is_masked(value)
                && canonical_field(field, present) != canonical_field(field, &translated)
            {
                let parent = path.rsplit_once('.').map_or("", |(parent, _)| parent);
                let new = format!("{parent}.{}", new.join("."));
                let message = format!(
                    "`{path}` is an old name of `{new}`, and their values differ; remove `{path}`"
                );
                self.report(Code::CONFIG_FIELD_CONFLICT, path, message);
            }
        }
    }

    /// An element of a list or map. Unlike a field, it cannot be unset.
    fn element(&mut self, field: &Field, value: &Value, path: &str) {
        if is_unset(field, value) && field.kind != Kind::Any {
            self.report(
                Code::CONFIG_FIELD_TYPE,
                path,
                format!("`{path}` must not be empty"),
            );
        } else {
            self.value(field, value, path);
        }
    }

    fn value(&mut self, field: &Field, value: &Value, path: &str) {
        // Null, a mask and a reference to a vault can stand for a value of every type.
        if value.is_null() || is_masked(value) || field.referenceable && is_vault_reference(value) {
            return;
        }
        // Lua has one type for lists and maps: Kong accepts an empty one for the other.
        let is_empty = value.as_array().is_some_and(Vec::is_empty)
            || value.as_object().is_some_and(Map::is_empty);
        match (&field.kind, value) {
            (Kind::Array(element) | Kind::Set(element), Value::Array(list)) => {
                for (index, value) in list.iter().enumerate() {
                    self.element(element, value, &format!("{path}.{index}"));
                }
            }
            (Kind::Map(values), Value::Object(map)) => {
                for (key, value) in map {
                    self.element(values, value, &format!("{path}.{key}"));
                }
            }
            (Kind::Record(record), Value::Object(map)) => self.record(record, map, path),
            (Kind::Array(_) | Kind::Set(_) | Kind::Map(_) | Kind::Record(_), _) if is_empty => {}
            (kind, value) => {
                if let Some(expected) = mismatch(kind, value) {
                    let message = format!("`{path}` must be {expected}, not {}", describe(value));
                    self.report(Code::CONFIG_FIELD_TYPE, path, message);
                }
            }
        }
    }
}

/// What a field of this kind expects, if `value` is something else.
fn mismatch(kind: &Kind, value: &Value) -> Option<&'static str> {
    let (expected, fits) = match kind {
        Kind::String => ("a string", value.is_string()),
        Kind::Boolean => ("true or false", value.is_boolean()),
        Kind::Number => ("a number", value.is_number()),
        Kind::Integer => (
            "an integer",
            value.as_f64().is_some_and(|number| number.fract() == 0.0),
        ),
        Kind::Array(_) | Kind::Set(_) => ("a list", false),
        Kind::Map(_) | Kind::Record(_) => ("a map", false),
        Kind::Any => ("", true),
    };
    (!fits).then_some(expected)
}

/// Names the type only: the value can be a secret.
fn describe(value: &Value) -> &'static str {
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

fn at<'a>(given: &'a Map<String, Value>, path: &[String]) -> Option<&'a Value> {
    let (first, rest) = path.split_first()?;
    rest.iter()
        .try_fold(given.get(first)?, |value, name| value.get(name))
}

/// The name that `written` most likely means.
fn nearest<'a>(written: &str, names: impl Iterator<Item = &'a String>) -> Option<&'a str> {
    let mistakes = names.map(|name| (strsim::damerau_levenshtein(written, name), name.as_str()));
    let (mistakes, name) = mistakes.min()?;
    (mistakes * 3 <= name.len().max(3)).then_some(name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake::Kong;

    /// Code, path and message of everything that is wrong.
    fn found(plugin: &str, config: Value) -> Vec<(Code, String, String)> {
        let schema = Schema::parse(&Kong::new().schemas[plugin]).unwrap();
        let found = check(&schema, config.as_object().unwrap());
        found
            .into_iter()
            .map(|finding| (finding.code, finding.path, finding.message))
            .collect()
    }

    #[test]
    fn an_unknown_field_is_reported_with_the_nearest_name() {
        let (code, path, message) =
            found("rate-limiting", json!({"redis": {"hosts": "r"}})).remove(0);
        assert_eq!(
            (code, path.as_str()),
            (Code::CONFIG_FIELD_UNKNOWN, "config.redis.hosts")
        );
        assert_eq!(
            message,
            "the plugin has no field `config.redis.hosts`; did you mean `host`?"
        );
        let (_, _, message) = found("rate-limiting", json!({"something_else": 1})).remove(0);
        assert_eq!(message, "the plugin has no field `config.something_else`");
    }

    #[test]
    fn a_value_of_a_wrong_type_is_reported_without_the_value() {
        let wrong =
            json!({"minute": "5", "redis": {"port": 1.5, "password": 4711}, "fault_tolerant": []});
        let messages: Vec<String> = found("rate-limiting", wrong)
            .into_iter()
            .map(|(_, _, message)| message)
            .collect();
        let expected = [
            "`config.minute` must be a number, not a string",
            "`config.redis.port` must be an integer, not a fraction",
            "`config.redis.password` must be a string, not a number",
            "`config.fault_tolerant` must be true or false, not a list",
        ];
        assert_eq!(messages, expected);
        let (_, _, message) = found("shapes", json!({"paths": ["/a", ""]})).remove(0);
        assert_eq!(message, "`config.paths.1` must not be empty");
        let (_, path, _) = found("shapes", json!({"limits": {"a": {"burst": "x"}}})).remove(0);
        assert_eq!(path, "config.limits.a.burst");
    }

    #[test]
    fn values_that_kong_accepts_are_fine() {
        let fine = json!({"minute": null, "redis": {"port": 1.0, "password": "{vault://env/p}", "username": "****"}});
        assert_eq!(found("rate-limiting", fine), []);
        assert_eq!(
            found("shapes", json!({"headers": [], "methods": {}, "queue": []})),
            []
        );
    }

    #[test]
    fn an_old_name_may_not_contradict_the_new_one() {
        assert_eq!(
            found(
                "rate-limiting",
                json!({"redis_host": "r", "redis": {"host": "r"}})
            ),
            []
        );
        assert_eq!(
            found(
                "rate-limiting",
                json!({"redis_port": 1.0, "redis": {"port": 1}})
            ),
            []
        );
        assert_eq!(
            found(
                "rate-limiting",
                json!({"redis_host": "****", "redis": {"host": "r"}})
            ),
            []
        );
        let (code, path, message) = found(
            "rate-limiting",
            json!({"redis_host": "r", "redis": {"host": "s"}}),
        )
        .remove(0);
        assert_eq!(
            (code, path.as_str()),
            (Code::CONFIG_FIELD_CONFLICT, "config.redis_host")
        );
        assert!(
            message.ends_with("their values differ; remove `config.redis_host`"),
            "{message}"
        );
    }
}
