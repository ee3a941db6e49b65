//! Masks the values of `DECK_` environment variables in the output of the commands that compare or
//! change plugin configurations.
//!
//! A decK file (Kong's declarative configuration) can take values from such variables. CI pipelines
//! pass their secrets that way and keep their logs, so kctl must not print the values.

use std::ops::Range;

use kctl_kong_config::declarative;
use kctl_kong_config::secret::{Finder, MASK, mask, mask_field_by_signs, mask_ranges};
use kctl_kong_config::variables::{MIN_DISTINCTIVE_LENGTH, occurs_in};
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{ConfigChange, ConfigComparison, ConfigsRequest, RehearsalView};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The problems that may quote a value or a route's path. Others have only names, like warnings.
const QUOTING_CODES: [Code; 3] = [
    Code::CONFIG_REJECTED,
    Code::CONFIG_BREAKS,
    Code::REHEARSAL_FAILED,
];

/// The texts to mask.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct EnvValues {
    texts: Finder,
    /// The names of the group, plugins and routes that the output is about. Every viewer can read
    /// them, and a printed command needs them, so a text within one is masked only in values.
    #[serde(skip)]
    public_names: String,
}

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
            value.lines().for_each(|line| values.texts.add(line.trim()));
        }
        values
    }

    fn of(texts: impl IntoIterator<Item = String>) -> Self {
        Self {
            texts: Finder::from_iter(texts),
            ..Self::default()
        }
    }

    /// Keeps the name of `group` readable, and the names in `comparison`.
    pub fn spare_names(&mut self, group: &str, comparison: &ConfigComparison) {
        let mut names = vec![group];
        for change in &comparison.changes {
            names.extend([change.plugin.as_str(), change.scope.as_str()]);
        }
        let differences = comparison.rehearsal.iter().flat_map(|it| &it.differences);
        names.extend(differences.map(|difference| difference.place.as_str()));
        self.public_names += &(names.join("\n") + "\n");
    }

    /// For a command that reads no files: the values of all `DECK_` variables.
    pub fn without_files() -> Self {
        Self::new([])
    }

    /// The texts that the request contains. The leader must not get the others, such as decK's
    /// token.
    pub fn list_used_in(&self, request: &ConfigsRequest) -> Vec<String> {
        if self.texts.values().is_empty() {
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
        Self::of(texts)
    }

    fn select(&self, is_wanted: impl Fn(&str) -> bool) -> impl Iterator<Item = String> {
        let texts = self.texts.values().iter();
        texts.filter(move |text| is_wanted(text)).cloned()
    }

    /// These texts, and the values of this process's `DECK_` variables.
    pub fn merge_with_environment(&self) -> Self {
        let texts = self.texts.values() | Self::without_files().texts.values();
        Self::of(texts)
    }

    /// Adds every scalar inside `value`.
    fn add_scalars(&mut self, value: &Value) {
        match value {
            Value::Null => {}
            Value::Array(list) => list.iter().for_each(|inner| self.add_scalars(inner)),
            Value::Object(map) => map.values().for_each(|inner| self.add_scalars(inner)),
            Value::String(text) => self.texts.add(text.trim()),
            other => self.texts.add(&other.to_string()),
        }
    }

    pub fn mask(&self, comparison: &mut ConfigComparison) {
        for problem in &mut comparison.problems {
            if QUOTING_CODES.contains(&Code::parse(&problem.code)) {
                problem.message = self.mask_text(&problem.message);
            }
        }
        self.mask_changes(&mut comparison.changes);
        if let Some(rehearsal) = &mut comparison.rehearsal {
            self.mask_rehearsal(rehearsal);
        }
    }

    /// The node masks configured values, but a variable may also give a route its host or path.
    pub fn mask_rehearsal(&self, rehearsal: &mut RehearsalView) {
        for difference in &mut rehearsal.differences {
            let request = self.mask_text(&difference.request);
            difference.message = difference.message.replace(&difference.request, &request);
            difference.request = request;
            // With a mask in it, the command would not run.
            if self.mask_text(&difference.command) != difference.command {
                difference.command.clear();
            }
        }
    }

    /// Also masks the values that look like secrets, even if no variable has them.
    pub fn mask_changes(&self, changes: &mut [ConfigChange]) {
        for change in changes {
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
        let mut ranges = self.find(text);
        ranges.retain(|range| {
            let found = text.get(range.clone()).unwrap_or(MASK);
            range.len() >= MIN_DISTINCTIVE_LENGTH && !self.public_names.contains(found)
        });
        mask_ranges(text, ranges)
    }

    pub fn mask_json(&self, value: &Value) -> Value {
        match value {
            Value::Array(list) => list.iter().map(|inner| self.mask_json(inner)).collect(),
            Value::Object(map) => map
                .iter()
                .map(|(key, inner)| (self.mask_text(key), self.mask_json(inner)))
                .collect(),
            Value::String(text) => mask_ranges(text, self.find(text)).into(),
            other if self.texts.values().contains(&other.to_string()) => MASK.into(),
            other => other.clone(),
        }
    }

    fn find(&self, text: &str) -> Vec<Range<usize>> {
        // The closure lets a short value match even inside a longer word.
        self.texts.find_words(text, |_before, _after| true)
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
    fn the_name_of_the_group_stays_in_a_command_but_not_in_a_value() {
        let mut values = EnvValues::new(["staging", "t0ken"].map(str::to_owned));
        values.spare_names("staging", &ConfigComparison::default());

        assert_eq!(
            values.mask_text("bad t0ken: kctl undo 8 --group staging"),
            "bad ****: kctl undo 8 --group staging"
        );
        assert_eq!(values.mask_json(&json!("staging")), "****");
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
