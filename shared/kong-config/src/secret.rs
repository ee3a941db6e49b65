//! Defines what a secret is, and masks secrets in configurations and in texts.
//!
//! A value is secret if the schema or the group marks its field ([`Secrets`]), or if its name
//! or form has the [`signs`] of one, such as `password` or `Bearer …`. A [`Masker`] removes such
//! values from Kong's messages ([`KongText`]).
//!
//! A path starts with `config` and has dots between its parts; `*` stands for every element of a
//! list and every key of a map: `config.targets.*.key`. Everything below a secret path is secret
//! too.

mod finder;
mod masker;
pub mod signs;

use std::collections::BTreeSet;
use std::ops::Range;

use kctl_protocol::proto::v1::ConfigFieldChange;
use serde_json::{Map, Value};

pub use self::finder::{Finder, MIN_DISTINCTIVE_BYTES};
pub use self::masker::{KongText, Masker};
use crate::PackedJson;
use crate::schema::{AliasTarget, FieldKind, RecordSchema, Schema, SchemaField};
use crate::variables::KEYS_SUFFIX;

/// Stands for a secret value, or for the secret part of a text. In a configuration that a user
/// writes it means: keep the value that Kong has.
pub const MASK: &str = "****";

/// A text is masked whole if its bytes times the secrets in it exceed this.
const MAX_SEARCH_STEPS: usize = 100_000;

/// The secret fields of one plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Secrets {
    paths: Vec<Vec<String>>,
}

/// Who may read a text or number of a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueKind {
    Secret,
    /// The viewers of its group.
    Plain,
    /// Every viewer, because it is the name of a header, a cookie or an argument.
    Name,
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

    fn add_secrets_of_record(&mut self, record: &RecordSchema, path: &[String]) {
        for (name, field) in &record.fields {
            self.add_secrets_of_field(field, child_path(path, name));
        }
    }

    fn add_secrets_of_field(&mut self, field: &SchemaField, path: Vec<String>) {
        match &field.kind {
            _ if field.is_secret() => self.paths.push(path),
            FieldKind::Record(record) => self.add_secrets_of_record(record, &path),
            FieldKind::Array(inner) | FieldKind::Set(inner) | FieldKind::Map(inner) => {
                self.add_secrets_of_field(inner, child_path(&path, "*"))
            }
            _ => {}
        }
    }

    /// Adds the former names of renamed secret fields: Kong returns a secret under those too. This
    /// must run after the present names have been added, because it looks them up.
    fn add_old_names_of_record(&mut self, record: &RecordSchema, path: &[String]) {
        for (name, alias) in &record.aliases {
            let is_secret = match &alias.target {
                AliasTarget::At(new) => new
                    .iter()
                    .any(|new| self.overlaps_secret(&[path, new].concat())),
                // It may stand for any field of its record.
                AliasTarget::Unknown => alias.field.can_hold_text() && self.overlaps_secret(path),
                AliasTarget::Ignored => false,
            };
            if is_secret || alias.field.is_secret() {
                self.paths.push(child_path(path, name));
            }
        }
        for (name, field) in &record.fields {
            self.add_old_names_of_field(field, &child_path(path, name));
        }
    }

    fn add_old_names_of_field(&mut self, field: &SchemaField, path: &[String]) {
        match &field.kind {
            FieldKind::Record(record) => self.add_old_names_of_record(record, path),
            FieldKind::Array(inner) | FieldKind::Set(inner) | FieldKind::Map(inner) => {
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

    /// Masks the secrets of the plugin entity `body` in a text that is only about it, such as a
    /// message of Kong's validator.
    pub fn scrub(&self, body: &Value, text: &KongText) -> String {
        let mut masker = Masker::default();
        self.classify(body, |value, kind| {
            if kind == ValueKind::Secret {
                masker.add_secret(value);
            }
        });
        // The masker has only secrets, which it masks whichever plugin the text is about.
        masker.mask(text, |_| false)
    }

    /// Calls `visit` with each text and number in the `config` of `body`. A secret inside a longer
    /// text gets a call of its own.
    fn classify(&self, body: &Value, mut visit: impl FnMut(&str, ValueKind)) {
        let mut config = body["config"].clone();
        visit_leaves(&mut split_path("config"), &mut config, &mut |path, leaf| {
            let Some(text) = read_leaf(leaf) else { return };
            if self.is_secret(path) {
                visit(&text, ValueKind::Secret);
            } else if signs::leads_to_name(path) {
                visit(&text, ValueKind::Name);
            } else {
                visit(&text, ValueKind::Plain);
            }
            let embedded = signs::find_embedded(&text);
            for secret in embedded.iter().chain(self.list_secret_keys(path)) {
                visit(secret, ValueKind::Secret);
            }
        });
    }

    /// The keys of maps in `path` that are secrets themselves.
    fn list_secret_keys<'a>(&self, path: &'a [String]) -> impl Iterator<Item = &'a String> {
        let depths =
            (0..path.len()).filter(|&depth| self.is_secret_key(&path[..depth], &path[depth]));
        depths.map(|depth| &path[depth])
    }

    /// Whether a key of the map at `path` is a secret, as in `config.api_keys.a1b2c3`: it looks
    /// generated, and its map is secret.
    fn is_secret_key(&self, path: &[String], key: &str) -> bool {
        let is_field_name = key.chars().all(|c| c.is_lowercase() || c == '_');
        !is_field_name && signs::looks_generated(key) && self.is_secret(path)
    }

    /// Whether the path is marked as secret, or has a name that suggests one.
    fn is_secret(&self, path: &[String]) -> bool {
        self.is_within_secret(path) || signs::leads_to_secret(path)
    }

    /// Whether the body of a plugin entity has a secret value that is not masked.
    pub fn is_revealed_in(&self, body: &Value) -> bool {
        let mut masked = body.clone();
        self.mask(&mut masked);
        masked != *body
    }

    /// Whether `path` is a secret path or lies below one.
    fn is_within_secret(&self, path: &[String]) -> bool {
        self.paths
            .iter()
            .any(|secret| secret.len() <= path.len() && overlap(secret, path))
    }

    /// Masks the secrets in the body of a plugin entity: the marked ones, and those with the
    /// [`signs`] of one. References to vaults stay readable.
    pub fn mask(&self, body: &mut Value) {
        if let Some(config) = body.get_mut("config") {
            self.mask_below(&mut split_path("config"), config);
        }
    }

    /// Like [`Self::mask`], for the `config` of an entity alone.
    pub(crate) fn masked_config(&self, config: Map<String, Value>) -> PackedJson {
        let mut config = Value::Object(config);
        self.mask_below(&mut vec!["config".to_owned()], &mut config);
        config.as_object().cloned().unwrap_or_default().into()
    }

    fn mask_below(&self, path: &mut Vec<String>, value: &mut Value) {
        if self.has_secret_keys(path, value) {
            *value = MASK.into();
        } else if !value.is_object() && !value.is_array() {
            self.mask_leaf(path, value);
        }
        for (part, inner) in list_children(value) {
            path.push(part);
            self.mask_below(path, inner);
            path.pop();
        }
    }

    /// Whether `value` must be masked as a whole, because a key in it is secret.
    fn has_secret_keys(&self, path: &[String], value: &Value) -> bool {
        match value {
            Value::Object(_) | Value::Array(_) if self.has_keys_from_variable(path) => true,
            Value::Object(map) => map.keys().any(|key| self.is_secret_key(path, key)),
            _ => false,
        }
    }

    fn has_keys_from_variable(&self, path: &[String]) -> bool {
        let mut fields = self.paths.iter().filter_map(|secret| secret.get(1));
        matches!(path, [_config, name] if fields.any(|field| field.strip_suffix(KEYS_SUFFIX) == Some(name)))
    }

    fn mask_leaf(&self, path: &[String], leaf: &mut Value) {
        if self.is_within_secret(path) {
            return mask(leaf);
        }
        let Some(text) = read_leaf(leaf) else { return };
        // A small number is a limit, even under a name such as `max_tokens`.
        let is_limit = leaf.is_number() && text.len() < MIN_DISTINCTIVE_BYTES;
        if signs::leads_to_secret(path) && !is_limit {
            mask(leaf);
        } else if leaf.is_string() {
            *leaf = mask_embedded(&text).into();
        }
    }
}

/// The fields of a map with their keys, or the elements of a list with their indices.
fn list_children(value: &mut Value) -> Vec<(String, &mut Value)> {
    match value {
        Value::Object(map) => Vec::from_iter(map.iter_mut().map(|(k, v)| (k.clone(), v))),
        Value::Array(list) => (0..).map(|index| index.to_string()).zip(list).collect(),
        _ => Vec::new(),
    }
}

/// Calls `visit` with each single value in `value`, which lies at `path`.
fn visit_leaves(
    path: &mut Vec<String>,
    value: &mut Value,
    visit: &mut impl FnMut(&[String], &mut Value),
) {
    if !value.is_object() && !value.is_array() {
        return visit(path, value);
    }
    for (part, value) in list_children(value) {
        path.push(part);
        visit_leaves(path, value, visit);
        path.pop();
    }
}

/// `None` for a value that cannot be a secret: null, a boolean or a reference to a vault.
fn read_leaf(leaf: &Value) -> Option<String> {
    match leaf {
        Value::String(text) if !is_vault_reference(leaf) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

/// Masks what has the [`signs`] of a secret in the value of the field `path`.
pub fn mask_by_signs(path: &str, value: &mut Value) {
    Secrets::NONE.mask_below(&mut split_path(path), value);
}

fn mask_embedded(text: &str) -> String {
    let secrets = BTreeSet::from_iter(signs::find_embedded(text));
    // The search takes time for each byte and each secret.
    if secrets.len() * text.len() > MAX_SEARCH_STEPS {
        return MASK.to_owned();
    }
    Finder::from_iter(secrets).mask(text)
}

/// As [`mask_by_signs`], for both values of a field and for its path.
pub fn mask_field_by_signs(field: &mut ConfigFieldChange) {
    mask_field(field, mask_by_signs);
    // No field is marked here, so only the names in the path decide.
    for key in Secrets::NONE.list_secret_keys(&split_path(&field.path)) {
        field.path = field.path.replace(key, MASK);
    }
}

/// Applies `mask` to the old and the new value of a field, which are JSON.
pub fn mask_field(field: &mut ConfigFieldChange, mask: impl Fn(&str, &mut Value)) {
    for json in [&mut field.old, &mut field.new] {
        let mut value = serde_json::from_str(json).unwrap_or_default();
        mask(&field.path, &mut value);
        *json = value.to_string();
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

/// Replaces these ranges of `text` by the mask. Ranges that overlap or touch share one.
pub fn mask_ranges(text: &str, mut ranges: Vec<Range<usize>>) -> String {
    ranges.sort_by_key(|range| range.start);
    let mut masked = String::new();
    let mut done = 0;
    for range in ranges {
        if range.start > done || masked.is_empty() {
            masked.extend([&text[done..range.start], MASK]);
        }
        done = done.max(range.end);
    }
    masked + &text[done..]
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
    !list_masked_texts(value).is_empty()
}

/// The texts in `value` that are a mask or contain one. A longer run of `*` is no mask.
pub fn list_masked_texts(value: &Value) -> Vec<&str> {
    match value {
        Value::Array(list) => list.iter().flat_map(list_masked_texts).collect(),
        Value::Object(map) => map.values().flat_map(list_masked_texts).collect(),
        Value::String(text) if text.split(|sign| sign != '*').any(|run| run == MASK) => vec![text],
        _ => Vec::new(),
    }
}

/// Whether `masked` is how a read shows the `real` value. A mask within a text is no wildcard, so
/// that nobody can probe a secret with parts of it.
pub fn stands_for(masked: &Value, real: &Value) -> bool {
    match (masked.as_str(), real.as_str()) {
        (Some(MASK), _) => true,
        (Some(masked), Some(real)) => masked.contains(MASK) && masked == mask_embedded(real),
        _ => false,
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
    fn a_transformed_text_and_an_old_name_beside_a_secret_are_secret() {
        let field = |name: &str, kind: &str| json!({name: {"type": kind}});
        let config = json!({
            "type": "record",
            "fields": [field("code", "string"), field("wait", "number"), field("note", "string")],
            "shorthand_fields": [field("legacy", "string"), field("pause", "number")],
        });
        let mut schema = Schema::parse(&json!({"fields": [{"config": config}]})).unwrap();
        assert_eq!(Secrets::new(Some(&schema)), Secrets::NONE);

        schema.mark_transformed(
            "transformations = { { input = { 'config.code', \"config.wait\" } } }",
        );
        let paths = Secrets::new(Some(&schema)).paths();
        assert_eq!(Vec::from_iter(paths), ["config.code", "config.legacy"]);
    }

    #[test]
    fn a_long_text_with_many_secrets_is_masked_whole() {
        let mut text = Value::from("password=".repeat(20_000));
        mask_by_signs("config.body", &mut text);
        assert_eq!(text, MASK);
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
    fn a_plan_masks_what_has_the_signs_of_a_secret() {
        for (path, value, shown) in [
            (
                "add.headers",
                json!(["Authorization: Bearer abc", "X-Env: live"]),
                r#"add.headers ["Authorization: ****","X-Env: live"]"#,
            ),
            (
                "url",
                json!("https://app:pw@db.test/?token=abc&page=2"),
                r#"url "https://****@db.test/?token=****&page=2""#,
            ),
            (
                "code",
                json!(r#"set("X-Up", "Bearer t0ken") set("X-Api-Key", "sesame")"#),
                r#"code "set(\"X-Up\", \"Bearer ****\") set(\"X-Api-Key\", \"****\")""#,
            ),
            ("db", json!("pg://app:a@b/c@db/x"), r#"db "pg://****@db/x""#),
            (
                "git",
                json!("https://otter@git/x"),
                r#"git "https://****@git/x""#,
            ),
            (
                "page",
                json!("https://a.test/@b"),
                r#"page "https://a.test/@b""#,
            ),
            (
                "text",
                json!("Bearer token is missing"),
                r#"text "Bearer token is missing""#,
            ),
            ("keys", json!({"sk-a1b2c3": "ann"}), r#"keys "****""#),
            ("auth.user", json!("app"), r#"auth.user "****""#),
            ("auth.timeout", json!("5s"), r#"auth.timeout "5s""#),
            ("max_tokens", json!(4096), "max_tokens 4096"),
            (
                "api_keys.sk-a1b2c3",
                json!("ann"),
                r#"api_keys.**** "****""#,
            ),
            (
                "key",
                json!("{vault://env/key}"),
                r#"key "{vault://env/key}""#,
            ),
        ] {
            let mut field = ConfigFieldChange {
                path: path.into(),
                old: "null".into(),
                new: value.to_string(),
            };
            mask_field_by_signs(&mut field);
            assert_eq!(format!("{} {}", field.path, field.new), shown);
        }
    }

    #[test]
    fn the_order_of_a_set_does_not_depend_on_a_secret() {
        let urls = json!({"type": "set", "elements": {"type": "string"}});
        let config = json!({"type": "record", "fields": [{"urls": urls}]});
        let schema = Schema::parse(&json!({"fields": [{"config": config}]})).unwrap();
        let probe = "pg://app:m";
        for url in ["pg://app:a@db", "pg://app:z@db"] {
            let config = json!({"urls": [probe, url]});
            let sorted = crate::canonical::to_comparable(&schema, config.as_object().unwrap());
            assert_eq!(sorted["urls"], json!([url, probe]));
        }
    }

    #[test]
    fn a_mask_within_a_text_is_no_wildcard() {
        let real = json!("pg://app:sesame@db");
        assert!(stands_for(&json!("pg://****@db"), &real));
        assert!(!stands_for(&json!("pg://app:s****@db"), &real));
    }

    #[test]
    fn overlapping_secrets_leave_no_part_in_a_message() {
        let body = json!({"config": {"a": "north-gate", "b": "gate-keeper"}});
        assert_eq!(
            Secrets::all().scrub(&body, &"bad north-gate-keeper!".into()),
            "bad ****!"
        );
    }
}
