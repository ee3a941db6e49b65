//! Runs on an agent and answers the control plane's [`Question`]: what would a request change in
//! Kong's plugin configurations, and which [`ConfigSet`] must be stored afterwards?
//!
//! An *entry* is a configuration in the request or in the stored set; an *entity* is one in Kong.
//! *Objects* are the services, routes and consumers that they refer to. The comparison finds
//! changes, which the user sees. The set stores each as an edit, which an agent later replays on
//! the values that Kong has by then. The steps:
//!
//! 1. Bring the stored entries up to date: follow renamed objects, and drop the values that the
//!    running releases have no fields for.
//! 2. Add the writes of earlier revisions that Kong still lacks to the snapshot. The request builds
//!    on them.
//! 3. Turn patches and a revert into whole entries ([`wanted`]).
//! 4. Compare the requested entries and the remaining stored ones with Kong. They are numbered in
//!    that order, so a number below the count of requested entries belongs to the request.
//! 5. Keep only the changes that the request causes.
//! 6. Build the new set, with its edits. It keeps the values dropped in step 1, because a later
//!    release may have their fields again.
//!
//! kctl changes or deletes only the entities in [`ConfigSet::owned`], which include those that it
//! has adopted from another tool.

mod new_set;
mod overwrites;
mod wanted;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;

use super::pending::LiveConfigs;
use super::{ConfigAnswer, ConfigSet, KongSnapshot, Question, asked, misspelt, set};
use crate::PackedJson;
use crate::compare::{Action, ComparisonInput, ConfigComparison, EntityChange, compare};
use crate::defaults;
use crate::edit::ConfigEdit;
use crate::entry::ConfigEntry;
use crate::problem::EntryProblem;
use crate::scope::ScopeIndex;

impl Question {
    /// Computes the answer from a snapshot of Kong, in the steps that the module describes.
    pub fn answer(mut self, kong: &KongSnapshot) -> ConfigAnswer {
        let index = ScopeIndex::new(&kong.objects);
        // The ids that earlier revisions still have to write.
        let unwritten_ids = &self.stored.changed & &self.stored.owned;

        // Step 1: update the stored entries. This disowns the ids that another tool has taken.
        self.align_with_kong(kong, &index);
        let is_unwritten_id_taken = !unwritten_ids.is_subset(&self.stored.owned);
        let configs_before_fit = self.fit_to_releases(kong);

        // A question that only lists the configurations has no request to compare.
        if let Some(listing) = &self.list {
            let live = LiveConfigs::new(kong);
            for entry in &mut self.stored.entries {
                live.assume_translated(entry);
            }
            return ConfigAnswer {
                listed: listing.list_configs(&self.stored, kong, &index),
                ..ConfigAnswer::default()
            };
        }

        // Steps 2 and 3: assume that the unwritten changes are in Kong, and expand the request.
        let (unwritten, has_conflict) = self.find_unwritten(kong);
        let kong_after_writes = match &unwritten[..] {
            [] => Cow::Borrowed(kong),
            changes => Cow::Owned(kong.with_changes(changes)),
        };
        let live = LiveConfigs::new(&kong_after_writes);
        let is_revert = self.request.revert.is_some();
        let has_derived_entries = is_revert || !self.request.patches.is_empty();
        let restores = is_revert || self.request.parents.is_some() || self.request.only_restores();
        for entry in &mut self.request.entries {
            self.stored.skip_repeated_write(entry, &live);
        }
        let expansion = self.expand_request(&live);

        // Step 4: compare.
        let mut entries: Vec<&ConfigEntry> = self.request.entries.iter().collect();
        entries.extend(self.remaining_stored_entries(&index));
        // A stored entry that Kong cannot accept now must not block a request about other entries.
        let first_skippable = self.request.entries.len();
        // A comparison that is only displayed also covers the entities that kctl does not own.
        let adopts_all = self.only_shown;
        let (mut comparison, skipped) = compare_usable(
            entries.iter().copied().enumerate().collect(),
            first_skippable,
            &self.list_writable_ids(&live),
            &kong_after_writes,
            adopts_all,
        );
        misspelt::add_suggestions(&mut comparison.problems, &self.request.entries, kong);
        comparison.problems.extend(expansion.problems);

        // Step 5: keep the requested changes.
        if self.only_shown {
            ignore_tag_changes(&mut comparison);
        }
        self.retain_requested_changes(&mut comparison, &entries, &index);

        // Step 6: build the new set. A patched entry was compared with the values that other tools
        // wrote to Kong, so that Kong keeps them. The set stores the entry without those values.
        for (position, entry_to_store) in &expansion.for_set {
            entries[*position] = entry_to_store;
        }
        let mut set = self.build_set(&entries, &comparison, &live);
        // Put back the values that step 1 dropped.
        set.carry_over(&configs_before_fit, kong);
        forget_orphans(&mut set, &entries, &skipped, &live);
        set.record_edits(&comparison.changes, &self.stored, &live);
        set.record_restored(&comparison.changes, restores, &self.stored, &live);
        set.record_generated(&comparison.changes, &self.stored, &live);
        // The set was planned for `kong_after_writes`. The real Kong may still have an entity that
        // the set creates or deletes, and the writing agent must not blame another tool for that.
        let plans_creations = !set.created.is_empty();
        if !unwritten_ids.is_empty() || plans_creations {
            set.tolerate_existing_entities(kong);
        }

        // Find the plugins in which the request touches what another tool has changed.
        let mut plugins_with_drift = if self.only_shown {
            BTreeSet::new()
        } else {
            overwrites::mark(&mut comparison.changes, &self.stored, &set, &live)
        };
        plugins_with_drift.extend(expansion.conflicts.iter().map(|one| one.plugin.clone()));
        if !is_revert {
            self.show_repeated_changes(&mut comparison, unwritten);
        }

        ConfigAnswer {
            asked: asked::list(&self.request, &comparison.changes, &kong.rows),
            comparison,
            set,
            unknown_secrets: self.find_unknown_secrets(kong),
            conflicts: expansion.conflicts,
            meets_drift: plugins_with_drift,
            follows_conflict: has_conflict || is_unwritten_id_taken,
            subjects: if has_derived_entries {
                self.request.list_subjects()
            } else {
                Vec::new()
            },
            ..ConfigAnswer::default()
        }
    }

    /// Lists the ids that kctl owns or the request adopts. A stored entry adopts nothing.
    fn list_writable_ids(&self, live: &LiveConfigs<'_>) -> BTreeSet<String> {
        let mut ids = self.stored.owned.clone();
        if !self.request.adopt {
            return ids;
        }
        for entry in &self.request.entries {
            let by_id = entry.id.as_deref().and_then(|id| live.by_id(id));
            let rows = by_id
                .into_iter()
                .chain(live.by_scope(&entry.name, &entry.scope));
            ids.extend(rows.map(|row| row.id.clone()));
        }
        ids
    }

    /// Returns the changes of earlier revisions that an agent has yet to write, and whether it will
    /// refuse one because another tool has changed that entity or taken its plugin and scope.
    fn find_unwritten(&mut self, kong: &KongSnapshot) -> (Vec<EntityChange>, bool) {
        if self.stored.changed.is_empty() {
            return (Vec::new(), false);
        }
        // Replay the pending edits on Kong's present values, as that agent will.
        let mut replayed = self.stored.clone();
        let conflicts = replayed.rebase(kong);
        let no_excluded_plugins = BTreeSet::new();
        let (comparison, problems) = replayed.compare_with(kong, &no_excluded_plugins);
        let mut changes = comparison.changes;
        let is_scope_taken = problems.iter().any(|(position, problem)| {
            let id = replayed.entries[*position].id.as_ref();
            problem.code == Code::CONFIG_NOT_OURS
                && id.is_some_and(|id| replayed.changed.contains(id))
        });
        changes.retain(|change| {
            let has_conflict = conflicts.iter().any(|conflict| conflict.id == change.id);
            replayed.changed.contains(&change.id) && !has_conflict
        });
        (changes, is_scope_taken || !conflicts.is_empty())
    }

    /// Adds the `unwritten` changes that the request asks for again. The comparison misses them,
    /// because it ran as if Kong had them. The user must still see them and wait for them.
    fn show_repeated_changes(
        &self,
        comparison: &mut ConfigComparison,
        unwritten: Vec<EntityChange>,
    ) {
        // `ids` is keyed by entry number, and the request's entries come first.
        let requested_ids = comparison.ids.range(..self.request.entries.len());
        let mut unchanged_ids: BTreeSet<_> = requested_ids.map(|(_, id)| id.clone()).collect();
        for change in &comparison.changes {
            unchanged_ids.remove(&change.id);
        }
        for change in unwritten {
            let is_repeated = if change.action == Action::Delete {
                self.request.delete.contains(&change.id)
            } else {
                unchanged_ids.contains(&change.id)
            };
            if is_repeated {
                if change.action != Action::Delete {
                    comparison.unchanged = comparison.unchanged.saturating_sub(1);
                }
                // Its entry number belongs to another comparison.
                comparison.changes.push(EntityChange {
                    entry: None,
                    ..change
                });
            }
        }
    }

    /// Updates the entries' references to objects that were renamed in Kong.
    ///
    /// Also forgets an entry if another tool has created an entity with its id before kctl could.
    /// That can happen because ids are derived from plugin and scope.
    fn align_with_kong(&mut self, kong: &KongSnapshot, index: &ScopeIndex<'_>) {
        let aligned = self.stored.align_with_kong(kong);
        let taken_ids = &self.stored.owned - &aligned.owned;
        self.stored = aligned;
        self.stored
            .forget(|entry| entry.id.as_ref().is_some_and(|id| taken_ids.contains(id)));

        // Only a request that restores an earlier revision has `parents`: the ids of its entries'
        // objects, which may have other names by now.
        if let Some(parents) = &self.request.parents {
            set::follow_renames(&mut self.request.entries, parents, kong, index);
            // Its entities also get back their fields that kctl does not know, such as `condition`.
            for entry in &mut self.request.entries {
                self.stored.recall_unknown_fields(entry);
            }
        }
        // If a release has changed a default since that revision, set the old value explicitly.
        let edits = self
            .request
            .revert
            .iter_mut()
            .flat_map(|revert| &mut revert.edits);
        let entries = self.request.entries.iter_mut();
        let entries = entries.chain(edits.map(|edit| &mut edit.entry));
        defaults::pin(entries, &self.request.defaults, &kong.schemas);
    }

    /// Removes from the stored entries the values that the running releases have no fields for.
    /// Returns the original configuration of each entry that lost values, by id.
    ///
    /// A user's new entry stays unchanged, because an unknown field there is a mistake.
    fn fit_to_releases(&mut self, kong: &KongSnapshot) -> BTreeMap<String, PackedJson> {
        let mut configs_before_fit = BTreeMap::new();
        fit_entries(&mut self.stored.entries, kong, &mut configs_before_fit);
        // The entries of an earlier revision may have been written for another release.
        let restores_earlier_revision = self.request.parents.is_some();
        if restores_earlier_revision {
            fit_entries(&mut self.request.entries, kong, &mut configs_before_fit);
        }
        configs_before_fit
    }

    /// The stored entries that the request neither replaces nor drops.
    fn remaining_stored_entries(&self, index: &ScopeIndex<'_>) -> Vec<&ConfigEntry> {
        let request = &self.request;
        let requested_scopes: BTreeSet<_> = request
            .entries
            .iter()
            .map(|entry| (entry.name.as_str(), index.resolve_ids(&entry.scope)))
            .collect();
        let requested_ids: BTreeSet<_> = request
            .entries
            .iter()
            .filter_map(|entry| entry.id.as_deref())
            .collect();

        let mut remaining = Vec::new();
        for entry in &self.stored.entries {
            let id = entry.id.as_deref().unwrap_or_default();
            let is_replaced = requested_ids.contains(id)
                || requested_scopes
                    .contains(&(entry.name.as_str(), index.resolve_ids(&entry.scope)));
            // A request with `prune` drops every stored entry that has all the given tags.
            let is_pruned = request
                .prune
                .as_ref()
                .is_some_and(|tags| tags.is_subset(&entry.tags));
            if !is_replaced && !is_pruned && !request.delete.contains(id) {
                remaining.push(entry);
            }
        }
        remaining
    }

    /// Keeps only the changes that the request causes. If another stored entry differs from Kong,
    /// Kong was changed without kctl, and this request must not revert that.
    fn retain_requested_changes(
        &self,
        comparison: &mut ConfigComparison,
        entries: &[&ConfigEntry],
        index: &ScopeIndex<'_>,
    ) {
        let requested_count = self.request.entries.len();
        let remaining_ids: BTreeSet<&str> = entries[requested_count..]
            .iter()
            .filter_map(|entry| entry.id.as_deref())
            .collect();
        // Without a database, an adopted entity can get another id at each load.
        let remaining_scopes: BTreeSet<_> = entries[requested_count..]
            .iter()
            .map(|entry| (&entry.name, index.resolve_ids(&entry.scope)))
            .collect();
        comparison.changes.retain(|change| {
            let Some(entry_number) = change.entry else {
                // Only a deletion has no entry. It is requested unless the set keeps the entity.
                return !remaining_ids.contains(change.id.as_str())
                    && !remaining_scopes.contains(&(&change.plugin, change.scope.clone()));
            };
            // decK drops kctl's tag when it rewrites an entity. kctl still knows the entity by its
            // id, so that alone needs no change.
            let has_only_lost_tag =
                change.only_adds_tag() && self.stored.owned.contains(&change.id);
            let is_requested = entry_number < requested_count;
            is_requested && !has_only_lost_tag
        });

        let changed_count = comparison
            .changes
            .iter()
            .filter(|change| change.entry.is_some())
            .count();
        comparison.unchanged = requested_count.saturating_sub(changed_count);
    }

    /// One sentence for each secret path that its plugin's schema does not have.
    fn find_unknown_secrets(&self, kong: &KongSnapshot) -> Vec<String> {
        let mut messages = Vec::new();
        for (plugin, paths) in &self.secrets {
            let Some(schema) = kong.schemas.get(plugin) else {
                continue;
            };
            for path in paths.iter().filter(|path| !schema.has_field(path)) {
                messages.push(format!("{plugin} has no field {path}"));
            }
        }
        messages
    }
}

impl ConfigAnswer {
    /// Adds the edits that only another node needs for the same request, because its declarative
    /// file differs. They become optional, so a node where they conflict skips them.
    pub fn add_other_node(&mut self, other: Self) {
        let set = &mut self.set;
        for mut edit in other.set.edits.into_iter().flatten() {
            let other_id = edit.id().to_owned();
            // An adopted entity can have another id on each node.
            let has_same_scope = |entry: &&ConfigEntry| {
                entry.name == edit.entry.name && entry.scope == edit.entry.scope
            };
            if let Some(entry) = set.entries.iter().find(has_same_scope)
                && edit.action() != Action::Delete
            {
                edit.entry.id.clone_from(&entry.id);
            }
            let is_same = |own: &ConfigEdit| own.id() == edit.id() && own.kind == edit.kind;
            if set.list_pending().any(is_same) {
                continue;
            }
            for change in &other.comparison.changes {
                if change.id == other_id && change.action == edit.action() {
                    self.comparison.changes.push(change.clone());
                }
            }
            set.changed.insert(edit.id().to_owned());
            set.owned.insert(edit.id().to_owned());
            edit.is_optional = true;
            // If both nodes edit a configuration, an agent must make this node's edit last.
            let own_edits = set.edits.get_or_insert_default();
            if own_edits.iter().any(|own| own.id() == edit.id()) {
                set.earlier_edits.push(edit);
            } else {
                own_edits.push(edit);
            }
        }
        self.meets_drift.extend(other.meets_drift);
        self.follows_conflict |= other.follows_conflict;
        self.conflicts.extend(other.conflicts);
        self.conflicts.sort();
        self.conflicts.dedup();
    }
}

/// Compares the numbered entries in `wanted` with Kong, and skips those that Kong cannot accept.
///
/// Only entries numbered `first_skippable` or higher may be skipped; the problems of the others
/// stay in the comparison. The entity of a skipped entry is neither changed nor deleted.
///
/// Returns the comparison, and the problem of each skipped entry by its number.
pub(super) fn compare_usable(
    mut wanted: Vec<(usize, &ConfigEntry)>,
    first_skippable: usize,
    owned: &BTreeSet<String>,
    kong: &KongSnapshot,
    adopt: bool,
) -> (ConfigComparison, BTreeMap<usize, EntryProblem>) {
    let mut owned = Cow::Borrowed(owned);
    let mut skipped = BTreeMap::new();
    // Skipping an entry can cause new problems for others, so repeat until there are none.
    loop {
        let comparison = compare(&ComparisonInput {
            wanted: wanted.clone(),
            live: &kong.rows,
            schemas: &kong.schemas,
            objects: &kong.objects,
            owned: &owned,
            adopt,
            delete: true,
        });
        let problems: BTreeMap<usize, EntryProblem> = comparison
            .problems
            .iter()
            .filter(|problem| problem.entry >= first_skippable)
            .map(|problem| (problem.entry, problem.clone()))
            .collect();
        if problems.is_empty() {
            return (comparison, skipped);
        }

        // Disown the skipped entries, or the next comparison would delete their entities.
        for (_, entry) in wanted.extract_if(.., |(number, _)| problems.contains_key(number)) {
            if let Some(id) = &entry.id {
                owned.to_mut().remove(id);
            }
        }
        skipped.extend(problems);
    }
}

/// Removes the values that the running releases have no fields for. Records the original
/// configuration of each entry that loses values. Of two entries with one id, the later one counts.
fn fit_entries(
    entries: &mut [ConfigEntry],
    kong: &KongSnapshot,
    configs_before_fit: &mut BTreeMap<String, PackedJson>,
) {
    for entry in entries {
        let id = entry.id.clone().unwrap_or_default();
        match entry.fit(&kong.schemas) {
            Some(original_config) => configs_before_fit.insert(id, original_config),
            None => configs_before_fit.remove(&id),
        };
    }
}

/// Removes differences in tags from the comparison. Entities that kctl does not manage lack its
/// tag, so each of them would otherwise appear as changed.
fn ignore_tag_changes(comparison: &mut ConfigComparison) {
    for change in &mut comparison.changes {
        change.fields.retain(|field| field.path != "tags");
    }
    comparison
        .changes
        .retain(|change| change.action != Action::Update || !change.fields.is_empty());
}

/// Forgets entries whose service, route or consumer is gone. Kong deleted their entities with it.
fn forget_orphans(
    set: &mut ConfigSet,
    entries: &[&ConfigEntry],
    skipped: &BTreeMap<usize, EntryProblem>,
    live: &LiveConfigs<'_>,
) {
    let orphan_ids: BTreeSet<_> = skipped
        .iter()
        .filter(|(_, problem)| problem.code == Code::CONFIG_REFERENCE_UNKNOWN)
        .map(|(number, _)| &entries[*number].id)
        .collect();
    // If the entity is still there, its object exists too, and kctl merely may not read it.
    set.forget(|entry| {
        let is_in_kong = entry.id.as_ref().is_some_and(|id| live.by_id(id).is_some());
        orphan_ids.contains(&entry.id) && !is_in_kong
    });
}
