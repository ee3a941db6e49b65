//! Builds the [`ConfigSet`] that the control plane stores if it carries out a request. An agent
//! does this after it has compared the request with its Kong.
//!
//! The set has an entry for each plugin configuration; Kong has an entity, a row of `GET /plugins`.
//! A change is one difference between the two, and an edit is its stored form, which an undo can
//! invert. `****` in an entry stands for the secret that Kong has.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::Value;

use crate::compare::{Action, ConfigComparison, EntityChange, TAG, has_tag};
use crate::defaults::list_defaults;
use crate::edit::ConfigSettings;
use crate::entry::ConfigEntry;
use crate::exchange::pending::LiveConfigs;
use crate::exchange::{ConfigSet, DeletedConfig, KongSnapshot, Listing, Question};
use crate::secret::contains_mask;
use crate::{PackedJson, unknown_fields};

/// An entry cannot describe some fields of an entity, such as Kong Enterprise's `condition`. The
/// set keeps these [`unknown_fields`], Kong's translations and generated values after a deletion, for
/// its undo. If it has them for more deleted entities than this, the next deletion drops them all.
const MAX_LEFTOVERS: usize = 1_000;
/// Limits the history in [`ConfigSet::deleted`], because every revision stores it.
const MAX_DELETION_HISTORY: usize = 200;
/// Limits [`ConfigSet::generated`] for one configuration.
const MAX_GENERATED: usize = 100;

impl Question {
    /// Replaces the entries of the `stored` set by `entries`. Each gets the id that the comparison
    /// chose for it, and Kong's values in place of masks.
    pub(super) fn build_set(
        &self,
        entries: &[&ConfigEntry],
        comparison: &ConfigComparison,
        live: &LiveConfigs<'_>,
    ) -> ConfigSet {
        let changes = &comparison.changes;
        let new_bodies: HashMap<&str, &PackedJson> = changes
            .iter()
            .filter_map(|change| Some((change.id.as_str(), change.body.as_ref()?)))
            .collect();

        let mut set = ConfigSet {
            entries: Vec::with_capacity(entries.len()),
            ..self.stored.clone()
        };
        if changes.iter().any(|change| change.action == Action::Delete) {
            trim_leftovers(&mut set.unknown_fields, &set.owned);
            trim_leftovers(&mut set.translations, &set.owned);
            trim_leftovers(&mut set.generated, &set.owned);
        }
        set.extend_deletion_history(changes);
        set.record_changes(changes, live);

        for (position, entry) in entries.iter().enumerate() {
            let mut entry = ConfigEntry::clone(entry);
            // The comparison chose no id for an entry with a problem, which is stored unchanged.
            let Some(id) = comparison.ids.get(&position) else {
                set.entries.push(entry);
                continue;
            };
            entry.id = Some(id.clone());
            // With these ids, kctl finds the service, route or consumer again after a rename.
            if !entry.scope.is_global() {
                let ids = live.index.resolve_ids(&entry.scope);
                set.parents.insert(id.clone(), ids);
            }
            set.take_ownership(id, live);

            // Without a database, the ids of objects can differ from node to node, so the entry
            // must refer to them by name.
            if live.kong.declarative {
                entry.scope = live.index.to_portable(&entry.scope);
            }

            // The real secrets are in the body of the entry's change, or else in Kong's entity.
            if let Some(body) = new_bodies.get(id.as_str()) {
                unmask_config(&mut entry, body);
            } else if let Some(row) = live.by_id(id) {
                // A stored entry has no masks, so `****` in it is a part of a real value.
                if position < self.request.entries.len() {
                    unmask_config(&mut entry, &row.fields);
                    // An export has the values that Kong has generated at its last load.
                    entry.config = row.declared.clone().unwrap_or(entry.config);
                }
                // Another tool may have edited the unknown fields since kctl's last write.
                if set.unknown_fields.contains_key(id) {
                    set.record_unknown_fields(id, &row.fields);
                }
            }
            set.entries.push(entry);
        }
        set
    }
}

impl ConfigSet {
    /// Records `changes` as the edits of this revision, and the defaults that they rely on.
    pub(super) fn record_edits(
        &mut self,
        changes: &[EntityChange],
        former: &Self,
        live: &LiveConfigs<'_>,
    ) {
        let entries = self.index_by_id();
        let mut edits: Vec<_> = changes
            .iter()
            .filter_map(|change| live.record(change, entries.get(change.id.as_str()).copied()))
            .collect();
        if live.kong.declarative {
            let former = former.index_by_id();
            for edit in &mut edits {
                if let Some(entry) = former.get(edit.id()) {
                    edit.note_stated(entry);
                }
            }
        }
        // Deletions sort first: a configuration that moves must free its id before it is created.
        edits.sort_by_key(|edit| edit.action());
        // Kong may still lack the previous edits, so the agent makes those first.
        let previous = self.edits.replace(edits);
        self.earlier_edits.extend(previous.into_iter().flatten());

        // Only a database stores defaults. Without one, they follow the running release.
        if live.kong.declarative {
            return;
        }
        let plugins = self.list_named().map(|entry| entry.name.clone());
        for plugin in BTreeSet::from_iter(plugins) {
            if let Some(schema) = live.schema(&plugin) {
                self.defaults.insert(plugin, list_defaults(schema));
            }
        }
    }

    /// Records which values of `changes` came from Kong. All do if the request `restores`. A
    /// creation may also repeat the values of an entry in `stored`, or of an entity that it replaces.
    pub(super) fn record_restored(
        &mut self,
        changes: &[EntityChange],
        restores: bool,
        stored: &Self,
        live: &LiveConfigs<'_>,
    ) {
        let entries = stored.index_by_id();
        for change in changes.iter().filter(|change| change.body.is_some()) {
            let mut values = Vec::new();
            if restores {
                values.extend(change.fields.iter().map(|field| field.new.clone()));
            } else if change.action == Action::Create {
                let entry = entries.get(change.id.as_str());
                values.extend(entry.map(|entry| entry.config.to_value()));
                let replaced = live.by_scope(&change.plugin, &change.scope);
                values.extend(replaced.map(|row| row.config().into()));
            }
            if !values.is_empty() {
                self.restored
                    .entry(change.id.clone())
                    .or_default()
                    .append(&mut values);
            }
        }
    }

    /// Keeps the generated values that `changes` replace or delete, which `stored` has left to Kong.
    pub(super) fn record_generated(
        &mut self,
        changes: &[EntityChange],
        stored: &Self,
        live: &LiveConfigs<'_>,
    ) {
        let mut generated = std::mem::take(&mut self.generated);
        let [former_entries, entries] = [stored, self].map(Self::index_by_id);
        for EntityChange { id, plugin, .. } in changes {
            let (Some(former), Some(row)) = (former_entries.get(id.as_str()), live.by_id(id))
            else {
                continue;
            };
            let schema = live.schema(plugin);
            let former = ConfigSettings::of(former, schema);
            let is_still_left = |path: &[String]| {
                let entry = entries.get(id.as_str());
                entry.is_some_and(|entry| ConfigSettings::of(entry, schema).is_left_to_kong(path))
            };
            for value in former.diff(&ConfigSettings::of_entity(&row.fields.unpack(), schema)) {
                if former.is_left_to_kong(&value.path) && !is_still_left(&value.path) {
                    let values = generated.entry(id.clone()).or_default();
                    values.push(value);
                    values.drain(..values.len().saturating_sub(MAX_GENERATED));
                }
            }
        }
        self.generated = generated;
    }

    /// Keeps the agent that writes this set from taking an entity in `kong` for another tool's.
    ///
    /// The set was planned as if all earlier revisions were written. But `kong` may still have an
    /// entity that one of them deletes, and that entity may lack the tag with which kctl marks its
    /// own.
    pub(super) fn tolerate_existing_entities(&mut self, kong: &KongSnapshot) {
        let live = LiveConfigs::new(kong);
        // The agent would stop managing an id that is to be created, but exists without the tag.
        self.created.retain(|id| live.by_id(id).is_none());
        // The agent would refuse a deletion if the edit has the tag and the entity lacks it.
        for edit in self.edits.iter_mut().flatten() {
            let row = live.by_id(edit.id());
            if edit.action() == Action::Delete
                && row.is_some_and(|row| !has_tag(&row.fields.unpack()))
            {
                edit.entry.tags.remove(TAG);
            }
        }
    }

    /// Records the ids that an agent has to write (`changed`), to create (`created`) and to delete.
    fn record_changes(&mut self, changes: &[EntityChange], live: &LiveConfigs<'_>) {
        for change in changes {
            let id = &change.id;
            let live_fields = live.by_id(id).map(|row| &row.fields);
            if let Some(entity) = change.body.as_ref().or(live_fields) {
                self.record_unknown_fields(id, entity);
            }
            self.changed.insert(id.clone());
            if change.action == Action::Delete {
                // `owned` has the ids that kctl manages. An agent deletes those without an entry.
                self.owned.insert(id.clone());
            } else if live_fields.is_none() {
                self.created.insert(id.clone());
            }
        }
    }

    fn extend_deletion_history(&mut self, changes: &[EntityChange]) {
        let is_deletion = |change: &&EntityChange| change.action == Action::Delete;
        for change in changes.iter().filter(is_deletion) {
            self.deleted.push(DeletedConfig {
                plugin: change.plugin.clone(),
                names: change.names.clone(),
                ids: change.scope.clone(),
            });
        }
        let excess = self.deleted.len().saturating_sub(MAX_DELETION_HISTORY);
        self.deleted.drain(..excess);
    }

    fn record_unknown_fields(&mut self, id: &str, entity: &PackedJson) {
        let fields = unknown_fields::select(&entity.unpack());
        if fields.is_empty() {
            self.unknown_fields.remove(id);
        } else {
            self.unknown_fields.insert(id.to_owned(), fields.into());
        }
    }

    /// Marks an id as owned. If that adopts an existing entity, saves a copy of the entity, so that
    /// an undo can restore it.
    fn take_ownership(&mut self, id: &str, live: &LiveConfigs<'_>) {
        let is_newly_owned = self.owned.insert(id.to_owned());
        if is_newly_owned
            && let Some(row) = live.by_id(id)
            && let Some(original) = Listing::UNMASKED.export_row(row, live.kong, &live.index)
        {
            self.adopted.insert(id.to_owned(), original);
        }
    }
}

/// Drops what belongs to deleted entities, whose ids have left `owned`, if there are too many.
fn trim_leftovers<T>(by_id: &mut BTreeMap<String, T>, owned: &BTreeSet<String>) {
    if by_id.keys().filter(|id| !owned.contains(*id)).count() > MAX_LEFTOVERS {
        by_id.retain(|id, _| owned.contains(id));
    }
}

/// Replaces a configuration that contains masks by the one in `body`.
fn unmask_config(entry: &mut ConfigEntry, body: &PackedJson) {
    if contains_mask(&entry.config.to_value())
        && let Some(Value::Object(config)) = body.unpack().remove("config")
    {
        entry.config = config.into();
    }
}
