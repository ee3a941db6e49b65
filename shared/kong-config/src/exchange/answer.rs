//! Runs on an agent and answers the control plane's [`Question`]: what would a request change in
//! Kong's plugin configurations, and which [`ConfigSet`] must be stored afterwards?
//!
//! An *entry* is a configuration in the request or in the stored set; an *entity* is one in Kong.
//! *Objects* are the services, routes and consumers that they refer to. The steps:
//!
//! 1. Bring the stored entries up to date: follow renamed objects, and drop the values that the
//!    running releases have no fields for.
//! 2. Compare the requested entries and the remaining stored ones with Kong. They are numbered in
//!    that order, so a number below the count of requested entries belongs to the request.
//! 3. Keep only the changes that the request causes.
//! 4. Build the new set. It keeps the values dropped in step 1, because a later release may have
//!    their fields again.
//!
//! kctl *owns* the entities that it may change or delete, and *adopts* an entity when it takes it
//! over from another tool.

mod new_set;

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::codes::Code;

use super::{Answer, ConfigSet, Forecast, KongSnapshot, Question, misspelt, set};
use crate::PackedJson;
use crate::compare::{Action, Comparison, Input, compare};
use crate::entry::Entry;
use crate::problem::EntryProblem;
use crate::scope::Index;

/// [`Answer::digest`] is a hash of Kong's configurations. This module does not compute it.
const UNKNOWN_DIGEST: u64 = 0;

impl Question {
    /// Computes the answer from a snapshot of Kong, in the steps that the module describes.
    pub fn answer(mut self, kong: &KongSnapshot) -> Answer {
        // Step 1: update the stored entries.
        let index = Index::new(&kong.objects);
        self.align_with_kong(kong, &index);
        let configs_before_fit = self.fit_to_releases(kong);
        // A question that only lists the configurations has no request to compare.
        if let Some(listing) = &self.list {
            return Answer {
                listed: listing.list_configs(&self.stored, kong, &index),
                ..Answer::default()
            };
        }

        // Step 2: compare.
        let mut entries: Vec<&Entry> = self.request.entries.iter().collect();
        entries.extend(self.remaining_stored_entries(&index));

        // A stored entry that Kong cannot accept now must not block a request about other entries.
        let first_stored_number = self.request.entries.len();
        // A comparison that is only displayed also covers the entities that kctl does not own.
        let adopt = self.request.adopt || self.only_shown;
        let (mut comparison, skipped) = compare_usable(
            entries.iter().copied().enumerate().collect(),
            first_stored_number,
            &self.stored.owned,
            kong,
            adopt,
        );
        misspelt::add_suggestions(&mut comparison.problems, &self.request.entries, kong);

        // Step 3: drop the changes that were not requested.
        if self.only_shown {
            ignore_tag_changes(&mut comparison);
        }
        self.retain_requested_changes(&mut comparison, &entries);

        // Step 4: build the new set, with the values that step 1 has dropped.
        let mut set = self.build_set(&entries, &comparison, kong, &index);
        set.carry_over(&configs_before_fit, kong);
        forget_orphans(&mut set, &entries, &skipped, kong);

        Answer {
            comparison,
            set,
            listed: Vec::new(),
            unknown_secrets: self.find_unknown_secrets(kong),
            digest: UNKNOWN_DIGEST,
            forecast: Forecast::default(),
            rehearsal: None,
            unusable: skipped
                .keys()
                .filter_map(|number| entries[*number].id.clone())
                .collect(),
        }
    }

    /// Updates the entries' references to objects that were renamed in Kong.
    ///
    /// Also forgets an entry if another tool has created an entity with its id before kctl could.
    /// That can happen because ids are derived from plugin and scope.
    fn align_with_kong(&mut self, kong: &KongSnapshot, index: &Index<'_>) {
        let current_set = self.stored.align_with_kong(kong);
        // The aligned set no longer owns the ids that another tool has taken.
        let taken_ids = &self.stored.owned - &current_set.owned;
        self.stored = current_set;
        self.stored
            .forget(|entry| entry.id.as_ref().is_some_and(|id| taken_ids.contains(id)));

        // A request that restores an earlier revision may use old names too. Its `parents` have the
        // ids of those objects.
        if let Some(parents) = &self.request.parents {
            set::follow_renames(&mut self.request.entries, parents, kong, index);
            self.stored.recall_unknown_fields(&mut self.request.entries);
        }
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
    fn remaining_stored_entries(&self, index: &Index<'_>) -> Vec<&Entry> {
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
    fn retain_requested_changes(&self, comparison: &mut Comparison, entries: &[&Entry]) {
        let requested_count = self.request.entries.len();
        let remaining_ids: BTreeSet<&str> = entries[requested_count..]
            .iter()
            .filter_map(|entry| entry.id.as_deref())
            .collect();
        comparison.changes.retain(|change| {
            let Some(entry_number) = change.entry else {
                // Only a deletion has no entry. It is requested unless the set still has that id.
                return !remaining_ids.contains(change.id.as_str());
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

/// Compares the numbered entries in `wanted` with Kong, and skips those that Kong cannot accept.
///
/// Only entries numbered `first_skippable` or higher may be skipped; the problems of the others
/// stay in the comparison. The entity of a skipped entry is neither changed nor deleted.
///
/// Returns the comparison, and the problem of each skipped entry by its number.
pub fn compare_usable(
    mut wanted: Vec<(usize, &Entry)>,
    first_skippable: usize,
    owned: &BTreeSet<String>,
    kong: &KongSnapshot,
    adopt: bool,
) -> (Comparison, BTreeMap<usize, EntryProblem>) {
    let mut owned = owned.clone();
    let mut skipped = BTreeMap::new();
    // Skipping an entry can cause new problems for others, so repeat until there are none.
    loop {
        let comparison = compare(&Input {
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
                owned.remove(id);
            }
        }
        skipped.extend(problems);
    }
}

/// Removes the values that the running releases have no fields for. Records the original
/// configuration of each entry that loses values. Of two entries with one id, the later one counts.
fn fit_entries(
    entries: &mut [Entry],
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
fn ignore_tag_changes(comparison: &mut Comparison) {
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
    entries: &[&Entry],
    skipped: &BTreeMap<usize, EntryProblem>,
    kong: &KongSnapshot,
) {
    let orphan_ids: BTreeSet<_> = skipped
        .iter()
        .filter(|(_, problem)| problem.code == Code::CONFIG_REFERENCE_UNKNOWN)
        .map(|(number, _)| &entries[*number].id)
        .collect();
    // If the entity is still there, its object exists too, and kctl merely may not read it.
    let live_ids: BTreeSet<_> = kong.rows.iter().map(|row| &row.id).collect();
    set.forget(|entry| {
        let is_in_kong = entry.id.as_ref().is_some_and(|id| live_ids.contains(id));
        orphan_ids.contains(&entry.id) && !is_in_kong
    });
}
