//! Flattens the entities of a declarative configuration into one list.
//!
//! A file can attach a route to its service by nesting or by a reference. Here both become
//! [`DeclaredEntity::parents`]. A `position` is an index into the flat list.

use std::collections::{BTreeMap, HashMap};

use serde_json::{Map, Value};

use super::document::Path;
use crate::compare::{derived_id, named_id};
use crate::scope::{Scope, ScopeKind, by_custom_id};

/// Fields that name an entity, the best first. None of them is secret.
const NAME_FIELDS: [&str; 6] = ["prefix", "name", "username", "custom_id", "group", "kid"];
/// Lists of maps that are values of an entity, not entities.
const NON_ENTITY_LISTS: [&str; 4] = ["sources", "destinations", "filters", "partials"];

#[derive(Debug)]
pub struct DeclaredEntity<'a> {
    /// The name of its list, such as `routes`.
    pub kind: &'a str,
    pub fields: &'a Map<String, Value>,
    /// The id in the file, or the one that Kong derives. `None` if Kong may choose another id at
    /// each load.
    pub id: Option<String>,
    /// Where the file has it, as in `[("services", 0), ("routes", 2)]`.
    pub(super) path: Path,
    /// The position of the entity that it is nested in.
    pub(super) nested_in: Option<usize>,
    /// By field, such as `service`: the positions of the entities that it is nested in or refers
    /// to.
    pub(super) parents: BTreeMap<&'a str, usize>,
}

#[derive(Debug, Default)]
pub struct DeclaredEntities<'a> {
    pub(super) all: Vec<DeclaredEntity<'a>>,
    /// Maps a reference such as `("service", "billing")` to a position. An entity is listed under
    /// its name, its custom id and its id.
    index: HashMap<(&'a str, String), usize>,
    /// The format is older than 3.0.
    pub(super) old_format: bool,
}

impl<'a> DeclaredEntity<'a> {
    pub(super) fn text(&self, field: &str) -> Option<&'a str> {
        self.fields.get(field)?.as_str()
    }

    /// `kind` is a string and not an enum, because plugins can define new kinds of entities.
    pub(super) fn is_plugin(&self) -> bool {
        self.kind == "plugins"
    }

    /// A name to show in messages. Unlike [`Self::key`], it may not be valid in a reference.
    pub fn name(&self) -> Option<&'a str> {
        NAME_FIELDS.into_iter().find_map(|field| self.text(field))
    }

    /// The position of the entity that a field such as `service` stands for.
    pub fn parent(&self, field: &str) -> Option<usize> {
        self.parents.get(field).copied()
    }

    /// Its fields without the nested entities.
    pub fn own_fields(&self) -> Map<String, Value> {
        self.fields
            .iter()
            .filter(|(key, value)| !holds_entities(key, value))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }

    /// The name that Kong accepts in a reference.
    pub(super) fn key(&self) -> Option<&'a str> {
        self.text("name").or_else(|| self.text("username"))
    }
}

impl<'a> DeclaredEntities<'a> {
    pub fn new(root: &'a Value) -> Self {
        let old_format = matches!(root["_format_version"].as_str(), Some("1.1" | "2.1"));
        let mut entities = Self {
            old_format,
            ..Self::default()
        };
        if let Some(root) = root.as_object() {
            entities.add_nested(root, &[], None);
        }

        // References can point forward, so resolve them once all entities are known.
        for position in 0..entities.all.len() {
            entities.resolve_references(position);
        }
        entities
    }

    /// Adds the parents that an entity names in fields such as `service: billing`. A parent that
    /// the entity is nested in takes precedence.
    fn resolve_references(&mut self, position: usize) {
        let fields = self.all[position].fields;
        for (field, value) in fields {
            if let Some(reference) = reference_text(value)
                && let Some(parent) = self.find(field, reference)
            {
                self.all[position].parents.entry(field).or_insert(parent);
            }
        }
    }

    /// Whether the format is older than 3.0.
    pub fn has_old_format(&self) -> bool {
        self.old_format
    }

    pub fn iter(&self) -> impl Iterator<Item = &DeclaredEntity<'a>> {
        self.all.iter()
    }

    pub fn plugins(&self) -> impl Iterator<Item = &DeclaredEntity<'a>> {
        self.iter().filter(|entity| entity.is_plugin())
    }

    /// The names of the service, route and consumer that a plugin is limited to, for display.
    pub fn scope(&self, plugin: &DeclaredEntity) -> Scope {
        Scope::from_fn(|part| {
            let Some(&position) = plugin.parents.get(part.as_str()) else {
                // The file lacks that entity, so show the reference as it is written.
                return reference_text(plugin.fields.get(part.as_str())?).map(str::to_owned);
            };
            let parent = &self.all[position];
            let name = parent.name().or(parent.id.as_deref());
            Some(name.unwrap_or_default().to_owned())
        })
    }

    /// The position of the entity that `field: text` refers to.
    pub(super) fn find(&self, field: &str, text: &str) -> Option<usize> {
        // Ids are indexed in lower case.
        let get = |text: String| self.index.get(&(field, text)).copied();
        get(text.to_owned()).or_else(|| get(text.to_ascii_lowercase()))
    }

    /// Adds all entities that are nested in `map`. The parser's depth limit bounds the recursion.
    fn add_nested(
        &mut self,
        map: &'a Map<String, Value>,
        path: &[(String, usize)],
        nested_in: Option<usize>,
    ) {
        for (kind, list) in map.iter().filter(|(key, value)| holds_entities(key, value)) {
            let rows = list
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_object);
            for (number, fields) in rows.enumerate() {
                let path = [path, &[(kind.clone(), number)]].concat();
                let mut parents = BTreeMap::new();
                if let Some(position) = nested_in {
                    parents.insert(singular(self.all[position].kind), position);
                }
                let mut entity = DeclaredEntity {
                    kind,
                    fields,
                    id: None,
                    path: path.clone(),
                    nested_in,
                    parents,
                };
                entity.id = self.id_of(&entity);

                let position = self.insert(entity);
                self.add_nested(fields, &path, Some(position));
            }
        }
    }

    /// Appends an entity, and indexes it under every text that can refer to it. Returns its
    /// position.
    fn insert(&mut self, entity: DeclaredEntity<'a>) -> usize {
        let position = self.all.len();
        let references = [
            entity.key().map(str::to_owned),
            entity.text("custom_id").map(by_custom_id),
            entity.id.clone(),
        ];
        for text in references.into_iter().flatten() {
            self.index.insert((singular(entity.kind), text), position);
        }
        self.all.push(entity);
        position
    }

    /// The id that Kong will give the entity, if that is predictable.
    fn id_of(&self, entity: &DeclaredEntity) -> Option<String> {
        if let Some(id) = entity.text("id") {
            return Some(id.to_ascii_lowercase());
        }
        if entity.is_plugin() {
            self.predict_plugin_id(entity)
        } else {
            entity.key().map(|name| named_id(entity.kind, name))
        }
    }

    /// Kong derives a plugin's id from its name and from its references to a service, route or
    /// consumer, exactly as the file spells them. For a nested plugin, that is the parent's id.
    fn predict_plugin_id(&self, plugin: &DeclaredEntity) -> Option<String> {
        let mut written_scope = Scope::default();
        for part in ScopeKind::ALL {
            let text = if let Some(reference) = plugin.fields.get(part.as_str()) {
                // A reference that is no plain string, such as `{id: …}`, gives no prediction.
                reference.as_str()?
            } else if let Some(&nested_in) = plugin.parents.get(part.as_str()) {
                self.all[nested_in].id.as_deref()?
            } else {
                continue;
            };
            written_scope.set(part, Some(text.to_owned()));
        }
        // `derived_id` can avoid the ids of other entities, which this prediction must not do.
        let is_id_taken = |_: &str| false;
        Some(derived_id(plugin.key()?, &written_scope, is_id_taken))
    }
}

/// Whether a field is a list of nested entities.
pub(super) fn holds_entities(key: &str, value: &Value) -> bool {
    let is_list_of_maps = value
        .as_array()
        .is_some_and(|list| list.iter().any(Value::is_object));
    is_list_of_maps && !key.starts_with('_') && !NON_ENTITY_LISTS.contains(&key)
}

/// The field by which others refer to an entity of this kind.
pub(super) fn singular(kind: &str) -> &str {
    if kind == "key_sets" {
        "set"
    } else {
        kind.trim_suffix('s')
    }
}

/// The name or id in a reference, which is written as `r1` or as `{id: …}`.
fn reference_text(value: &Value) -> Option<&str> {
    ["id", "name", "username"]
        .into_iter()
        .find_map(|key| value.get(key))
        .unwrap_or(value)
        .as_str()
}
