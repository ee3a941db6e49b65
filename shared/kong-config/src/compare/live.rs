//! The plugin entities that a Kong has.

use std::collections::HashMap;

use serde_json::{Map, Value};

use crate::PackedJson;
use crate::scope::Scope;

/// A row of `GET /plugins`.
#[derive(Clone, Debug)]
pub struct Row {
    pub id: String,
    pub plugin: String,
    /// Ids of the objects that it is limited to.
    pub scope: Scope,
    pub instance_name: Option<String>,
    /// All fields, including those above.
    pub fields: PackedJson,
    /// The `config` in the declarative file that Kong runs, if Kong has generated values for it.
    pub declared: Option<PackedJson>,
    /// What Kong has made of the `config` in that file, if it differs.
    pub loaded: Option<PackedJson>,
}

impl Row {
    /// `None` without an id or a name: such a row is no entity.
    pub fn new(row: Value) -> Option<Self> {
        let Value::Object(fields) = row else {
            return None;
        };
        let text = |name: &str| fields.get(name).and_then(Value::as_str).map(str::to_owned);
        Some(Self {
            id: text("id")?,
            plugin: text("name")?,
            scope: live_scope(&fields),
            instance_name: text("instance_name"),
            fields: fields.into(),
            declared: None,
            loaded: None,
        })
    }

    pub fn config(&self) -> Map<String, Value> {
        match self.fields.unpack().remove("config") {
            Some(Value::Object(config)) => config,
            _ => Map::new(),
        }
    }
}

/// All entities, found by id and by what makes them unique.
#[derive(Debug)]
pub(crate) struct RowIndex<'a> {
    pub all: &'a [Row],
    ids: HashMap<&'a str, &'a Row>,
    scopes: HashMap<(&'a str, &'a Scope), &'a Row>,
}

impl<'a> RowIndex<'a> {
    pub fn new(all: &'a [Row]) -> Self {
        let ids = all.iter().map(|row| (row.id.as_str(), row)).collect();
        let scopes = all
            .iter()
            .map(|row| ((row.plugin.as_str(), &row.scope), row))
            .collect();
        Self { all, ids, scopes }
    }

    pub fn by_id(&self, id: &str) -> Option<&'a Row> {
        self.ids.get(id).copied()
    }

    pub fn by_scope(&self, plugin: &str, scope: &Scope) -> Option<&'a Row> {
        self.scopes.get(&(plugin, scope)).copied()
    }
}

/// The ids of the objects that a plugin entity is limited to. Kong writes a reference as
/// `{"id": "…"}`, a declarative configuration also as text.
pub fn live_scope(row: &Map<String, Value>) -> Scope {
    Scope::from_fn(|part| {
        let reference = row.get(part.as_str())?;
        reference
            .get("id")
            .unwrap_or(reference)
            .as_str()
            .map(str::to_owned)
    })
}
