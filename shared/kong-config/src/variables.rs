//! Finds the fields that have their values from a decK file's `DECK_` variables.
//!
//! Such values may be secret, and only the user who makes the change knows them. So the revision
//! records the fields, and kctl masks them for later readers.
//!
//! A recorded path ends at `config.FIELD`, because deeper parts can be keys of a map, which may be
//! secret too. If such a key comes from a variable, the field is recorded as `config.FIELD{}`.

use kctl_protocol::configs::SecretFields;
use serde_json::Value;

use crate::ConfigEntry;
use crate::compare::EntityChange;

/// Shorter texts, such as `5` or `off`, occur everywhere by chance.
pub const MIN_DISTINCTIVE_LENGTH: usize = 5;

/// A text this long is unlikely to occur in a field's name by chance.
const MIN_LENGTH_WITHIN_KEY: usize = 12;

/// Ends the path of a field whose keys are secret too.
pub const KEYS_SUFFIX: &str = "{}";

/// Whether a part of `value` may come from a variable with this `text`.
pub fn occurs_in(text: &str, value: &Value) -> bool {
    occurs_in_scalar(text, value) || occurs_in_key(text, value)
}

/// Most keys are the names of fields, so this is stricter than [`occurs_in_scalar`]. A short text
/// never counts, a distinctive one counts as a whole key, and only a long one as a part of a key.
fn occurs_in_key(text: &str, value: &Value) -> bool {
    match value {
        Value::Array(list) => list.iter().any(|inner| occurs_in_key(text, inner)),
        Value::Object(map) if text.len() >= MIN_DISTINCTIVE_LENGTH => {
            let is_within_key =
                text.len() >= MIN_LENGTH_WITHIN_KEY && map.keys().any(|key| key.contains(text));
            is_within_key
                || map.contains_key(text)
                || map.values().any(|inner| occurs_in_key(text, inner))
        }
        _ => false,
    }
}

/// A short text counts only as a whole string or number, and a distinctive one as a part too.
fn occurs_in_scalar(text: &str, value: &Value) -> bool {
    let has_text = |scalar: &str| {
        scalar == text || (text.len() >= MIN_DISTINCTIVE_LENGTH && scalar.contains(text))
    };
    match value {
        Value::Null | Value::Bool(_) => false,
        Value::Number(number) => has_text(&number.to_string()),
        Value::String(string) => has_text(string),
        Value::Array(list) => list.iter().any(|inner| occurs_in_scalar(text, inner)),
        Value::Object(map) => map.values().any(|inner| occurs_in_scalar(text, inner)),
    }
}

/// Adds to `fields` every field that contains one of `texts`, the values of the variables.
///
/// It has to search two lists. `entries` are all configurations as the user wrote them, including
/// unchanged values. `changes` are the differences to Kong, and have a field's current name even if
/// the user wrote a deprecated one.
pub fn record_fields(
    fields: &mut SecretFields,
    texts: &[String],
    entries: &[ConfigEntry],
    changes: &[EntityChange],
) {
    if texts.is_empty() {
        return;
    }
    let has_text = |value: &Value| texts.iter().any(|text| occurs_in_scalar(text, value));
    let mut record = |plugin: &str, path: String| {
        fields.entry(plugin.to_owned()).or_default().insert(path);
    };
    for entry in entries {
        for (name, value) in entry.config.unpack() {
            let path = format!("config.{name}");
            if has_text(&value) {
                record(&entry.name, cut_to_outer_field(&path));
            }
            if texts.iter().any(|text| occurs_in_key(text, &value)) {
                record(&entry.name, format!("{path}{KEYS_SUFFIX}"));
            }
        }
    }
    for change in changes {
        for field in change.fields.iter().filter(|field| has_text(&field.new)) {
            record(&change.plugin, cut_to_outer_field(&field.path));
        }
    }
}

/// Cuts `config.redis.password` to `config.redis`.
fn cut_to_outer_field(path: &str) -> String {
    Vec::from_iter(path.split('.').take(2)).join(".")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_short_text_counts_only_as_a_whole_value() {
        assert!(occurs_in("t0ken", &json!({"headers": ["X-Key: t0ken"]})));
        assert!(occurs_in("6380", &json!(6380)));
        assert!(!occurs_in("eu", &json!("queue")));
        assert!(!occurs_in("false", &json!(false)));
    }

    #[test]
    fn a_long_text_counts_within_a_key() {
        assert!(occurs_in(
            "a-long-t0ken",
            &json!({"Bearer a-long-t0ken": "ann"})
        ));
    }

    #[test]
    fn a_whole_key_of_a_map_counts() {
        let config = json!([{"consumers": {"t0ken": "ann"}}]);
        assert!(occurs_in("t0ken", &config));
        assert!(!occurs_in("consumer", &config));
    }
}
