//! Finds and reverts a declarative file's [`Rewrite`]s: plugin configurations that the file's owner
//! has changed or added, and that Kong has not loaded yet.
//!
//! If only a new release of the plugin accepts them, one reload must load both them and that
//! release. A rollback to the former release must then revert them too.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::DeclarativeError;
use super::document::Document;
use super::edit::fit_and_order_row;
use super::edit::plan::Plan;
use super::entities::{DeclaredEntities, DeclaredEntity};
use super::running::{DifferenceKind, FileDifference, Schemas, describe_subject, find_difference};
use super::splice::RowChange;
use crate::compare::has_tag;

/// A configuration in the file that Kong has not loaded. Agents store this on disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rewrite {
    /// Identifies it by its plugin, service, route and consumer; see [`describe_place`].
    place: String,
    /// A less exact description, which matches it with a [`FileDifference`].
    subject: String,
    /// Its `config` in the file.
    pub config: Value,
    /// The entity that it replaces in Kong; `None` if it is new.
    pub loaded: Option<LoadedConfig>,
}

impl Rewrite {
    /// Whether `difference` is only about the `config` of this entity.
    pub fn explains(&self, difference: &FileDifference) -> bool {
        let DifferenceKind::Changed(fields) = &difference.kind else {
            return false;
        };
        self.subject == difference.subject
            && fields.iter().all(|field| field.starts_with("config."))
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LoadedConfig {
    pub id: String,
    pub config: Value,
}

/// Lists the rewrites of `plugin`. It leaves out kctl's own entries, and the configurations of new
/// routes, services and consumers: removing these again could leave a route unprotected.
pub fn find_rewrites(
    plugin: &str,
    file: &DeclaredEntities,
    running: &DeclaredEntities,
    schemas: &Schemas,
) -> Vec<Rewrite> {
    let mut loaded_by_place = group_by_place(plugin, running);
    let known_places = BTreeSet::from_iter(running.iter().map(|row| describe_place(running, row)));

    let mut rewrites = Vec::new();
    for (place, rows) in group_by_place(plugin, file) {
        let loaded_rows = loaded_by_place.remove(&place).unwrap_or_default();
        let (written, loaded) = match (&rows[..], &loaded_rows[..]) {
            ([written], [loaded]) => (*written, Some(*loaded)),
            ([written], []) => (*written, None),
            // Several share this place, because their routes look alike. They cannot be paired.
            _ => continue,
        };
        let is_rewrite = match loaded {
            Some(loaded) => find_difference(written, loaded, file.old_format, schemas).is_some(),
            // A new configuration counts only if Kong has its service, route and consumer already.
            None => list_parents(file, written).all(|parent| known_places.contains(&parent)),
        };
        if is_rewrite && !has_tag(written.fields) {
            rewrites.push(Rewrite {
                place,
                subject: describe_subject(file, written),
                config: config_of(written),
                loaded: loaded.map(|loaded| LoadedConfig {
                    id: loaded.id.clone().unwrap_or_default(),
                    config: config_of(loaded),
                }),
            });
        }
    }
    rewrites
}

/// The text with the configurations that Kong had before `rewrites`. Later edits stay.
///
/// # Errors
/// The file cannot be read, or cannot be edited without changing something else.
pub fn revert_rewrites(text: &str, rewrites: &[Rewrite]) -> Result<String, DeclarativeError> {
    let document = Document::parse(text)?;
    let entities = DeclaredEntities::new(&document.value);
    let by_place: HashMap<_, _> = rewrites
        .iter()
        .map(|rewrite| (&rewrite.place, rewrite))
        .collect();

    let mut plan = Plan::default();
    for row in entities.plugins() {
        let Some(&rewrite) = by_place.get(&describe_place(&entities, row)) else {
            continue;
        };
        // The owner has edited it again since.
        if rewrite.config != config_of(row) {
            continue;
        }
        match &rewrite.loaded {
            Some(loaded) => {
                let mut fields = row.fields.clone();
                fields.insert("config".to_owned(), loaded.config.clone());
                let no_schema = None;
                plan.replace_if_changed(row, fit_and_order_row(fields, no_schema));
            }
            None => plan.change_row(&row.path, RowChange::Remove),
        }
    }
    plan.write_into(&document)
}

fn config_of(row: &DeclaredEntity) -> Value {
    row.fields.get("config").cloned().unwrap_or_default()
}

fn group_by_place<'a>(
    plugin: &str,
    entities: &'a DeclaredEntities<'a>,
) -> BTreeMap<String, Vec<&'a DeclaredEntity<'a>>> {
    let mut groups: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for row in entities.plugins().filter(|row| row.key() == Some(plugin)) {
        groups
            .entry(describe_place(entities, row))
            .or_default()
            .push(row);
    }
    groups
}

/// Identifies an entity without ids, which Kong may choose anew at each load.
fn describe_place(entities: &DeclaredEntities, entity: &DeclaredEntity) -> String {
    let mut parts = vec![describe_subject(entities, entity)];
    if entity.is_plugin() {
        parts.extend(list_parents(entities, entity));
    } else if entity.name().is_none() {
        // Nameless routes differ in what they match.
        for field in ["paths", "hosts", "methods"] {
            let values = entity.fields.get(field).and_then(Value::as_array);
            parts.extend(values.into_iter().flatten().map(Value::to_string));
        }
    }
    parts.join(", ")
}

/// The places of the route, service and consumer that a plugin is limited to.
fn list_parents(
    entities: &DeclaredEntities,
    plugin: &DeclaredEntity,
) -> impl Iterator<Item = String> {
    let parents = plugin
        .parents
        .values()
        .map(|position| &entities.all[*position]);
    parents
        .filter(|parent| !parent.is_plugin())
        .map(|parent| describe_place(entities, parent))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::declarative::read;

    const LOADED: &str = "routes:
- paths: [/a]
  plugins: [{name: quota, config: {limit: 1}}]
- paths: [/b]
  plugins: [{name: quota, config: {limit: 2}}]
plugins:
- name: cors
";

    fn find(text: &str) -> Vec<Rewrite> {
        let file = read(text).unwrap();
        let running = read(LOADED).unwrap();
        find_rewrites(
            "quota",
            &DeclaredEntities::new(&file),
            &DeclaredEntities::new(&running),
            &Schemas::default(),
        )
    }

    #[test]
    fn changed_and_added_configurations_are_reverted() {
        let text = LOADED.replace("limit", "max") + "- {name: quota, config: {max: 3}}\n";
        let reverted = revert_rewrites(&text, &find(&text)).unwrap();
        assert_eq!(read(&reverted), read(LOADED));
    }

    #[test]
    fn a_later_edit_stays() {
        let rewrites = find(&LOADED.replace("limit: 1", "max: 1"));
        let later = LOADED.replace("limit: 1", "limit: 9");
        assert_eq!(revert_rewrites(&later, &rewrites).unwrap(), later);
    }

    #[test]
    fn a_new_route_keeps_its_plugin() {
        assert_eq!(find(&LOADED.replace("/b", "/c")), []);
    }
}
