//! Finds the fields that have their values from a decK file's `DECK_` variables.
//!
//! Only the writer of a revision knows these values, so the revision records the fields for later
//! readers. It names outermost fields: deeper parts of a path can be keys of a map, which are values.

use kctl_shared::configs::SecretFields;
use serde_json::Value;

use crate::Entry;
use crate::compare::Change;

/// Shorter texts, such as `5` or `off`, occur everywhere by chance.
pub const MIN_DISTINCTIVE_LENGTH: usize = 5;

/// Whether a part of `value` may come from a variable with this `text`.
pub fn occurs_in(text: &str, value: &Value) -> bool {
    let has_text = |scalar: &str| {
        scalar == text || (text.len() >= MIN_DISTINCTIVE_LENGTH && scalar.contains(text))
    };
    match value {
        Value::Null | Value::Bool(_) => false,
        Value::Number(number) => has_text(&number.to_string()),
        Value::String(string) => has_text(string),
        Value::Array(list) => list.iter().any(|inner| occurs_in(text, inner)),
        Value::Object(map) => map.values().any(|inner| occurs_in(text, inner)),
    }
}

/// Adds to `fields` where a request has one of the `texts`. Its `entries` include unchanged values,
/// and its `changes` have the present names of renamed fields.
pub fn record_fields(
    fields: &mut SecretFields,
    texts: &[String],
    entries: &[Entry],
    changes: &[Change],
) {
    if texts.is_empty() {
        return;
    }
    let mut record = |plugin: &str, path: &str, value: &Value| {
        if texts.iter().any(|text| occurs_in(text, value)) {
            let outermost: Vec<_> = path.split('.').take(2).collect();
            fields
                .entry(plugin.to_owned())
                .or_default()
                .insert(outermost.join("."));
        }
    };
    for entry in entries {
        for (name, value) in entry.config.unpack() {
            record(&entry.name, &format!("config.{name}"), &value);
        }
    }
    for change in changes {
        for field in &change.fields {
            record(&change.plugin, &field.path, &field.new);
        }
    }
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
}
