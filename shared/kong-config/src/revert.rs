//! Builds the requests that take revisions back. A revision is one change of a group's plugin
//! configurations. Its [`ConfigSet`] has all configurations that kctl manages after it.
//!
//! [`take_back`] inverts the edits of one revision, as `git revert` does. [`return_to`] asks for
//! the whole set of an earlier revision. An agent then fits either request to what Kong has.

use std::collections::{BTreeSet, HashMap};

use kctl_protocol::proto::v1::ConfigChange;
use serde_json::Value;

use crate::compare::{Action, FieldChange, diff};
use crate::edit::{ConfigEdit, Conflict, EditKind, FieldEdit, get_field, set_field};
use crate::exchange::{ConfigRequest, ConfigSet, Revert};
use crate::review::overlap;
use crate::secret::Secrets;

/// The revision to take back, and what has happened since.
#[derive(Clone, Copy, Debug)]
pub struct Undone<'a> {
    /// The edits of the revision to take back, and its set.
    pub edits: &'a [ConfigEdit],
    pub set: &'a ConfigSet,
    /// What later revisions have changed, as far as that is still in effect.
    pub later: &'a [ConfigChange],
}

/// Builds the request that takes back what a revision did to `plugins`. With `overwrites`, it does
/// so in spite of conflicts.
pub fn take_back(
    undone: Undone<'_>,
    plugins: &BTreeSet<String>,
    overwrites: bool,
) -> ConfigRequest {
    let edits: Vec<_> = undone
        .edits
        .iter()
        .rev()
        .filter(|edit| plugins.contains(&edit.entry.name))
        // An update without fields only put a configuration under kctl's management. That stays.
        .filter(|edit| edit.kind != EditKind::Update(Vec::new()))
        .map(|edit| edit.clone().invert())
        .collect();

    // Find the configurations that a later revision has deleted or created anew. A new one may have
    // another id, so also match by plugin and scope: its service, route and consumer.
    let mut recreated_or_deleted_ids = BTreeSet::new();
    let mut recreated_or_deleted_scopes = BTreeSet::new();
    for change in undone.later {
        if change.action != Action::Update {
            recreated_or_deleted_ids.insert(change.id.as_str());
            recreated_or_deleted_scopes.insert((&change.plugin, change.scope.clone()));
        }
    }
    let replaced_ids = edits
        .iter()
        .filter(|edit| {
            recreated_or_deleted_ids.contains(edit.id())
                || recreated_or_deleted_scopes
                    .contains(&(&edit.entry.name, edit.entry.scope.describe()))
        })
        .map(|edit| edit.id().to_owned())
        .collect();

    ConfigRequest {
        revert: Some(Revert {
            edits,
            replaced_ids,
            overwrites,
        }),
        // The schemas' default values that the revision relied on.
        defaults: undone.set.defaults.clone(),
        ..ConfigRequest::default()
    }
}

/// Inverts a displayed change, to preview its undo without asking an agent.
pub fn invert_view(mut edit: ConfigChange) -> ConfigChange {
    if edit.action == Action::Create {
        edit.action = Action::Delete.into();
    } else if edit.action == Action::Delete {
        edit.action = Action::Create.into();
    }
    edit.overwrites.clear();
    for field in &mut edit.fields {
        std::mem::swap(&mut field.old, &mut field.new);
    }
    edit
}

/// Whether `change` has edited the configuration or the field that `conflict` names.
pub fn explains(change: &ConfigChange, conflict: &Conflict) -> bool {
    let is_same_config = change.id == conflict.id
        || (change.plugin == conflict.plugin && change.scope == conflict.scope.describe());
    let is_about_whole_config = change.action != Action::Update || conflict.field.is_empty();
    let mut paths = change.fields.iter().map(|field| &field.path);
    is_same_config && (is_about_whole_config || paths.any(|path| overlap(path, &conflict.field)))
}

/// Finds the `planned` edits that repeat an `earlier` one. Each result names the repeated field.
pub fn list_repeated(planned: &[ConfigEdit], earlier: &[ConfigEdit]) -> BTreeSet<Conflict> {
    let by_scope: HashMap<_, _> = earlier
        .iter()
        .map(|edit| edit.as_planned.as_deref().unwrap_or(edit))
        .map(|edit| ((&edit.entry.name, &edit.entry.scope), edit))
        .collect();
    planned
        .iter()
        .filter_map(|edit| {
            edit.find_common_result(by_scope.get(&(&edit.entry.name, &edit.entry.scope))?)
        })
        .collect()
}

/// Builds the request that turns the `current` set into the earlier set `target`, as far as they
/// have configurations of `plugins`.
///
/// `target` lacks the configurations of plugins that were removed and installed anew since.
/// `target_ids` has all ids that kctl managed at that revision, theirs too.
pub fn return_to(
    mut target: ConfigSet,
    target_ids: &BTreeSet<String>,
    current: ConfigSet,
    plugins: &BTreeSet<String>,
) -> ConfigRequest {
    // An adopted configuration existed in Kong before kctl took it over. If that happened after
    // the target revision, it gets its original values instead of being deleted.
    let managed_ids = current.ids();
    for (id, before_adoption) in current.adopted {
        let target_has_same_adoption = target.adopted.get(&id) == Some(&before_adoption);
        let was_adopted_after_target = !target_ids.contains(&id) && !target_has_same_adoption;
        if was_adopted_after_target && managed_ids.contains(&id) {
            target.entries.push(before_adoption);
        }
    }
    target.entries.retain(|entry| plugins.contains(&entry.name));
    for entry in &mut target.entries {
        let id = entry.id.clone().unwrap_or_default();
        let earlier = target.generated.get(&id).map_or(&[][..], Vec::as_slice);
        let displaced = current.generated.get(&id).into_iter().flatten();
        // The first value that kctl has displaced since is the one of that time.
        for value in displaced.filter(|value| !earlier.contains(value)) {
            let mut config = entry.config.unpack();
            if get_field(&config, &value.path[1..]).is_none_or(Value::is_null) {
                set_field(&mut config, &value.path[1..], value.after.as_ref());
                entry.config = config.into();
            }
        }
    }
    let current_entries = current.entries.into_iter();
    let current_ids: BTreeSet<_> = current_entries
        .filter(|entry| plugins.contains(&entry.name))
        .filter_map(|entry| entry.id)
        .collect();

    ConfigRequest {
        delete: &current_ids - &target.ids(),
        entries: target.entries,
        // The ids of each entry's service, route and consumer. Those of the target win.
        parents: Some(current.parents.into_iter().chain(target.parents).collect()),
        defaults: target.defaults,
        ..ConfigRequest::default()
    }
}

/// Lists all fields of an edit for display, and marks the secret ones. There is no schema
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

#[cfg(test)]
mod tests;
