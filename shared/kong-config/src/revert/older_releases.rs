//! Supports an undo across versions. Before feature level 7, kctl knew only whole configurations
//! (entries), and no edits of single fields:
//!
//! - Such a revision has no edits to invert, so [`derive_edits`] reconstructs them.
//! - Such an agent cannot revert edits, so [`expand_without_agent`] turns them into entries.
//!
//! A [`ConfigSet`] has a group's entries at one revision. It lists the ids that kctl manages
//! (`owned`), has to write (`changed`) and has to create (`created`). `adopted` has the original of
//! each entity that kctl took over from another tool. Each set starts as a copy of the previous
//! one, so it may still list the creations and adoptions of earlier revisions.

use std::collections::BTreeMap;

use kctl_protocol::proto::v1::{ConfigChange, ConfigFieldChange};
use serde_json::Value;

use crate::ConfigEntry;
use crate::compare::{FieldChange, TAG, diff};
use crate::edit::{ConfigEdit, ConfigSettings, Conflict, EditKind, FieldEdit, force, replay};
use crate::exchange::pending::group_by_id;
use crate::exchange::{ConfigRequest, ConfigSet, ListedConfig, Revert, SyncState};
use crate::review::overlap;
use crate::secret::{Secrets, contains_mask};

/// Derives the edits of the revision that turned the set `before` into `after`. Both must be as
/// they were stored, with `changed` and `created`. `history` has the changes that were shown for
/// the revision; it is empty below feature level 6.
pub fn derive_edits(
    before: &ConfigSet,
    after: &ConfigSet,
    history: &[ConfigChange],
) -> Vec<ConfigEdit> {
    let old_entries = before.index_by_id();
    let new_entries = after.index_by_id();
    let shown_by_id: BTreeMap<_, _> = history
        .iter()
        .map(|change| (&change.id, &change.fields[..]))
        .collect();
    let mut edits = Vec::new();
    for id in &after.changed {
        let mut add = |kind, entry: &ConfigEntry, set: &ConfigSet| {
            edits.push(ConfigEdit {
                kind,
                entry: entry.clone(),
                parents: set.parents.get(id).cloned().unwrap_or_default(),
                is_optional: false,
            });
        };
        let is_created_by_revision = after.created.contains(id) && !before.created.contains(id);
        let old = if is_created_by_revision {
            None
        } else {
            let stored = old_entries.get(id.as_str()).copied();
            stored.or_else(|| find_adopted(before, after, id))
        };
        match (old, new_entries.get(id.as_str())) {
            (Some(old), Some(new)) if is_same_scope(id, old, new, before, after) => {
                let fields = derive_fields(old, new, shown_by_id.get(id).copied());
                if !fields.is_empty() {
                    add(EditKind::Update(fields), new, after);
                }
            }
            // A creation, a deletion, or both for a move to another scope.
            (old, new) => {
                if let Some(old) = old {
                    add(EditKind::Delete, old, before);
                }
                if let Some(new) = new {
                    add(EditKind::Create, new, after);
                }
            }
        }
    }
    edits
}

/// Whether the configuration has stayed on the same route, service and consumer. A scope may name
/// them or give their ids, so this also compares `parents`, which always has ids. `before` has no
/// `parents` for an entity that the revision adopts, but an adoption never moves an entity.
fn is_same_scope(
    id: &str,
    old: &ConfigEntry,
    new: &ConfigEntry,
    before: &ConfigSet,
    after: &ConfigSet,
) -> bool {
    let is_adoption = !before.owned.contains(id);
    is_adoption || old.scope == new.scope || before.parents.get(id) == after.parents.get(id)
}

/// The entity as Kong had it before this revision adopted it; `None` if this revision did not.
fn find_adopted<'a>(before: &ConfigSet, after: &'a ConfigSet, id: &str) -> Option<&'a ConfigEntry> {
    let original = after.adopted.get(id)?;
    let was_adopted_earlier = before.owned.contains(id) && before.adopted.get(id) == Some(original);
    let was_deleted_since_adoption = after.created.contains(id);
    (!was_adopted_earlier && !was_deleted_since_adoption).then_some(original)
}

/// Finds the edited fields. `shown`, the diff that the user saw, says which fields changed.
///
/// The values come from `shown` where possible, because only it has Kong's defaults and the values
/// of other writers. It masks secrets, so those come from the entries `old` and `new`.
fn derive_fields(
    old: &ConfigEntry,
    new: &ConfigEntry,
    shown: Option<&[ConfigFieldChange]>,
) -> Vec<FieldEdit> {
    let entry_edits = ConfigSettings::of(old, None).diff(&ConfigSettings::of(new, None));
    let Some(shown) = shown else {
        return entry_edits;
    };
    let mut fields = Vec::new();
    for field in shown {
        // The edits of this field, or of a field inside or around it.
        let mut edits = entry_edits.clone();
        edits.retain(|edit| overlap(&edit.path.join("."), &field.path));
        // Below `config.FIELD`, a shown path is ambiguous: it may have an index or a dotted key.
        let is_ambiguous = field.path.split('.').count() > 2;
        // Prefer the shown values, with two exceptions. The shown tags include kctl's own, which no
        // edit may have. And an ambiguous path is used only if the entries have no edit there.
        if let Some(shown_edit) = parse_unmasked(field)
            && field.path != "tags"
            && (!is_ambiguous || edits.is_empty())
        {
            edits = vec![shown_edit];
        }
        edits.retain(|edit| !fields.contains(edit));
        fields.append(&mut edits);
    }
    fields
}

/// The shown change as an edit; `None` if a value is not JSON, or has a masked secret.
fn parse_unmasked(field: &ConfigFieldChange) -> Option<FieldEdit> {
    let parse = |text| {
        serde_json::from_str(text)
            .ok()
            .filter(|value| !contains_mask(value))
    };
    Some(FieldEdit {
        path: field.path.split('.').map(str::to_owned).collect(),
        before: Some(parse(&field.old)?),
        after: Some(parse(&field.new)?),
    })
}

/// Lists all fields of a derived edit for display, and marks the secret ones. There is no schema
/// here, so all of `config` counts as secret.
pub fn list_secret_fields(edit: &ConfigEdit) -> Vec<FieldChange> {
    let mut values = serde_json::json!(edit.entry);
    if let Some(fields) = values.as_object_mut() {
        fields.retain(|name, _| !matches!(name.as_str(), "id" | "name" | "scope"));
    }
    let describe = |field: &FieldEdit| FieldChange {
        path: field.path.join("."),
        old: field.before.clone().unwrap_or_default(),
        new: field.after.clone().unwrap_or_default(),
        secret: Secrets::all().overlaps_secret(&field.path),
    };
    match &edit.kind {
        EditKind::Create => diff(&Value::Null, &values, &Secrets::all()),
        EditKind::Delete => diff(&values, &Value::Null, &Secrets::all()),
        EditKind::Update(fields) => fields.iter().map(describe).collect(),
    }
}

/// Applies the edits of `revert` in place of an agent that is too old to do so. Returns a request
/// that writes or deletes whole entries, and the conflicts with later changes.
///
/// `listed` is that agent's list of all configurations, with secrets. There are no schemas here, so
/// a field that is left at its default never conflicts.
pub fn expand_without_agent(
    revert: &Revert,
    listed: &[ListedConfig],
) -> (ConfigRequest, Vec<Conflict>) {
    let live: BTreeMap<_, _> = listed
        .iter()
        .filter(|listed| !matches!(listed.state, SyncState::Foreign | SyncState::Missing))
        .filter_map(|listed| Some((listed.entry.id.as_deref()?, &listed.entry)))
        .collect();
    let mut request = ConfigRequest::default();
    let mut conflicts = Vec::new();
    for (id, edits) in group_by_id(&revert.edits) {
        // A listing omits kctl's tag and may spell the scope differently. Neither is a conflict.
        let in_kong = live.get(id).map(|live| {
            let mut entry = ConfigEntry::clone(live);
            entry.scope.clone_from(&edits[0].entry.scope);
            entry.tags.insert(TAG.to_owned());
            entry
        });
        let mut outcome = replay(&edits, in_kong.as_ref(), None);
        // If a later revision has deleted or re-created the configuration, report one conflict for
        // all of it. It then stays as it is, unless the undo overwrites conflicts.
        if revert.replaced_ids.contains(id) && outcome.result != in_kong {
            outcome.conflicts = vec![Conflict::new(&edits[0].entry, &[])];
            outcome.result.clone_from(&in_kong);
        }
        // Without drift, no other tool has written, so a later revision has caused the conflict.
        let has_drifted = listed.iter().any(|listed| {
            listed.entry.id.as_deref() == Some(id) && listed.state != SyncState::InSync
        });
        conflicts.extend(outcome.conflicts.into_iter().map(|conflict| Conflict {
            is_from_kctl: !has_drifted,
            ..conflict
        }));
        if revert.overwrites {
            outcome.result = force(&edits, in_kong.as_ref(), None);
        }
        if outcome.result == in_kong {
            continue;
        }
        match outcome.result {
            Some(mut entry) => {
                entry.tags.remove(TAG);
                let parents = request.parents.get_or_insert_default();
                parents.insert(id.to_owned(), edits[edits.len() - 1].parents.clone());
                request.entries.push(entry);
            }
            None => drop(request.delete.insert(id.to_owned())),
        }
    }
    (request, conflicts)
}
