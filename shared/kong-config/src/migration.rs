//! Migrates the stored sets of configurations. Before format 7, a set had only whole configurations
//! (entries). An undo needs the edits of single fields, so [`derive_edits`] reconstructs them.
//!
//! A [`ConfigSet`] has a group's entries at one revision. It lists the ids that kctl manages
//! (`owned`), has to write (`changed`) and has to create (`created`). `adopted` has the original of
//! each entity that kctl took over from another tool. Each set starts as a copy of the previous
//! one, so it may still list the creations and adoptions of earlier revisions.

use std::collections::BTreeMap;

use kctl_protocol::proto::v1::{ConfigChange, ConfigFieldChange};

use crate::ConfigEntry;
use crate::edit::{ConfigEdit, ConfigSettings, EditKind, FieldEdit};
use crate::exchange::ConfigSet;
use crate::review::overlap;
use crate::secret::contains_mask;

/// Derives the edits of the revision that turned the set `before` into `after`. Both must be as
/// they were stored, with `changed` and `created`. `history` has the changes that were shown for
/// the revision; it is empty before format 6.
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
                as_planned: None,
                stated_before: Default::default(),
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
