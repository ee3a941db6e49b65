//! Masks the values of `DECK_` variables in plans. Pipelines pass their secrets that way, and keep their logs.

use std::collections::BTreeSet;

use kctl_kong_config::declarative;
use kctl_kong_config::secret::{MASK, mask};
use kctl_shared::proto::v1::ConfigComparison;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Shorter values, such as `5` or `off`, occur everywhere by chance. They are masked only if a file uses them, and only in values.
const DISTINCT: usize = 5;

/// The texts to mask.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EnvValues(BTreeSet<String>);

impl EnvValues {
    /// The values that files use, and those of the other variables: Kong can have them from an earlier file.
    pub fn new(used: impl IntoIterator<Item = String>) -> Self {
        let set =
            std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"DECK_"));
        let others = set
            .filter_map(|(_, value)| value.into_string().ok())
            .filter(|value| value.len() >= DISTINCT);

        let mut values = Self::default();
        for value in used.into_iter().chain(others) {
            // The value is inserted before the file is parsed, so YAML can split, fold or unescape it.
            for quote in ["", "'", "\""] {
                values
                    .add(&declarative::read(&format!("{quote}{value}{quote}")).unwrap_or_default());
            }
            values
                .0
                .extend(value.lines().map(|line| line.trim().to_owned()));
        }
        values.0.remove("");
        values
    }

    fn add(&mut self, value: &Value) {
        match value {
            Value::Null => {}
            Value::Array(list) => list.iter().for_each(|inner| self.add(inner)),
            Value::Object(map) => map.values().for_each(|inner| self.add(inner)),
            Value::String(text) => drop(self.0.insert(text.trim().to_owned())),
            other => drop(self.0.insert(other.to_string())),
        }
    }

    pub fn mask(&self, comparison: &mut ConfigComparison) {
        if self.0.is_empty() {
            return;
        }
        for problem in &mut comparison.problems {
            problem.message = self.hide(&problem.message);
        }

        for change in &mut comparison.changes {
            change.scope = self.hide(&change.scope);
            change.instance_name = self.hide(&change.instance_name);
            for field in &mut change.fields {
                let [old, new] = [&field.old, &field.new]
                    .map(|json| serde_json::from_str(json).unwrap_or_default());
                let mut old = self.masked(&old);
                let masked = self.masked(&new);
                // The former value came from the variable too.
                if masked != new {
                    mask(&mut old);
                }
                (field.old, field.new) = (old.to_string(), masked.to_string());
                field.path = self.hide(&field.path);
            }
        }
    }

    /// For a message.
    pub fn hide(&self, text: &str) -> String {
        self.scrub(text, DISTINCT)
    }

    fn masked(&self, value: &Value) -> Value {
        match value {
            Value::Array(list) => list.iter().map(|inner| self.masked(inner)).collect(),
            Value::Object(map) => map
                .iter()
                .map(|(key, inner)| (self.hide(key), self.masked(inner)))
                .collect(),
            Value::String(text) => self.scrub(text, 1).into(),
            other if self.0.contains(&other.to_string()) => MASK.into(),
            other => other.clone(),
        }
    }

    fn scrub(&self, text: &str, shortest: usize) -> String {
        let mut found: Vec<_> = self
            .0
            .iter()
            .filter(|value| value.len() >= shortest && text.contains(*value))
            .collect();
        // One value can contain another.
        found.sort_by_key(|value| std::cmp::Reverse(value.len()));
        found
            .into_iter()
            .fold(text.to_owned(), |text, value| text.replace(value, MASK))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_value_is_masked_in_every_form_that_yaml_gives_it() {
        for (variable, value, masked) in [
            (
                "t0ken",
                json!(["X-Key: t0ken", "other"]),
                json!(["X-Key: ****", "other"]),
            ),
            (
                "6380",
                json!({"port": 6380, "db": 1}),
                json!({"port": "****", "db": 1}),
            ),
            (
                "[alpha, beta]",
                json!(["alpha", "beta"]),
                json!(["****", "****"]),
            ),
            ("one\n  two\n", json!("one\ntwo\n"), json!("****\n****\n")),
            ("one\\ntwo", json!("one\ntwo"), json!("****")),
            ("", json!("text"), json!("text")),
        ] {
            assert_eq!(
                EnvValues::new([variable.to_owned()]).masked(&value),
                masked,
                "{variable}"
            );
        }
    }
}
