//! Builds the [`ConfigSet`] that the control plane stores if it carries out a request. An agent
//! does this after it has compared the request with its Kong.
//!
//! An *entry* is a plugin configuration in the set; an *entity* or *row* is one in Kong. *Objects*
//! are the services, routes and consumers that they refer to. `****` in an entry stands for the
//! secret that Kong has.

use std::collections::{BTreeSet, HashMap};

use serde_json::Value;

use crate::compare::{Action, ConfigComparison, EntityChange, TAG, has_tag};
use crate::defaults::list_defaults;
use crate::entry::ConfigEntry;
use crate::exchange::pending::LiveConfigs;
use crate::exchange::{ConfigSet, DeletedConfig, KongSnapshot, Listing, Question};
use crate::secret::contains_mask;
use crate::{PackedJson, unknown_fields};

/// Beyond this many deleted entities with unknown fields, the next deletion forgets the earlier ones.
const MAX_DELETED_WITH_UNKNOWN_FIELDS: usize = 1_000;
/// Every revision stores [`ConfigSet::deleted`], so it must stay small.
const MAX_DELETED: usize = 200;

impl Question {
    /// Replaces the entries of the `stored` set by `entries`. Each gets the id that the comparison
    /// chose for it, and Kong's values in place of masks.
    pub(super) fn build_set(
        &self,
        entries: &[&ConfigEntry],
        comparison: &ConfigComparison,
        live: &LiveConfigs<'_>,
    ) -> ConfigSet {
        let new_bodies: HashMap<&str, &PackedJson> = comparison
            .changes
            .iter()
            .filter_map(|change| Some((change.id.as_str(), change.body.as_ref()?)))
            .collect();

        let mut set = ConfigSet {
            entries: Vec::with_capacity(entries.len()),
            ..self.stored.clone()
        };
        set.record_deletions(&comparison.changes);
        set.record_changes(&comparison.changes, live);

        for (position, entry) in entries.iter().enumerate() {
            let mut entry = ConfigEntry::clone(entry);
            // The comparison chose no id for an entry with a problem, which is stored unchanged.
            let Some(id) = comparison.ids.get(&position) else {
                set.entries.push(entry);
                continue;
            };
            let live_row = live.by_id(id);
            entry.id = Some(id.clone());
            // The ids find the objects again after a rename.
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
            } else if let Some(row) = live_row {
                unmask_config(&mut entry, &row.fields);
                // Another tool may have edited them since kctl's last write.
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
    pub(super) fn record_edits(&mut self, changes: &[EntityChange], live: &LiveConfigs<'_>) {
        let entries = self.index_by_id();
        let mut edits: Vec<_> = changes
            .iter()
            .filter_map(|change| live.record(change, entries.get(change.id.as_str()).copied()))
            .collect();
        // A configuration that moves is deleted before its id is used again.
        edits.sort_by_key(|edit| edit.action());
        let former = self.edits.replace(edits);
        self.earlier_edits.extend(former.into_iter().flatten());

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

    /// The revision was planned for a Kong with all earlier writes, but its agent may meet the
    /// entities that `kong` has now. It must not take those for another tool's replacements.
    pub(super) fn expect_rows_of(&mut self, kong: &KongSnapshot) {
        let live = LiveConfigs::new(kong);
        self.created.retain(|id| live.by_id(id).is_none());
        for edit in self.edits.iter_mut().flatten() {
            let row = live.by_id(edit.id());
            if edit.action() == Action::Delete
                && row.is_some_and(|row| !has_tag(&row.fields.unpack()))
            {
                edit.entry.tags.remove(TAG);
            }
        }
    }

    /// Records which entities have to be written, created and deleted.
    fn record_changes(&mut self, changes: &[EntityChange], live: &LiveConfigs<'_>) {
        for change in changes {
            let id = &change.id;
            let live_fields = live.by_id(id).map(|row| &row.fields);
            if let Some(entity) = change.body.as_ref().or(live_fields) {
                self.record_unknown_fields(id, entity);
            }
            self.changed.insert(id.clone());
            if change.action == Action::Delete {
                // The set records a deletion as an id that is in `owned` but has no entry.
                self.owned.insert(id.clone());
            } else if live_fields.is_none() {
                self.created.insert(id.clone());
            }
        }
    }

    fn record_deletions(&mut self, changes: &[EntityChange]) {
        let mut deletions = changes
            .iter()
            .filter(|change| change.action == Action::Delete)
            .peekable();
        if deletions.peek().is_some() {
            self.trim_unknown_fields();
        }
        self.deleted.extend(deletions.map(|change| DeletedConfig {
            plugin: change.plugin.clone(),
            names: change.names.clone(),
            ids: change.scope.clone(),
        }));
        self.deleted
            .drain(..self.deleted.len().saturating_sub(MAX_DELETED));
    }

    fn trim_unknown_fields(&mut self) {
        let deleted = self
            .unknown_fields
            .keys()
            .filter(|id| !self.owned.contains(*id));
        if deleted.count() > MAX_DELETED_WITH_UNKNOWN_FIELDS {
            self.unknown_fields.retain(|id, _| self.owned.contains(id));
        }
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

/// Replaces a configuration that contains masks by the one in `body`.
fn unmask_config(entry: &mut ConfigEntry, body: &PackedJson) {
    if contains_mask(&entry.config.to_value())
        && let Some(Value::Object(config)) = body.unpack().remove("config")
    {
        entry.config = config.into();
    }
}
