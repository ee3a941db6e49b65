//! One plugin of a file, checked.

use serde_json::{Map, Value};

use super::budget::Budget;
use super::config::{Converter, add_shared};
use super::field::{self, expected};
use super::header::Header;
use super::known::{self, IGNORED, PARENTS, PLUGIN, UNSUPPORTED};
use super::lines::LineTree;
use super::nested::PluginNode;
use super::node::{Key, Kind, Node};
use super::problem::{self, DeckProblems, FIELD_INVALID, FILE_INVALID, FileLine};
use super::scalar::{Meaning, meaning};
use crate::scope::{ScopeKind, by_custom_id};
use crate::{Entry, Scope};

/// Reads a plugin, with the line of each of its fields. After a problem the entry may lack the field.
pub(super) fn read(
    found: &PluginNode,
    header: &Header,
    budget: &mut Budget,
    problems: &mut DeckProblems,
) -> (Entry, LineTree) {
    let mut entry = Entry {
        name: String::new(),
        id: None,
        scope: Scope::default(),
        instance_name: None,
        config: Map::new().into(),
        enabled: true,
        protocols: None,
        tags: header.selection.of(found.node.at.file).cloned().collect(),
        ordering: None,
    };

    let mut lines = LineTree {
        key: None,
        at: found.node.at,
        below: Vec::new(),
    };
    let mut own = None;
    let mut shared = None;
    for (key, node) in found.node.entries() {
        let name = key.text.as_str();
        let path = format!("{}.{}", found.path, key.text);
        let mut below = Vec::new();
        match name {
            "name" => entry.name = field::text(node, &path, problems).unwrap_or_default(),
            "id" => entry.id = field::text(node, &path, problems),
            "instance_name" => entry.instance_name = field::text(node, &path, problems),
            "config" if node.is_map() => own = Some(node.entries()),
            "_config" => {
                shared = field::text(node, &path, problems).map(|name| (name, node.at, path))
            }
            "enabled" => entry.enabled = boolean(node, &path, problems),
            "protocols" if node.is_null() => {}
            "protocols" => entry.protocols = Some(field::texts(node, &path, problems)),
            "tags" => entry.tags.extend(field::texts(node, &path, problems)),
            "ordering" if node.is_map() => {
                let (value, lines) = Converter { path, problems }.map(node.entries());
                (entry.ordering, below) = (Some(value.into()), lines);
            }
            "config" | "ordering" if !node.is_null() => expected("a map", node, &path, problems),
            "config" | "ordering" => {}
            _ => match ScopeKind::ALL
                .into_iter()
                .find(|part| part.as_str() == name)
            {
                Some(part) => entry
                    .scope
                    .set(part, reference(part, found, node, &path, problems)),
                None => unused(name, node, &path, problems),
            },
        }
        lines.below.push(LineTree {
            key: Some(name.to_owned()),
            at: node.at,
            below,
        });
    }

    if found
        .node
        .get("name")
        .is_none_or(|name| name.is_null() && !name.is_missing())
    {
        problems.nameless_plugin(found.node.at, &found.path);
    }
    if let Some(parent) = found.parent {
        entry.scope.set(parent.part, Some(parent.reference()));
    }

    // Convert the configuration after the loop, because `config` and `_config` may come in either order.
    let all = config(own.unwrap_or_default(), shared, header, budget, problems);
    let mut converter = Converter {
        path: format!("{}.config", found.path),
        problems,
    };
    let (config, below) = converter.map(all.as_deref().or(own).unwrap_or_default());
    entry.config = config.into();
    match lines
        .below
        .iter_mut()
        .find(|field| field.key.as_deref() == Some("config"))
    {
        Some(field) => field.below = below,
        None => lines.below.push(LineTree {
            key: Some("config".to_owned()),
            at: found.node.at,
            below,
        }),
    }
    (entry, lines)
}

/// The plugin's configuration with the values of `_config`; `None` if there are none to add.
fn config(
    own: &[(Key, Node)],
    shared: Option<(String, FileLine, String)>,
    header: &Header,
    budget: &mut Budget,
    problems: &mut DeckProblems,
) -> Option<Vec<(Key, Node)>> {
    let (name, at, path) = shared?;
    let Some((node, size)) = header.configs.get(name.as_str()) else {
        let known: Vec<&str> = header.configs.keys().copied().collect();
        let hint = if known.is_empty() {
            "declare it".to_owned()
        } else {
            known::suggestion(&name, &known)
        };
        problems.add(
            FIELD_INVALID,
            at,
            &path,
            format!("there is no {name} in _plugin_configs"),
            hint,
        );
        return None;
    };
    let mut config = own.to_vec();
    match budget.copy(*size) {
        Ok(()) => add_shared(&mut config, node.entries()),
        Err((message, hint)) => problems.add(FILE_INVALID, at, &path, message, hint),
    }
    Some(config)
}

fn boolean(node: &Node, path: &str, problems: &mut DeckProblems) -> bool {
    let plain = if let Kind::Plain(text) = &node.kind {
        Some(meaning(text))
    } else {
        None
    };
    match plain {
        Some(Meaning::Plain(Value::Bool(value))) => return value,
        Some(Meaning::Plain(Value::Null)) if !node.is_missing() => return true,
        _ => {}
    }
    expected("true or false", node, path, problems);
    true
}

/// A name or an id, as text or as `{id: …}`, which the Admin API and Terraform use.
fn reference(
    part: ScopeKind,
    found: &PluginNode,
    node: &Node,
    path: &str,
    problems: &mut DeckProblems,
) -> Option<String> {
    let name = PARENTS
        .iter()
        .find(|(_, known, _)| *known == part)
        .map_or("name", |(.., name)| name);
    let reference = if !node.is_map() {
        field::text(node, path, problems)?
    } else if let Some(value) = node.get(name).or_else(|| node.get("id")) {
        field::text(value, path, problems)?
    } else if let Some(value) = node.get("custom_id") {
        by_custom_id(&field::text(value, path, problems)?)
    } else {
        let hint = format!("write {}: NAME", part.as_str());
        problems.add(
            FIELD_INVALID,
            node.at,
            path,
            format!("a reference needs {name} or id"),
            hint,
        );
        return None;
    };
    // Naming the entity around the plugin once more does no harm, another one does.
    if let Some(parent) = found
        .parent
        .filter(|parent| parent.part == part && !parent.is_meant_by(&reference))
    {
        let parent = parent.reference();
        let message = format!(
            "the plugin is nested in the {} {parent}, but names {reference}",
            part.readable()
        );
        problems.add(
            FIELD_INVALID,
            node.at,
            path,
            message,
            "remove the field, or move the plugin to the top",
        );
    }
    Some(reference)
}

/// Reports a field that has no effect here, unless it may be ignored.
fn unused(name: &str, node: &Node, path: &str, problems: &mut DeckProblems) {
    let empty = node.is_null() || node.is_list() && node.elements().is_empty();
    // Kong 1 wrote this default into every plugin.
    let first = name == "run_on" && node.written() == Some("first");
    if UNSUPPORTED.contains(&name) {
        if !empty && !first {
            let message = "kctl does not support this field, and the plugin would do something else without it";
            problems.add(
                problem::UNSUPPORTED,
                node.at,
                path,
                message,
                "leave this plugin to decK",
            );
        }
    } else if !IGNORED.contains(&name) {
        problems.unknown_field(node.at, path, known::suggestion(name, &PLUGIN));
    }
}
