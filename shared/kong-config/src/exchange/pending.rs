//! Looks up plugin configurations in a snapshot of Kong ([`LiveConfigs`]), and rebases the pending
//! edits, which kctl has stored but not yet written, onto them.
//!
//! Others may have written since the edits were planned. Their values must stay, so an agent
//! writes Kong's present version of a configuration with only the edited fields replaced.

use std::collections::{BTreeMap, BTreeSet};

use super::{ConfigSet, KongSnapshot, Listing};
use crate::ConfigEntry;
use crate::canonical::{assume_translated, build_writable, list_opaque_names};
use crate::compare::{Action, EntityChange, Row, RowIndex, TAG, has_tag};
use crate::edit::{ConfigEdit, ConfigSettings, Conflict, EditKind, replay};
use crate::schema::Schema;
use crate::scope::{Scope, ScopeIndex};

/// Finds Kong's version of a configuration.
pub(crate) struct LiveConfigs<'a> {
    pub kong: &'a KongSnapshot,
    pub index: ScopeIndex<'a>,
    rows: RowIndex<'a>,
}

impl<'a> LiveConfigs<'a> {
    pub fn new(kong: &'a KongSnapshot) -> Self {
        Self {
            kong,
            index: ScopeIndex::new(&kong.objects),
            rows: RowIndex::new(&kong.rows),
        }
    }

    pub fn by_id(&self, id: &str) -> Option<&'a Row> {
        self.rows.by_id(id)
    }

    pub fn by_scope(&self, plugin: &str, scope: &Scope) -> Option<&'a Row> {
        self.rows.by_scope(plugin, &self.index.resolve_ids(scope))
    }

    pub fn schema(&self, plugin: &str) -> Option<&'a Schema> {
        self.kong.schemas.get(plugin)
    }

    /// Finds the entity that `edit` applies to: by id, or else by plugin and scope. A match by
    /// scope does not count if it is among the `edited_ids`, because it has an edit of its own.
    pub fn find(&self, edit: &ConfigEdit, edited_ids: &BTreeSet<&str>) -> Option<&'a Row> {
        let ConfigEntry { name, scope, .. } = &edit.entry;
        let with_same_id = self.by_id(edit.id()).filter(|row| row.plugin == *name);
        with_same_id.or_else(|| {
            self.by_scope(name, scope)
                .filter(|row| !edited_ids.contains(row.id.as_str()))
        })
    }

    /// Converts Kong's entity to an entry, the form in which kctl stores a configuration. Keeps its
    /// secrets, and the tag with which kctl marks the entities that it manages.
    pub fn export(&self, row: &Row) -> Option<ConfigEntry> {
        let mut entry = Listing::UNMASKED.export_row(row, self.kong, &self.index)?;
        // Use names instead of ids, which can differ between nodes without a database.
        entry.scope = self.index.to_portable(&row.scope);
        // A value that Kong generates anew at each load was set by no writer.
        if let Some(config) = &row.declared {
            entry.config = config.clone();
        }
        if has_tag(&row.fields.unpack()) {
            entry.tags.insert(TAG.to_owned());
        }
        Some(entry)
    }

    /// Converts a planned write to Kong (`change`) into an edit, which kctl stores and can replay.
    /// `entry` is the wanted configuration. `None` if the action lacks its entity or its entry.
    pub fn record(&self, change: &EntityChange, entry: Option<&ConfigEntry>) -> Option<ConfigEdit> {
        let row = self.by_id(&change.id);
        let (kind, mut entry) = match change.action {
            Action::Delete => (EditKind::Delete, self.export(row?)?),
            Action::Create => (EditKind::Create, self.inherit_generated(entry?)),
            Action::Update => {
                let schema = self.schema(&change.plugin);
                let before = ConfigSettings::of_entity(&row?.fields.unpack(), schema);
                let after = ConfigSettings::of_entity(&change.body.as_ref()?.unpack(), schema);
                (EditKind::Update(before.diff(&after)), entry?.clone())
            }
        };
        // kctl tags all that it writes. A deletion keeps the tags that Kong has.
        if change.action != Action::Delete {
            entry.tags.insert(TAG.to_owned());
        }
        // The entry names its service, route and consumer. `parents` has their ids, which survive
        // a rename.
        entry.scope = change.names.clone();
        Some(ConfigEdit {
            kind,
            entry,
            parents: change.scope.clone(),
            // A node may not skip this edit if it conflicts.
            is_optional: false,
            as_planned: None,
            stated_before: Default::default(),
        })
    }

    /// For an entry that Kong has got already, see [`assume_translated`]. It has old names if a
    /// release has renamed its fields.
    pub fn assume_translated(&self, entry: &mut ConfigEntry) -> bool {
        let row = entry.id.as_deref().and_then(|id| self.by_id(id));
        let (Some(row), Some(schema)) = (row, self.schema(&entry.name)) else {
            return false;
        };
        // The row of a declarative file may have the old names too, and is comparable as it is.
        if row.loaded.is_some() && !list_opaque_names(&schema.config, &row.config()).is_empty() {
            return false;
        }
        let mut config = entry.config.unpack();
        let had_old_names = assume_translated(schema, &mut config, || row.config());
        if had_old_names {
            entry.config = config.into();
        }
        had_old_names
    }

    /// Makes the edit comparable with what [`Self::export`] returns. Its service, route and
    /// consumer get their present names. A value that the edit leaves to Kong becomes the one that
    /// Kong has generated in its database.
    pub fn align(&self, edit: &mut ConfigEdit) {
        let entry = &mut edit.entry;
        super::set::follow_rename(entry, Some(&edit.parents), None, &self.index);
        let scope_by_ids = self.index.resolve_ids(&entry.scope);
        entry.scope = self.index.to_portable(&scope_by_ids);

        *entry = self.inherit_generated(entry);
    }

    /// Adds the values that Kong has generated in its database for the entity in the entry's place.
    fn inherit_generated(&self, entry: &ConfigEntry) -> ConfigEntry {
        let mut entry = entry.clone();
        if !self.kong.declarative
            && let Some(row) = self.by_scope(&entry.name, &entry.scope)
            && let Some(schema) = self.schema(&entry.name)
            && let Ok(config) = build_writable(schema, &entry.config.unpack(), Some(&row.config()))
        {
            entry.config = config.into();
        }
        entry
    }
}

/// Groups edits by the id of their configuration, and keeps their order.
pub(crate) fn group_by_id<'a>(
    edits: impl IntoIterator<Item = &'a ConfigEdit>,
) -> BTreeMap<&'a str, Vec<&'a ConfigEdit>> {
    let mut edits_by_id = BTreeMap::<_, Vec<_>>::new();
    for edit in edits {
        edits_by_id.entry(edit.id()).or_default().push(edit);
    }
    edits_by_id
}

impl ConfigSet {
    /// The edits that Kong may still lack: those of earlier revisions, then this revision's own.
    pub fn list_pending(&self) -> impl Iterator<Item = &ConfigEdit> {
        self.earlier_edits.iter().chain(self.edits.iter().flatten())
    }

    /// Takes the pending edits out of the set, replays them on Kong's present configurations, and
    /// stores the results in `entries`. Returns the conflicts.
    pub(crate) fn rebase(&mut self, kong: &KongSnapshot) -> Vec<Conflict> {
        let mut edits = self.edits.take().unwrap_or_default();
        edits.splice(..0, self.earlier_edits.drain(..));
        if edits.is_empty() {
            return Vec::new();
        }
        let live = LiveConfigs::new(kong);
        edits.iter_mut().for_each(|edit| live.align(edit));
        let edits_by_id = group_by_id(&edits);
        let edited_ids = edits_by_id.keys().copied().collect();

        let is_managed_by_kctl = |id: &str| self.owned.contains(id);
        let mut conflicts = Vec::new();
        let entries = self.entries.iter_mut();
        let mut entries_by_id = BTreeMap::from_iter(entries.map(|entry| (entry.id.clone(), entry)));
        for (id, config_edits) in edits_by_id.iter().filter(|(id, _)| is_managed_by_kctl(id)) {
            let plugin = &config_edits[0].entry.name;
            // Kong has not loaded the plugin, so nothing can be written for it.
            let Some(schema) = kong.schemas.get(plugin) else {
                continue;
            };
            let row = live.find(config_edits[0], &edited_ids);
            let row = row.filter(|row| is_managed_by_kctl(&row.id));
            let in_kong = row.and_then(|row| live.export(row));
            let outcome = replay(config_edits, in_kong.as_ref(), Some(schema));
            conflicts.extend(outcome.conflicts);
            let (Some(rebased), Some(entry)) =
                (outcome.result, entries_by_id.remove(&Some(id.to_string())))
            else {
                continue;
            };
            // If Kong lacks the entity, no other writer's values need keeping.
            if in_kong.is_some() {
                *entry = ConfigSettings::of(&rebased, Some(schema)).write_into(entry);
                entry.scope = rebased.scope;
            }
            // The entry may leave a generated value to Kong that an earlier edit has set.
            let edited = rebased.config.unpack();
            if let Ok(config) = build_writable(schema, &entry.config.unpack(), Some(&edited)) {
                entry.config = config.into();
            }
        }
        conflicts
    }
}

impl KongSnapshot {
    /// This Kong after the `changes`.
    pub(super) fn with_changes(&self, changes: &[EntityChange]) -> Self {
        let changed_ids: BTreeSet<_> = changes.iter().map(|change| &change.id).collect();
        let mut kong = self.clone();
        kong.rows.retain(|row| !changed_ids.contains(&row.id));
        for body in changes.iter().filter_map(|change| change.body.as_ref()) {
            kong.add_row(&body.to_value());
        }
        kong
    }
}
