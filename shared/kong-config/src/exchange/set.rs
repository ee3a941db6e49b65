//! [`ConfigSet`]: the plugin configurations that kctl manages for a group of Kong nodes. The
//! control plane stores the set, and agents compare it with their Kong.
//!
//! - An *entry* is a configuration in the set, and an *entity* is a configuration in Kong. A
//!   [`KongSnapshot`] has one *row* for each entity.
//! - kctl changes and deletes only the entities whose ids are in [`ConfigSet::owned`].
//! - A *scope* names the *objects* (service, route, consumer) that a configuration is limited to.
//!
//! Kong may have changed since the set was stored, so every comparison starts with
//! [`ConfigSet::align_with_kong`].

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::KongSnapshot;
use super::answer::compare_usable;
use super::pending::LiveConfigs;
use crate::PackedJson;
use crate::compare::{ConfigComparison, Row, has_tag};
use crate::declarative::DeclarativeEdit;
use crate::defaults::{self, Defaults};
use crate::edit::{ConfigEdit, FieldEdit};
use crate::entry::ConfigEntry;
use crate::fit::carry_over;
use crate::problem::EntryProblem;
use crate::scope::{Scope, ScopeIndex, ScopeKind};
use crate::sending::Translations;

/// By the id of a configuration: the ids of the objects that it is limited to.
pub type Parents = BTreeMap<String, Scope>;

/// One revision of a group's configurations. Every entry has an id.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ConfigSet {
    pub entries: Vec<ConfigEntry>,
    /// Ids that kctl manages in Kong: those of the entries, and those of entities to delete.
    pub owned: BTreeSet<String>,
    /// Ids of the entities that differ from the last revision that Kong had. An agent writes only
    /// these, except when it reverts changes that were made without kctl.
    #[serde(default)]
    pub changed: BTreeSet<String>,
    /// Ids of the entities that kctl plans to create. Kong did not have them when it made the plan.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub created: BTreeSet<String>,
    /// The entities that Kong had before kctl managed them, by id, as they were then. An undo
    /// restores them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub adopted: BTreeMap<String, ConfigEntry>,
    /// The ids that each entry's objects had when it was stored. They reveal a later rename.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parents: Parents,
    /// The [unknown fields](crate::unknown_fields) that the entities had when kctl last wrote or
    /// deleted them, by id. They outlast a deletion, for its undo.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unknown_fields: BTreeMap<String, PackedJson>,
    /// What this revision does to Kong. `None` once Kong has it, or if that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edits: Option<Vec<ConfigEdit>>,
    /// An agent makes these before `edits`. They come from earlier revisions that Kong may still
    /// lack, or from a node whose declarative file differs from the others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_edits: Vec<ConfigEdit>,
    /// The newest revision that Kong had when this one was made.
    #[serde(default)]
    pub written_revision: u32,
    /// The defaults that the entries rely on. Empty without a database, where an entity has the
    /// defaults of the running release.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub defaults: Defaults,
    /// The last configurations that kctl has deleted, oldest first. If another tool creates one of
    /// them again, the undo of its deletion conflicts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deleted: Vec<DeletedConfig>,
    /// For ids in `changed`: the values that kctl has read from Kong, and now puts back.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub restored: BTreeMap<String, Vec<Value>>,
    /// By id: the values that Kong has stored in another form than kctl sent. They outlast a
    /// deletion, for its undo.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub translations: BTreeMap<String, Translations>,
    /// By id: the generated values that kctl has replaced or deleted, oldest first. Entries lack them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub generated: BTreeMap<String, Vec<FieldEdit>>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DeletedConfig {
    pub plugin: String,
    /// Its scope, once with names and once with ids.
    pub names: Scope,
    pub ids: Scope,
}

impl ConfigSet {
    /// Drops entries. Their entities in Kong stay as they are.
    pub fn forget(&mut self, is_gone: impl Fn(&ConfigEntry) -> bool) {
        for id in self
            .entries
            .extract_if(.., |entry| is_gone(entry))
            .filter_map(|entry| entry.id)
        {
            self.owned.remove(&id);
            self.changed.remove(&id);
            self.created.remove(&id);
            self.adopted.remove(&id);
            self.parents.remove(&id);
            self.unknown_fields.remove(&id);
            self.translations.remove(&id);
            self.generated.remove(&id);
        }
    }

    /// Records that Kong has this revision. kctl then stops owning the deleted ids, because other
    /// tools can use them again.
    ///
    /// `was_refused` tells whether Kong has rejected an id. Such an id stays in `created`, because
    /// kctl has yet to create its entity.
    pub fn mark_applied(&mut self, was_refused: impl Fn(&str) -> bool) {
        self.owned = self.ids();
        self.changed.clear();
        self.restored.clear();
        self.edits = None;
        self.earlier_edits.clear();
        self.created.retain(|id| was_refused(id));
        self.parents.retain(|id, _| self.owned.contains(id));
    }

    /// Returns a copy of the set that follows renamed objects, and owns the right entities of this
    /// Kong. Without this step, a write could overwrite the entity of another tool.
    pub fn align_with_kong(&self, kong: &KongSnapshot) -> Self {
        let mut set = self.clone();
        let index = ScopeIndex::new(&kong.objects);
        follow_renames(&mut set.entries, &self.parents, kong, &index);
        for entry in &mut set.entries {
            self.recall_unknown_fields(entry);
        }
        // If a release has changed a default since the set was stored, keep the former value by
        // setting it explicitly, in the entries and in those of the edits.
        let own_edits = set.edits.iter_mut().flatten();
        let all_edits = set.earlier_edits.iter_mut().chain(own_edits);
        let edited_entries = all_edits.map(|edit| &mut edit.entry);
        let entries = set.entries.iter_mut().chain(edited_entries);
        defaults::pin(entries, &self.defaults, &kong.schemas);
        set.disown_ids_taken_by_others(kong);
        if kong.declarative {
            set.own_adopted_entities_by_scope(kong, &index);
        }
        set
    }

    /// Gives `entry` the saved unknown fields, in case its entity has to be created again.
    pub(super) fn recall_unknown_fields(&self, entry: &mut ConfigEntry) {
        let saved = entry.id.as_ref().and_then(|id| self.unknown_fields.get(id));
        entry.unknown_fields = saved.cloned();
    }

    /// Compares the entries with Kong, except those of the `suspended` plugins, which are not
    /// installed or are being removed. Also returns the problems of the entries that Kong cannot
    /// have, by their positions.
    pub(crate) fn compare_with(
        &self,
        kong: &KongSnapshot,
        suspended: &BTreeSet<String>,
    ) -> (ConfigComparison, BTreeMap<usize, EntryProblem>) {
        // Remove the values for which the running release has no field. Few entries have any.
        let mut fitted = BTreeMap::new();
        let live = LiveConfigs::new(kong);
        for (position, mut entry) in self.entries.iter().cloned().enumerate() {
            let has_lost_values = entry.fit(&kong.schemas).is_some();
            let is_pending = entry
                .id
                .as_ref()
                .is_some_and(|id| self.changed.contains(id));
            let has_old_names = !is_pending && live.assume_translated(&mut entry);
            if has_lost_values || has_old_names {
                fitted.insert(position, entry);
            }
        }
        let entries = self.entries.iter().enumerate();
        let wanted = entries.map(|(at, entry)| (at, fitted.get(&at).unwrap_or(entry)));
        let wanted = wanted.filter(|(_, entry)| !suspended.contains(&entry.name));
        // Any entry that Kong cannot accept is skipped, whatever its position.
        let first_skippable = 0;
        let adopt = false;
        compare_usable(wanted.collect(), first_skippable, &self.owned, kong, adopt)
    }

    /// Gives up each id that kctl planned to create, but that an entity without kctl's tag has now.
    /// Ids are derived from plugin and scope, so another tool can arrive at the same id.
    fn disown_ids_taken_by_others(&mut self, kong: &KongSnapshot) {
        for row in &kong.rows {
            if self.created.contains(&row.id) && !has_tag(&row.fields.unpack()) {
                self.owned.remove(&row.id);
            }
        }
    }

    /// Recognizes adopted entities by plugin and scope, and marks their ids as owned. Without a
    /// database, such an entity can have another id on each node.
    fn own_adopted_entities_by_scope(&mut self, kong: &KongSnapshot, index: &ScopeIndex<'_>) {
        let mut adopted_scopes = BTreeSet::new();
        for entry in &self.entries {
            if entry.id.as_ref().is_some_and(|id| self.is_adopted(id)) {
                adopted_scopes.insert((&entry.name, index.resolve_ids(&entry.scope)));
            }
        }
        for row in &kong.rows {
            if adopted_scopes.contains(&(&row.plugin, row.scope.clone())) {
                self.owned.insert(row.id.clone());
            }
        }
    }

    /// Gives adopted entries the ids that their entities have on this node, unless the revision
    /// writes them. Another id alone is no drift.
    pub(crate) fn follow_adopted_ids(&mut self, live: &LiveConfigs<'_>) {
        for position in 0..self.entries.len() {
            let entry = &self.entries[position];
            if let Some(id) = entry.id.clone()
                && self.is_adopted(&id)
                && !self.changed.contains(&id)
                && let Some(row) = live.by_scope(&entry.name, &entry.scope)
            {
                self.owned.remove(&id);
                self.owned.insert(row.id.clone());
                self.entries[position].id = Some(row.id.clone());
            }
        }
    }

    /// Whether kctl took the entity over. That is no longer so if the entity was deleted, and kctl
    /// plans to create it anew.
    pub fn is_adopted(&self, id: &str) -> bool {
        self.adopted.contains_key(id) && !self.created.contains(id)
    }

    /// Lists what to write into a declarative file so that it has this set. Unlike one of `edits`,
    /// the result covers all entries. It takes out (`withdraw`) those of `removed_plugins`. If
    /// `is_wanted` rejects an entry, the file's version of it stays.
    pub(crate) fn build_edit(
        &self,
        kong: &KongSnapshot,
        removed_plugins: &BTreeSet<String>,
        is_wanted: impl Fn(&ConfigEntry) -> bool,
    ) -> DeclarativeEdit {
        let index = ScopeIndex::new(&kong.objects);
        let mut edit = DeclarativeEdit {
            created: self.created.clone(),
            delete: &self.owned - &self.ids(),
            schemas: kong.schemas.clone(),
            ..DeclarativeEdit::default()
        };
        for entry in &self.entries {
            let Some(id) = &entry.id else { continue };
            if removed_plugins.contains(&entry.name) {
                edit.withdraw.insert(id.clone(), entry.name.clone());
            } else if is_wanted(entry) {
                edit.put.push(ConfigEntry {
                    // Use names, because without a database the ids differ from node to node.
                    scope: index.to_portable(&entry.scope),
                    ..entry.clone()
                });
            }
        }
        edit
    }

    /// Whether both sets have the same entries, in any order.
    pub fn has_entries_of(&self, other: &Self) -> bool {
        let by_id: HashMap<_, _> = other
            .entries
            .iter()
            .map(|entry| (&entry.id, entry))
            .collect();
        self.entries.len() == other.entries.len()
            && self
                .entries
                .iter()
                .all(|entry| by_id.get(&entry.id) == Some(&entry))
    }

    /// Before a comparison, [`ConfigEntry::fit`] removes the values that the running release has no
    /// field for. This puts them back from `configs_before_fit`, which is keyed by id.
    pub(super) fn carry_over(
        &mut self,
        configs_before_fit: &BTreeMap<String, PackedJson>,
        kong: &KongSnapshot,
    ) {
        for entry in &mut self.entries {
            let former = entry.id.as_ref().and_then(|id| configs_before_fit.get(id));
            if let Some(former) = former
                && let Some(schema) = kong.schemas.get(&entry.name)
            {
                let mut config = entry.config.unpack();
                carry_over(schema, &former.unpack(), &mut config);
                entry.config = config.into();
            }
        }
    }

    /// Every configuration that the set mentions: in `entries`, `earlier_edits` or `edits`.
    pub fn list_named(&self) -> impl Iterator<Item = &ConfigEntry> {
        let edited = self.list_pending().map(|edit| &edit.entry);
        self.entries.iter().chain(edited)
    }

    pub(crate) fn index_by_id(&self) -> BTreeMap<&str, &ConfigEntry> {
        self.entries
            .iter()
            .filter_map(|entry| Some((entry.id.as_deref()?, entry)))
            .collect()
    }

    pub fn ids(&self) -> BTreeSet<String> {
        self.entries
            .iter()
            .filter_map(|entry| entry.id.clone())
            .collect()
    }
}

/// Updates the scopes of entries whose objects were renamed in Kong.
///
/// For example, an entry says `service: billing`, and Kong now calls that service `invoices`. The
/// object is searched for in three ways, in this order:
///
/// 1. By the id that it had when the entry was stored, which is in `parents`.
/// 2. By the name in the entry.
/// 3. Through the entry's entity in Kong, which is attached to it.
pub(super) fn follow_renames(
    entries: &mut [ConfigEntry],
    parents: &Parents,
    kong: &KongSnapshot,
    index: &ScopeIndex,
) {
    let rows: HashMap<_, _> = kong.rows.iter().map(|row| (&row.id, row)).collect();
    for entry in entries {
        let Some(id) = &entry.id else { continue };
        let entity = rows.get(id).filter(|row| row.plugin == entry.name);
        follow_rename(entry, parents.get(id), entity.copied(), index);
    }
}

pub(super) fn follow_rename(
    entry: &mut ConfigEntry,
    stored_scope: Option<&Scope>,
    entity: Option<&Row>,
    index: &ScopeIndex,
) {
    for kind in ScopeKind::ALL {
        let Some(reference) = entry.scope.get(kind) else {
            continue;
        };
        let stored_id = stored_scope.and_then(|scope| scope.get(kind));
        let surviving_id = stored_id.and_then(|id| index.find(kind, id).ok());
        let id_by_name = index.find(kind, reference).ok();
        // Without a database, a renamed object can have a new id too.
        let id_by_entity = entity.and_then(|row| row.scope.get(kind));
        let Some(object_id) = surviving_id.or(id_by_name).or(id_by_entity) else {
            continue;
        };

        let was_renamed = Some(object_id) != id_by_name;
        if was_renamed {
            entry
                .scope
                .set(kind, Some(index.reference(kind, object_id)));
        }
    }
}
