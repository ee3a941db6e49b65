//! Validates all entities of a declarative configuration, with the same errors as Kong.
//!
//! 1. [`EntityTree::new`] collects the entities, also nested ones, and resolves their references.
//! 2. [`EntityTree::validate`] applies the schemas, which also fill in defaults.
//! 3. [`EntityTree::find_conflicts`] finds duplicates and dangling references.
//!
//! Errors form a JSON tree in the shape of the file, with `null` for each valid item of a list:
//! `{"services": [null, {"host": "required field missing"}]}`. Where Kong's own Lua code would
//! throw instead, a method returns `Err` with Lua's message.

mod conflicts;

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::entry::{DeclarativeEntry, EntityReference, Path};
use super::error_tree;
use super::{ApplySchemaFn, EntityError};
use crate::kong::db::{KINDS, reference_field};

/// Kong's error about a reference where it allows none.
const FORBIDDEN_REFERENCE: &str = "value must be null";

/// The id of each entity, by what a reference can say: `("service", the service's name or id)`.
type IdIndex = BTreeMap<(&'static str, String), String>;

/// The entities of a file. An entry is one entity with its place in the file and its references.
#[derive(Debug)]
pub struct EntityTree {
    entries: Vec<DeclarativeEntry>,
}

impl EntityTree {
    /// Finds the entities of a configuration, gives ids to them and resolves their references.
    pub fn new(root: &Value) -> Self {
        let mut tree = Self {
            entries: Vec::new(),
        };
        for kind in KINDS {
            tree.add(kind, &root[kind], &[], None);
        }
        tree.resolve_references();
        tree
    }

    /// Gives each reference the id of the entity that it names, if the file has that entity.
    fn resolve_references(&mut self) {
        let mut ids_by_key = IdIndex::new();
        for entry in &self.entries {
            let field = reference_field(entry.kind);
            ids_by_key.insert((field, entry.id().to_owned()), entry.id().to_owned());
            if let Some((_, name)) = entry.name() {
                ids_by_key.insert((field, name.to_owned()), entry.id().to_owned());
            }
        }

        for entry in &mut self.entries {
            for reference in &mut entry.references {
                reference.id = find_target_id(reference, &ids_by_key).cloned();
            }
        }
    }

    /// Adds the entities of one list, and those that are nested in them. `parent` is the entity
    /// around the list, such as `("service", its id)`.
    fn add(
        &mut self,
        kind: &'static str,
        list: &Value,
        parent_path: &[(&'static str, usize)],
        parent: Option<(&'static str, String)>,
    ) {
        for (index, item) in list.as_array().into_iter().flatten().enumerate() {
            let mut path = Path::from(parent_path);
            path.push((kind, index));
            let (entry, nested_lists) =
                DeclarativeEntry::new(kind, path.clone(), item, parent.clone());
            let as_parent = Some((reference_field(kind), entry.id().to_owned()));
            self.entries.push(entry);

            for (nested_kind, nested_list) in nested_lists {
                self.add(nested_kind, &nested_list, &path, as_parent.clone());
            }
        }
    }

    /// Applies the schemas to all entities, and returns their errors. `has_root_errors` says that
    /// the top-level keys of the file have errors.
    ///
    /// Like Kong, it first validates the entities as they are written. If anything is wrong, or a
    /// reference is no plain string, it validates them again with resolved references, and that
    /// second pass decides.
    pub fn validate(
        &mut self,
        has_root_errors: bool,
        apply_schema: &mut ApplySchemaFn<'_>,
    ) -> Result<Map<String, Value>, String> {
        let mut first_pass_errors =
            self.validate_and_store(DeclarativeEntry::unresolved_form, apply_schema)?;
        self.forbid_nested_references(&mut first_pass_errors);
        let needs_second_pass = has_root_errors
            || self.has_non_string_reference()
            || !error_tree::is_empty(&first_pass_errors);
        if !needs_second_pass {
            return Ok(Map::new());
        }

        let mut errors = self.validate_and_store(DeclarativeEntry::resolved_form, apply_schema)?;
        let is_rejected = has_root_errors || !error_tree::is_empty(&errors);
        if is_rejected {
            // A forbidden reference alone does not make Kong reject a file. But if there are other
            // errors, Kong reports it with them. It discards the rest of the first pass's errors.
            let forbidden = error_tree::keep_only(&first_pass_errors, FORBIDDEN_REFERENCE);
            error_tree::merge(&mut errors, &forbidden);
        }
        Ok(error_tree::into_map(errors))
    }

    /// All entities except the nested ones whose schema threw, which Kong silently drops.
    fn kept_entries(&self) -> impl Iterator<Item = &DeclarativeEntry> {
        self.entries.iter().filter(|entry| !entry.is_dropped)
    }

    /// Adds an error for each reference in a nested entity, because Kong's first pass allows none.
    fn forbid_nested_references(&self, errors: &mut Value) {
        for entry in self.kept_entries().filter(|entry| entry.parent.is_some()) {
            for reference in &entry.references {
                let error = json!({reference.field: FORBIDDEN_REFERENCE});
                error_tree::insert(errors, &entry.path, error);
            }
        }
    }

    /// Whether a reference has a form like `{id: …}`, which only Kong's second pass accepts.
    fn has_non_string_reference(&self) -> bool {
        self.kept_entries()
            .flat_map(|entry| &entry.references)
            .any(|reference| !reference.raw.is_string())
    }

    /// Makes one pass over the given form of every entity. Stores each valid entity with its
    /// defaults, and returns the errors of the others.
    fn validate_and_store(
        &mut self,
        form: fn(&DeclarativeEntry) -> Value,
        apply_schema: &mut ApplySchemaFn<'_>,
    ) -> Result<Value, String> {
        let mut errors = Value::Object(Map::new());
        for entry in &mut self.entries {
            match apply_schema(entry.kind, &form(entry)) {
                Ok(entity) => entry.accept(entity),
                Err(EntityError::Fields(field_errors)) => {
                    error_tree::insert(&mut errors, &entry.path, field_errors)
                }
                // If the schema of a nested entity throws, Kong silently drops that entity.
                Err(EntityError::Thrown(_)) if entry.parent.is_some() => entry.is_dropped = true,
                Err(EntityError::Thrown(error)) => return Err(error),
            }
        }
        Ok(errors)
    }

    /// Returns errors for entities that exist twice, and for references that match nothing.
    pub fn find_conflicts(&self) -> Result<Map<String, Value>, String> {
        let mut errors = Value::Object(Map::new());
        conflicts::report_duplicates(&self.entries, &mut errors);
        conflicts::report_dangling_references(&self.entries, &mut errors)?;
        Ok(error_tree::into_map(errors))
    }

    /// Writes the derived ids into the parsed file `root`. Where the file has no id, [`Self::new`]
    /// has derived one from the entity's name, or has made a random one if there is no name.
    pub fn with_ids(&self, mut root: Value) -> Value {
        for entry in &self.entries {
            // Derived ids are UUIDs of version 5; random ones have version 4.
            let is_derived = Uuid::parse_str(entry.id()).is_ok_and(|id| id.get_version_num() == 5);
            let mut place = &mut root;
            for (list, index) in &entry.path {
                place = &mut place[*list][*index];
            }
            if is_derived && place.is_object() {
                place["id"] = json!(entry.id());
            }
        }
        root
    }

    /// The validated entities by kind and id. An entry that never passed its schema has a null
    /// entity, and is left out.
    pub fn entities(self) -> BTreeMap<String, BTreeMap<String, Value>> {
        let mut tables: BTreeMap<String, BTreeMap<String, Value>> = BTreeMap::new();
        for DeclarativeEntry { kind, entity, .. } in self.entries {
            if let Some(id) = entity["id"].as_str().map(str::to_owned) {
                tables
                    .entry(kind.to_owned())
                    .or_default()
                    .insert(id, entity);
            }
        }
        tables
    }
}

/// Resolves a reference such as `service: billing` or `service: {id: …}`.
fn find_target_id<'a>(reference: &EntityReference, ids_by_key: &'a IdIndex) -> Option<&'a String> {
    if let Some(name_or_id) = reference.raw.as_str() {
        return ids_by_key.get(&(reference.field, name_or_id.to_owned()));
    }
    let given_id = reference.raw["id"].as_str()?;
    let target_id = ids_by_key.get(&(reference.field, given_id.to_owned()))?;
    // The index also has names, but `{id: billing}` must not match the service named `billing`.
    (target_id == given_id).then_some(target_id)
}
