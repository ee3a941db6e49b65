//! Compares the wanted configurations with those that a Kong has.
//!
//! A configuration is identified by its plugin and its scope, because Kong allows one entity for
//! each. Ids and instance names are attributes: the entity of the same scope keeps its id, unless
//! the user asks for another one.
//!
//! An *entry* is a configuration that the user wants; an *entity* is one that Kong has; a *scope*
//! is the service, route, consumer or consumer group that either is limited to.
//!
//! 1. [`resolve`] validates each entry, and turns the names in its scope into ids.
//! 2. [`matching`] pairs entries with live entities, and finds the entities to delete.
//! 3. [`change`] builds an [`EntityChange`] for each pair that differs.

mod change;
mod diff;
mod entity;
mod id;
mod live;
mod matching;
mod resolve;

use std::collections::{BTreeMap, BTreeSet};

pub use kctl_protocol::change::Action;

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use diff::FieldChange;
pub(crate) use diff::diff;
pub use entity::{TAG, has_tag};
pub(crate) use entity::{comparable_form, exact_form};
pub use id::{derived_id, named_id};
pub(crate) use live::RowIndex;
pub use live::{Row, live_scope};

use crate::PackedJson;
use crate::entry::ConfigEntry;
use crate::problem::EntryProblem;
use crate::schema::Schema;
use crate::scope::{Scope, ScopeIndex, ScopeObjects};

/// Everything that a comparison depends on.
#[derive(Clone, Debug)]
pub struct ComparisonInput<'a> {
    /// The wanted entries, each with a number of its own, which comes back in changes and problems.
    pub wanted: Vec<(usize, &'a ConfigEntry)>,
    /// The rows of `GET /plugins`.
    pub live: &'a [Row],
    /// By plugin name.
    pub schemas: &'a BTreeMap<String, Schema>,
    pub objects: &'a ScopeObjects,
    /// Ids of the entities that kctl manages. Others are never changed.
    pub owned: &'a BTreeSet<String>,
    /// Take over entities that kctl does not manage if an entry describes the same plugin and
    /// scope.
    pub adopt: bool,
    /// Delete owned entities that no entry describes.
    pub delete: bool,
}

/// The difference between what is wanted and what Kong has.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ConfigComparison {
    /// Sorted by plugin and scope; [`crate::order::order`] turns them into writes. Incomplete if
    /// there are problems: do not apply them then.
    pub changes: Vec<EntityChange>,
    /// How many entries Kong already has as described.
    pub unchanged: usize,
    /// Sorted by entry.
    pub problems: Vec<EntryProblem>,
    /// By the number of the entry: the id that its entity has once the changes are applied.
    pub ids: BTreeMap<usize, String>,
}

/// One entity to create, update or delete.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EntityChange {
    pub action: Action,
    /// The number of the entry. `None`: no entry describes the entity, which is why it is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entry: Option<usize>,
    pub id: String,
    pub plugin: String,
    /// Ids of the objects that the plugin is limited to.
    #[serde(default, skip_serializing_if = "Scope::is_global")]
    pub scope: Scope,
    /// Names of the same objects, for people.
    #[serde(default, skip_serializing_if = "Scope::is_global")]
    pub names: Scope,
    /// The instance name after the change; for a deletion the present one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_name: Option<String>,
    /// The instance name that the entity has in Kong now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_instance_name: Option<String>,
    /// Kong runs the entity only for the requests that meet its `condition`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_conditional: bool,
    /// What changes. For a creation or deletion: what differs from the plugin's defaults.
    pub fields: Vec<FieldChange>,
    /// The paths in `fields` that another writer has set. An empty path means the whole entity.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overwrites: Vec<String>,
    /// The complete entity, secrets included; `None` for a deletion. It can be an element of
    /// `plugins` in a declarative configuration, even if the objects that it refers to have only
    /// names there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<PackedJson>,
}

/// Finds the changes that give Kong the wanted entries. The order of the entries does not matter.
pub fn compare(input: &ComparisonInput) -> ConfigComparison {
    let live = RowIndex::new(input.live);
    let objects = ScopeIndex::new(input.objects);
    let mut result = ConfigComparison::default();
    let entries = matching::resolve_entries(input, &objects, &mut result.problems);
    let mut matches = matching::match_entities(input, &live, entries, &mut result.problems);
    matching::reject_taken_instance_names(&live, &mut matches, &mut result.problems);

    let builder = change::ChangeBuilder::new(input, &objects);
    result.changes.reserve(matches.all.len());
    for pair in &matches.all {
        match builder.build_change(pair) {
            Ok(Some(change)) => result.changes.push(change),
            Ok(None) => result.unchanged += 1,
            Err(problems) => {
                result.problems.extend(problems);
                continue;
            }
        }
        result.ids.insert(pair.wanted.index, pair.id.clone());
    }
    for entity in live.all {
        if matches.to_delete.contains(entity.id.as_str()) {
            result.changes.push(builder.build_deletion(entity));
        }
    }

    result
        .problems
        .sort_by(|a, b| a.sort_key().cmp(&b.sort_key()));
    // No two changes have the same key, and a stable sort would need memory for a copy.
    result
        .changes
        .sort_unstable_by(|a, b| a.sort_key().cmp(&b.sort_key()));
    result
}

impl EntityChange {
    /// The deletion of a stored entry that has no entity in Kong. It shows no values, because only
    /// the plugin's schema tells which are secret.
    pub fn forget(entry: &ConfigEntry) -> Self {
        Self {
            action: Action::Delete,
            entry: None,
            id: entry.id.clone().unwrap_or_default(),
            plugin: entry.name.clone(),
            scope: entry.scope.clone(),
            names: entry.scope.clone(),
            instance_name: entry.instance_name.clone(),
            old_instance_name: entry.instance_name.clone(),
            is_conditional: false,
            fields: Vec::new(),
            overwrites: Vec::new(),
            body: None,
        }
    }

    /// Whether the change only adds the tag with which kctl marks its entities. decK drops that tag
    /// whenever it writes the same configuration.
    pub fn only_adds_tag(&self) -> bool {
        matches!(&self.fields[..], [field] if self.action == Action::Update && field.only_adds_tag())
    }

    /// Whether clients could notice the change. An adoption only changes labels, for example.
    pub fn affects_requests(&self) -> bool {
        const LABELS: [&str; 2] = ["tags", "instance_name"];
        let mut paths = self.fields.iter().map(|field| field.path.as_str());
        self.action != Action::Update || paths.any(|path| !LABELS.contains(&path))
    }

    /// Whether `entity`, which Kong has under this change's id, is the result of this creation or
    /// update.
    pub fn is_made_in(&self, entity: &Value, schema: Option<&Schema>) -> bool {
        let (Some(body), Some(fields)) = (&self.body, entity.as_object()) else {
            return false;
        };
        entity["name"] == self.plugin
            && live_scope(fields) == self.scope
            && entity::comparable_form(fields, schema)
                == entity::comparable_form(&body.unpack(), schema)
    }

    fn sort_key(&self) -> (&str, &Scope, &Scope, Action, &str) {
        (
            &self.plugin,
            &self.names,
            &self.scope,
            self.action,
            &self.id,
        )
    }
}

impl FieldChange {
    pub(crate) fn only_adds_tag(&self) -> bool {
        self.path == "tags" && user_tags(&self.old).eq(user_tags(&self.new))
    }
}

/// The tags of a list without kctl's own.
fn user_tags(tags: &Value) -> impl Iterator<Item = &Value> {
    tags.as_array()
        .into_iter()
        .flatten()
        .filter(|tag| *tag != TAG)
}

#[cfg(test)]
mod tests;
