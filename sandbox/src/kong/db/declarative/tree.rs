//! All entities of a declarative configuration: their references and their errors.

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
        let mut known = BTreeMap::new();
        for entry in &tree.entries {
            let field = entry.kind.strip_suffix('s').unwrap_or_default();
            known.insert((field, entry.id().to_owned()), entry.id().to_owned());
            if let Some((_, name)) = entry.name() {
                known.insert((field, name.to_owned()), entry.id().to_owned());
            }
        }
        for Reference { field, given, id } in tree
            .entries
            .iter_mut()
            .flat_map(|entry| &mut entry.references)
        {
            // An object refers by id only.
            let found = given
                .as_str()
                .or_else(|| given["id"].as_str())
                .and_then(|key| known.get(&(*field, key.to_owned())));
            *id = found
                .filter(|found| given.is_string() || given["id"] == **found)
                .cloned();
        }
        tree
    }

    fn add(
        &mut self,
        kind: &'static str,
        list: &Value,
        around: &[(&'static str, usize)],
        parent: Option<(&'static str, String)>,
    ) {
        for (at, item) in list.as_array().into_iter().flatten().enumerate() {
            let mut path = Path::from(around);
            path.push((kind, at));
            let (entry, lists) = Entry::new(kind, path.clone(), item, parent.clone());
            let own = kind
                .strip_suffix('s')
                .map(|field| (field, entry.id().to_owned()));
            self.entries.push(entry);
            for (name, list) in lists {
                self.add(name, &list, &path, own.clone());
            }
        }
    }

    /// Completes all entities. Returns the errors in the shape of the file, or the message with which Kong fails.
    /// `others_failed` says that other parts of the file have errors.
    pub fn complete(
        &mut self,
        others_failed: bool,
        complete: &mut CompleteEntityFn<'_>,
    ) -> Result<Map<String, Value>, String> {
        let mut errors = Value::Object(Map::new());
        self.validate(Entry::alone, &mut errors, complete)?;
        // Kong first allows only names as references, and none in nested entities.
        let mut failed = others_failed;
        for entry in self.entries.iter().filter(|entry| !entry.is_lost) {
            for reference in &entry.references {
                failed |= !reference.given.is_string();
                if entry.parent.is_some() {
                    set(
                        &mut errors,
                        &entry.path,
                        json!({reference.field: NO_REFERENCE}),
                    );
                }
            }
        }
        if !failed && is_empty(&errors) {
            return Ok(Map::new());
        }
        // After an error it validates everything again, with resolved references, and adds some of the first errors.
        let first = std::mem::replace(&mut errors, Value::Object(Map::new()));
        self.validate(Entry::connected, &mut errors, complete)?;
        if others_failed || !is_empty(&errors) {
            merge(&mut errors, &only_references(&first));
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
                Err(EntityError::Fields(found)) => set(errors, &entry.path, found),
                // In a nested entity, Kong loses the error and the entity.
                Err(EntityError::Thrown(_)) if entry.parent.is_some() => entry.is_lost = true,
                Err(EntityError::Thrown(error)) => return Err(error),
            }
        }
        Ok(())
    }

    /// Entities that exist twice and references that match nothing, or the message with which Kong fails.
    pub fn conflicts(&self) -> Result<Map<String, Value>, String> {
        let mut errors = Value::Object(Map::new());
        let mut seen = Vec::new();
        for entry in &self.entries {
            let kind = entry.kind;
            let name = entry.name();
            for (label, value) in name.into_iter().chain([("primary key", entry.id())]) {
                if seen.contains(&(kind, label, value)) {
                    let error = format!(
                        "uniqueness violation: '{kind}' entity with {label} set to '{value}' already declared"
                    );
                    // An error about an id stands in the entity around it.
                    let depth = if name.is_some_and(|(name, _)| name == label) {
                        1
                    } else {
                        2
                    };
                    set(
                        &mut errors,
                        &entry.path[entry.path.len().saturating_sub(depth)..],
                        json!(error),
                    );
                    break;
                }
                seen.push((kind, label, value));
            }
        }
        for entry in &self.entries {
            for Reference { field, given, .. } in entry
                .references
                .iter()
                .filter(|reference| reference.id.is_none())
            {
                // Kong puts the error under the name. Without one, it fails.
                let name = name_field(entry.kind).and_then(|field| entry.entity[field].as_str());
                let name = name.ok_or("attempt to concatenate local 'k' (a userdata value)")?;
                let given = given
                    .as_str()
                    .map_or_else(|| given.to_string(), str::to_owned);
                let error =
                    format!("invalid reference '{field}: {given}' (no such entry in '{field}s')");
                match &mut errors[entry.kind][name] {
                    Value::Array(list) => list.push(json!(error)),
                    other => *other = json!([error]),
                }
            }
        }
        Ok(into_map(errors))
    }

    /// The configuration with the ids that Kong has derived from names.
    pub fn with_ids(&self, mut root: Value) -> Value {
        for entry in &self.entries {
            let derived = Uuid::parse_str(entry.id()).is_ok_and(|id| id.get_version_num() == 5);
            let place = entry
                .path
                .iter()
                .fold(&mut root, |at, (list, index)| &mut at[*list][*index]);
            if derived && place.is_object() {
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
const NO_REFERENCE: &str = "value must be null";

/// The errors about references where there must be none.
fn only_references(errors: &Value) -> Value {
    match errors {
        Value::Object(fields) => {
            let kept = fields
                .iter()
                .map(|(key, error)| (key.clone(), only_references(error)));
            kept.filter(|(_, error)| !error.is_null())
                .collect::<Map<_, _>>()
                .into()
        }
        Value::Array(items) => items.iter().map(only_references).collect(),
        Value::String(text) if text == NO_REFERENCE => errors.clone(),
        _ => Value::Null,
    }
}

/// Lays errors over others.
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
fn set(errors: &mut Value, path: &[(&'static str, usize)], error: Value) {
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
        set(&mut items[*at], rest, error);
    }
}
