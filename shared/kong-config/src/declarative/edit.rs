//! Changes plugin configurations in a declarative file, and proves that nothing else changes.
//!
//! An *entry* is a configuration that kctl wants; a *row* is an element of a `plugins` list in the
//! file. Their *parents* are the service, route, consumer or consumer group that they are limited
//! to. To *fit* a row is to set aside the values that the plugin's schema has no fields for.
//!
//! [`Edit::apply`] has three steps:
//!
//! 1. Plan which rows to replace, remove and add.
//! 2. Make each change twice: as a patch of the text, and in a copy of the parsed values.
//! 3. Parse the patched text, and accept it only if it equals that copy. YAML anchors and text
//!    blocks can make a local patch change other values; such an edit fails.
//!
//! kctl tags the rows that it writes, so `has_tag` tells them from those of the file's owner. A
//! [`Path`] leads to an entity inside the file, as pairs of a list's name and a position in it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::de::IgnoredAny;
use serde_json::Map;
use serde_json::Value;

use super::DeclarativeError;
use super::document::{Document, Form, Layout, Path};
use super::entities::{Entities, Entity};
use super::running::{Difference, DifferenceKind};
use super::splice::{Patch, RowChange, Side};
use super::whole_config::fit_row;
use crate::compare::{TAG, has_tag};
use crate::deck::to_plugin_fields;
use crate::entry::Entry;
use crate::schema::Schema;
use crate::scope::ScopeKind;

/// All that kctl may change in a declarative configuration.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Edit {
    /// The entries to write. Each replaces the row with its plugin and scope, or is added.
    pub put: Vec<Entry>,
    /// Ids in `put` that are new. They must not replace a row that the file's owner wrote.
    pub created: BTreeSet<String>,
    /// Ids of configurations to delete.
    pub delete: BTreeSet<String>,
    /// Configurations of plugins that are being removed: the plugin's name by id. Their rows are
    /// deleted only if kctl wrote them.
    pub withdraw: BTreeMap<String, String>,
    /// By plugin: the schemas of the running releases, which the entries in `put` are fitted to.
    pub schemas: BTreeMap<String, Schema>,
}

/// The changes of each `plugins` list, by the path of the entity that has the list.
#[derive(Default)]
struct Plan {
    /// The changes of existing rows, by their index in the list.
    replaced: BTreeMap<Path, BTreeMap<usize, RowChange>>,
    added: BTreeMap<Path, Vec<Value>>,
}

/// For a field such as `service`, the position of that parent in [`Entities::all`].
type Parents<'a> = BTreeMap<&'a str, usize>;

/// The rows of a file, by their plugin's name and their parents.
type RowsByScope<'a> = HashMap<(Option<&'a str>, Parents<'a>), Vec<&'a Entity<'a>>>;

impl Edit {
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

        let Plan { replaced, added } = self.plan(&original)?;
        let text =
            patch_lists_or_explain(&original, &replaced, |lists| replace_rows(&original, lists))?;
        if added.is_empty() {
            return Ok(text);
        }

        // Replacing has moved the offsets. Errors still name the lines of the original text.
        let after_replacing = Document::parse(&text)?;
        patch_lists_or_explain(&original, &added, |lists| {
            // Appending fails if the list ends in a text block, whose value would change.
            add_rows(&after_replacing, lists, Side::Back)
                .or_else(|| add_rows(&after_replacing, lists, Side::Front))
        })
    }

    /// Takes the differences between the edited file and the running Kong, and removes those that
    /// this edit causes. The remaining ones would be side effects of loading the file.
    pub fn drop_planned_differences(&self, mut differences: Vec<Difference>) -> Vec<Difference> {
        let edited_ids: BTreeSet<_> = self
            .put
            .iter()
            .flat_map(|entry| &entry.id)
            .chain(&self.delete)
            .collect();
        let withdrawn_plugins: BTreeSet<_> = self.withdraw.values().collect();
        differences.retain(|difference| {
            let Some(plugin) = &difference.plugin else {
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
        let entities = Entities::new(&document.value);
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
            let same_scope = rows_by_scope.get(&(Some(entry.name.as_str()), parents.clone()));
            let old_row = same_scope.and_then(|rows| self.choose_row(entry, rows, &put_ids));

            if let Some(old_row) = old_row {
                if !self.may_replace(entry, old_row) {
                    return Err(foreign_row_error(document, entry, old_row));
                }
                obsolete_rows.remove(&old_row.path);
                let new_row = build_row(entry, &entities, &parents, old_row.nested_in);
                plan.replace_if_changed(old_row, fit_and_order_row(new_row, schema));
            } else {
                // A new row goes to the top level and refers to its parents. But only nesting can
                // attach it to a parent that has neither a name nor an id.
                let nested_in = find_nameless_parent(&entities, &parents);
                let new_row = build_row(entry, &entities, &parents, nested_in);
                plan.add(&entities, nested_in, fit_and_order_row(new_row, schema));
            }
        }

        for path in obsolete_rows {
            plan.change_row(path, RowChange::Remove);
        }
        Ok(plan)
    }

    /// Chooses the row that `entry` replaces, among those of its plugin and scope: preferably the
    /// one with its id, then one that would be removed anyway.
    fn choose_row<'a>(
        &self,
        entry: &Entry,
        rows: &[&'a Entity<'a>],
        put_ids: &BTreeSet<&String>,
    ) -> Option<&'a Entity<'a>> {
        // `false` sorts before `true`.
        rows.iter().copied().min_by_key(|row| {
            let has_other_id = row.id != entry.id;
            let would_stay = !self.is_obsolete(row, put_ids);
            (has_other_id, would_stay)
        })
    }

    /// Whether this edit rewrites, deletes or withdraws the row.
    fn is_obsolete(&self, row: &Entity, put_ids: &BTreeSet<&String>) -> bool {
        let Some(id) = &row.id else { return false };
        put_ids.contains(id)
            || self.delete.contains(id)
            || (self.withdraw.contains_key(id) && has_tag(row.fields))
    }

    /// Whether `entry` may overwrite a row of the same plugin and scope. A new entry must not
    /// overwrite a row that the file's owner wrote.
    fn may_replace(&self, entry: &Entry, row: &Entity) -> bool {
        let is_new_entry = entry
            .id
            .as_ref()
            .is_some_and(|id| self.created.contains(id));
        let is_written_by_kctl = row.id == entry.id && has_tag(row.fields);
        let is_being_deleted = row.id.as_ref().is_some_and(|id| self.delete.contains(id));
        !is_new_entry || is_written_by_kctl || is_being_deleted
    }
}

/// The text with the entries in `ids` fitted to `schemas`, which are those of the releases that
/// Kong loads next.
///
/// # Errors
/// As [`Edit::apply`].
pub fn refit(
    text: &str,
    ids: &BTreeSet<String>,
    schemas: &BTreeMap<String, Schema>,
) -> Result<String, DeclarativeError> {
    let document = Document::parse(text)?;
    let mut plan = Plan::default();
    for row in Entities::new(&document.value).plugins() {
        if row.id.as_ref().is_some_and(|id| ids.contains(id)) && has_tag(row.fields) {
            let schema = row.key().and_then(|plugin| schemas.get(plugin));
            plan.replace_if_changed(row, fit_and_order_row(row.fields.clone(), schema));
        }
    }
    patch_lists_or_explain(&document, &plan.replaced, |lists| {
        replace_rows(&document, lists)
    })
}

impl Plan {
    /// Adds a row to the plugins of the entity at the position `nested_in`, or to the top level.
    fn add(&mut self, entities: &Entities, nested_in: Option<usize>, row: Value) {
        let path = match nested_in {
            Some(position) => entities.all[position].path.clone(),
            None => Path::new(),
        };
        self.added.entry(path).or_default().push(row);
    }

    /// An unchanged row is not rewritten, so it keeps its formatting and comments.
    fn replace_if_changed(&mut self, old_row: &Entity, new_row: Value) {
        if new_row.as_object() != Some(old_row.fields) {
            self.change_row(&old_row.path, RowChange::Replace(new_row));
        }
    }

    fn change_row(&mut self, path: &Path, change: RowChange) {
        // The last step of the path is the row's position in its list.
        if let Some(((_, position), entity_path)) = path.split_last() {
            self.replaced
                .entry(entity_path.to_vec())
                .or_default()
                .insert(*position, change);
        }
    }
}

fn group_by_scope<'a>(entities: &'a Entities<'a>) -> RowsByScope<'a> {
    let mut rows: RowsByScope<'a> = HashMap::new();
    for row in entities.plugins() {
        rows.entry((row.key(), row.parents.clone()))
            .or_default()
            .push(row);
    }
    rows
}

/// The position of a parent that has no id, nor a name from which Kong would derive one.
fn find_nameless_parent(entities: &Entities, parents: &Parents) -> Option<usize> {
    parents
        .values()
        .copied()
        .find(|position| entities.all[*position].id.is_none())
}

fn foreign_row_error(document: &Document, entry: &Entry, row: &Entity) -> DeclarativeError {
    let subject = entry.scope.subject(&entry.name);
    let message = format!("the file already has {subject}, which kctl does not manage");
    let hint = "remove it there, or reload Kong and take it over with --adopt";
    document.error_at(document.nearest_layout(&row.path), message, hint)
}

/// The entities of the file that an entry is limited to.
fn find_parents<'a>(
    document: &Document,
    entities: &Entities,
    entry: &Entry,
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
    entities: &Entities,
    part: ScopeKind,
    message: String,
) -> DeclarativeError {
    let kind = format!("{}s", part.as_str());
    let nameless = entities
        .iter()
        .find(|entity| entity.kind == kind && entity.id.is_none());
    match nameless {
        Some(nameless) => {
            let hint = "Kong gives an entity without a name a new id at each load, \
                        so name it and reload Kong";
            document.error_at(document.nearest_layout(&nameless.path), message, hint)
        }
        None => document.error_at(
            &document.layout,
            message,
            "add it to the file, or reload Kong",
        ),
    }
}

/// Turns an entry into a row. `nested_in` is the position of the parent in whose `plugins` list
/// the row will be; the row needs no reference to that parent. `None` means the top-level list.
fn build_row(
    entry: &Entry,
    entities: &Entities,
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
        } else if let Some(reference) = parent.text("id").or(parent.key()) {
            // Prefer the id, so that the reference survives a rename of the parent.
            entry.scope.set(part, Some(reference.to_owned()));
        }
    }

    to_plugin_fields(&entry)
}

/// Fits a row to the plugin's schema, and puts its fields in a safe order.
fn fit_and_order_row(mut row: Map<String, Value>, schema: Option<&Schema>) -> Value {
    if let Some(schema) = schema {
        fit_row(schema, &mut row);
    }
    // Move the tags to the end, so that the row never ends in a multi-line string (`|`). Such a
    // string would absorb the comments and blank lines that follow the row.
    let tags = row.shift_remove_entry("tags");
    row.extend(tags);
    row.into()
}

/// Returns the text with rows replaced or removed; `None` if that cannot be done safely.
fn replace_rows(
    document: &Document,
    lists: &[(&Path, &BTreeMap<usize, RowChange>)],
) -> Option<String> {
    let mut expected = document.value.clone();
    let mut patches = Vec::new();
    for (path, rows) in lists {
        patches.extend(document.patch_replacements(document.entity(path)?, rows)?);
        let list = get_or_create_plugins(&mut expected, path)?;
        for (position, old_row) in std::mem::take(list).into_iter().enumerate() {
            match rows.get(&position) {
                Some(RowChange::Replace(new_row)) => list.push(new_row.clone()),
                Some(RowChange::Remove) => {}
                None => list.push(old_row),
            }
        }
    }
    patch_and_verify(document, patches, &expected)
}

/// Returns the text with rows added; `None` if that cannot be done safely.
fn add_rows(document: &Document, lists: &[(&Path, &Vec<Value>)], side: Side) -> Option<String> {
    let mut expected = document.value.clone();
    let mut patches = Vec::new();
    // A nested list and the top-level one can both end at the end of the file. The reverse order
    // puts the nested list's rows first in that case.
    for (path, rows) in lists.iter().rev() {
        patches.extend(document.patch_additions(document.entity(path)?, rows, side)?);
        let list = get_or_create_plugins(&mut expected, path)?;
        let at = if side == Side::Back { list.len() } else { 0 };
        list.splice(at..at, rows.iter().cloned());
    }
    patch_and_verify(document, patches, &expected)
}

/// The patched text, if Kong reads exactly `expected` from it. Every change of a file passes this
/// check.
fn patch_and_verify(document: &Document, patches: Vec<Patch>, expected: &Value) -> Option<String> {
    let is_json = |text: &str| serde_json::from_str::<IgnoredAny>(text).is_ok();
    let text = document.apply_patches(patches)?;
    let keeps_format = is_json(&text) || !is_json(document.text);
    if !keeps_format {
        return None;
    }
    let patched = Document::parse(&text).ok()?.value;
    (patched == *expected).then_some(text)
}

/// The list `plugins` of the entity at `path`. Creates the list if it is missing.
fn get_or_create_plugins<'a>(root: &'a mut Value, path: &Path) -> Option<&'a mut Vec<Value>> {
    let mut entity = root;
    for (kind, position) in path {
        entity = entity.get_mut(kind)?.get_mut(position)?;
    }
    let list = entity
        .as_object_mut()?
        .entry("plugins")
        .or_insert(Value::Null);
    // Lua has one type for maps and lists, so Kong reads `{}` as an empty list.
    if list.is_null() || list.as_object().is_some_and(Map::is_empty) {
        *list = Value::Array(Vec::new());
    }
    list.as_array_mut()
}

/// Runs `change` on all lists at once, and returns the new text. If it fails, the error names the
/// first list that cannot be changed.
fn patch_lists_or_explain<T>(
    document: &Document,
    lists: &BTreeMap<Path, T>,
    change: impl Fn(&[(&Path, &T)]) -> Option<String>,
) -> Result<String, DeclarativeError> {
    let lists: Vec<_> = lists.iter().collect();
    if lists.is_empty() {
        return Ok(document.text.to_owned());
    }

    if let Some(text) = change(&lists) {
        return Ok(text);
    }

    // Bisect for the shortest prefix of the lists that fails. Its last list is the cause.
    // All lists together are known to fail, so the last index needs no test.
    let indices: Vec<usize> = (0..lists.len() - 1).collect();
    let succeeds_up_to = |last: &usize| change(&lists[..=*last]).is_some();
    let first_failure = indices.partition_point(succeeds_up_to);
    let (path, _) = lists[first_failure];
    Err(unsafe_edit_error(document, path))
}

fn unsafe_edit_error(document: &Document, path: &Path) -> DeclarativeError {
    let entity = document.nearest_layout(path);
    // Point at the key `plugins`, or at the YAML merge key `<<` through which the entity gets it.
    let field = document
        .field(entity, "plugins")
        .or_else(|| document.field(entity, "<<"));
    let at = field.map_or(entity, |[key, _]| key);
    if has_alias(&document.layout) {
        let message = "these plugins share an anchor with another place, \
                       so an edit would change other values too";
        document.error_at(
            at,
            message,
            "write them out here, without `&`, `*` and `<<`",
        )
    } else {
        let message = "an edit of these plugins would change other values too";
        document.error_at(
            at,
            message,
            "write `plugins` as a list with one entry per line: `- name: cors`",
        )
    }
}

fn has_alias(layout: &Layout) -> bool {
    layout.form == Form::Alias || layout.children.iter().any(has_alias)
}
