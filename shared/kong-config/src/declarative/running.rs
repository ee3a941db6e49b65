//! Compares a declarative file with the configuration that Kong runs, as `GET /config` returns it.
//!
//! `written` is an entity of the file, and `loaded` one of the running Kong. They are paired by
//! their `subject`, a description such as `route pay of service billing`. Before a pair is
//! compared, the written entity gets Kong's defaults and expansions.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Map, Value};

use super::document::parse_unquoted;
use super::entities::{DeclaredEntities, DeclaredEntity, singular};
use super::shorthand;
use super::whole_config;
use crate::canonical::{assume_translated, build_writable, round_like_kong, to_comparable};
use crate::check::check;
use crate::schema::Schema;
use crate::secret::is_vault_reference;

/// Kinds that Kong does not export, or creates itself.
const INTERNAL_KINDS: [&str; 5] = [
    "workspaces",
    "parameters",
    "tags",
    "sessions",
    "oauth2_authorization_codes",
];
/// Fields that Kong sets itself.
const AUTOMATIC_FIELDS: [&str; 6] = [
    "id",
    "created_at",
    "updated_at",
    "ws_id",
    "ttl",
    "cert_digest",
];

/// The schemas of the running Kong, for the defaults that a file leaves out.
#[derive(Debug, Default)]
pub struct Schemas {
    /// By kind; see [`Schema::of_entity`].
    pub kinds: BTreeMap<String, Schema>,
    pub plugins: BTreeMap<String, Schema>,
}

/// An entity that would change if Kong loaded the file. It shows no value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileDifference {
    pub kind: DifferenceKind,
    /// For people: `route pay of service billing`.
    pub subject: String,
    pub id: Option<String>,
    /// The plugin, if the entity configures one.
    pub plugin: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DifferenceKind {
    OnlyRunning,
    /// These fields have other values.
    Changed(Vec<String>),
    OnlyInFile,
    /// The file has fields that only another release of the plugin can accept.
    ForOtherRelease,
}

impl FileDifference {
    fn new(kind: DifferenceKind, subject: &str, entity: &DeclaredEntity) -> Self {
        Self {
            kind,
            subject: subject.to_owned(),
            id: entity.id.clone(),
            plugin: plugin_name(entity).map(str::to_owned),
        }
    }
}

impl fmt::Display for FileDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = &self.subject;
        match &self.kind {
            DifferenceKind::OnlyRunning => write!(f, "{subject} is only in Kong"),
            DifferenceKind::Changed(fields) => {
                write!(f, "{subject} differs in {}", fields.join(", "))
            }
            DifferenceKind::OnlyInFile => write!(f, "{subject} is only in the file"),
            DifferenceKind::ForOtherRelease => {
                write!(f, "{subject} does not fit the loaded plugin")
            }
        }
    }
}

/// Lists what would change if Kong loaded `file` in place of `running`. The entities that Kong
/// would lose come first.
pub fn find_differences(
    file: &DeclaredEntities,
    running: &DeclaredEntities,
    schemas: &Schemas,
) -> Vec<FileDifference> {
    // Ids cannot pair the entities: many are random, or depend on how a reference is written.
    let mut unpaired = group_by_subject(running);
    let compare = |written: &DeclaredEntity, loaded: &DeclaredEntity| {
        find_difference(written, loaded, file.old_format, schemas)
    };
    let mut differences = Vec::new();
    for (subject, mut group) in group_by_subject(file) {
        let loaded = unpaired.entry(subject.clone()).or_default();
        // An entity with few fields can equal several loaded ones, so it is paired last.
        group.sort_by_key(|entity| std::cmp::Reverse(entity.fields.len()));
        let mut unequal = Vec::new();
        for written in group {
            match loaded
                .iter()
                .position(|other| compare(written, other).is_none())
            {
                Some(position) => _ = loaded.swap_remove(position),
                None => unequal.push(written),
            }
        }

        // Each of the rest is paired with any loaded entity, and reported as changed.
        for written in unequal {
            let kind = match loaded.pop() {
                Some(other) => compare(written, other),
                // Kong hides credentials that have expired, so their absence is no difference.
                None if can_expire(written) => None,
                None => Some(DifferenceKind::OnlyInFile),
            };
            differences.extend(kind.map(|kind| FileDifference::new(kind, &subject, written)));
        }
    }
    for (subject, group) in unpaired {
        for loaded in group {
            let kind = DifferenceKind::OnlyRunning;
            differences.push(FileDifference::new(kind, &subject, loaded));
        }
    }
    differences.sort_by(|a, b| a.kind.cmp(&b.kind));
    differences
}

/// Several entities can have one subject if they have no names.
fn group_by_subject<'a>(
    entities: &'a DeclaredEntities<'a>,
) -> BTreeMap<String, Vec<&'a DeclaredEntity<'a>>> {
    let mut groups: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for entity in entities.iter() {
        if !INTERNAL_KINDS.contains(&entity.kind) {
            let subject = describe_subject(entities, entity);
            groups.entry(subject).or_default().push(entity);
        }
    }
    groups
}

fn plugin_name<'a>(entity: &DeclaredEntity<'a>) -> Option<&'a str> {
    if entity.is_plugin() {
        entity.key()
    } else {
        None
    }
}

fn can_expire(entity: &DeclaredEntity) -> bool {
    entity.fields.get("ttl").is_some_and(Value::is_number)
}

/// Describes an entity by its kind, name and parents, without ids.
pub(super) fn describe_subject(entities: &DeclaredEntities, entity: &DeclaredEntity) -> String {
    let describe = |entity: &DeclaredEntity| match entity.name() {
        Some(name) => format!("{} {name}", singular(entity.kind)),
        None => format!("one of the {}", entity.kind),
    };
    let parents: Vec<_> = entity
        .parents
        .values()
        .map(|parent| describe(&entities.all[*parent]))
        .collect();
    if parents.is_empty() {
        describe(entity)
    } else {
        format!("{} of {}", describe(entity), parents.join(" and "))
    }
}

/// Compares two entities of one subject. Returns `None` if loading `written` results in `loaded`.
/// `old_format` is true for a file whose `_format_version` is below 3.0.
pub(super) fn find_difference(
    written: &DeclaredEntity,
    loaded: &DeclaredEntity,
    old_format: bool,
    schemas: &Schemas,
) -> Option<DifferenceKind> {
    let mut written_fields = comparable_fields(written);
    let mut loaded_fields = comparable_fields(loaded);
    shorthand::expand(written.kind, &mut written_fields, loaded.fields, old_format);
    let written_config = take_config(&mut written_fields);
    let loaded_config = take_config(&mut loaded_fields);

    // Compare the entity's own fields. The default of `protocols` depends on the plugin.
    let schema = plugin_name(written).and_then(|name| schemas.plugins.get(name));
    if let Some(schema) = schema {
        written_fields
            .entry("protocols")
            .or_insert_with(|| schema.protocols.iter().cloned().collect());
    }
    let mut changed_fields = find_changed_fields(
        schemas.kinds.get(written.kind),
        written_fields,
        loaded_fields,
    );

    // Compare the plugin's configuration.
    let is_for_other_release = is_for_other_release(written, &written_config, schema);
    changed_fields.extend(
        find_changed_fields(schema, written_config, loaded_config)
            .iter()
            .map(|field| format!("config.{field}")),
    );

    // An id counts only if the file states it.
    if written.text("id").is_some() && written.id != loaded.id {
        changed_fields.push("id".to_owned());
    }

    if changed_fields.is_empty() {
        None
    } else if is_for_other_release {
        Some(DifferenceKind::ForOtherRelease)
    } else {
        Some(DifferenceKind::Changed(changed_fields))
    }
}

/// Whether a plugin's `config` was written for another release than the loaded one.
fn is_for_other_release(
    plugin: &DeclaredEntity,
    config: &Map<String, Value>,
    loaded_schema: Option<&Schema>,
) -> bool {
    // When kctl removes values that a release has no fields for, it keeps the whole configuration
    // beside `config`.
    let has_removed_values = whole_config::whole_config(plugin.fields).is_some();
    has_removed_values || loaded_schema.is_some_and(|schema| !check(schema, config).is_empty())
}

/// Removes `config` from an entity's fields, because the plugin's schema applies to it.
fn take_config(fields: &mut Map<String, Value>) -> Map<String, Value> {
    match fields.remove("config") {
        Some(Value::Object(config)) => config,
        _ => Map::new(),
    }
}

/// The fields without references, nested entities, comments, and those that Kong sets itself.
fn comparable_fields(entity: &DeclaredEntity) -> Map<String, Value> {
    let mut fields = entity.own_fields();
    fields.retain(|key, _| {
        let is_comment = key.starts_with('_');
        let is_reference = entity.parents.contains_key(key.as_str());
        !is_comment && !is_reference && !AUTOMATIC_FIELDS.contains(&key.as_str())
    });
    fields
}

/// The fields that differ. Without a schema the defaults are unknown, so only written fields count.
fn find_changed_fields(
    schema: Option<&Schema>,
    mut written: Map<String, Value>,
    mut loaded: Map<String, Value>,
) -> Vec<String> {
    if let Some(schema) = schema {
        // Copy the values that Kong generated, so that they are no difference. This fails only for
        // a masked secret (`****`) that Kong has no value for, which is then compared as text.
        let mut with_generated = build_writable(schema, &written, Some(&loaded)).unwrap_or(written);
        assume_translated(schema, &mut with_generated, || loaded.clone());
        written = to_comparable(schema, &with_generated);
        loaded = to_comparable(schema, &loaded);
    }
    written.retain(|key, value| !is_equivalent(value, loaded.get(key).unwrap_or(&Value::Null)));
    written.into_iter().map(|(key, _)| key).collect()
}

fn is_equivalent(written: &Value, loaded: &Value) -> bool {
    match (written, loaded) {
        // Some versions export the secret instead of its reference.
        _ if is_vault_reference(written) && !is_vault_reference(loaded) => true,
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_equivalent(a, b))
        }
        (Value::Object(a), Value::Object(b)) => a
            .keys()
            .chain(b.keys())
            .all(|key| is_equivalent(&written[key], &loaded[key])),
        // A reference is written as `{id: …}` or as the id alone.
        (Value::Object(reference), Value::String(_)) => reference.get("id") == Some(loaded),
        // Kong's export leaves some quotes out.
        (Value::String(text), Value::Number(_) | Value::Bool(_) | Value::Null) => {
            let unquoted = parse_unquoted(text);
            !unquoted.is_string() && is_equivalent(&unquoted, loaded)
        }
        (Value::Number(_), Value::Number(_)) => round_like_kong(written) == round_like_kong(loaded),
        _ => written == loaded || (is_empty(written) && is_empty(loaded)),
    }
}

fn is_empty(value: &Value) -> bool {
    value.is_null()
        || value.as_array().is_some_and(Vec::is_empty)
        || value.as_object().is_some_and(Map::is_empty)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn text_equals_another_scalar_only_if_it_spells_it() {
        for loaded in [json!(null), json!(5), json!(true)] {
            assert!(is_equivalent(&json!(loaded.to_string()), &loaded));
            assert!(!is_equivalent(&json!("/orders"), &loaded));
        }
    }
}
