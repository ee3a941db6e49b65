//! Writes planned changes of `plugins` lists into the text of a declarative file, and proves that
//! nothing else changes.
//!
//! YAML anchors and multi-line strings can make a local patch change other values. So each change
//! is made twice: as a patch of the text, and in a copy of the parsed values. The patched text is
//! accepted only if it parses to that copy.
//!
//! A *row* is an element of a `plugins` list. A [`Path`] leads to an entity in the file, as in
//! `[("services", 0), ("routes", 2)]`. A [`Layout`] tells where a value is in the text.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use serde_json::{Map, Value};

use crate::declarative::DeclarativeError;
use crate::declarative::document::{Document, Form, Layout, Path};
use crate::declarative::entities::{DeclaredEntities, DeclaredEntity};
use crate::declarative::splice::{Patch, RowChange, Side};

/// The changes of each `plugins` list, by the path of the entity that has the list.
#[derive(Default)]
pub(in crate::declarative) struct Plan {
    /// The changes of existing rows, by their index in the list.
    replaced: BTreeMap<Path, BTreeMap<usize, RowChange>>,
    added: BTreeMap<Path, Vec<Value>>,
}

impl Plan {
    /// Adds a row to the plugins of the entity at the position `nested_in`, or to the top level.
    pub fn add(&mut self, entities: &DeclaredEntities, nested_in: Option<usize>, row: Value) {
        let path = match nested_in {
            Some(position) => entities.all[position].path.clone(),
            None => Path::new(),
        };
        self.added.entry(path).or_default().push(row);
    }

    /// An unchanged row is not rewritten, so it keeps its formatting and comments.
    pub fn replace_if_changed(&mut self, old_row: &DeclaredEntity, new_row: Value) {
        if new_row.as_object() != Some(old_row.fields) {
            self.change_row(&old_row.path, RowChange::Replace(new_row));
        }
    }

    pub fn change_row(&mut self, path: &Path, change: RowChange) {
        // The last step of the path is the row's position in its list.
        if let Some(((_, position), entity_path)) = path.split_last() {
            self.replaced
                .entry(entity_path.to_vec())
                .or_default()
                .insert(*position, change);
        }
    }

    /// Returns the text of `original` with all changes made.
    pub fn write_into(self, original: &Document) -> Result<String, DeclarativeError> {
        let Self { replaced, added } = self;
        let text =
            patch_lists_or_explain(original, &replaced, |lists| replace_rows(original, lists))?;
        if added.is_empty() {
            return Ok(text);
        }

        // Replacing has moved the offsets. Errors still name the lines of the original text.
        let after_replacing = Document::parse(&text)?;
        patch_lists_or_explain(original, &added, |lists| {
            // Appending fails if the list ends in a text block, whose value would change.
            add_rows(&after_replacing, lists, Side::Back)
                .or_else(|| add_rows(&after_replacing, lists, Side::Front))
        })
    }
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
    // If the file ends in a nested list, its new rows and those of the top-level list are inserted
    // at the same offset. The nested rows must come first, but their path sorts last.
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
    let is_no_longer_json = !is_json(&text) && is_json(document.text);
    if is_no_longer_json {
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

    let succeeds_up_to = |last: usize| change(&lists[..=last]).is_some();
    let (path, _) = lists[find_first_failure(lists.len(), &succeeds_up_to)];
    Err(unsafe_edit_error(document, path))
}

/// Bisects for the index of the first of `count` lists whose change fails. All lists together are
/// known to fail, so if no earlier list is the cause, it is the last one.
fn find_first_failure(count: usize, succeeds_up_to: &dyn Fn(usize) -> bool) -> usize {
    let all_but_last: Vec<usize> = (0..count - 1).collect();
    all_but_last.partition_point(|index| succeeds_up_to(*index))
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
        let hint = "write them out here, without `&`, `*` and `<<`";
        return document.error_at(at, message, hint);
    }
    let message = "an edit of these plugins would change other values too";
    let hint = "write `plugins` as a list with one entry per line: `- name: cors`";
    document.error_at(at, message, hint)
}

fn has_alias(layout: &Layout) -> bool {
    layout.form == Form::Alias || layout.children.iter().any(has_alias)
}
