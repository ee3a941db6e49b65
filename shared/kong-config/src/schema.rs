//! What Kong's `GET /schemas/plugins/NAME` says about the configuration of a plugin.
//!
//! ```text
//! {"fields": [{"consumer": {"eq": null}},
//!             {"protocols": {"default": ["http", "https"]}},
//!             {"config": {"type": "record", "fields": [{"port": {"type": "integer"}}]}}]}
//! ```
//!
//! Unknown attributes are ignored, so the schemas of Kong 2.8 to 3.9 and of Kong Enterprise can be
//! read. Facts about the answer: functions are missing from it; a default of `{}` can arrive as
//! `[]`; Kong adds `len_min: 1` to a string field after it validated the first value.

mod alias;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;
use serde_json::{Map, Value};

pub use alias::{Alias, AliasTarget};

use crate::scope::ScopeKind;
use crate::secret::signs::compile;
use crate::secret::split_path;

/// Protocols of an entity if neither the user nor the plugin names any.
const DEFAULT_PROTOCOLS: [&str; 4] = ["grpc", "grpcs", "http", "https"];
/// As in `input = { "config.pin" }`.
static TRANSFORMATION_INPUT: LazyLock<Regex> =
    LazyLock::new(|| compile(r"input\s*=\s*\{([^}]*)\}"));

/// The schema of one plugin.
#[derive(Clone, Debug, PartialEq)]
pub struct Schema {
    pub config: RecordSchema,
    /// False if the plugin declares no field `config`. The record above is then empty.
    pub has_config: bool,
    /// Protocols of an entity that names none.
    pub protocols: BTreeSet<String>,
    /// What the plugin cannot be limited to.
    pub forbidden_scopes: BTreeSet<ScopeKind>,
    /// Paths of secret fields that the schema does not mark, see [`crate::secret`].
    pub secrets: BTreeSet<String>,
}

/// A value with named fields.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RecordSchema {
    pub fields: BTreeMap<String, SchemaField>,
    /// Old names that Kong still accepts (`shorthand_fields`).
    pub aliases: BTreeMap<String, Alias>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct SchemaField {
    pub kind: FieldKind,
    pub required: bool,
    pub default: Option<Value>,
    /// Kong generates a random value if the user gives none.
    pub auto: bool,
    /// `Some(0)`: an empty string is a value. Otherwise Kong treats it as unset.
    pub len_min: Option<u64>,
    pub encrypted: bool,
    /// The value may be a reference to a vault.
    pub referenceable: bool,
    /// Kong 3.17 and later mark secrets with `classification = "confidential"`.
    pub confidential: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub enum FieldKind {
    String,
    Integer,
    Number,
    Boolean,
    /// A list without order and duplicates.
    Set(Box<SchemaField>),
    Array(Box<SchemaField>),
    /// The field describes its values.
    Map(Box<SchemaField>),
    Record(RecordSchema),
    /// Every other type. Values are compared as they are.
    #[default]
    Any,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the answer is not the schema of a plugin: it has no list called `fields`")]
pub struct NotASchema;

impl Schema {
    /// Reads the answer of `GET /schemas/plugins/NAME`.
    pub fn parse(answer: &Value) -> Result<Self, NotASchema> {
        if !answer.get("fields").is_some_and(Value::is_array) {
            return Err(NotASchema);
        }
        let fields: BTreeMap<&str, &Value> = named_fields(answer.get("fields")).collect();
        let config = fields
            .get("config")
            .map(|config| RecordSchema::parse(config))
            .unwrap_or_default();
        let protocols = fields
            .get("protocols")
            .and_then(|field| field.get("default")?.as_array());
        let protocols = match protocols {
            Some(names) => names
                .iter()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect(),
            None => DEFAULT_PROTOCOLS.map(str::to_owned).into(),
        };
        // A schema forbids a scope by requiring that field to equal null.
        let is_forbidden = |part: &ScopeKind| {
            fields
                .get(part.as_str())
                .and_then(|field| field.get("eq"))
                .is_some_and(Value::is_null)
        };
        let forbidden = ScopeKind::ALL.into_iter().filter(is_forbidden).collect();
        Ok(Self {
            config,
            has_config: fields.contains_key("config"),
            protocols,
            forbidden_scopes: forbidden,
            secrets: BTreeSet::new(),
        })
    }

    /// Marks the old names that only Kong can translate, see [`Alias::is_opaque`].
    pub fn of_plugin(mut self, plugin: &str) -> Self {
        if !alias::has_known_translations(plugin) {
            self.config.make_aliases_opaque();
        }
        self
    }

    /// Reads the answer of `GET /schemas/KIND`. The fields of the entity take the place of
    /// `config`.
    pub fn of_entity(answer: &Value) -> Self {
        Self {
            config: RecordSchema::parse(answer),
            has_config: true,
            protocols: BTreeSet::new(),
            forbidden_scopes: BTreeSet::new(),
            secrets: BTreeSet::new(),
        }
    }

    /// Removes an empty `config` from `entity` if the plugin declares none. Kong would reject it
    /// with "abstract field was not specialized".
    pub fn drop_undeclared_config(&self, entity: &mut Map<String, Value>) {
        let config = entity.get("config").and_then(Value::as_object);
        if !self.has_config && config.is_some_and(Map::is_empty) {
            entity.shift_remove("config");
        }
    }

    /// Marks the texts as secret that the `source` of the schema transforms. Kong may store only
    /// their hashes, and the Admin API does not show transformations.
    pub fn mark_transformed(&mut self, source: &str) {
        for list in TRANSFORMATION_INPUT.captures_iter(source) {
            for path in list[1].split(['"', '\'']).skip(1).step_by(2) {
                let field = self.config.field_at(&split_path(path)[1..]);
                if field.is_some_and(SchemaField::can_hold_text) {
                    self.secrets.insert(path.to_owned());
                }
            }
        }
    }

    /// Whether the plugin has the field at a path such as `config.targets.*.key`.
    pub fn has_field(&self, path: &str) -> bool {
        let parts: Vec<&str> = path.split('.').collect();
        matches!(parts.split_first(), Some((&"config", rest)) if self.config.has_path(rest))
    }
}

impl RecordSchema {
    fn make_aliases_opaque(&mut self) {
        for alias in self.aliases.values_mut() {
            alias.is_opaque = true;
        }
        for field in self.fields.values_mut() {
            field.make_aliases_opaque();
        }
    }

    fn has_path(&self, path: &[&str]) -> bool {
        let Some((name, rest)) = path.split_first() else {
            return true;
        };
        let found = self
            .fields
            .get(*name)
            .or_else(|| self.aliases.get(*name).map(|alias| &alias.field));
        found.is_some_and(|field| field.has_path(rest))
    }

    fn parse(value: &Value) -> Self {
        // A record can hold its fields in a schema of its own.
        let value = value.get("schema").unwrap_or(value);
        let fields = named_fields(value.get("fields"))
            .map(|(name, field)| (name.to_owned(), SchemaField::parse(field)));
        let record = Self {
            fields: fields.collect(),
            aliases: BTreeMap::new(),
        };
        let aliases = named_fields(value.get("shorthand_fields"))
            .filter(|(name, _)| !record.fields.contains_key(*name))
            .map(|(name, alias)| (name.to_owned(), Alias::parse(name, alias, &record)))
            .collect();
        Self { aliases, ..record }
    }

    /// The field at `path` below this record.
    pub fn field_at(&self, path: &[String]) -> Option<&SchemaField> {
        let (first, rest) = path.split_first()?;
        let field = self.fields.get(first)?;
        match &field.kind {
            _ if rest.is_empty() => Some(field),
            FieldKind::Record(record) => record.field_at(rest),
            _ => None,
        }
    }
}

impl SchemaField {
    pub(crate) fn can_hold_text(&self) -> bool {
        !matches!(
            self.kind,
            FieldKind::Integer | FieldKind::Number | FieldKind::Boolean
        )
    }

    fn make_aliases_opaque(&mut self) {
        match &mut self.kind {
            FieldKind::Record(record) => record.make_aliases_opaque(),
            FieldKind::Array(inner) | FieldKind::Set(inner) | FieldKind::Map(inner) => {
                inner.make_aliases_opaque();
            }
            _ => {}
        }
    }

    fn has_path(&self, path: &[&str]) -> bool {
        let Some((_index_or_key, path_in_element)) = path.split_first() else {
            return true;
        };
        match &self.kind {
            // A value of an unknown type may have any field.
            FieldKind::Any => true,
            FieldKind::Record(record) => record.has_path(path),
            FieldKind::Array(element) | FieldKind::Set(element) | FieldKind::Map(element) => {
                element.has_path(path_in_element)
            }
            _ => false,
        }
    }

    fn parse(value: &Value) -> Self {
        let has_flag = |name: &str| value.get(name) == Some(&Value::Bool(true));
        let inner = |name: &str| Box::new(value.get(name).map(Self::parse).unwrap_or_default());
        let kind = match value.get("type").and_then(Value::as_str) {
            Some("string") => FieldKind::String,
            Some("integer") => FieldKind::Integer,
            Some("number") => FieldKind::Number,
            Some("boolean") => FieldKind::Boolean,
            Some("set") => FieldKind::Set(inner("elements")),
            Some("array") => FieldKind::Array(inner("elements")),
            Some("map") => FieldKind::Map(inner("values")),
            Some("record") => FieldKind::Record(RecordSchema::parse(value)),
            _ => FieldKind::Any,
        };
        Self {
            kind,
            required: has_flag("required"),
            default: value
                .get("default")
                .filter(|default| !default.is_null())
                .cloned(),
            auto: has_flag("auto"),
            len_min: value.get("len_min").and_then(Value::as_u64),
            encrypted: has_flag("encrypted"),
            referenceable: has_flag("referenceable"),
            confidential: value["classification"] == "confidential",
        }
    }

    /// Whether the field gets a random value if the user gives none. There are two cases:
    ///
    /// - Kong generates the value of an `auto` field.
    /// - The plugin computes a new default at each start of Kong, as `session` does for `secret`.
    ///   The schema does not mark that. But a fixed default is never encrypted, so an encrypted
    ///   string with a default counts as generated.
    pub fn is_generated(&self) -> bool {
        self.auto || (self.encrypted && self.kind == FieldKind::String && self.default.is_some())
    }

    /// Older schemas have no mark for secrets, so a field also counts as one if it is encrypted or
    /// may come from a vault.
    pub fn is_secret(&self) -> bool {
        self.confidential || self.encrypted || self.referenceable
    }
}

/// The names and definitions of fields, which Kong writes as `[{name: definition}, …]` or as
/// one object.
fn named_fields(fields: Option<&Value>) -> impl Iterator<Item = (&str, &Value)> {
    let list = fields
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object);
    let object: Option<&Map<String, Value>> = fields.and_then(Value::as_object);
    list.chain(object)
        .flatten()
        .map(|(name, field)| (name.as_str(), field))
}

#[cfg(test)]
mod tests;
