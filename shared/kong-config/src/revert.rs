//! Takes one revision of a group's configurations back, and keeps what later revisions changed.
//!
//! This is a three-way merge of the sets before the revision, after it, and now. It goes field by
//! field, and treats a list as one value.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::proto::v1::{ConfigChange, ConfigFieldChange};
use serde_json::{Map, Value};

use crate::compare::{Action, FieldChange, diff};
use crate::exchange::{ConfigSet, Request};
use crate::review::overlap;
use crate::secret::{Secrets, child_path};
use crate::{Entry, Scope};

/// A configuration that a revision created, updated or deleted.
#[derive(Clone, Copy, Debug)]
pub struct Edit<'a> {
    pub id: &'a str,
    /// The configuration after the revision, or before it for a deletion.
    pub entry: &'a Entry,
    before: Option<&'a Entry>,
    after: Option<&'a Entry>,
}

#[derive(Clone, Debug, Default)]
pub struct Revert {
    /// Restores the former values, even of `conflicts`.
    pub request: Request,
    pub conflicts: Vec<Conflict>,
}

/// A configuration that is neither as the revision left it, nor as before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    pub id: String,
    pub plugin: String,
    /// Such as "config.minute"; empty for the whole configuration.
    pub field: String,
    /// Such as "config.minute of rate-limiting for service shop".
    pub subject: String,
}

/// Lists the edits of the revision that turned the set `before` into `after`. Both must be as
/// they were stored, with their pending writes.
pub fn list_edits<'a>(before: &'a ConfigSet, after: &'a ConfigSet) -> Vec<Edit<'a>> {
    let old_entries = index_by_id(before);
    let new_entries = index_by_id(after);
    let mut edits = Vec::new();
    for id in &after.changed {
        let new = new_entries.get(id.as_str()).copied();
        let is_new_to_kong = after.created.contains(id) && !before.created.contains(id);
        let old = if is_new_to_kong {
            None
        } else {
            old_entries
                .get(id.as_str())
                .copied()
                .or_else(|| find_adopted(before, after, id))
        };
        if let Some(entry) = new.or(old)
            && old != new
        {
            edits.push(Edit {
                id,
                entry,
                before: old,
                after: new,
            });
        }
    }
    edits
}

/// The entity as Kong had it, if this very revision has taken it over. A set also keeps the copies
/// from earlier revisions.
fn find_adopted<'a>(before: &ConfigSet, after: &'a ConfigSet, id: &str) -> Option<&'a Entry> {
    let original = after.adopted.get(id)?;
    let was_managed = before.owned.contains(id) && before.adopted.get(id) == Some(original);
    (!was_managed && !after.created.contains(id)).then_some(original)
}

impl Edit<'_> {
    fn changes_scope(&self) -> bool {
        matches!((self.before, self.after), (Some(old), Some(new)) if old.scope != new.scope)
    }

    pub fn action(&self) -> Action {
        match (self.before, self.after) {
            (None, _) => Action::Create,
            (_, None) => Action::Delete,
            _ => Action::Update,
        }
    }

    /// Whether this is an update whose entries differ in all the `written` fields. They do not if
    /// they use a former name of a field.
    fn shows_all(&self, written: &[ConfigFieldChange]) -> bool {
        let own = self.list_fields();
        self.action() == Action::Update
            && !written.is_empty()
            && written
                .iter()
                .all(|field| own.iter().any(|own| overlap(&own.path, &field.path)))
    }

    /// The fields that differ. A set has no schemas, so every value counts as secret.
    pub fn list_fields(&self) -> Vec<FieldChange> {
        diff(
            &settings_of(self.before),
            &settings_of(self.after),
            &Secrets::all(),
        )
    }
}

/// Builds the request that takes back what the revision from `before` to `after` did to `plugins`.
/// `written` is what that revision has changed in Kong.
pub fn plan(
    before: &ConfigSet,
    after: &ConfigSet,
    current: &ConfigSet,
    plugins: &BTreeSet<String>,
    written: &[ConfigChange],
) -> Revert {
    let written: BTreeMap<_, _> = written
        .iter()
        .map(|change| (change.id.as_str(), change.fields.as_slice()))
        .collect();
    let by_id = index_by_id(current);
    let by_scope: BTreeMap<(&String, &Scope), &Entry> = current
        .entries
        .iter()
        .map(|entry| ((&entry.name, &entry.scope), entry))
        .collect();
    let mut revert = Revert::default();
    // Routes and services may have been renamed since, so the request has their ids too.
    let mut parents = before.parents.clone();
    parents.extend(current.parents.clone());

    let mut edits = list_edits(before, after);
    edits.retain(|edit| plugins.contains(&edit.entry.name));
    let edited_ids: BTreeSet<_> = edits.iter().map(|edit| Some(edit.id)).collect();
    for edit in &edits {
        // A later revision may have put a configuration with another id in its place.
        let successor = by_scope
            .get(&(&edit.entry.name, &edit.entry.scope))
            .filter(|entry| !edited_ids.contains(&entry.id.as_deref()));
        revert.add(
            edit,
            by_id.get(edit.id).or(successor).copied(),
            written.get(edit.id).copied().unwrap_or_default(),
        );
        if edit.changes_scope()
            && let Some(former) = before.parents.get(edit.id)
        {
            parents.insert(edit.id.to_owned(), former.clone());
        }
    }
    revert.request.parents = Some(parents);
    revert
}

impl Revert {
    fn add(&mut self, edit: &Edit<'_>, current: Option<&Entry>, written: &[ConfigFieldChange]) {
        let before = settings_of(edit.before);
        let mut after = settings_of(edit.after);
        let now = settings_of(current);
        if now != after && edit.shows_all(written) {
            keep_only_written(&[], &before, &mut after, written);
        }
        let must_move_back = edit.changes_scope() && current.is_some();
        if (now == before || before == after) && !must_move_back {
            return;
        }

        let id = current
            .and_then(|entry| entry.id.as_deref())
            .unwrap_or(edit.id);
        let mut conflicts = Vec::new();
        let merged = merge(&[], &before, &after, &now, &mut conflicts);
        match edit.before {
            Some(former) => {
                // A later revision may have moved the configuration.
                let place = if must_move_back {
                    former
                } else {
                    current.unwrap_or(former)
                };
                self.request.entries.push(with_settings(place, id, merged));
            }
            None => {
                self.request.delete.insert(id.to_owned());
            }
        }

        if let Some(path) = conflicts.first() {
            let configuration = edit.entry.scope.subject(&edit.entry.name);
            // Deeper parts of a path can be keys of a map, which are values.
            let field = path[..path.len().min(2)].join(".");
            self.conflicts.push(Conflict {
                id: id.to_owned(),
                plugin: edit.entry.name.clone(),
                subject: if field.is_empty() {
                    configuration
                } else {
                    format!("{field} of {configuration}")
                },
                field,
            });
        }
    }
}

/// Takes out of `after` the differences from `before` that Kong did not see. `config set` makes
/// those: it drops the defaults that a file has spelt out.
fn keep_only_written(
    path: &[String],
    before: &Value,
    after: &mut Value,
    written: &[ConfigFieldChange],
) {
    let Value::Object(fields) = after else {
        return;
    };
    let former_names = before.as_object().into_iter().flat_map(Map::keys);
    let names: BTreeSet<_> = former_names.chain(fields.keys()).cloned().collect();
    for name in names {
        let path = child_path(path, &name);
        let dotted = path.join(".");
        let is_written = written.iter().any(|field| overlap(&field.path, &dotted));
        if is_written {
            if let Some(value) = fields.get_mut(&name) {
                keep_only_written(&path, &before[&name], value, written);
            }
        } else if let Some(former) = before.get(&name) {
            fields.insert(name, former.clone());
        } else {
            fields.remove(&name);
        }
    }
}

/// Returns `now` with `before` wherever `after` differs from that. Null stands for an absent value.
fn merge(
    path: &[String],
    before: &Value,
    after: &Value,
    now: &Value,
    conflicts: &mut Vec<Vec<String>>,
) -> Value {
    if before == after {
        return now.clone();
    }
    if now == after || now == before {
        return before.clone();
    }

    // An absent record has no fields, but an absent configuration is no empty one.
    let versions = [before, after, now];
    let is_record = |value: &&Value| value.is_object() || (value.is_null() && !path.is_empty());
    if !versions.iter().all(is_record) {
        conflicts.push(path.to_vec());
        return before.clone();
    }
    let names: BTreeSet<_> = versions
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(Map::keys)
        .collect();
    let mut merged = Map::new();
    for name in names {
        let value = merge(
            &child_path(path, name),
            &before[name],
            &after[name],
            &now[name],
            conflicts,
        );
        // An explicit null switches a default off, so it differs from an absent field.
        let source = if before.get(name) == after.get(name) {
            now
        } else {
            before
        };
        if !value.is_null() || source.get(name).is_some() {
            merged.insert(name.clone(), value);
        }
    }
    Value::Object(merged)
}

/// All that can change in a configuration without making it another one. Null for no entry.
fn settings_of(entry: Option<&Entry>) -> Value {
    let mut settings = serde_json::to_value(entry).unwrap_or_default();
    if let Some(fields) = settings.as_object_mut() {
        fields.retain(|name, _| !matches!(name.as_str(), "id" | "name" | "scope"));
    }
    settings
}

fn with_settings(entry: &Entry, id: &str, mut settings: Value) -> Entry {
    settings["name"] = entry.name.as_str().into();
    Entry {
        id: Some(id.to_owned()),
        scope: entry.scope.clone(),
        ..serde_json::from_value(settings).expect("each field comes from an entry")
    }
}

fn index_by_id(set: &ConfigSet) -> BTreeMap<&str, &Entry> {
    set.entries
        .iter()
        .filter_map(|entry| Some((entry.id.as_deref()?, entry)))
        .collect()
}

#[cfg(test)]
mod tests;
