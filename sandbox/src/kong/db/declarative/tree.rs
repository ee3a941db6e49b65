//! Validates all entities of a declarative configuration, with the same errors as Kong.
//!
//! 1. [`Tree::new`] collects the entities, including nested ones, and resolves their references.
//! 2. [`Tree::complete`] applies the schemas. Like Kong, it makes a second pass if the first fails.
//! 3. [`Tree::find_conflicts`] finds duplicates and dangling references.
//!
//! Errors form a JSON tree in the shape of the file, with `null` for each valid item of a list:
//! `{"services": [null, {"host": "required field missing"}]}`. Where Kong's own Lua code would
//! throw instead, a method returns `Err` with Lua's message.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::entry::{Entry, Path, Reference};
use super::{CompleteEntityFn, EntityError};
use crate::kong::db::{KINDS, name_field};

/// The entities in the order of the file.
#[derive(Debug)]
pub struct Tree {
    entries: Vec<Entry>,
}

impl Tree {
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

    fn resolve_references(&mut self) {
        // Maps `("service", name or id)` to the id of that service.
        let mut ids_by_key = BTreeMap::new();
        for entry in &self.entries {
            let field = entry.kind.strip_suffix('s').unwrap_or_default();
            ids_by_key.insert((field, entry.id().to_owned()), entry.id().to_owned());
            if let Some((_, name)) = entry.name() {
                ids_by_key.insert((field, name.to_owned()), entry.id().to_owned());
            }
        }

        for entry in &mut self.entries {
            for Reference { field, raw, id } in &mut entry.references {
                let key = raw.as_str().or_else(|| raw["id"].as_str());
                let target = key.and_then(|key| ids_by_key.get(&(*field, key.to_owned())));
                // A string may be a name, but an object refers by id only.
                *id = target
                    .filter(|target| raw.is_string() || raw["id"] == **target)
                    .cloned();
            }
        }
    }

    /// Adds the entities of one list, and those that are nested in them.
    fn add(
        &mut self,
        kind: &'static str,
        list: &Value,
        parent_path: &[(&'static str, usize)],
        parent: Option<(&'static str, String)>,
    ) {
        for (at, item) in list.as_array().into_iter().flatten().enumerate() {
            let mut path = Path::from(parent_path);
            path.push((kind, at));
            let (entry, lists) = Entry::new(kind, path.clone(), item, parent.clone());
            let as_parent = kind
                .strip_suffix('s')
                .map(|field| (field, entry.id().to_owned()));
            self.entries.push(entry);
            for (name, list) in lists {
                self.add(name, &list, &path, as_parent.clone());
            }
        }
    }

    /// Completes all entities. Returns the errors in the shape of the file, or the message with
    /// which Kong fails. `has_root_errors` says that other parts of the file have errors.
    pub fn complete(
        &mut self,
        has_root_errors: bool,
        complete: &mut CompleteEntityFn<'_>,
    ) -> Result<Map<String, Value>, String> {
        let mut errors = Value::Object(Map::new());
        self.validate(Entry::unresolved_form, &mut errors, complete)?;

        // Kong's first pass allows only strings as references, and none in nested entities.
        let mut needs_second_pass = has_root_errors;
        for entry in self.entries.iter().filter(|entry| !entry.is_dropped) {
            for reference in &entry.references {
                needs_second_pass |= !reference.raw.is_string();
                if entry.parent.is_some() {
                    insert_error(
                        &mut errors,
                        &entry.path,
                        json!({reference.field: FORBIDDEN_REFERENCE}),
                    );
                }
            }
        }
        if !needs_second_pass && is_empty(&errors) {
            return Ok(Map::new());
        }

        // The second pass sees resolved references. If it fails too, Kong also reports the
        // forbidden references that the first pass found.
        let first_pass_errors = std::mem::replace(&mut errors, Value::Object(Map::new()));
        self.validate(Entry::resolved_form, &mut errors, complete)?;
        if has_root_errors || !is_empty(&errors) {
            merge(&mut errors, &forbidden_reference_errors(&first_pass_errors));
        }
        Ok(into_map(errors))
    }

    /// Validates every entity in one of its forms.
    fn validate(
        &mut self,
        form: fn(&Entry) -> Value,
        errors: &mut Value,
        complete: &mut CompleteEntityFn<'_>,
    ) -> Result<(), String> {
        for entry in &mut self.entries {
            match complete(entry.kind, &form(entry)) {
                Ok(entity) => entry.accept(entity),
                Err(EntityError::Fields(field_errors)) => {
                    insert_error(errors, &entry.path, field_errors)
                }
                // In a nested entity, Kong loses the error and the entity.
                Err(EntityError::Thrown(_)) if entry.parent.is_some() => entry.is_dropped = true,
                Err(EntityError::Thrown(error)) => return Err(error),
            }
        }
        Ok(())
    }

    /// Entities that exist twice and references that match nothing, or the message with which Kong
    /// fails.
    pub fn find_conflicts(&self) -> Result<Map<String, Value>, String> {
        let mut errors = Value::Object(Map::new());
        self.find_duplicates(&mut errors);
        self.find_dangling_references(&mut errors)?;
        Ok(into_map(errors))
    }

    /// Reports each entity that has the name or the id of an earlier one.
    fn find_duplicates(&self, errors: &mut Value) {
        let mut seen = Vec::new();
        for entry in &self.entries {
            let kind = entry.kind;
            let name = entry.name();
            for (label, value) in name.into_iter().chain([("primary key", entry.id())]) {
                if seen.contains(&(kind, label, value)) {
                    let error = format!(
                        "uniqueness violation: '{kind}' entity with {label} set to '{value}' already declared"
                    );
                    // Kong reports a duplicate name under the entity's own list, but a duplicate id
                    // under the list of its parent.
                    let is_name = name.is_some_and(|(field, _)| field == label);
                    let depth = if is_name { 1 } else { 2 };
                    let path = &entry.path[entry.path.len().saturating_sub(depth)..];
                    insert_error(errors, path, json!(error));
                    break;
                }
                seen.push((kind, label, value));
            }
        }
    }

    fn find_dangling_references(&self, errors: &mut Value) -> Result<(), String> {
        for entry in &self.entries {
            for Reference { field, raw, id } in &entry.references {
                if id.is_some() {
                    continue;
                }
                // Kong puts the error under the name. Without one, it fails.
                let name = name_field(entry.kind).and_then(|field| entry.entity[field].as_str());
                let name = name.ok_or("attempt to concatenate local 'k' (a userdata value)")?;
                let raw = raw.as_str().map_or_else(|| raw.to_string(), str::to_owned);
                let error =
                    format!("invalid reference '{field}: {raw}' (no such entry in '{field}s')");
                match &mut errors[entry.kind][name] {
                    Value::Array(list) => list.push(json!(error)),
                    other => *other = json!([error]),
                }
            }
        }
        Ok(())
    }

    /// The configuration with the ids that Kong has derived from names.
    pub fn with_ids(&self, mut root: Value) -> Value {
        for entry in &self.entries {
            // Derived ids are UUIDs of version 5; random ones have version 4.
            let is_derived = Uuid::parse_str(entry.id()).is_ok_and(|id| id.get_version_num() == 5);
            let place = entry
                .path
                .iter()
                .fold(&mut root, |at, (list, index)| &mut at[*list][*index]);
            if is_derived && place.is_object() {
                place["id"] = json!(entry.id());
            }
        }
        root
    }

    /// The complete entities by kind and id.
    pub fn entities(self) -> BTreeMap<String, BTreeMap<String, Value>> {
        let mut tables: BTreeMap<String, BTreeMap<String, Value>> = BTreeMap::new();
        for Entry { kind, entity, .. } in self.entries {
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

/// Kong's error about a reference where it allows none.
const FORBIDDEN_REFERENCE: &str = "value must be null";

/// Keeps only the [`FORBIDDEN_REFERENCE`] errors of a tree.
fn forbidden_reference_errors(errors: &Value) -> Value {
    match errors {
        Value::Object(fields) => {
            let kept = fields
                .iter()
                .map(|(key, error)| (key.clone(), forbidden_reference_errors(error)));
            kept.filter(|(_, error)| !error.is_null())
                .collect::<Map<_, _>>()
                .into()
        }
        Value::Array(items) => items.iter().map(forbidden_reference_errors).collect(),
        Value::String(text) if text == FORBIDDEN_REFERENCE => errors.clone(),
        _ => Value::Null,
    }
}

/// Merges the tree `more` into `errors`. Where both have an error, that of `more` wins.
fn merge(errors: &mut Value, more: &Value) {
    match (errors, more) {
        (Value::Object(errors), Value::Object(more)) => {
            for (key, error) in more.iter().filter(|(_, error)| !is_empty(error)) {
                merge(errors.entry(key.clone()).or_insert(Value::Null), error);
            }
        }
        (Value::Array(errors), Value::Array(more)) => {
            for (at, error) in more
                .iter()
                .enumerate()
                .filter(|(_, error)| !is_empty(error))
            {
                errors.resize(errors.len().max(at + 1), Value::Null);
                merge(&mut errors[at], error);
            }
        }
        (errors, more) => *errors = more.clone(),
    }
}

/// Whether there is no error in a table of errors.
fn is_empty(errors: &Value) -> bool {
    match errors {
        Value::Object(fields) => fields.values().all(is_empty),
        Value::Array(items) => items.iter().all(is_empty),
        other => other.is_null(),
    }
}

fn into_map(errors: Value) -> Map<String, Value> {
    if let Value::Object(errors) = errors {
        errors
    } else {
        Map::new()
    }
}

/// Adds an error at a place of the file. Good positions before it stay null.
fn insert_error(errors: &mut Value, path: &[(&'static str, usize)], error: Value) {
    let Some(((list, at), rest)) = path.split_first() else {
        match (errors, error) {
            (Value::Object(present), Value::Object(more)) => present.extend(more),
            (errors, error) => *errors = error,
        }
        return;
    };
    if !errors.is_object() {
        *errors = Value::Object(Map::new());
    }
    let items = &mut errors[*list];
    if !items.is_array() {
        *items = Value::Array(Vec::new());
    }
    if let Value::Array(items) = items {
        if items.len() <= *at {
            items.resize(at + 1, Value::Null);
        }
        insert_error(&mut items[*at], rest, error);
    }
}
