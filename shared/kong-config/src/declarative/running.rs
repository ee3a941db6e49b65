//! Compares a declarative file with the configuration that Kong runs, as `GET /config` returns it.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Map, Value};

use super::document::plain;
use super::entities::{Entities, Entity, holds_entities, singular};
use super::kept;
use super::shorthand;
use crate::canonical::{canonical, writable};
use crate::check::check;
use crate::schema::Schema;
use crate::secret::is_vault_reference;

/// Kinds that Kong does not export, or creates itself.
const INTERNAL: [&str; 5] = [
    "workspaces",
    "parameters",
    "tags",
    "sessions",
    "oauth2_authorization_codes",
];
/// Fields that Kong sets itself.
const AUTOMATIC: [&str; 6] = [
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
pub struct Difference {
    pub how: DifferenceKind,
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

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = &self.subject;
        match &self.how {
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

/// What would change if Kong loaded `file` in place of `running`; losses come first.
pub fn differences(file: &Entities, running: &Entities, schemas: &Schemas) -> Vec<Difference> {
    // Ids cannot pair the entities: many are random, or depend on the spelling.
    let mut by_subject: BTreeMap<String, [Vec<&Entity>; 2]> = BTreeMap::new();
    for (side, entities) in [file, running].into_iter().enumerate() {
        for entity in entities
            .iter()
            .filter(|entity| !INTERNAL.contains(&entity.kind))
        {
            by_subject.entry(subject(entities, entity)).or_default()[side].push(entity);
        }
    }

    let compare =
        |written: &Entity, loaded: &Entity| compare(written, loaded, file.old_format, schemas);
    let mut found = Vec::new();
    for (subject, [mut written, mut loaded]) in by_subject {
        // Entities that leave values to Kong fit several others, so they choose last.
        written.sort_by_key(|entity| std::cmp::Reverse(entity.fields.len()));
        written.retain(|written| {
            let same = loaded
                .iter()
                .position(|loaded| compare(written, loaded).is_none());
            same.map(|same| loaded.swap_remove(same)).is_none()
        });

        let mut add = |entity: &Entity, how| {
            let plugin = plugin(entity).map(str::to_owned);
            found.push(Difference {
                how,
                subject: subject.clone(),
                id: entity.id.clone(),
                plugin,
            });
        };
        for written in written {
            match loaded.pop().and_then(|loaded| compare(written, loaded)) {
                Some(how) => add(written, how),
                // Kong hides credentials that have expired.
                None if written.fields.get("ttl").is_some_and(Value::is_number) => {}
                None => add(written, DifferenceKind::OnlyInFile),
            }
        }
        loaded
            .into_iter()
            .for_each(|loaded| add(loaded, DifferenceKind::OnlyRunning));
    }
    found.sort_by(|a, b| a.how.cmp(&b.how));
    found
}

fn plugin<'a>(entity: &Entity<'a>) -> Option<&'a str> {
    entity.key().filter(|_| entity.is_plugin())
}

fn subject(entities: &Entities, entity: &Entity) -> String {
    let named = |entity: &Entity| match entity.name() {
        Some(name) => format!("{} {name}", singular(entity.kind)),
        None => format!("one of the {}", entity.kind),
    };
    let parents: Vec<_> = entity
        .parents
        .values()
        .map(|parent| named(&entities.all[*parent]))
        .collect();
    if parents.is_empty() {
        named(entity)
    } else {
        format!("{} of {}", named(entity), parents.join(" and "))
    }
}

/// `None` if Kong makes `loaded` of `written`.
fn compare(
    written: &Entity,
    loaded: &Entity,
    old_format: bool,
    schemas: &Schemas,
) -> Option<DifferenceKind> {
    let mut ours = values(written);
    let mut theirs = values(loaded);
    shorthand::expand(written.kind, &mut ours, loaded.fields, old_format);
    let config = |fields: &mut Map<String, Value>| {
        fields
            .remove("config")
            .and_then(|config| config.as_object().cloned())
            .unwrap_or_default()
    };
    let our_config = config(&mut ours);
    let their_config = config(&mut theirs);

    let schema = plugin(written).and_then(|name| schemas.plugins.get(name));
    if let Some(schema) = schema {
        ours.entry("protocols")
            .or_insert_with(|| schema.protocols.iter().cloned().collect());
    }
    let mut fields = changed(schemas.kinds.get(written.kind), ours, theirs);
    let misfits = kept::whole_config(written.fields).is_some()
        || schema.is_some_and(|schema| !check(schema, &our_config).is_empty());
    fields.extend(
        changed(schema, our_config, their_config)
            .iter()
            .map(|field| format!("config.{field}")),
    );
    if written.text("id").is_some() && written.id != loaded.id {
        fields.push("id".to_owned());
    }

    (!fields.is_empty()).then_some(if misfits {
        DifferenceKind::ForOtherRelease
    } else {
        DifferenceKind::Changed(fields)
    })
}

/// The fields without references, nested entities and comments.
fn values(entity: &Entity) -> Map<String, Value> {
    let is_value = |(key, value): &(&String, &Value)| {
        !(key.starts_with('_')
            || AUTOMATIC.contains(&key.as_str())
            || entity.parents.contains_key(key.as_str())
            || holds_entities(key, value))
    };
    entity
        .fields
        .iter()
        .filter(is_value)
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

/// The fields that differ. Without a schema the defaults are unknown, so only written fields count.
fn changed(
    schema: Option<&Schema>,
    mut written: Map<String, Value>,
    mut loaded: Map<String, Value>,
) -> Vec<String> {
    if let Some(schema) = schema {
        written = canonical(
            schema,
            &writable(schema, &written, Some(&loaded)).unwrap_or(written),
        );
        loaded = canonical(schema, &loaded);
    }
    written.retain(|key, value| !agree(value, loaded.get(key).unwrap_or(&Value::Null)));
    written.into_iter().map(|(key, _)| key).collect()
}

fn agree(written: &Value, loaded: &Value) -> bool {
    let is_empty = |value: &Value| {
        value.is_null()
            || value.as_array().is_some_and(Vec::is_empty)
            || value.as_object().is_some_and(Map::is_empty)
    };
    match (written, loaded) {
        // Some versions export the secret instead of its reference.
        _ if is_vault_reference(written) && !is_vault_reference(loaded) => true,
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| agree(a, b))
        }
        (Value::Object(a), Value::Object(b)) => a
            .keys()
            .chain(b.keys())
            .all(|key| agree(&written[key], &loaded[key])),
        (Value::Object(reference), Value::String(_)) => reference.get("id") == Some(loaded),
        // Kong's export leaves some quotes out.
        (Value::String(text), Value::Number(_) | Value::Bool(_) | Value::Null) => {
            agree(&plain(text), loaded)
        }
        (Value::Number(a), Value::Number(b)) => a.as_f64() == b.as_f64(),
        _ => written == loaded || is_empty(written) && is_empty(loaded),
    }
}
