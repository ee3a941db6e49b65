//! Masks the values of `DECK_` environment variables in the output of the commands that compare or
//! change plugin configurations.
//!
//! A decK file (Kong's declarative configuration) can take values from such variables. CI pipelines
//! pass their secrets that way and keep their logs, so kctl must not print the values.

use kctl_kong_config::declarative;
use kctl_kong_config::secret::{Finder, MASK, mask, mask_field_by_signs, mask_ranges};
use kctl_kong_config::variables::{MIN_DISTINCTIVE_LENGTH, occurs_in};
use kctl_protocol::proto::v1::{ConfigChange, ConfigComparison, ConfigsRequest, RehearsalView};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// In the value of a field, even the shortest text is masked. In messages and names, that would
/// hide ordinary words, so a text needs [`MIN_DISTINCTIVE_LENGTH`] there.
const ANY_LENGTH: usize = 1;

/// The texts to mask.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EnvValues(Finder);

impl EnvValues {
    /// Collects the values that the files have `used`, and those of all other `DECK_` variables.
    /// Kong may have the latter from an earlier file, so they can appear as old values.
    pub fn new(used: impl IntoIterator<Item = String>) -> Self {
        let deck_variables =
            std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"DECK_"));
        let others = deck_variables
            .filter_map(|(_, value)| value.into_string().ok())
            .filter(|value| value.len() >= MIN_DISTINCTIVE_LENGTH);

        let mut values = Self::default();
        for value in used.into_iter().chain(others) {
            // The value is inserted into the file's text before parsing, so YAML may split, fold or
            // unescape it. Add what it becomes without quotes and within each kind of quotes.
            for quote in ["", "'", "\""] {
                let parsed = declarative::read(&format!("{quote}{value}{quote}"));
                values.add_scalars(&parsed.unwrap_or_default());
            }
            value.lines().for_each(|line| values.0.add(line.trim()));
        }
        values
    }

    /// For a command that reads no files: the values of all `DECK_` variables.
    pub fn without_files() -> Self {
        Self::new([])
    }

    /// The texts that the request contains. The leader must not get the others, such as decK's
    /// token.
    pub fn list_used_in(&self, request: &ConfigsRequest) -> Vec<String> {
        if self.0.values().is_empty() {
            return Vec::new();
        }
        let configs: Value = request
            .configs
            .iter()
            .filter_map(|config| serde_json::from_str::<Value>(&config.config).ok())
            .collect();
        self.select(|text| occurs_in(text, &configs)).collect()
    }

    /// The texts that a saved plan contains anyway. Its file must not reveal others, such as decK's
    /// token. Unlike [`Self::list_used_in`], this includes names, old values and short texts.
    pub fn select_for_plan(&self, request: &ConfigsRequest, changes: &[ConfigChange]) -> Self {
        let plan = serde_json::json!([request, changes]).to_string();
        let texts = self.select(|text| {
            let in_name = escape_for_json(text);
            // The values of configurations are JSON within JSON.
            let in_value = escape_for_json(&in_name);
            plan.contains(&in_name) || plan.contains(&in_value)
        });
        Self(texts.collect())
    }

    fn select(&self, is_wanted: impl Fn(&str) -> bool) -> impl Iterator<Item = String> {
        let texts = self.0.values().iter();
        texts.filter(move |text| is_wanted(text)).cloned()
    }

    /// These texts, and the values of this process's `DECK_` variables.
    pub fn merge_with_environment(&self) -> Self {
        let texts = self.0.values() | Self::without_files().0.values();
        Self(texts.into_iter().collect())
    }

    /// Adds every scalar inside `value`.
    fn add_scalars(&mut self, value: &Value) {
        match value {
            Value::Null => {}
            Value::Array(list) => list.iter().for_each(|inner| self.add_scalars(inner)),
            Value::Object(map) => map.values().for_each(|inner| self.add_scalars(inner)),
            Value::String(text) => self.0.add(text.trim()),
            other => self.0.add(&other.to_string()),
        }
    }

    pub fn mask(&self, comparison: &mut ConfigComparison) {
        for problem in &mut comparison.problems {
            problem.message = self.mask_text(&problem.message);
        }
        let harm = comparison.harm.iter_mut().map(|harm| &mut harm.message);
        for text in comparison.warnings.iter_mut().chain(harm) {
            *text = self.mask_text(text);
        }
        self.mask_changes(&mut comparison.changes);
        if let Some(rehearsal) = &mut comparison.rehearsal {
            self.mask_rehearsal(rehearsal);
        }
    }

    /// The node masks configured values, but a variable may also give a route its name or path.
    pub fn mask_rehearsal(&self, rehearsal: &mut RehearsalView) {
        let mut texts: Vec<&mut String> = Vec::new();
        for difference in &mut rehearsal.differences {
            texts.extend([
                &mut difference.place,
                &mut difference.request,
                &mut difference.change,
                &mut difference.message,
                &mut difference.command,
            ]);
            texts.extend(&mut difference.assumptions);
        }
        for gap in &mut rehearsal.gaps {
            texts.extend([&mut gap.place, &mut gap.reason, &mut gap.message]);
        }
        for text in texts {
            *text = self.mask_text(text);
        }
    }

    /// Also masks the values that look like secrets, even if no variable has them.
    pub fn mask_changes(&self, changes: &mut [ConfigChange]) {
        for change in changes {
            change.scope = self.mask_text(&change.scope);
            change.instance_name = self.mask_text(&change.instance_name);
            for field in &mut change.fields {
                let old = serde_json::from_str(&field.old).unwrap_or_default();
                let new = serde_json::from_str(&field.new).unwrap_or_default();
                let mut masked_old = self.mask_json(&old);
                let masked_new = self.mask_json(&new);
                // If the new value comes from a variable, the old one may be a former secret that
                // no variable has any more. So mask all of it.
                if masked_new != new {
                    mask(&mut masked_old);
                }
                field.old = masked_old.to_string();
                field.new = masked_new.to_string();
                mask_field_by_signs(field);
                field.path = self.mask_text(&field.path);
            }
        }
    }

    /// Masks the values in a message or a name, except the short ones.
    pub fn mask_text(&self, text: &str) -> String {
        self.replace_values(text, MIN_DISTINCTIVE_LENGTH)
    }

    pub fn mask_json(&self, value: &Value) -> Value {
        match value {
            Value::Array(list) => list.iter().map(|inner| self.mask_json(inner)).collect(),
            Value::Object(map) => map
                .iter()
                .map(|(key, inner)| (self.mask_text(key), self.mask_json(inner)))
                .collect(),
            Value::String(text) => self.replace_values(text, ANY_LENGTH).into(),
            other if self.0.values().contains(&other.to_string()) => MASK.into(),
            other => other.clone(),
        }
    }

    /// Masks each value in `text` that has at least `min_length` bytes.
    fn replace_values(&self, text: &str, min_length: usize) -> String {
        // The closure lets a short value match even inside a longer word.
        let mut ranges = self.0.find_words(text, |_before, _after| true);
        ranges.retain(|range| range.len() >= min_length);
        mask_ranges(text, ranges)
    }
}

fn escape_for_json(text: &str) -> String {
    let quoted = Value::from(text).to_string();
    quoted[1..quoted.len() - 1].to_owned()
}

#[cfg(test)]
mod tests {
    use kctl_protocol::proto::v1::PluginConfig;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_plan_keeps_only_the_texts_that_it_contains() {
        let config = PluginConfig {
            config: json!({"host": "db-eu", "password": "pa\"ss"}).to_string(),
            ..PluginConfig::default()
        };
        let request = ConfigsRequest {
            configs: vec![config],
            ..ConfigsRequest::default()
        };
        let change = ConfigChange {
            scope: "consumer partner".to_owned(),
            ..ConfigChange::default()
        };
        let values = EnvValues::new(["eu", "pa\"ss", "partner", "t0ken"].map(str::to_owned));

        let kept = values.select_for_plan(&request, &[change]);

        assert_eq!(
            kept.mask_json(&json!(["db-eu", "pa\"ss", "partner", "t0ken"])),
            json!(["db-****", "****", "****", "t0ken"])
        );
    }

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
                EnvValues::new([variable.to_owned()]).mask_json(&value),
                masked,
                "{variable}"
            );
        }
    }
}
