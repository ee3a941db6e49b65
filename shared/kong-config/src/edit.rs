//! What a change does to one plugin configuration: a creation, a deletion, or new values of fields.
//!
//! An edit keeps what Kong had before it. So kctl can tell at any later time whether another writer
//! has interfered ([`replay`]), and can take back exactly this edit.

mod replay;
mod settings;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::compare::Action;
use crate::schema::Schema;
use crate::{ConfigEntry, Scope};

pub(crate) use replay::update;
pub use replay::{ReplayedEdits, force, replay};
pub use settings::ConfigSettings;
pub(crate) use settings::{get_field, set_field};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ConfigEdit {
    pub kind: EditKind,
    /// The configuration after the edit, or before it for a deletion. It has an id, and kctl's tag
    /// if the entity in Kong has that.
    pub entry: ConfigEntry,
    /// The ids of the objects in the entry's scope, which outlast a rename.
    #[serde(default, skip_serializing_if = "Scope::is_global")]
    pub parents: Scope,
    /// The edit was planned for one node's declarative file. A node where it conflicts skips it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_optional: bool,
    /// The edit with the values that were asked for, if Kong has stored others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_planned: Option<Box<Self>>,
    /// Without a database: the edited fields of `config` as the former entry stated them. `kind` does
    /// not tell a stated value from an equal default, which another release may not have.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    pub stated_before: Map<String, Value>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EditKind {
    Create,
    Delete,
    Update(Vec<FieldEdit>),
}

/// A field with the value that Kong had, and the value that it gets. Defaults are written out, and
/// a list is one value. `None` is a key that a map lacks; a migrated edit also uses it for a
/// default.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FieldEdit {
    /// Like `["config", "redis", "port"]`.
    pub path: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "keep_null")]
    pub before: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "keep_null")]
    pub after: Option<Value>,
}

/// Reads `null` as `Some(Null)`. It switches a default off, so it differs from a missing value.
fn keep_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(deserializer).map(Some)
}

/// A configuration that is neither as an edit expects it, nor as the edit would leave it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Conflict {
    pub id: String,
    pub plugin: String,
    pub scope: Scope,
    /// Such as "config.minute"; empty for the whole configuration.
    pub field: String,
    /// A later revision of kctl has caused the conflict, not another tool.
    pub is_from_kctl: bool,
}

impl Conflict {
    pub fn new(entry: &ConfigEntry, path: &[String]) -> Self {
        Self {
            id: entry.id.clone().unwrap_or_default(),
            plugin: entry.name.clone(),
            scope: entry.scope.clone(),
            // Keep only `config.FIELD`. Deeper parts can be keys of a map, which may be secret.
            field: path[..path.len().min(2)].join("."),
            is_from_kctl: false,
        }
    }

    /// Such as "config.minute of rate-limiting for service shop". It has no value.
    pub fn subject(&self) -> String {
        let configuration = self.scope.subject(&self.plugin);
        match self.field.as_str() {
            "" => configuration,
            field => format!("{field} of {configuration}"),
        }
    }
}

impl ConfigEdit {
    pub fn id(&self) -> &str {
        self.entry.id.as_deref().unwrap_or_default()
    }

    pub fn action(&self) -> Action {
        match self.kind {
            EditKind::Create => Action::Create,
            EditKind::Delete => Action::Delete,
            EditKind::Update(_) => Action::Update,
        }
    }

    /// The edit that takes this one back.
    pub fn invert(mut self) -> Self {
        self.is_optional = false;
        self.as_planned = None;
        self.kind = match self.kind {
            EditKind::Create => EditKind::Delete,
            EditKind::Delete => EditKind::Create,
            EditKind::Update(mut fields) => {
                for field in &mut fields {
                    std::mem::swap(&mut field.before, &mut field.after);
                }
                EditKind::Update(fields)
            }
        };
        self
    }

    /// Fills [`Self::stated_before`].
    pub(crate) fn note_stated(&mut self, former: &ConfigEntry) {
        let EditKind::Update(fields) = &self.kind else {
            return;
        };
        self.stated_before = former.config.unpack();
        self.stated_before.retain(|name, _| {
            let mut paths = fields.iter().map(|field| &field.path[..]);
            paths.any(|path| matches!(path, [top, own, ..] if top == "config" && own == name))
        });
    }

    /// For an inverted edit: states the restored values of `entry` as they were stated before.
    pub(crate) fn restate(&self, entry: &mut ConfigEntry, schema: Option<&Schema>) {
        for (name, value) in &self.stated_before {
            let mut config = entry.config.unpack();
            config.insert(name.clone(), value.clone());
            let restated = ConfigEntry {
                config: config.into(),
                ..entry.clone()
            };
            // A later edit of a nested field stays.
            if ConfigSettings::of(&restated, schema) == ConfigSettings::of(entry, schema) {
                *entry = restated;
            }
        }
    }

    /// If the edit expects Kong to have the value `before` of `replacement`, makes it expect the
    /// value `after`.
    pub(crate) fn replace_expected(&mut self, replacement: &FieldEdit, schema: Option<&Schema>) {
        let FieldEdit {
            path,
            before,
            after,
        } = replacement;
        match &mut self.kind {
            EditKind::Create => {}
            EditKind::Delete => {
                if ConfigSettings::of(&self.entry, schema).has(path, before.as_ref()) {
                    self.entry = update(&self.entry, [replacement].into_iter(), schema);
                }
            }
            EditKind::Update(fields) => {
                for field in fields {
                    if field.path == *path && field.before == *before {
                        field.before.clone_from(after);
                    }
                }
            }
        }
    }

    /// For two edits of one configuration: names a field to which both give the same value, or the
    /// configuration if both create or delete it alike. [`Conflict`] only serves to name that.
    pub(crate) fn find_common_result(&self, other: &Self) -> Option<Conflict> {
        let path = match (&self.kind, &other.kind) {
            (EditKind::Delete, EditKind::Delete) => &[][..],
            (EditKind::Create, EditKind::Create)
                if ConfigSettings::of(&self.entry, None)
                    == ConfigSettings::of(&other.entry, None) =>
            {
                &[]
            }
            (EditKind::Update(own), EditKind::Update(others)) => {
                let is_common = |field: &&FieldEdit| {
                    let mut others = others.iter();
                    others.any(|other| other.path == field.path && other.after == field.after)
                };
                &own.iter().find(is_common)?.path
            }
            _ => return None,
        };
        Some(Conflict::new(&self.entry, path))
    }
}
