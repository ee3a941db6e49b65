//! One entity of a declarative configuration, with its references as they are written.

use serde_json::{Map, Value, json};

use super::ids;
use crate::kong::db::name_field;

/// Fields that refer to another entity.
pub const REFERENCES: [&str; 3] = ["service", "route", "consumer"];

/// An id that fits where Kong only looks at the form of a reference.
const ANY: &str = "00000000-0000-4000-8000-000000000000";

/// The lists that an entity can contain.
pub fn nested(kind: &str) -> &'static [&'static str] {
    match kind {
        "services" => &["routes", "plugins"],
        "routes" => &["plugins"],
        "consumers" => &["plugins", "keyauth_credentials"],
        _ => &[],
    }
}

/// Lists and positions that lead to an entity.
pub type Path = Vec<(&'static str, usize)>;

/// A reference to another entity.
#[derive(Debug)]
pub struct Reference {
    pub field: &'static str,
    /// A name, an id, or an object.
    pub given: Value,
    /// The id of the entity, if there is one.
    pub id: Option<String>,
}

#[derive(Debug)]
pub struct Entry {
    pub kind: &'static str,
    pub path: Path,
    /// The field that refers to the entity around this one, and that entity's id.
    pub parent: Option<(&'static str, String)>,
    pub references: Vec<Reference>,
    /// Whether Kong has lost the entity, because its shorthand fields have errors.
    pub is_lost: bool,
    /// All other fields. A reference that is null stays here.
    fields: Map<String, Value>,
    /// The complete entity; null until it is validated.
    pub entity: Value,
}

impl Entry {
    /// Reads an entity. Also returns the lists in it.
    pub fn new(
        kind: &'static str,
        path: Path,
        item: &Value,
        parent: Option<(&'static str, String)>,
    ) -> (Self, Vec<(&'static str, Value)>) {
        let mut fields = item.as_object().cloned().unwrap_or_default();
        let lists = nested(kind)
            .iter()
            .filter_map(|name| fields.remove(*name).map(|list| (*name, list)));
        let lists = lists.collect();
        fields.remove("_comment");
        fields.remove("_ignore");
        if !fields.contains_key("id") {
            let around = parent.as_ref().map(|(field, id)| (*field, id.as_str()));
            let id = ids::id_of(kind, &fields, around);
            fields.insert("id".to_owned(), json!(id));
        }
        let mut references = Vec::new();
        for field in REFERENCES {
            if fields.get(field).is_some_and(|given| !given.is_null()) {
                let given = fields.remove(field).unwrap_or_default();
                references.push(Reference {
                    field,
                    given,
                    id: None,
                });
            }
        }
        (
            Self {
                kind,
                path,
                parent,
                references,
                is_lost: false,
                fields,
                entity: Value::Null,
            },
            lists,
        )
    }

    pub fn id(&self) -> &str {
        self.fields["id"].as_str().unwrap_or_default()
    }

    /// The field by which others can refer to this entity, with its value.
    pub fn name(&self) -> Option<(&'static str, &str)> {
        let field = name_field(self.kind)?;
        Some((field, self.fields.get(field)?.as_str()?))
    }

    /// The entity as Kong validates it first: without its parent, and without a look at what references refer to.
    pub fn alone(&self) -> Value {
        let mut fields = self.fields.clone();
        for Reference { field, given, .. } in &self.references {
            let value = if given.is_string() {
                json!({"id": ANY})
            } else {
                given.clone()
            };
            fields.insert((*field).to_owned(), value);
        }
        Value::Object(fields)
    }

    /// The entity as Kong validates it again after an error: with its parent and with resolved references.
    pub fn connected(&self) -> Value {
        let mut fields = self.fields.clone();
        if let Some((field, id)) = &self.parent {
            fields.entry(*field).or_insert_with(|| json!({"id": id}));
        }
        for Reference { field, given, id } in &self.references {
            let value = id
                .as_ref()
                .map_or_else(|| given.clone(), |id| json!({"id": id}));
            fields.insert((*field).to_owned(), value);
        }
        Value::Object(fields)
    }

    /// Keeps the validated entity, with its final references.
    pub fn accept(&mut self, mut entity: Value) {
        let parent = self.parent.iter().map(|(field, id)| (*field, id));
        let found = self
            .references
            .iter()
            .filter_map(|found| Some((found.field, found.id.as_ref()?)));
        for (field, id) in found.chain(parent) {
            entity[field] = json!({"id": id});
        }
        self.entity = entity;
    }
}
