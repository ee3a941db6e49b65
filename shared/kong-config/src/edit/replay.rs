//! Applies edits to a configuration as Kong has it now (`live`), and finds their conflicts.
//!
//! Every write and every undo passes through [`replay`]. Its rule: a field gets the edit's new
//! value if it has the edit's former value. A third value is a conflict, and stays.
//!
//! The plugin's `schema` supplies the defaults of missing fields. A missing field whose value is
//! unknown never has a third value: a generated one, or any without a schema.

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

/// Applies the edits of one configuration to `live`, in their order. Idempotent.
pub fn replay(
    edits: &[&ConfigEdit],
    live: Option<&ConfigEntry>,
    schema: Option<&Schema>,
) -> ReplayedEdits {
    let mut replay = ReplayedEdits {
        result: live.cloned(),
        conflicts: Vec::new(),
    };
    for edit in &edits[count_applied_edits(edits, live, schema)..] {
        let paths = find_conflicts(edit, replay.result.as_ref(), schema);
        if paths.is_empty() {
            replay.result = force(&[edit], replay.result.as_ref(), schema);
            continue;
        }
        // An optional edit was planned for one node's declarative file. Other nodes' files may
        // differ, so they skip it instead of reporting a conflict.
        if edit.is_optional {
            continue;
        }
        if let (EditKind::Update(fields), Some(entry)) = (&edit.kind, &replay.result) {
            let fitting = fields.iter().filter(|field| !paths.contains(&field.path));
            replay.result = Some(update(entry, fitting, schema));
        }
        let conflicts = paths.iter().map(|path| Conflict::new(&edit.entry, path));
        replay.conflicts.extend(conflicts);
    }
    replay.conflicts.dedup();
    replay
}

/// Applies the edits to `live`, and overwrites conflicting values.
pub fn force(
    edits: &[&ConfigEdit],
    live: Option<&ConfigEntry>,
    schema: Option<&Schema>,
) -> Option<ConfigEntry> {
    let mut entry = live.cloned();
    for edit in edits {
        entry = match &edit.kind {
            EditKind::Create => Some(edit.entry.clone()),
            EditKind::Delete => None,
            EditKind::Update(fields) => {
                let base = entry.as_ref().unwrap_or(&edit.entry);
                Some(update(base, fields.iter(), schema))
            }
        };
    }
    entry
}

/// Counts the leading edits that Kong has already, so that [`replay`] skips them. After the edits
/// 1 → 2 and 2 → 3, Kong has 3, which the first edit would take for a conflict. That cannot happen
/// with a single edit, so it is always replayed.
fn count_applied_edits(
    edits: &[&ConfigEdit],
    live: Option<&ConfigEntry>,
    schema: Option<&Schema>,
) -> usize {
    if edits.len() <= 1 {
        return 0;
    }
    (1..=edits.len())
        .rfind(|count| has_result(&edits[..*count], live, schema))
        .unwrap_or(0)
}

/// Whether `live` is already as the edits would leave it.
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
        // The entity has lost kctl's tag, so another tool has rewritten it. Do not delete that.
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

/// The paths that differ. Another scope makes it another configuration, so the whole differs.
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

/// Whether the field has neither the edit's former value nor its new one.
fn has_third_value(live: &ConfigSettings<'_>, field: &FieldEdit) -> bool {
    let FieldEdit {
        path,
        before,
        after,
    } = field;
    // kctl itself writes an entity without its name while two entities swap theirs.
    let is_between_names = path == &["instance_name"] && live.has(path, None);
    live.is_comparable(path)
        && !is_between_names
        && !live.has(path, before.as_ref())
        && !live.has(path, after.as_ref())
}

/// Returns `entry` with the new values of `fields`, whatever values it had.
pub(crate) fn update<'a>(
    entry: &ConfigEntry,
    fields: impl Iterator<Item = &'a FieldEdit> + Clone,
    schema: Option<&Schema>,
) -> ConfigEntry {
    let values = fields
        .clone()
        .map(|field| (&field.path[..], field.after.as_ref()));
    let settings = ConfigSettings::of(entry, schema).with(values);
    let mut config = entry.config.unpack();
    for FieldEdit { path, after, .. } in fields {
        // `write_into` ignores a field that the schema lacks, or whose value Kong generates. So
        // those are set in `config` directly.
        if let [first, rest @ ..] = &path[..]
            && first == "config"
            && (settings.get(path).is_none() || settings.is_generated(path))
        {
            set_field(&mut config, rest, after.as_ref());
        }
    }
    let mut result = settings.write_into(&ConfigEntry {
        config: config.into(),
        ..entry.clone()
    });
    // Keep kctl's tag: without it, a later deletion would take the entity for another tool's.
    result.tags.extend(entry.tags.get(TAG).cloned());
    result
}
