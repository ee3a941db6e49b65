//! Undoes with revisions and agents from before feature level 7, which know only whole entries.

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

/// Derives the edits of the revision that turned the set `before` into `after`. Both must be as they
/// were stored, with their pending writes. `written` is what the history shows of the revision; it
/// is empty below feature level 6.
pub fn derive_edits(
    before: &ConfigSet,
    after: &ConfigSet,
    written: &[ConfigChange],
) -> Vec<ConfigEdit> {
    let old_entries = before.index_by_id();
    let new_entries = after.index_by_id();
    let written: BTreeMap<_, _> = written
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
        let is_new_to_kong = after.created.contains(id) && !before.created.contains(id);
        let old = match old_entries.get(id.as_str()) {
            _ if is_new_to_kong => None,
            None => find_adopted(before, after, id),
            old => old.copied(),
        };
        match (old, new_entries.get(id.as_str())) {
            (Some(old), Some(new)) if is_same_scope(id, old, new, before, after) => {
                let fields = derive_fields(old, new, written.get(id).copied());
                if !fields.is_empty() {
                    add(EditKind::Update(fields), new, after);
                }
            }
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

/// One scope has several spellings, with names or with ids.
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

/// The entity as Kong had it, if this very revision has taken it over. A set also keeps the copies
/// from earlier revisions.
fn find_adopted<'a>(before: &ConfigSet, after: &'a ConfigSet, id: &str) -> Option<&'a ConfigEntry> {
    let original = after.adopted.get(id)?;
    let was_managed = before.owned.contains(id) && before.adopted.get(id) == Some(original);
    (!was_managed && !after.created.contains(id)).then_some(original)
}

/// The entries have all values, but neither defaults nor what other writers had set. The `written`
/// fields have those, but mask secrets, and their paths are ambiguous within maps and lists.
fn derive_fields(
    old: &ConfigEntry,
    new: &ConfigEntry,
    written: Option<&[ConfigFieldChange]>,
) -> Vec<FieldEdit> {
    let of_entries = ConfigSettings::of(old, None).diff(&ConfigSettings::of(new, None));
    let Some(written) = written else {
        return of_entries;
    };
    let mut fields = Vec::new();
    for field in written {
        let overlapping = of_entries.iter();
        let overlapping = overlapping.filter(|own| overlap(&own.path.join("."), &field.path));
        let mut edits: Vec<_> = overlapping.cloned().collect();
        if let Some(exact) = parse_unmasked(field)
            && field.path != "tags"
            && (exact.path.len() <= 2 || edits.is_empty())
        {
            edits = vec![exact];
        }
        edits.retain(|edit| !fields.contains(edit));
        fields.append(&mut edits);
    }
    fields
}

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

/// The fields of a derived edit. A set has no schemas, so every value counts as secret.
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

/// Makes a request of whole entries for an agent that cannot revert. `listed` is that agent's list
/// of all configurations, with secrets. Without schemas, a default never counts as a conflict.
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
    for (id, chain) in group_by_id(&revert.edits) {
        // A listing has neither kctl's tag nor the spelling of the edit's scope.
        let present = live.get(id).map(|live| {
            let mut entry = ConfigEntry::clone(live);
            entry.scope.clone_from(&chain[0].entry.scope);
            entry.tags.insert(TAG.to_owned());
            entry
        });
        let mut outcome = replay(&chain, present.as_ref(), None);
        if revert.replaced_ids.contains(id) && outcome.result != present {
            outcome.conflicts = vec![Conflict::new(&chain[0].entry, &[])];
            outcome.result.clone_from(&present);
        }
        let has_drifted = listed.iter().any(|listed| {
            listed.entry.id.as_deref() == Some(id) && listed.state != SyncState::InSync
        });
        conflicts.extend(outcome.conflicts.into_iter().map(|conflict| Conflict {
            is_from_kctl: !has_drifted,
            ..conflict
        }));
        if revert.overwrites {
            outcome.result = force(&chain, present.as_ref(), None);
        }
        match outcome.result {
            result if result == present => {}
            Some(mut entry) => {
                entry.tags.remove(TAG);
                let parents = chain[chain.len() - 1].parents.clone();
                request
                    .parents
                    .get_or_insert_default()
                    .insert(id.to_owned(), parents);
                request.entries.push(entry);
            }
            None => drop(request.delete.insert(id.to_owned())),
        }
    }
    (request, conflicts)
}
