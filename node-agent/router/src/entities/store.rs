//! An [`EntitySource`] in memory, for the entities of a declarative file or of a data plane's
//! cache. It keeps each as the JSON that the Admin API would show.

use std::collections::BTreeMap;

use async_trait::async_trait;
use kctl_kong_config::PackedJson;
use kctl_kong_config::compare::named_id;
use kctl_kong_config::declarative::{DeclaredEntities, DeclaredEntity};
use kctl_kong_config::scope::ScopeKind;
use kctl_protocol::spec::Failure;
use serde_json::{Value, json};

use super::row;
use super::source::{EntityKind, EntitySource, Query, Visitor};

/// The fields in which a declarative file nests other entities in a route.
const NESTED_IN_ROUTE: [&str; 2] = ["plugins", "filter_chains"];

#[derive(Debug, Default)]
pub struct EntityStore {
    /// By kind and id.
    tables: BTreeMap<EntityKind, BTreeMap<String, StoredRow>>,
    has_plain_passwords: bool,
}

#[derive(Debug)]
struct StoredRow {
    /// Its username or key.
    key: Option<String>,
    /// The id of its service or consumer.
    parent: Option<String>,
    fields: PackedJson,
}

impl EntityStore {
    /// Flattens a declarative configuration, and gives every entity an id.
    pub fn from_declarative(root: &Value) -> Self {
        let mut store = Self {
            // Kong hashes a file's passwords, unless `_transform: false` says that they are hashed.
            has_plain_passwords: root["_transform"] != false,
            ..Self::default()
        };
        let entities = DeclaredEntities::new(root);
        let ids: Vec<String> = entities
            .iter()
            .enumerate()
            .map(|(position, entity)| choose_id(entity, position))
            .collect();
        for (entity, id) in entities.iter().zip(&ids) {
            let Some(kind) = EntityKind::from_table(entity.kind) else {
                continue;
            };
            let mut row = to_row(entity, id, &ids);
            if entities.has_old_format() {
                mark_regex_paths(&mut row);
            }
            store.insert(kind, row);
        }
        // `DeclaredEntities` skips the key `partials`, because inside a plugin it holds only links.
        for partial in row::list_rows(root, EntityKind::Partials.table()) {
            if let Some(reference) = partial["id"].as_str().or(partial["name"].as_str()) {
                let mut row = partial.clone();
                row["id"] = json!(reference);
                store.insert(EntityKind::Partials, row);
            }
        }
        store
    }

    /// Adds a row, or replaces the row with its id.
    pub fn insert(&mut self, kind: EntityKind, row: Value) {
        let id = row::id(&row).to_owned();
        let key = row["username"]
            .as_str()
            .or(row["key"].as_str())
            .map(str::to_owned);
        let parent = row::parent(&row, "service")
            .or(row::parent(&row, "consumer"))
            .map(str::to_owned);
        if let Value::Object(fields) = row {
            let stored = StoredRow {
                key,
                parent,
                fields: fields.into(),
            };
            self.tables.entry(kind).or_default().insert(id, stored);
        }
    }

    pub fn count(&self, kind: EntityKind) -> usize {
        self.tables.get(&kind).map_or(0, BTreeMap::len)
    }
}

/// Takes the entity's id. For a vault, or without an id, derives one from its position in the file.
fn choose_id(entity: &DeclaredEntity, position: usize) -> String {
    // `entity.id` may derive from the name. A vault's name is its type, which several can share.
    let is_id_unique = entity.kind != EntityKind::Vaults.table();
    match &entity.id {
        Some(id) if is_id_unique => id.clone(),
        _ => named_id("positions", &position.to_string()),
    }
}

/// Writes the entity with its id, and with a foreign key for each entity that it belongs to.
fn to_row(entity: &DeclaredEntity, id: &str, ids_by_position: &[String]) -> Value {
    let mut row = Value::Object(match EntityKind::from_table(entity.kind) {
        // `own_fields` drops every list of records as nested entities. But plugins and routes have
        // such lists of their own, so drop only the known nestings.
        Some(EntityKind::Plugins | EntityKind::Routes) => entity
            .fields
            .iter()
            .filter(|(name, _)| !NESTED_IN_ROUTE.contains(&name.as_str()))
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect(),
        _ => entity.own_fields(),
    });
    row["id"] = json!(id);
    for field in ScopeKind::ALL.map(ScopeKind::as_str) {
        if let Some(position) = entity.parent(field) {
            row[field] = json!({ "id": ids_by_position[position] });
        } else if row[field].is_string() {
            // The file lacks the parent. Keep the reference, or a plugin would become global.
            row[field] = json!({ "id": row[field] });
        }
    }
    row
}

/// Puts `~` before the regular expressions among a route's paths, as Kong 3.0 writes them. Before
/// that version, any unusual character made a path a regular expression.
pub fn mark_regex_paths(row: &mut Value) {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || ".-_~/%".contains(c);
    let Some(Value::Array(paths)) = row.get_mut("paths") else {
        return;
    };
    for path in paths {
        if let Value::String(path) = path
            && !path.starts_with('~')
            && !path.chars().all(is_plain)
        {
            path.insert(0, '~');
        }
    }
}

#[async_trait]
impl EntitySource for EntityStore {
    async fn scan(&self, query: Query<'_>, visit: &mut Visitor<'_>) -> Result<(), Failure> {
        let (kind, parent) = match query {
            Query::All(kind) => (kind, None),
            // This also asks for all routes; it only hints that the visitor will stop early.
            Query::FirstRoutes => (EntityKind::Routes, None),
            Query::RoutesOfService(id) => (EntityKind::Routes, Some(id)),
            Query::AclsOfConsumer(id) => (EntityKind::Acls, Some(id)),
        };
        let Some(rows) = self.tables.get(&kind) else {
            return Ok(());
        };
        for row in rows.values() {
            let is_wanted = parent.is_none() || row.parent.as_deref() == parent;
            if is_wanted && visit(row.fields.to_value()).is_break() {
                break;
            }
        }
        Ok(())
    }

    async fn get(&self, kind: EntityKind, key: &str) -> Result<Option<Value>, Failure> {
        let Some(rows) = self.tables.get(&kind) else {
            return Ok(None);
        };
        let find_by_key = || rows.values().find(|row| row.key.as_deref() == Some(key));
        Ok(rows
            .get(key)
            .or_else(find_by_key)
            .map(|row| row.fields.to_value()))
    }

    fn has_plain_passwords(&self) -> bool {
        self.has_plain_passwords
    }
}
