//! Changes plugin configurations in a declarative file, and proves that nothing else changes.
//!
//! An *entry* is a configuration that kctl wants; a *row* is an element of a `plugins` list in the
//! file. `parents` are the service, route, consumer or consumer group that they are limited to. A
//! row keeps only the values that fit the plugin's schema.
//!
//! This file decides which rows to replace, remove and add. The resulting [`Plan`] then patches the
//! text, and verifies the result.
//!
//! kctl tags the rows that it writes, so `has_tag` tells them from those of the file's owner. A
//! [`Path`] leads to an entity inside the file, as pairs of a list's name and a position in it.

pub(super) mod plan;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::{Map, Value};

use self::plan::Plan;
use super::DeclarativeError;
use super::document::{Document, Path};
use super::entities::{DeclaredEntities, DeclaredEntity};
use super::running::{DifferenceKind, FileDifference};
use super::splice::RowChange;
use super::whole_config::fit_row;
use crate::compare::{TAG, has_tag};
use crate::deck::to_plugin_fields;
use crate::entry::ConfigEntry;
use crate::schema::Schema;
use crate::scope::ScopeKind;

/// All that kctl may change in a declarative configuration.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DeclarativeEdit {
    /// The entries to write. Each replaces the row with its plugin and scope, or is added.
    pub put: Vec<ConfigEntry>,
    /// Ids in `put` that are new. They must not replace a row that the file's owner wrote.
    pub created: BTreeSet<String>,
    /// Ids of configurations to delete.
    pub delete: BTreeSet<String>,
    /// Configurations of plugins that are being removed: the plugin's name by id. Their rows are
    /// deleted only if kctl wrote them.
    pub withdraw: BTreeMap<String, String>,
    /// By plugin: the schemas of the running releases, which the entries in `put` are fitted to.
    pub schemas: BTreeMap<String, Schema>,
    /// Whether an entry may replace a row that the file's owner has edited since Kong loaded it.
    /// [`Self::apply`] ignores this; its caller enforces it.
    pub overwrites_file: bool,
}

/// For a field such as `service`, the position of that parent in [`DeclaredEntities::all`].
type Parents<'a> = BTreeMap<&'a str, usize>;

/// The rows of a file, by their plugin's name and their parents.
type RowsByScope<'a> = HashMap<(Option<&'a str>, Parents<'a>), Vec<&'a DeclaredEntity<'a>>>;

impl DeclarativeEdit {
    /// The text with these changes. Kong reads every other value of it as before.
    ///
    /// # Errors
    /// The file cannot be read, or cannot be edited without changing something else.
    pub fn apply(&self, text: &str) -> Result<String, DeclarativeError> {
        let original = Document::parse(text)?;
        if !original.value.is_object() {
            let hint = "begin it with _format_version: \"3.0\"";
            return Err(original.error_at(
                &original.layout,
                "the file is no declarative configuration",
                hint,
            ));
        }

        self.plan(&original)?.write_into(&original)
    }

    /// Takes the differences between the edited file and the running Kong, and removes those that
    /// this edit causes. The remaining ones would be side effects of loading the file.
    pub fn drop_planned_differences(
        &self,
        mut differences: Vec<FileDifference>,
    ) -> Vec<FileDifference> {
        let edited_ids: BTreeSet<_> = self
            .put
            .iter()
            .flat_map(|entry| &entry.id)
            .chain(&self.delete)
            .collect();
        let withdrawn_plugins: BTreeSet<_> = self.withdraw.values().collect();
        differences.retain(|difference| {
            let Some(plugin) = &difference.plugin else {
                // An edit changes only plugins, so a difference in another entity is not planned.
                return true;
            };
            let is_removed = difference.kind == DifferenceKind::OnlyRunning
                && withdrawn_plugins.contains(plugin);
            let is_edited = difference
                .id
                .as_ref()
                .is_some_and(|id| edited_ids.contains(id));
            !is_removed && !is_edited
        });
        differences
    }

    /// Decides which rows to replace, add and remove.
    fn plan(&self, document: &Document) -> Result<Plan, DeclarativeError> {
        let entities = DeclaredEntities::new(&document.value);
        let rows_by_scope = group_by_scope(&entities);
        let mut plan = Plan::default();

        // These rows are removed at the end, unless an entry takes their place.
        let put_ids: BTreeSet<_> = self.put.iter().flat_map(|entry| &entry.id).collect();
        let mut obsolete_rows: BTreeSet<&Path> = entities
            .plugins()
            .filter(|row| self.is_obsolete(row, &put_ids))
            .map(|row| &row.path)
            .collect();

        for entry in &self.put {
            let parents = find_parents(document, &entities, entry)?;
            let schema = self.schemas.get(&entry.name);
            let plugin_and_parents = (Some(entry.name.as_str()), parents.clone());
            let same_scope = rows_by_scope.get(&plugin_and_parents);
            let old_row = same_scope.and_then(|rows| self.choose_row(entry, rows, &put_ids));

            if let Some(old_row) = old_row {
                if !self.may_replace(entry, old_row) {
                    return Err(foreign_row_error(document, entry, old_row));
                }
                obsolete_rows.remove(&old_row.path);
                let mut new_row = build_row(entry, &entities, &parents, old_row.nested_in);
                // Keep the fields that kctl does not manage, such as Kong Enterprise's `condition`.
                new_row.extend(entry.choose_unknown_fields(Some(old_row.fields)));
                plan.replace_if_changed(old_row, fit_and_order_row(new_row, schema));
            } else {
                // A new row goes to the top level and refers to its parents. But only nesting can
                // attach it to a parent that has neither a name nor an id.
                let nested_in = find_nameless_parent(&entities, &parents);
                let mut new_row = build_row(entry, &entities, &parents, nested_in);
                new_row.extend(entry.choose_unknown_fields(None));
                plan.add(&entities, nested_in, fit_and_order_row(new_row, schema));
            }
        }

        for path in obsolete_rows {
            plan.change_row(path, RowChange::Remove);
        }
        Ok(plan)
    }

    /// Chooses the row that `entry` replaces, among those of its plugin and scope: preferably the
    /// one with its id, then one that would be removed anyway, then the first.
    fn choose_row<'a>(
        &self,
        entry: &ConfigEntry,
        rows: &[&'a DeclaredEntity<'a>],
        put_ids: &BTreeSet<&String>,
    ) -> Option<&'a DeclaredEntity<'a>> {
        let has_same_id = |row: &&DeclaredEntity| row.id == entry.id;
        let is_obsolete = |row: &&DeclaredEntity| self.is_obsolete(row, put_ids);
        let with_same_id = rows.iter().copied().find(has_same_id);
        with_same_id
            .or_else(|| rows.iter().copied().find(is_obsolete))
            .or(rows.first().copied())
    }

    /// Whether the row must not stay as it is. That includes a row whose id is in `put`: if its
    /// entry has moved to another scope, the entry gets a new row and the old one must go.
    fn is_obsolete(&self, row: &DeclaredEntity, put_ids: &BTreeSet<&String>) -> bool {
        let Some(id) = &row.id else { return false };
        let is_withdrawn = self.withdraw.contains_key(id) && has_tag(row.fields);
        put_ids.contains(id) || self.delete.contains(id) || is_withdrawn
    }

    /// Whether `entry` may overwrite a row of the same plugin and scope. A new entry must not
    /// overwrite a row that the file's owner wrote, unless this edit deletes that row anyway.
    fn may_replace(&self, entry: &ConfigEntry, row: &DeclaredEntity) -> bool {
        if !contains_id(&self.created, entry.id.as_ref()) {
            return true;
        }
        let is_earlier_write_of_entry = row.id == entry.id && has_tag(row.fields);
        is_earlier_write_of_entry || contains_id(&self.delete, row.id.as_ref())
    }
}

/// Removes from kctl's rows with these `ids` the values that do not fit `schemas`, and returns the
/// new text. The schemas are those of the releases that Kong loads next.
///
/// # Errors
/// As [`DeclarativeEdit::apply`].
pub fn refit(
    text: &str,
    ids: &BTreeSet<String>,
    schemas: &BTreeMap<String, Schema>,
) -> Result<String, DeclarativeError> {
    let document = Document::parse(text)?;
    let mut plan = Plan::default();
    for row in DeclaredEntities::new(&document.value).plugins() {
        if contains_id(ids, row.id.as_ref()) && has_tag(row.fields) {
            let schema = row.key().and_then(|plugin_name| schemas.get(plugin_name));
            plan.replace_if_changed(row, fit_and_order_row(row.fields.clone(), schema));
        }
    }
    plan.write_into(&document)
}

fn contains_id(ids: &BTreeSet<String>, id: Option<&String>) -> bool {
    id.is_some_and(|id| ids.contains(id))
}

fn group_by_scope<'a>(entities: &'a DeclaredEntities<'a>) -> RowsByScope<'a> {
    let mut rows: RowsByScope<'a> = HashMap::new();
    for row in entities.plugins() {
        let plugin_name = row.key();
        rows.entry((plugin_name, row.parents.clone()))
            .or_default()
            .push(row);
    }
    rows
}

/// The position of a parent that has no id, nor a name from which Kong would derive one.
fn find_nameless_parent(entities: &DeclaredEntities, parents: &Parents) -> Option<usize> {
    parents
        .values()
        .copied()
        .find(|position| entities.all[*position].id.is_none())
}

fn foreign_row_error(
    document: &Document,
    entry: &ConfigEntry,
    row: &DeclaredEntity,
) -> DeclarativeError {
    let subject = entry.scope.subject(&entry.name);
    let message = format!("the file already has {subject}, which kctl does not manage");
    let hint = "remove it there, or reload Kong and take it over with --adopt";
    document.error_at(document.nearest_layout(&row.path), message, hint)
}

/// The entities of the file that an entry is limited to.
fn find_parents<'a>(
    document: &Document,
    entities: &DeclaredEntities,
    entry: &ConfigEntry,
) -> Result<Parents<'a>, DeclarativeError> {
    let mut parents = Parents::new();
    for (part, text) in entry.scope.parts() {
        let Some(position) = entities.find(part.as_str(), text) else {
            let message = format!(
                "the file has no {} {text}, which {} is for",
                part.display_name(),
                entry.name
            );
            return Err(missing_parent_error(document, entities, part, message));
        };
        parents.insert(part.as_str(), position);
    }
    Ok(parents)
}

/// Points at a nameless entity of that kind if there is one, because it may be the missing parent.
fn missing_parent_error(
    document: &Document,
    entities: &DeclaredEntities,
    part: ScopeKind,
    message: String,
) -> DeclarativeError {
    let kind = format!("{}s", part.as_str());
    let nameless = entities
        .iter()
        .find(|entity| entity.kind == kind && entity.id.is_none());
    let Some(nameless) = nameless else {
        let hint = "add it to the file, or reload Kong";
        return document.error_at(&document.layout, message, hint);
    };
    let hint = "Kong gives an entity without a name a new id at each load, \
                so name it and reload Kong";
    document.error_at(document.nearest_layout(&nameless.path), message, hint)
}

/// Turns an entry into a row. `nested_in` is the position of the parent in whose `plugins` list
/// the row will be; the row needs no reference to that parent. `None` means the top-level list.
fn build_row(
    entry: &ConfigEntry,
    entities: &DeclaredEntities,
    parents: &Parents,
    nested_in: Option<usize>,
) -> Map<String, Value> {
    let mut entry = entry.clone();
    entry.tags.insert(TAG.to_owned());
    for part in ScopeKind::ALL {
        let Some(&position) = parents.get(part.as_str()) else {
            continue;
        };
        let parent = &entities.all[position];
        if Some(position) == nested_in {
            entry.scope.set(part, None);
        } else if let Some(id_or_name) = parent.text("id").or(parent.key()) {
            // Prefer the id to the name, so that the reference survives a rename of the parent.
            entry.scope.set(part, Some(id_or_name.to_owned()));
        }
    }

    to_plugin_fields(&entry)
}

/// Fits a row to the plugin's schema, and puts its fields in a safe order.
pub(super) fn fit_and_order_row(mut row: Map<String, Value>, schema: Option<&Schema>) -> Value {
    if let Some(schema) = schema {
        fit_row(schema, &mut row);
    }
    // Move the tags to the end, so that the row never ends in a multi-line string (`|`). Such a
    // string would absorb the comments and blank lines that follow the row.
    let tags = row.shift_remove_entry("tags");
    row.extend(tags);
    row.into()
}
