//! Makes edits in the version of a configuration that Kong has now, and finds their conflicts.
//!
//! Every write and every undo passes through [`replay`]. Its rule: a field gets the edit's new value
//! if it has the edit's former value. A third value is a conflict, and stays.

use super::settings::set_field;
use super::{ConfigEdit, ConfigSettings, Conflict, EditKind, FieldEdit};
use crate::ConfigEntry;
use crate::compare::TAG;
use crate::schema::Schema;

#[derive(Clone, Debug, PartialEq)]
pub struct ReplayedEdits {
    /// The configuration with all edits that have no conflict; `None` if it does not exist then.
    pub result: Option<ConfigEntry>,
    pub conflicts: Vec<Conflict>,
}

/// Makes the edits of one configuration in `live`, in their order. Idempotent.
pub fn replay(
    edits: &[&ConfigEdit],
    live: Option<&ConfigEntry>,
    schema: Option<&Schema>,
) -> ReplayedEdits {
    // Kong may have the first edits already. Their former values would then look like conflicts.
    let done = (1..edits.len() + 1)
        .rev()
        .find(|count| edits.len() > 1 && has_result(&edits[..*count], live, schema))
        .unwrap_or(0);
    let mut replay = ReplayedEdits {
        result: live.cloned(),
        conflicts: Vec::new(),
    };
    for edit in &edits[done..] {
        let conflicts = find_conflicts(edit, replay.result.as_ref(), schema);
        if conflicts.is_empty() {
            replay.result = force(&[edit], replay.result.as_ref(), schema);
        } else if !edit.is_optional {
            if let (EditKind::Update(fields), Some(entry)) = (&edit.kind, &replay.result) {
                let fitting = fields
                    .iter()
                    .filter(|field| !conflicts.contains(&field.path));
                replay.result = Some(update(entry, fitting, schema));
            }
            let conflicts = conflicts
                .iter()
                .map(|path| Conflict::new(&edit.entry, path));
            replay.conflicts.extend(conflicts);
        }
    }
    replay.conflicts.dedup();
    replay
}

/// Makes the edits in `live`, and overwrites conflicting values.
pub fn force(
    edits: &[&ConfigEdit],
    live: Option<&ConfigEntry>,
    schema: Option<&Schema>,
) -> Option<ConfigEntry> {
    edits
        .iter()
        .fold(live.cloned(), |entry, edit| match &edit.kind {
            EditKind::Create => Some(edit.entry.clone()),
            EditKind::Delete => None,
            EditKind::Update(fields) => Some(update(
                entry.as_ref().unwrap_or(&edit.entry),
                fields.iter(),
                schema,
            )),
        })
}

fn has_result(edits: &[&ConfigEdit], live: Option<&ConfigEntry>, schema: Option<&Schema>) -> bool {
    match (force(edits, live, schema), live) {
        (Some(result), Some(live)) => compare_whole(&result, live, schema).is_empty(),
        (result, live) => result.is_none() && live.is_none(),
    }
}

/// The paths of the fields that conflict. The empty path means the whole configuration.
fn find_conflicts(
    edit: &ConfigEdit,
    live: Option<&ConfigEntry>,
    schema: Option<&Schema>,
) -> Vec<Vec<String>> {
    let whole = vec![Vec::new()];
    match (&edit.kind, live) {
        (EditKind::Create | EditKind::Delete, None) => Vec::new(),
        (EditKind::Update(_), None) => whole,
        // Another tool has written the entity anew, so it is no longer the one to delete.
        (EditKind::Delete, Some(live))
            if edit.entry.tags.contains(TAG) && !live.tags.contains(TAG) =>
        {
            whole
        }
        (EditKind::Create | EditKind::Delete, Some(live)) => {
            compare_whole(&edit.entry, live, schema)
        }
        (EditKind::Update(fields), Some(live)) => {
            let settings = ConfigSettings::of(live, schema);
            let conflicting = fields
                .iter()
                .filter(|field| has_third_value(&settings, field));
            conflicting.map(|field| field.path.clone()).collect()
        }
    }
}

fn compare_whole(
    expected: &ConfigEntry,
    live: &ConfigEntry,
    schema: Option<&Schema>,
) -> Vec<Vec<String>> {
    if expected.scope != live.scope {
        return vec![Vec::new()];
    }
    ConfigSettings::of(live, schema).list_differences(&ConfigSettings::of(expected, schema))
}

fn has_third_value(live: &ConfigSettings<'_>, field: &FieldEdit) -> bool {
    let FieldEdit {
        path,
        before,
        after,
    } = field;
    // kctl itself writes an entity without its name while two entities swap theirs.
    let is_between_names = path == &["instance_name"] && live.has(path, None);
    live.is_certain(path)
        && !is_between_names
        && !live.has(path, before.as_ref())
        && !live.has(path, after.as_ref())
}

fn update<'a>(
    entry: &ConfigEntry,
    fields: impl Iterator<Item = &'a FieldEdit>,
    schema: Option<&Schema>,
) -> ConfigEntry {
    let mut settings = ConfigSettings::of(entry, schema);
    let mut config = entry.config.unpack();
    for FieldEdit { path, after, .. } in fields {
        settings = settings.with(path, after.as_ref());
        // Settings drop two kinds of values that the entry must get: one for a field that only
        // another release has, and a given value in place of a generated one.
        if let [first, rest @ ..] = &path[..]
            && first == "config"
            && (settings.get(path).is_none() || !settings.is_certain(path))
        {
            set_field(&mut config, rest, after.as_ref());
        }
    }
    let mut result = settings.write_into(&ConfigEntry {
        config: config.into(),
        ..entry.clone()
    });
    // The tag tells a later deletion whose entity this is.
    result.tags.extend(entry.tags.get(TAG).cloned());
    result
}
