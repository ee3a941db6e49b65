//! Secret fields of a plugin's configuration: which they are, and how they are masked.
//!
//! A path starts with `config` and has dots between its parts; `*` stands for every element of a
//! list and every key of a map: `config.targets.*.key`. Everything below a secret path is secret
//! too.

use std::collections::BTreeSet;
use std::ops::Range;

use serde_json::{Map, Value};

use crate::PackedJson;
use crate::schema::{AliasTarget, Field, Kind, Record, Schema};

/// Stands for a secret value. In a configuration that a user writes it means: keep the value that
/// Kong has.
pub const MASK: &str = "****";
/// A shorter secret is masked in a text only where it is a whole word.
const SHORT_SECRET_BYTES: usize = 6;

/// The secret fields of one plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Secrets {
    paths: Vec<Vec<String>>,
}

impl Secrets {
    pub const NONE: Self = Self { paths: Vec::new() };

    /// The fields that the schema marks as encrypted or as references to a vault, and those that it
    /// names in `secrets`. Without a schema, every field can be secret.
    pub fn new(schema: Option<&Schema>) -> Self {
        let Some(schema) = schema else {
            return Self::all();
        };
        let mut secrets = Self::at(&schema.secrets);
        let path = ["config".to_owned()];
        secrets.add_secrets_of_record(&schema.config, &path);
        secrets.add_old_names_of_record(&schema.config, &path);
        secrets
    }

    /// Only these paths.
    pub fn at(paths: &BTreeSet<String>) -> Self {
        Self {
            paths: paths.iter().map(|path| split_path(path)).collect(),
        }
    }

    /// The whole configuration.
    pub fn all() -> Self {
        Self {
            paths: vec![vec!["config".to_owned(), "*".to_owned()]],
        }
    }

    fn add_secrets_of_record(&mut self, record: &Record, path: &[String]) {
        for (name, field) in &record.fields {
            self.add_secrets_of_field(field, child_path(path, name));
        }
    }

    fn add_secrets_of_field(&mut self, field: &Field, path: Vec<String>) {
        match &field.kind {
            _ if field.is_secret() => self.paths.push(path),
            Kind::Record(record) => self.add_secrets_of_record(record, &path),
            Kind::Array(inner) | Kind::Set(inner) | Kind::Map(inner) => {
                self.add_secrets_of_field(inner, child_path(&path, "*"))
            }
            _ => {}
        }
    }

    /// Adds the former names of renamed secret fields: Kong returns a secret under those too. This
    /// must run after the present names have been added, because it looks them up.
    fn add_old_names_of_record(&mut self, record: &Record, path: &[String]) {
        for (name, alias) in &record.aliases {
            let is_secret = match &alias.target {
                AliasTarget::At(new) => new
                    .iter()
                    .any(|new| self.overlaps_secret(&[path, new].concat())),
                AliasTarget::Ignored | AliasTarget::Unknown => false,
            };
            if is_secret || alias.field.is_secret() {
                self.paths.push(child_path(path, name));
            }
        }
        for (name, field) in &record.fields {
            self.add_old_names_of_field(field, &child_path(path, name));
        }
    }

    fn add_old_names_of_field(&mut self, field: &Field, path: &[String]) {
        match &field.kind {
            Kind::Record(record) => self.add_old_names_of_record(record, path),
            Kind::Array(inner) | Kind::Set(inner) | Kind::Map(inner) => {
                self.add_old_names_of_field(inner, &child_path(path, "*"))
            }
            _ => {}
        }
    }

    pub fn paths(&self) -> BTreeSet<String> {
        self.paths.iter().map(|path| path.join(".")).collect()
    }

    /// Whether the value at `path` is secret or contains a secret.
    pub fn overlaps_secret(&self, path: &[String]) -> bool {
        self.paths.iter().any(|secret| overlap(secret, path))
    }

    /// Replaces the secrets of `body` in a text, such as a message of Kong's validator that quotes
    /// them.
    pub fn scrub(&self, body: &Value, text: &str) -> String {
        let mut secrets = Vec::new();
        self.collect_secret_values(&[], body, &mut secrets);
        // Longer ones first, because one secret can contain another.
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        let (short, long): (Vec<_>, Vec<_>) = secrets
            .iter()
            .partition(|secret| secret.len() < SHORT_SECRET_BYTES);
        short
            .into_iter()
            .fold(mask_all(text, long), |text, secret| {
                mask_word(&text, secret)
            })
    }

    /// Whether the body of a plugin entity has a secret value that is not masked.
    pub fn is_revealed_in(&self, body: &Value) -> bool {
        let mut masked = body.clone();
        self.mask(&mut masked);
        masked != *body
    }

    /// Appends the secret strings and numbers in `value`, which lies at `path`, to `secrets`.
    fn collect_secret_values(&self, path: &[String], value: &Value, secrets: &mut Vec<String>) {
        match value {
            Value::Object(map) => {
                for (key, inner) in map {
                    self.collect_secret_values(&child_path(path, key), inner, secrets);
                }
            }
            Value::Array(list) => {
                for (index, inner) in list.iter().enumerate() {
                    self.collect_secret_values(
                        &child_path(path, &index.to_string()),
                        inner,
                        secrets,
                    );
                }
            }
            Value::Null | Value::Bool(_) => {}
            _ if is_vault_reference(value) || !self.is_within_secret(path) => {}
            Value::String(text) if text.is_empty() => {}
            Value::String(text) => secrets.push(text.clone()),
            Value::Number(number) => secrets.push(number.to_string()),
        }
    }

    /// Whether `path` is a secret path or lies below one.
    fn is_within_secret(&self, path: &[String]) -> bool {
        self.paths
            .iter()
            .any(|secret| secret.len() <= path.len() && overlap(secret, path))
    }

    /// Masks the secrets in the body of a plugin entity. References to vaults stay readable.
    pub fn mask(&self, body: &mut Value) {
        self.mask_below(&mut Vec::new(), body);
    }

    /// Like [`Self::mask`], for the `config` of an entity.
    pub(crate) fn masked_config(&self, config: Map<String, Value>) -> PackedJson {
        let mut config = Value::Object(config);
        self.mask_below(&mut vec!["config".to_owned()], &mut config);
        config.as_object().cloned().unwrap_or_default().into()
    }

    fn mask_below(&self, path: &mut Vec<String>, value: &mut Value) {
        if self.is_within_secret(path) {
            return mask(value);
        }
        let inner: Vec<(String, &mut Value)> = match value {
            Value::Object(map) => map
                .iter_mut()
                .map(|(key, value)| (key.clone(), value))
                .collect(),
            Value::Array(list) => list
                .iter_mut()
                .enumerate()
                .map(|(index, value)| (index.to_string(), value))
                .collect(),
            _ => return,
        };
        for (part, value) in inner {
            path.push(part);
            if self.overlaps_secret(path) {
                self.mask_below(path, value);
            }
            path.pop();
        }
    }
}

pub fn split_path(path: &str) -> Vec<String> {
    path.split('.').map(str::to_owned).collect()
}

pub(crate) fn child_path(path: &[String], part: &str) -> Vec<String> {
    [path, &[part.to_owned()]].concat()
}

/// Whether one of the two paths begins with the other.
fn overlap(secret: &[String], path: &[String]) -> bool {
    secret
        .iter()
        .zip(path)
        .all(|(secret, part)| secret == "*" || secret == part)
}

/// Masks all `secrets` at once. One after the other, a mask could cut the next secret in two.
pub fn mask_all<'a>(text: &str, secrets: impl IntoIterator<Item = &'a String>) -> String {
    let ranges = secrets
        .into_iter()
        .flat_map(|secret| text.match_indices(secret.as_str()))
        .map(|(start, secret)| start..start + secret.len());
    mask_ranges(text, ranges.collect())
}

/// Overlapping ranges share one mask.
pub fn mask_ranges(text: &str, mut ranges: Vec<Range<usize>>) -> String {
    ranges.sort_by_key(|range| range.start);
    let mut masked = String::new();
    let mut done = 0;
    for range in ranges {
        if range.start >= done {
            masked.extend([&text[done..range.start], MASK]);
        }
        done = done.max(range.end);
    }
    masked + &text[done..]
}

/// Masks a short `secret` only as a word of its own, because other words may contain it by chance.
fn mask_word(text: &str, secret: &str) -> String {
    let mut out = String::new();
    let mut copied_until = 0;
    for (at, _) in text.match_indices(secret) {
        let is_inside_word = text[..at].ends_with(char::is_alphanumeric)
            || text[at + secret.len()..].starts_with(char::is_alphanumeric);
        if is_inside_word {
            continue;
        }
        out.extend([&text[copied_until..at], MASK]);
        copied_until = at + secret.len();
    }
    out + &text[copied_until..]
}

/// Replaces every single value in `value` by the mask, except null and references to vaults.
pub fn mask(value: &mut Value) {
    match value {
        Value::Null => {}
        Value::Array(list) => list.iter_mut().for_each(mask),
        Value::Object(map) => map.values_mut().for_each(mask),
        _ if is_vault_reference(value) => {}
        _ => *value = Value::from(MASK),
    }
}

/// Whether the value or a part of it is masked.
pub fn contains_mask(value: &Value) -> bool {
    match value {
        Value::Array(list) => list.iter().any(contains_mask),
        Value::Object(map) => map.values().any(contains_mask),
        value => is_masked(value),
    }
}

pub fn is_masked(value: &Value) -> bool {
    value.as_str() == Some(MASK)
}

/// Whether Kong reads the value from a vault: `{vault://env/redis-password}`.
pub fn is_vault_reference(value: &Value) -> bool {
    value
        .as_str()
        .is_some_and(|text| text.starts_with("{vault://") && text.ends_with('}'))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake::Kong;

    fn secrets(plugin: &str, extra: &[&str]) -> Secrets {
        let mut schema = Schema::parse(&Kong::new().schemas[plugin]).unwrap();
        schema.secrets = extra.iter().map(|path| (*path).to_owned()).collect();
        Secrets::new(Some(&schema))
    }

    #[test]
    fn the_schema_and_a_policy_name_the_secrets() {
        let paths = secrets("shapes", &["config.text"]).paths();
        assert_eq!(
            paths,
            ["config.headers.*", "config.targets.*.key", "config.text"]
                .map(str::to_owned)
                .into()
        );
    }

    #[test]
    fn an_old_name_of_a_secret_is_secret() {
        let paths = secrets("rate-limiting", &["config.redis.host"]).paths();
        let expected = [
            "redis.host",
            "redis.password",
            "redis.username",
            "redis_host",
            "redis_password",
        ];
        assert_eq!(paths, expected.map(|path| format!("config.{path}")).into());
    }

    #[test]
    fn without_a_schema_every_value_is_masked() {
        let mut body = json!({"name": "gone", "config": {"key": "k", "more": [{"n": 1}]}});
        Secrets::new(None).mask(&mut body);
        assert_eq!(
            body,
            json!({"name": "gone", "config": {"key": "****", "more": [{"n": "****"}]}})
        );
    }

    #[test]
    fn secrets_are_masked_and_references_to_vaults_are_not() {
        let mut body = json!({"name": "shapes", "config": {
            "headers": {"a": "x", "b": "{vault://env/b}"},
            "targets": [{"name": "t", "key": "k"}, {"name": "u", "key": null}],
            "text": "t", "paths": ["/a"]}});
        secrets("shapes", &["config.paths"]).mask(&mut body);
        let masked = json!({"name": "shapes", "config": {
            "headers": {"a": "****", "b": "{vault://env/b}"},
            "targets": [{"name": "t", "key": "****"}, {"name": "u", "key": null}],
            "text": "t", "paths": ["****"]}});
        assert_eq!(body, masked);
    }

    #[test]
    fn overlapping_secrets_leave_no_part_in_a_message() {
        let body = json!({"config": {"a": "north-gate", "b": "gate-keeper"}});
        assert_eq!(
            Secrets::all().scrub(&body, "bad north-gate-keeper!"),
            "bad ****!"
        );
    }
}
