//! Secret fields of a plugin's configuration: which they are, and how they are masked.
//!
//! A path starts with `config` and has dots between its parts; `*` stands for every element of a list and every key of a
//! map: `config.targets.*.key`. Everything below a secret path is secret too.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use crate::PackedJson;
use crate::schema::{AliasTarget, Field, Kind, Record, Schema};

/// Stands for a secret value. In a configuration that a user writes it means: keep the value that Kong has.
pub const MASK: &str = "****";
/// Bytes below which a secret is short.
const SHORT: usize = 6;

/// The secret fields of one plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Secrets {
    paths: Vec<Vec<String>>,
}

impl Secrets {
    pub const NONE: Self = Self { paths: Vec::new() };

    /// The fields that the schema marks as encrypted or as references to a vault, and those that it names in `secrets`.
    /// Without a schema, every field can be secret.
    pub fn new(schema: Option<&Schema>) -> Self {
        let Some(schema) = schema else {
            return Self::all();
        };
        let named = schema
            .secrets
            .iter()
            .map(|path| path.split('.').map(str::to_owned).collect());
        let mut secrets = Self {
            paths: named.collect(),
        };
        let path = ["config".to_owned()];
        secrets.mark_record(&schema.config, &path);
        secrets.mark_old_names(&schema.config, &path);
        secrets
    }

    /// The whole configuration.
    pub fn all() -> Self {
        Self {
            paths: vec![vec!["config".to_owned(), "*".to_owned()]],
        }
    }

    fn mark_record(&mut self, record: &Record, path: &[String]) {
        for (name, field) in &record.fields {
            self.mark(field, child(path, name));
        }
    }

    fn mark(&mut self, field: &Field, path: Vec<String>) {
        match &field.kind {
            _ if field.is_secret() => self.paths.push(path),
            Kind::Record(record) => self.mark_record(record, &path),
            Kind::Array(inner) | Kind::Set(inner) | Kind::Map(inner) => {
                self.mark(inner, child(&path, "*"))
            }
            _ => {}
        }
    }

    /// Kong returns a secret under its old name too, which the schema does not mark.
    fn mark_old_names(&mut self, record: &Record, path: &[String]) {
        for (name, alias) in &record.aliases {
            let is_secret = match &alias.now {
                AliasTarget::At(new) => new.iter().any(|new| self.touches(&[path, new].concat())),
                AliasTarget::Ignored | AliasTarget::Unknown => false,
            };
            if is_secret || alias.field.is_secret() {
                self.paths.push(child(path, name));
            }
        }
        for (name, field) in &record.fields {
            self.mark_old_names_in(field, &child(path, name));
        }
    }

    fn mark_old_names_in(&mut self, field: &Field, path: &[String]) {
        match &field.kind {
            Kind::Record(record) => self.mark_old_names(record, path),
            Kind::Array(inner) | Kind::Set(inner) | Kind::Map(inner) => {
                self.mark_old_names_in(inner, &child(path, "*"))
            }
            _ => {}
        }
    }

    pub fn paths(&self) -> BTreeSet<String> {
        self.paths.iter().map(|path| path.join(".")).collect()
    }

    /// Whether the value at `path` is secret or contains a secret.
    pub fn touches(&self, path: &[String]) -> bool {
        self.paths.iter().any(|secret| overlap(secret, path))
    }

    /// Replaces the secrets of `body` in a text, such as a message of Kong's validator that quotes them.
    pub fn scrub(&self, body: &Value, text: &str) -> String {
        let mut found = Vec::new();
        self.collect_texts(&[], body, &mut found);
        // Longer ones first, because one secret can contain another.
        found.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        found
            .into_iter()
            .fold(text.to_owned(), |text, secret| without(&text, &secret))
    }

    /// Whether the body of a plugin entity has a secret value that is not masked.
    pub fn is_revealed_in(&self, body: &Value) -> bool {
        let mut masked = body.clone();
        self.mask(&mut masked);
        masked != *body
    }

    fn collect_texts(&self, path: &[String], value: &Value, found: &mut Vec<String>) {
        let mut below =
            |part: &str, inner: &Value| self.collect_texts(&child(path, part), inner, found);
        match value {
            Value::Object(map) => map.iter().for_each(|(key, inner)| below(key, inner)),
            Value::Array(list) => list
                .iter()
                .enumerate()
                .for_each(|(n, inner)| below(&n.to_string(), inner)),
            Value::Null | Value::Bool(_) => {}
            _ if is_vault_reference(value) || !self.covers(path) => {}
            Value::String(text) if text.is_empty() => {}
            Value::String(text) => found.push(text.clone()),
            Value::Number(number) => found.push(number.to_string()),
        }
    }

    fn covers(&self, path: &[String]) -> bool {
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
        if self.covers(path) {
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
            if self.touches(path) {
                self.mask_below(path, value);
            }
            path.pop();
        }
    }
}

pub(crate) fn child(path: &[String], part: &str) -> Vec<String> {
    [path, &[part.to_owned()]].concat()
}

/// Whether one of the two paths begins with the other.
fn overlap(secret: &[String], path: &[String]) -> bool {
    secret
        .iter()
        .zip(path)
        .all(|(secret, part)| secret == "*" || secret == part)
}

/// Masks `secret` in `text`. A short one counts only as a word of its own, because it may be part of any other.
fn without(text: &str, secret: &str) -> String {
    let is_inside = |at: usize| {
        let around = [
            text[..at].chars().next_back(),
            text[at + secret.len()..].chars().next(),
        ];
        secret.len() < SHORT && around.into_iter().flatten().any(char::is_alphanumeric)
    };
    let mut out = String::new();
    let mut done = 0;
    for (at, _) in text.match_indices(secret).filter(|(at, _)| !is_inside(*at)) {
        out.extend([&text[done..at], MASK]);
        done = at + secret.len();
    }
    out + &text[done..]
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
}
