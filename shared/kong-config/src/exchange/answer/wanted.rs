//! Turns the patches and the revert of a request into whole configurations.
//!
//! Each has two versions. Kong's version keeps what other writers have set. kctl's version does not
//! get those values, so they stay visible as drift.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;

use crate::ConfigEntry;
use crate::check::check;
use crate::compare::{Action, TAG};
use crate::edit::{ConfigEdit, ConfigSettings, Conflict, force, replay};
use crate::exchange::pending::{LiveConfigs, group_by_id};
use crate::exchange::{Question, Revert};
use crate::patch::Patch;
use crate::problem::EntryProblem;
use crate::schema::Schema;

#[derive(Default)]
pub(super) struct Expansion {
    /// kctl's versions, by the position of Kong's version in the request.
    pub stored_versions: BTreeMap<usize, ConfigEntry>,
    pub problems: Vec<EntryProblem>,
    pub conflicts: Vec<Conflict>,
}

impl Question {
    /// Appends Kong's versions to the request's entries, and adds the revert's deletions.
    pub(super) fn expand_request(&mut self, live: &LiveConfigs<'_>) -> Expansion {
        let mut expansion = Expansion::default();
        for patch in self.request.patches.clone() {
            self.expand_patch(&patch, live, &mut expansion);
        }
        if let Some(revert) = self.request.revert.take() {
            self.expand_revert(revert, live, &mut expansion);
        }
        expansion
    }

    fn expand_patch(&mut self, patch: &Patch, live: &LiveConfigs<'_>, expansion: &mut Expansion) {
        let schema = live.schema(&patch.plugin);
        let position = self.request.entries.len();
        let scope = live.index.resolve_ids(&patch.scope);
        let row = live.by_scope(&patch.plugin, &patch.scope);
        let mut entries = self.stored.entries.iter();
        let stored = entries.find(|entry| {
            entry.name == patch.plugin && live.index.resolve_ids(&entry.scope) == scope
        });

        let mut base = match (row, stored) {
            (_, None) if patch.restores => {
                let message = format!(
                    "kctl does not manage {}",
                    patch.scope.subject(&patch.plugin)
                );
                let problem = EntryProblem::new(Code::CONFIG_NOT_FOUND, position, "", message);
                expansion.problems.push(problem);
                row.and_then(|row| live.export(row))
            }
            (Some(row), Some(stored)) if patch.restores => {
                // Another tool may have created the configuration anew, under an id of its own.
                self.request.adopt = true;
                Some(ConfigEntry {
                    id: Some(row.id.clone()),
                    ..stored.clone()
                })
            }
            (Some(row), _) => live.export(row),
            (None, stored) => stored.cloned(),
        }
        .unwrap_or_else(|| patch.build_empty_entry());
        base.tags.remove(TAG);

        let for_kong = patch.apply_to(&base, schema).unwrap_or_else(|error| {
            let code = Code::CONFIG_FIELD_INVALID;
            let problem = EntryProblem::new(code, position, "", error.to_string());
            expansion.problems.push(problem);
            base
        });
        if let Some(schema) = schema {
            let misspelt = patch.check_reset_fields(schema, position);
            expansion.problems.extend(misspelt);
            // An adoption accepts all that Kong has.
            if !self.request.adopt
                && let Some(stored) = stored
                && let Ok(for_set) = patch.apply_to(stored, Some(schema))
                && check(schema, &for_set.config.unpack()).is_empty()
            {
                expansion.stored_versions.insert(position, for_set);
            }
        }
        self.request.entries.push(for_kong);
    }

    fn expand_revert(
        &mut self,
        mut revert: Revert,
        live: &LiveConfigs<'_>,
        expansion: &mut Expansion,
    ) {
        for edit in &mut revert.edits {
            live.follow_renames(edit);
        }
        let edits_by_id = group_by_id(&revert.edits);
        let edited_ids: BTreeSet<_> = edits_by_id.keys().copied().collect();
        let stored_by_id: BTreeMap<_, _> = self.stored.index_by_id();
        let mut entries = Vec::new();
        let mut taken_ids = Vec::new();

        for (id, edits) in &edits_by_id {
            let row = live.find(edits[0], &edited_ids);
            if row.is_none() && is_orphan(edits, live) {
                continue;
            }
            let schema = live.schema(&edits[0].entry.name);
            let present = row.and_then(|row| live.export(row));
            let present_id = row.map_or(*id, |row| &row.id);
            let is_foreign = row.is_some() && !self.stored.owned.contains(present_id);

            let mut outcome = replay(edits, present.as_ref(), schema);
            // Equal values do not make it the same configuration.
            if is_foreign || revert.replaced_ids.contains(*id) {
                if outcome.conflicts.is_empty() && outcome.result == present {
                    continue;
                }
                outcome.conflicts = vec![Conflict::new(&edits[0].entry, &[])];
            }
            let is_blocked = blocks_whole_config(&outcome.conflicts, edits);
            let stored = stored_by_id.get(present_id).copied();
            let is_from_kctl = is_as_stored(present.as_ref(), stored, schema);
            for mut conflict in outcome.conflicts {
                conflict.is_from_kctl = is_from_kctl;
                expansion.conflicts.push(conflict);
            }
            if revert.overwrites {
                outcome.result = force(edits, present.as_ref().or(stored), schema);
                taken_ids.extend(is_foreign.then(|| present_id.to_owned()));
            } else if is_blocked {
                continue;
            }

            let Some(for_kong) = outcome.result else {
                self.request.delete.insert(present_id.to_owned());
                self.request.delete.insert((*id).to_owned());
                continue;
            };
            let for_set = force(edits, stored.or(present.as_ref()), schema);
            entries.push((present_id.to_owned(), for_kong, for_set));
        }

        self.stored.owned.extend(taken_ids);
        for (id, mut for_kong, for_set) in entries {
            for_kong.id = Some(id);
            for_kong.tags.remove(TAG);
            // The edit may have been made under another release.
            for_kong.fit(&live.kong.schemas);
            self.stored.recall_unknown_fields(&mut for_kong);
            if let Some(mut for_set) = for_set {
                for_set.tags.remove(TAG);
                let position = self.request.entries.len();
                expansion.stored_versions.insert(position, for_set);
            }
            self.request.entries.push(for_kong);
        }
    }
}

/// Whether no other tool has changed the configuration that Kong has at `present`.
fn is_as_stored(
    present: Option<&ConfigEntry>,
    stored: Option<&ConfigEntry>,
    schema: Option<&Schema>,
) -> bool {
    let (Some(present), Some(stored)) = (present, stored) else {
        return present.is_none() && stored.is_none();
    };
    let drift =
        ConfigSettings::of(stored, schema).list_differences(&ConfigSettings::of(present, schema));
    drift.is_empty() && present.tags.contains(TAG)
}

/// Only updates can be taken back in part, by leaving out the fields that conflict.
fn blocks_whole_config(conflicts: &[Conflict], edits: &[&ConfigEdit]) -> bool {
    let has_only_updates = edits.iter().all(|edit| edit.action() == Action::Update);
    conflicts
        .iter()
        .any(|conflict| conflict.field.is_empty() || !has_only_updates)
}

/// Whether the configuration's route, service or consumer was deleted. No request can meet it, so
/// it must not keep the rest of an undo from running.
fn is_orphan(edits: &[&ConfigEdit], live: &LiveConfigs<'_>) -> bool {
    let mut parts = edits
        .last()
        .into_iter()
        .flat_map(|edit| edit.entry.scope.parts());
    parts.any(|(kind, reference)| live.index.find(kind, reference).is_err())
}
