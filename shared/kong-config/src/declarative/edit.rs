//! Changes plugin configurations in a declarative file, and proves that nothing else changes.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::de::IgnoredAny;
use serde_json::Map;
use serde_json::Value;

use super::DeclarativeError;
use super::document::{Document, Form, Layout, Path};
use super::entities::{Entities, Entity};
use super::kept::fit_row;
use super::running::{Difference, DifferenceKind};
use super::splice::{Patch, Side};
use crate::compare::{TAG, has_tag};
use crate::deck::plugin;
use crate::entry::Entry;
use crate::schema::Schema;
use crate::scope::ScopeKind;

/// All that kctl may change in a declarative configuration.
#[derive(Clone, Debug, Default)]
pub struct Edit {
    /// Each takes the place of the entry with its plugin and scope, or is added.
    pub put: Vec<Entry>,
    /// Ids in `put` that are new. They take the place of no entry of the owner.
    pub created: BTreeSet<String>,
    /// Ids of configurations to delete.
    pub delete: BTreeSet<String>,
    /// By id: the plugins of configurations that are deleted only if kctl wrote them, because the plugin is being removed.
    pub withdraw: BTreeMap<String, String>,
    /// By plugin: the schemas of the running releases, which the entries in `put` are fitted to.
    pub schemas: BTreeMap<String, Schema>,
}

/// Changes of lists `plugins`, by the entity that has the list.
#[derive(Default)]
struct Steps {
    /// By position; `None` removes an entry.
    replaced: BTreeMap<Path, BTreeMap<usize, Option<Value>>>,
    added: BTreeMap<Path, Vec<Value>>,
}

/// Like [`Entity::parents`].
type Parents<'a> = BTreeMap<&'a str, usize>;

impl Edit {
    /// The text with these changes. Kong reads every other value of it as before.
    ///
    /// # Errors
    /// The file cannot be read, or cannot be edited without changing something else.
    pub fn apply(&self, text: &str) -> Result<String, DeclarativeError> {
        let before = Document::parse(text)?;
        if !before.value.is_object() {
            let hint = "begin it with _format_version: \"3.0\"";
            return Err(before.refusal(
                &before.layout,
                "the file is no declarative configuration",
                hint,
            ));
        }

        let Steps { replaced, added } = self.steps(&before)?;
        let text = all_or_culprit(&before, &replaced, |lists| replace(&before, lists))?;
        if added.is_empty() {
            return Ok(text);
        }
        let between = Document::parse(&text)?;
        all_or_culprit(&before, &added, |lists| {
            add(&between, lists, Side::Back).or_else(|| add(&between, lists, Side::Front))
        })
    }

    /// The differences between the edited file and the running Kong that this edit does not ask for.
    pub fn unplanned(&self, mut differences: Vec<Difference>) -> Vec<Difference> {
        let named: BTreeSet<_> = self
            .put
            .iter()
            .flat_map(|entry| &entry.id)
            .chain(&self.delete)
            .collect();
        let removed: BTreeSet<_> = self.withdraw.values().collect();
        differences.retain(|difference| {
            let Some(plugin) = &difference.plugin else {
                return true;
            };
            let is_removed =
                difference.how == DifferenceKind::OnlyRunning && removed.contains(plugin);
            !is_removed && difference.id.as_ref().is_none_or(|id| !named.contains(id))
        });
        differences
    }

    fn steps(&self, document: &Document) -> Result<Steps, DeclarativeError> {
        let entities = Entities::new(&document.value);
        let mut steps = Steps::default();
        let put: BTreeSet<_> = self.put.iter().flat_map(|entry| &entry.id).collect();
        let goes = |row: &Entity| {
            row.id.as_ref().is_some_and(|id| {
                put.contains(id)
                    || self.delete.contains(id)
                    || self.withdraw.contains_key(id) && has_tag(row.fields)
            })
        };
        let mut gone: BTreeSet<&Path> = entities
            .plugins()
            .filter(|row| goes(row))
            .map(|row| &row.path)
            .collect();
        let mut by_scope: HashMap<_, Vec<&Entity>> = HashMap::new();
        for row in entities.plugins() {
            by_scope
                .entry((row.key(), row.parents.clone()))
                .or_default()
                .push(row);
        }

        for entry in &self.put {
            let subject = entry.scope.subject(&entry.name);
            let parents = parents(document, &entities, entry)?;
            let same = by_scope.get(&(Some(&entry.name), parents.clone()));
            let former = same.and_then(|rows| {
                rows.iter()
                    .min_by_key(|row| (row.id != entry.id, !goes(row)))
            });
            if let Some(theirs) = former.filter(|row| !self.may_replace(entry, row)) {
                let message = format!("the file already has {subject}, which kctl does not manage");
                let hint = "remove it there, or reload Kong and take it over with --adopt";
                return Err(document.refusal(nearest(document, &theirs.path), message, hint));
            }

            // Only nesting can attach a plugin to an entity without a name and an id.
            let nameless = parents
                .values()
                .copied()
                .find(|parent| entities.all[*parent].id.is_none());
            let around = former.map_or(nameless, |row| row.around);
            let new = finish(
                row(entry, &entities, &parents, around),
                self.schemas.get(&entry.name),
            );
            if let Some(former) = former {
                gone.remove(&former.path);
                if new.as_object() != Some(former.fields) {
                    steps.replace(&former.path, Some(new));
                }
            } else {
                let path = around
                    .map(|around| entities.all[around].path.clone())
                    .unwrap_or_default();
                steps.added.entry(path).or_default().push(new);
            }
        }

        gone.into_iter().for_each(|path| steps.replace(path, None));
        Ok(steps)
    }

    fn may_replace(&self, entry: &Entry, row: &Entity) -> bool {
        entry
            .id
            .as_ref()
            .is_none_or(|id| !self.created.contains(id))
            || row.id == entry.id && has_tag(row.fields)
            || row.id.as_ref().is_some_and(|id| self.delete.contains(id))
    }
}

/// The text with the entries in `ids` fitted to `schemas`, which are those of the releases that Kong loads next.
///
/// # Errors
/// As [`Edit::apply`].
pub fn refit(
    text: &str,
    ids: &BTreeSet<String>,
    schemas: &BTreeMap<String, Schema>,
) -> Result<String, DeclarativeError> {
    let document = Document::parse(text)?;
    let mut steps = Steps::default();
    for row in Entities::new(&document.value).plugins() {
        if row.id.as_ref().is_some_and(|id| ids.contains(id)) && has_tag(row.fields) {
            let new = finish(
                row.fields.clone(),
                row.key().and_then(|plugin| schemas.get(plugin)),
            );
            if new.as_object() != Some(row.fields) {
                steps.replace(&row.path, Some(new));
            }
        }
    }
    all_or_culprit(&document, &steps.replaced, |lists| {
        replace(&document, lists)
    })
}

impl Steps {
    fn replace(&mut self, path: &Path, row: Option<Value>) {
        if let Some(((_, position), around)) = path.split_last() {
            self.replaced
                .entry(around.to_vec())
                .or_default()
                .insert(*position, row);
        }
    }
}

/// The entities of the file that an entry is limited to.
fn parents<'a>(
    document: &Document,
    entities: &Entities,
    entry: &Entry,
) -> Result<Parents<'a>, DeclarativeError> {
    let find = |(part, text): (ScopeKind, &str)| {
        let found = entities
            .find(part.as_str(), text)
            .map(|position| (part.as_str(), position));
        found.ok_or_else(|| {
            let kind = format!("{}s", part.as_str());
            let nameless = entities.iter().find(|entity| entity.kind == kind && entity.id.is_none());
            let message = format!("the file has no {} {text}, which {} is for", part.readable(), entry.name);
            match nameless {
                Some(nameless) => {
                    let hint = "Kong gives an entity without a name a new id at each load, so name it and reload Kong";
                    document.refusal(nearest(document, &nameless.path), message, hint)
                }
                None => document.refusal(&document.layout, message, "add it to the file, or reload Kong"),
            }
        })
    };
    entry.scope.parts().map(find).collect()
}

/// An entry as it is written inside the entity `around`, or at the top.
fn row(
    entry: &Entry,
    entities: &Entities,
    parents: &Parents,
    around: Option<usize>,
) -> Map<String, Value> {
    let mut entry = entry.clone();
    entry.tags.insert(TAG.to_owned());
    for part in ScopeKind::ALL {
        let Some(&position) = parents.get(part.as_str()) else {
            continue;
        };
        let parent = &entities.all[position];
        if Some(position) == around {
            entry.scope.set(part, None);
        } else if let Some(reference) = parent.text("id").or(parent.key()) {
            // With the id, the owner can rename the entity.
            entry.scope.set(part, Some(reference.to_owned()));
        }
    }

    plugin(&entry)
}

fn finish(mut row: Map<String, Value>, schema: Option<&Schema>) -> Value {
    if let Some(schema) = schema {
        fit_row(schema, &mut row);
    }
    // The tags come last, because a text block there would take in the comments and blank lines that follow.
    let tags = row.shift_remove_entry("tags");
    row.extend(tags);
    row.into()
}

fn replace(
    document: &Document,
    lists: &[(&Path, &BTreeMap<usize, Option<Value>>)],
) -> Option<String> {
    let mut meant = document.value.clone();
    let mut patches = Vec::new();
    for (path, rows) in lists {
        patches.extend(document.replace(document.entity(path).ok()?, rows)?);
        let list = plugins_of(&mut meant, path)?;
        let former = std::mem::take(list).into_iter().enumerate();
        list.extend(
            former.filter_map(|(position, row)| rows.get(&position).cloned().unwrap_or(Some(row))),
        );
    }
    proven(document, patches, &meant)
}

fn add(document: &Document, lists: &[(&Path, &Vec<Value>)], side: Side) -> Option<String> {
    let mut meant = document.value.clone();
    let mut patches = Vec::new();
    // Inner lists first: they can end in the same line as the file.
    for (path, rows) in lists.iter().rev() {
        patches.extend(document.add(document.entity(path).ok()?, rows, side)?);
        let list = plugins_of(&mut meant, path)?;
        let at = if side == Side::Back { list.len() } else { 0 };
        list.splice(at..at, rows.iter().cloned());
    }
    proven(document, patches, &meant)
}

/// The patched text, if Kong reads exactly `meant` from it. Every change of a file passes this check.
fn proven(document: &Document, patches: Vec<Patch>, meant: &Value) -> Option<String> {
    let is_json = |text: &str| serde_json::from_str::<IgnoredAny>(text).is_ok();
    let text = document.patched(patches)?;
    let keeps_format = is_json(&text) || !is_json(document.text);
    (keeps_format && Document::parse(&text).ok()?.value == *meant).then_some(text)
}

fn plugins_of<'a>(root: &'a mut Value, path: &Path) -> Option<&'a mut Vec<Value>> {
    let entity = path.iter().try_fold(root, |map, (kind, position)| {
        map.get_mut(kind)?.get_mut(position)
    })?;
    let list = entity
        .as_object_mut()?
        .entry("plugins")
        .or_insert(Value::Null);
    if list.is_null() || list.as_object().is_some_and(Map::is_empty) {
        *list = Value::Array(Vec::new());
    }
    list.as_array_mut()
}

/// Changes all lists, or names the first that cannot be changed.
fn all_or_culprit<T>(
    document: &Document,
    lists: &BTreeMap<Path, T>,
    change: impl Fn(&[(&Path, &T)]) -> Option<String>,
) -> Result<String, DeclarativeError> {
    let lists: Vec<_> = lists.iter().collect();
    if lists.is_empty() {
        return Ok(document.text.to_owned());
    }

    change(&lists).ok_or_else(|| {
        let ends: Vec<usize> = (0..lists.len() - 1).collect();
        let (path, _) = lists[ends.partition_point(|end| change(&lists[..=*end]).is_some())];
        let entity = nearest(document, path);
        let field = document.field(entity, "plugins").or_else(|| document.field(entity, "<<"));
        let at = field.map_or(entity, |[key, _]| key);
        if has_alias(&document.layout) {
            let message =
                "these plugins share an anchor with another place, so an edit would change other values too";
            document.refusal(at, message, "write them out here, without `&`, `*` and `<<`")
        } else {
            let message = "an edit of these plugins would change other values too";
            document.refusal(at, message, "write `plugins` as a list with one entry per line: `- name: cors`")
        }
    })
}

fn nearest<'a>(document: &'a Document, path: &Path) -> &'a Layout {
    document.entity(path).unwrap_or_else(|alias| alias)
}

fn has_alias(layout: &Layout) -> bool {
    layout.form == Form::Alias || layout.children.iter().any(has_alias)
}
