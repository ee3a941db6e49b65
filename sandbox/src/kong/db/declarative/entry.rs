//! One entity of a declarative configuration, from its text in the file to its validated form.
//!
//! An entity refers to others in two ways: by a field (`service: billing`), or by being nested in
//! its parent (a route in the `routes` of a service).
//!
//! Kong validates a file in up to two passes. The first sees each entity as it is written
//! ([`DeclarativeEntry::unresolved_form`]). If that fails, the second sees it with the ids of its
//! parent and its references ([`DeclarativeEntry::resolved_form`]).

use serde_json::{Map, Value, json};

use super::ids;
use crate::kong::db::name_field;

/// Fields that refer to another entity.
pub const REFERENCES: [&str; 3] = ["service", "route", "consumer"];

/// Stands for a referenced id in the first validation, which checks only the form of a reference.
const PLACEHOLDER_ID: &str = "00000000-0000-4000-8000-000000000000";

/// The lists that an entity can contain.
pub fn nested_kinds(kind: &str) -> &'static [&'static str] {
    match kind {
        "services" => &["routes", "plugins"],
        "routes" => &["plugins"],
        "consumers" => &["plugins", "keyauth_credentials"],
        _ => &[],
    }
}

/// Where an entity is in the file: `[("services", 0), ("routes", 2)]` is the third route of the
/// first service.
pub type Path = Vec<(&'static str, usize)>;

/// A reference to another entity.
#[derive(Debug)]
pub struct EntityReference {
    pub field: &'static str,
    /// The reference as the file has it: a name, an id, or an object.
    pub raw: Value,
    /// The id of the referenced entity, if the file has that entity.
    pub id: Option<String>,
}

#[derive(Debug)]
pub struct DeclarativeEntry {
    pub kind: &'static str,
    pub path: Path,
    /// The field that refers to the entity around this one, and that entity's id.
    pub parent: Option<(&'static str, String)>,
    pub references: Vec<EntityReference>,
    /// Whether Kong silently drops this nested entity, because its schema's Lua code threw.
    pub is_dropped: bool,
    /// The fields without references and nested lists; `id` is always among them. A field such as
    /// `service: null` refers to nothing, and so stays here.
    fields: Map<String, Value>,
    /// The complete entity; null until it is validated.
    pub entity: Value,
}

impl DeclarativeEntry {
    /// Reads an entity. Also returns its lists of nested entities, each with their kind.
    pub fn new(
        kind: &'static str,
        path: Path,
        item: &Value,
        parent: Option<(&'static str, String)>,
    ) -> (Self, Vec<(&'static str, Value)>) {
        let mut fields = item.as_object().cloned().unwrap_or_default();
        let lists = take_nested_lists(kind, &mut fields);
        // Kong allows these two in every entity, and ignores them.
        fields.remove("_comment");
        fields.remove("_ignore");
        if !fields.contains_key("id") {
            let parent = parent.as_ref().map(|(field, id)| (*field, id.as_str()));
            let id = ids::id_of(kind, &fields, parent);
            fields.insert("id".to_owned(), json!(id));
        }

        let references = take_references(&mut fields);

        let entry = Self {
            kind,
            path,
            parent,
            references,
            is_dropped: false,
            fields,
            entity: Value::Null,
        };
        (entry, lists)
    }

    pub fn id(&self) -> &str {
        self.fields["id"].as_str().unwrap_or_default()
    }

    /// The field by which others can refer to this entity, with its value.
    pub fn name(&self) -> Option<(&'static str, &str)> {
        let field = name_field(self.kind)?;
        Some((field, self.fields.get(field)?.as_str()?))
    }

    /// The entity as Kong validates it first: without its parent, and with unresolved references.
    pub fn unresolved_form(&self) -> Value {
        let mut fields = self.fields.clone();
        for EntityReference { field, raw, .. } in &self.references {
            let value = if raw.is_string() {
                json!({"id": PLACEHOLDER_ID})
            } else {
                raw.clone()
            };
            fields.insert((*field).to_owned(), value);
        }
        Value::Object(fields)
    }

    /// The entity as Kong validates it again after an error: with its parent and with resolved
    /// references.
    pub fn resolved_form(&self) -> Value {
        let mut fields = self.fields.clone();
        if let Some((field, id)) = &self.parent {
            // If the file has a null in this field, that null stays.
            fields.entry(*field).or_insert_with(|| json!({"id": id}));
        }
        for EntityReference { field, raw, id } in &self.references {
            let value = id
                .as_ref()
                .map_or_else(|| raw.clone(), |id| json!({"id": id}));
            fields.insert((*field).to_owned(), value);
        }
        Value::Object(fields)
    }

    /// Keeps the validated entity, and puts the real ids in place of its placeholders. The parent
    /// overrides a reference in the same field.
    pub fn accept(&mut self, mut entity: Value) {
        for reference in &self.references {
            if let Some(id) = &reference.id {
                entity[reference.field] = json!({"id": id});
            }
        }
        if let Some((field, id)) = &self.parent {
            entity[field] = json!({"id": id});
        }
        self.entity = entity;
    }
}

/// Moves the lists of nested entities out of `fields`, and returns each with its kind.
fn take_nested_lists(kind: &str, fields: &mut Map<String, Value>) -> Vec<(&'static str, Value)> {
    let mut lists = Vec::new();
    for &nested_kind in nested_kinds(kind) {
        if let Some(list) = fields.remove(nested_kind) {
            lists.push((nested_kind, list));
        }
    }
    lists
}

/// Moves the references out of `fields`. Their ids are resolved once all entities have been read.
fn take_references(fields: &mut Map<String, Value>) -> Vec<EntityReference> {
    let mut references = Vec::new();
    for field in REFERENCES {
        if fields.get(field).is_some_and(|raw| !raw.is_null()) {
            let raw = fields.remove(field).unwrap_or_default();
            references.push(EntityReference {
                field,
                raw,
                id: None,
            });
        }
    }
    references
}
