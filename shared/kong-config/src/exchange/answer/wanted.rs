//! Turns a request's patches (`kctl config set`) and its revert (an undo) into whole plugin
//! configurations, which can then be compared with Kong.
//!
//! A [`Question`] has the user's `request` and the configurations that kctl has `stored`.
//!
//! A configuration exists twice: `in_kong`, and `in_set`, the set that kctl stores. The request
//! changes each on its own, into `for_kong` and `for_set`. So Kong keeps what other writers have
//! set, and the set does not get those values: they stay visible as drift.
//!
//! [`TAG`] marks what kctl has written to Kong. It is removed here because it is no value of the
//! user; the comparison adds it to every write.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;

use crate::ConfigEntry;
use crate::check::check;
use crate::compare::{Action, TAG};
use crate::edit::{ConfigEdit, ConfigSettings, Conflict, force, replay};
use crate::exchange::declared::patch_translated;
use crate::exchange::pending::{LiveConfigs, group_by_id};
use crate::exchange::{Question, Revert};
use crate::patch::Patch;
use crate::problem::EntryProblem;
use crate::schema::Schema;

/// The results of expanding a request, besides the entries and deletions that it gains.
#[derive(Default)]
pub(super) struct Expansion {
    /// What the set stores in place of the request's entry at this position.
    pub for_set: BTreeMap<usize, ConfigEntry>,
    pub problems: Vec<EntryProblem>,
    pub conflicts: Vec<Conflict>,
}

impl Question {
    /// Adds to the request the entries that Kong is to get, and the revert's deletions.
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

    /// Adds the patched configuration to the request, as a whole entry.
    fn expand_patch(&mut self, patch: &Patch, live: &LiveConfigs<'_>, expansion: &mut Expansion) {
        let schema = live.schema(&patch.plugin);
        let position = self.request.entries.len();
        let scope = live.index.resolve_ids(&patch.scope);
        let row = live.by_scope(&patch.plugin, &patch.scope);
        let in_kong = row.and_then(|row| live.export(row));
        let in_set = self.stored.entries.iter().find(|entry| {
            entry.name == patch.plugin && live.index.resolve_ids(&entry.scope) == scope
        });

        if patch.restores && in_set.is_none() {
            let subject = patch.scope.subject(&patch.plugin);
            let message = format!("kctl does not manage {subject}");
            let problem = EntryProblem::new(Code::CONFIG_NOT_FOUND, position, "", message);
            expansion.problems.push(problem);
        }

        // A patch starts from Kong's values, unless it restores those of the set.
        let mut base = match (row, in_set) {
            (Some(row), Some(in_set)) if patch.restores => {
                // Another tool may have created the configuration anew, and kctl must take it over.
                // Only a whole request can adopt, so this holds for its other entries too.
                self.request.adopt = true;
                Some(ConfigEntry {
                    id: Some(row.id.clone()),
                    ..in_set.clone()
                })
            }
            (Some(_), _) => in_kong,
            (None, _) => in_set.cloned(),
        }
        .unwrap_or_else(|| patch.build_empty_entry());
        base.tags.remove(TAG);

        let translated = row
            .zip(schema)
            .and_then(|(row, schema)| patch_translated(patch, &base, row, schema));
        let keeps_old_names = translated.is_none();
        let apply = || {
            patch
                .apply_to(&base, schema)
                .map_err(|error| error.to_string())
        };
        let for_kong = translated.unwrap_or_else(apply).unwrap_or_else(|message| {
            let code = Code::CONFIG_FIELD_INVALID;
            let problem = EntryProblem::new(code, position, "", message);
            expansion.problems.push(problem);
            base
        });
        if let Some(schema) = schema {
            let misspelt = patch.check_reset_fields(schema, position);
            expansion.problems.extend(misspelt);
            // Patch the set's version on its own, if the result is valid. Without a `for_set`, the
            // set stores `for_kong`. An adoption does so too: it accepts all of Kong's values.
            if !self.request.adopt
                && keeps_old_names
                && let Some(in_set) = in_set
                && let Ok(for_set) = patch.apply_to(in_set, Some(schema))
                && check(schema, &for_set.config.unpack()).is_empty()
            {
                expansion.for_set.insert(position, for_set);
            }
        }
        self.request.entries.push(for_kong);
    }

    /// Adds a write or a deletion to the request for each configuration that the revert edits. Its
    /// edits are already inverted.
    fn expand_revert(
        &mut self,
        mut revert: Revert,
        live: &LiveConfigs<'_>,
        expansion: &mut Expansion,
    ) {
        for edit in &mut revert.edits {
            live.align(edit);
            self.stored.follow_translations(edit, live);
        }
        let edits_by_id = group_by_id(&revert.edits);
        let edited_ids: BTreeSet<_> = edits_by_id.keys().copied().collect();
        let set_by_id = self.stored.index_by_id();
        let mut adopted_ids = Vec::new();

        for (edited_id, edits) in &edits_by_id {
            let row = live.find(edits[0], &edited_ids);
            if row.is_none() && is_orphan(edits, live) {
                continue;
            }
            // Kong may have the same plugin and scope under another id by now.
            let id = row.map_or(*edited_id, |row| &row.id);
            let is_foreign = row.is_some() && !self.stored.owned.contains(id);
            let config = RevertedConfig {
                edits,
                schema: live.schema(&edits[0].entry.name),
                in_kong: row.and_then(|row| live.export(row)),
                in_set: set_by_id.get(id).copied(),
                is_replaced: is_foreign || revert.replaced_ids.contains(*edited_id),
            };

            match config.decide(revert.overwrites, &mut expansion.conflicts) {
                RevertAction::Skip => continue,
                RevertAction::Delete => {
                    let ids = [id, *edited_id].map(str::to_owned);
                    self.request.delete.extend(ids);
                }
                RevertAction::Write(mut for_kong) => {
                    for_kong.id = Some(id.to_owned());
                    for_kong.tags.remove(TAG);
                    // The edit may have been made under a release with other fields.
                    for_kong.fit(&live.kong.schemas);
                    // If the entity is created again, it needs the saved fields that kctl does not
                    // manage, such as Kong Enterprise's `condition`.
                    self.stored.recall_unknown_fields(&mut for_kong);
                    if let Some(for_set) = config.build_for_set() {
                        let position = self.request.entries.len();
                        expansion.for_set.insert(position, for_set);
                    }
                    self.request.entries.push(*for_kong);
                }
            }
            // kctl writes only configurations that it owns, so an overwrite adopts a foreign one.
            if is_foreign && revert.overwrites {
                adopted_ids.push(id.to_owned());
            }
        }
        self.stored.owned.extend(adopted_ids);
    }
}

/// One configuration that a revert edits.
struct RevertedConfig<'a> {
    edits: &'a [&'a ConfigEdit],
    schema: Option<&'a Schema>,
    in_kong: Option<ConfigEntry>,
    in_set: Option<&'a ConfigEntry>,
    /// Another tool or a later revision has deleted it, or created it anew.
    is_replaced: bool,
}

enum RevertAction {
    Skip,
    Delete,
    Write(Box<ConfigEntry>),
}

impl RevertedConfig<'_> {
    /// Decides what happens in Kong, and adds to `conflicts` where others have changed the same
    /// values since. [`replay`] applies the edits and reports such conflicts. With `overwrites`,
    /// [`force`] applies them regardless.
    fn decide(&self, overwrites: bool, conflicts: &mut Vec<Conflict>) -> RevertAction {
        let in_kong = self.in_kong.as_ref();
        let mut outcome = replay(self.edits, in_kong, self.schema);
        if self.is_replaced {
            if outcome.conflicts.is_empty() && outcome.result == self.in_kong {
                return RevertAction::Skip;
            }
            // A replacement is another configuration even if it has the expected values. So any
            // change of it conflicts as a whole, which the empty path says.
            outcome.conflicts = vec![Conflict::new(&self.edits[0].entry, &[])];
        }
        let is_blocked = blocks_whole_config(&outcome.conflicts, self.edits);
        // If no other tool has changed the configuration, kctl itself wrote the conflicting values.
        let is_from_kctl = is_in_sync(in_kong, self.in_set, self.schema);
        for mut conflict in outcome.conflicts {
            conflict.is_from_kctl = is_from_kctl;
            conflicts.push(conflict);
        }

        if overwrites {
            outcome.result = force(self.edits, in_kong.or(self.in_set), self.schema);
        } else if is_blocked {
            return RevertAction::Skip;
        }
        match outcome.result {
            Some(for_kong) => RevertAction::Write(Box::new(for_kong)),
            None => RevertAction::Delete,
        }
    }

    /// The set takes all edits, also those that conflict in Kong.
    fn build_for_set(&self) -> Option<ConfigEntry> {
        let base = self.in_set.or(self.in_kong.as_ref());
        let mut for_set = force(self.edits, base, self.schema)?;
        for edit in self.edits {
            edit.restate(&mut for_set, self.schema);
        }
        for_set.tags.remove(TAG);
        Some(for_set)
    }
}

/// Whether Kong has the configuration as kctl wrote it, so that no other tool has changed it.
fn is_in_sync(
    in_kong: Option<&ConfigEntry>,
    in_set: Option<&ConfigEntry>,
    schema: Option<&Schema>,
) -> bool {
    let (Some(in_kong), Some(in_set)) = (in_kong, in_set) else {
        return in_kong.is_none() && in_set.is_none();
    };
    let drift =
        ConfigSettings::of(in_set, schema).list_differences(&ConfigSettings::of(in_kong, schema));
    drift.is_empty() && in_kong.tags.contains(TAG)
}

/// Whether the conflicts prevent the whole revert of a configuration. Only updates can be taken
/// back in part, by leaving out the fields that conflict.
fn blocks_whole_config(conflicts: &[Conflict], edits: &[&ConfigEdit]) -> bool {
    let has_only_updates = edits.iter().all(|edit| edit.action() == Action::Update);
    conflicts
        .iter()
        .any(|conflict| conflict.field.is_empty() || !has_only_updates)
}

/// Whether the configuration's route, service or consumer was deleted. It no longer affects any
/// traffic, so it must not keep the rest of an undo from running.
fn is_orphan(edits: &[&ConfigEdit], live: &LiveConfigs<'_>) -> bool {
    let mut parts = edits
        .last()
        .into_iter()
        .flat_map(|edit| edit.entry.scope.parts());
    parts.any(|(kind, reference)| live.index.find(kind, reference).is_err())
}
