//! Decides whether a field is secret, by its schema and its name.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{SchemaFields, signs};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Secrecy {
    Public,
    /// Its own name, or that of an outer field, suggests a secret.
    Likely,
    /// Known to be secret, for example because the schema marks it or an outer field.
    Certain,
}

/// The position of a value in a configuration.
pub struct SecretPosition<'a> {
    pub schema: &'a SchemaFields,
    /// As in the schema: `[]` stands for a list's items, `{}` for a map's keys and `.*` for its
    /// values.
    pub path: String,
    pub secrecy: Secrecy,
}

static NO_SCHEMA: SchemaFields = SchemaFields::new();

impl SecretPosition<'_> {
    pub fn without_schema(secrecy: Secrecy) -> Self {
        Self {
            schema: &NO_SCHEMA,
            path: String::new(),
            secrecy,
        }
    }

    /// Whether the value is a map. The schema then describes its keys, as `PATH{}`.
    pub fn is_map(&self) -> bool {
        self.schema.contains_key(&format!("{}{{}}", self.path))
    }

    /// The position of the field `key`. It inherits the secrecy, unless its name says otherwise.
    pub fn enter(&self, key: &str) -> Self {
        let step = if self.is_map() { "*" } else { key };
        let secrecy = match self.secrecy {
            Secrecy::Certain => Secrecy::Certain,
            _ if signs::names_secret(key) => Secrecy::Likely,
            // A field such as `token_url` only says how to use a secret. The keys of a map are the
            // user's own words, so they prove no such thing.
            _ if signs::names_setting(key) && !self.is_map() => Secrecy::Public,
            outer => outer,
        };
        self.descend(&format!(".{step}"), secrecy)
    }

    /// Appends `step` to the path. The result has `secrecy`, unless the schema marks it as secret.
    pub fn descend(&self, step: &str, secrecy: Secrecy) -> Self {
        let path = format!("{}{step}", self.path);
        let is_marked = self.schema.get(&path).is_some_and(is_marked);
        let secrecy = if is_marked { Secrecy::Certain } else { secrecy };
        Self {
            schema: self.schema,
            path,
            secrecy,
        }
    }
}

/// Whether the schema marks a field as secret: as encrypted, referenceable or confidential.
pub fn is_marked(attributes: &BTreeMap<String, Value>) -> bool {
    let has = |name: &str, value: Value| attributes.get(name) == Some(&value);
    has("encrypted", true.into())
        || has("referenceable", true.into())
        || has("classification", "confidential".into())
}
