//! Merges decK files into one declarative configuration, with all their entities.

use serde_json::{Map, Value, json};

use super::budget::{Budget, Size, weight};
use super::config::Converter;
use super::known::HEADER_FIELDS;
use super::node::Node;
use super::problem::{DeckProblems, FatalError, FileLine};
use super::{DeckProblem, DeckSource, read_with_roots, to_plugin_fields};

/// Reads the files as [`super::read`] does. All plugins move to the top, with their shared
/// configurations filled in; other entities stay nested.
///
/// # Errors
/// Those of [`super::read`], and ambiguous values in other entities.
pub fn read_gateway(
    files: &[DeckSource<'_>],
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<Value, Vec<DeckProblem>> {
    // Ignore `_konnect`: the result is written to no gateway, so files for Konnect are fine too.
    // `contents` has the plugin configurations of all files, and `roots` each file's whole tree.
    let (contents, roots) = read_with_roots(files, env, &["_konnect"])?;
    let mut problems = DeckProblems::new(files.iter().map(|source| source.name));
    let mut gateway = Map::new();
    let mut defaults = Value::Null;
    let mut defaults_at = FileLine::default();
    for (key, node) in roots.iter().flat_map(Node::entries) {
        let mut to_json = |node: &Node| {
            let path = key.text.clone();
            let problems = &mut problems;
            let (value, _lines) = Converter { path, problems }.convert_value(node);
            value
        };
        match key.text.as_str() {
            "_format_version" => {
                gateway.insert(key.text.clone(), json!(node.scalar_text()));
            }
            "_transform" => {
                gateway.insert(key.text.clone(), to_json(node));
            }
            "_info" => {
                if let Some(node) = node.get("defaults") {
                    defaults = to_json(node);
                    defaults_at = node.at;
                }
            }
            // The plugins are in `contents`, and are added below.
            kind if kind == "plugins" || HEADER_FIELDS.contains(&kind) => {}
            kind => append(&mut gateway, kind, to_json(node)),
        }
    }
    if let Err(error) = complete_children(&mut gateway, &defaults, &mut Budget::new()) {
        problems.add_fatal(defaults_at, "_info.defaults", error);
    }
    if !problems.is_empty() {
        return Err(problems.into_sorted());
    }

    let plugins = contents
        .entries
        .iter()
        .map(|located| to_plugin_fields(&located.entry));
    gateway.insert("plugins".into(), plugins.collect());
    Ok(Value::Object(gateway))
}

/// Adds `entities` to the list of their `kind`, such as `routes`, which several files may have.
fn append(gateway: &mut Map<String, Value>, kind: &str, entities: Value) {
    if let Value::Array(entities) = entities
        && let Value::Array(list) = gateway.entry(kind).or_insert_with(|| json!([]))
    {
        list.extend(entities);
    }
}

/// Gives the entities in `parent` the values of `_info.defaults`, and removes their nested plugins.
/// The parser's depth limit bounds the recursion.
fn complete_children(
    parent: &mut Map<String, Value>,
    defaults: &Value,
    budget: &mut Budget,
) -> Result<(), FatalError> {
    for (kind, list) in parent {
        // `_info.defaults` has singular keys: `route` for the list `routes`.
        let kind_defaults = defaults[kind.trim_end_matches('s')].as_object();
        let entities = list.as_array_mut().into_iter().flatten();
        for entity in entities.filter_map(Value::as_object_mut) {
            entity.shift_remove("plugins");
            complete_children(entity, defaults, budget)?;
            for (field, value) in kind_defaults.into_iter().flatten() {
                if !entity.contains_key(field) {
                    // Limit the memory that copies of defaults take. Long text counts as several
                    // values, in the field's name too.
                    budget.charge_copies(weight(field.len()) + Size::of_json(value).values)?;
                    entity.insert(field.clone(), value.clone());
                }
            }
        }
    }
    Ok(())
}
