//! Turns one plugin of a decK file into a [`ConfigEntry`], and checks its fields' names and types.
//!
//! The entry also inherits from its surroundings: the file's `select_tags`, the entity that the
//! plugin is nested in, and the shared configuration that `_config` names.

use serde_json::Value;

use super::budget::Budget;
use super::config::{Converter, add_shared};
use super::field::{self, report_wrong_type};
use super::header::Header;
use super::known::{self, IGNORED_FIELDS, PLUGIN_FIELDS, UNSUPPORTED_FIELDS};
use super::lines::LineTree;
use super::nested::PluginNode;
use super::node::{Key, Kind, Node};
use super::problem::{self, DeckProblems, FIELD_INVALID, FileLine};
use super::scalar::{Meaning, interpret_scalar};
use crate::scope::{ScopeKind, by_custom_id};
use crate::{ConfigEntry, Scope};

/// Reads a plugin into an entry. Also returns the line of each field, for later error messages.
/// An invalid field is added to `problems`, and reading continues without it. `budget` limits how
/// many values may be copied from shared configurations.
pub(super) fn read(
    plugin: &PluginNode,
    header: &Header,
    budget: &mut Budget,
    problems: &mut DeckProblems,
) -> (ConfigEntry, LineTree) {
    let mut reader = PluginReader::new(plugin, header);
    for (key, node) in plugin.node.entries() {
        reader.read_field(&key.text, node, problems);
    }
    require_name(plugin, problems);
    if let Some(parent) = plugin.parent {
        reader
            .entry
            .scope
            .set(parent.scope_kind, Some(parent.reference()));
    }
    // This comes last, because `config` and `_config` may be written in either order.
    reader.convert_config(header, budget, problems);
    (reader.entry, reader.lines)
}

/// What the fields of one plugin have said so far.
struct PluginReader<'a> {
    plugin: &'a PluginNode<'a>,
    entry: ConfigEntry,
    lines: LineTree,
    /// The content of `config`.
    own_config: &'a [(Key, Node)],
    /// The value of `_config`, which names one of the `_plugin_configs`, and its line.
    shared_config: Option<(String, FileLine)>,
}

impl<'a> PluginReader<'a> {
    fn new(plugin: &'a PluginNode<'a>, header: &Header) -> Self {
        let mut entry = ConfigEntry::new(String::new(), Scope::default());
        let select_tags = header.selection.tags_of(plugin.node.at.file);
        entry.tags.extend(select_tags.cloned());
        Self {
            plugin,
            entry,
            lines: LineTree {
                key: None,
                at: plugin.node.at,
                children: Vec::new(),
            },
            own_config: &[],
            shared_config: None,
        }
    }

    /// Reads one field, and records its line.
    fn read_field(&mut self, name: &str, node: &'a Node, problems: &mut DeckProblems) {
        let entry = &mut self.entry;
        let path = format!("{}.{name}", self.plugin.path);
        let mut field_lines = LineTree {
            key: Some(name.to_owned()),
            at: node.at,
            children: Vec::new(),
        };
        match name {
            "name" => entry.name = field::read_text(node, &path, problems).unwrap_or_default(),
            "id" => entry.id = field::read_text(node, &path, problems),
            "instance_name" => entry.instance_name = field::read_text(node, &path, problems),
            // A null keeps the field's default.
            "config" | "ordering" | "protocols" if node.is_null() => {}
            "config" | "ordering" if !node.is_map() => {
                report_wrong_type("a map", node, &path, problems)
            }
            "config" => self.own_config = node.entries(),
            "_config" => {
                let name = field::read_text(node, &path, problems);
                self.shared_config = name.map(|name| (name, node.at));
            }
            "enabled" => entry.enabled = read_enabled(node, &path, problems),
            "protocols" => entry.protocols = Some(field::read_texts(node, &path, problems)),
            "tags" => entry.tags.extend(field::read_texts(node, &path, problems)),
            "ordering" => {
                let (ordering, lines) = Converter { path, problems }.convert_map(node.entries());
                entry.ordering = Some(ordering.into());
                field_lines.children = lines;
            }
            // The remaining known fields are references, such as `service`.
            _ => match ScopeKind::from_field(name) {
                Some(kind) => {
                    let reference = read_reference(kind, self.plugin, node, &path, problems);
                    entry.scope.set(kind, reference);
                }
                None => report_unless_ignorable(name, node, &path, problems),
            },
        }
        self.lines.children.push(field_lines);
    }

    /// Merges the shared configuration into the plugin's own, and stores the result as JSON.
    fn convert_config(
        &mut self,
        header: &Header,
        budget: &mut Budget,
        problems: &mut DeckProblems,
    ) {
        let merged = self.merge_shared_config(header, budget, problems);
        let fields = merged.as_deref().unwrap_or(self.own_config);
        let path = format!("{}.config", self.plugin.path);
        let (config, config_lines) = Converter { path, problems }.convert_map(fields);
        self.entry.config = config.into();
        set_config_lines(&mut self.lines, config_lines);
    }

    /// The plugin's configuration with the shared one merged in; `None` if there is none.
    fn merge_shared_config(
        &self,
        header: &Header,
        budget: &mut Budget,
        problems: &mut DeckProblems,
    ) -> Option<Vec<(Key, Node)>> {
        let (name, at) = self.shared_config.as_ref()?;
        let path = format!("{}._config", self.plugin.path);
        let Some(shared_config) = header.configs.get(name.as_str()) else {
            let known: Vec<&str> = header.configs.keys().copied().collect();
            let hint = if known.is_empty() {
                "declare it".to_owned()
            } else {
                known::suggest_field(name, &known)
            };
            let message = format!("there is no {name} in _plugin_configs");
            problems.add(FIELD_INVALID, *at, &path, message, hint);
            return None;
        };

        let mut config = self.own_config.to_vec();
        match budget.charge_copies(shared_config.value_count) {
            Ok(()) => add_shared(&mut config, shared_config.node.entries()),
            Err(error) => problems.add_fatal(*at, &path, error),
        }
        Some(config)
    }
}

/// Reports a plugin without `name`, or with `name: null`. [`field::read_text`] has already reported
/// a `name:` without a value.
fn require_name(plugin: &PluginNode, problems: &mut DeckProblems) {
    let name = plugin.node.get("name");
    if name.is_none_or(is_explicit_null) {
        problems.add_nameless_plugin(plugin.node.at, &plugin.path);
    }
}

/// Whether the file says `null`. A key without any value is null in YAML too, but does not count.
fn is_explicit_null(node: &Node) -> bool {
    node.is_null() && !node.is_missing()
}

/// Attaches the lines of the configuration's values, even if the plugin has only `_config`.
fn set_config_lines(plugin: &mut LineTree, children: Vec<LineTree>) {
    let config = plugin
        .children
        .iter_mut()
        .find(|field| field.key.as_deref() == Some("config"));
    match config {
        Some(config) => config.children = children,
        None => plugin.children.push(LineTree {
            key: Some("config".to_owned()),
            at: plugin.at,
            children,
        }),
    }
}

/// Reads `enabled`. It is true for an explicit null, and after a problem.
fn read_enabled(node: &Node, path: &str, problems: &mut DeckProblems) -> bool {
    if let Kind::Plain(text) = &node.kind {
        match interpret_scalar(text) {
            Meaning::Plain(Value::Bool(value)) => return value,
            Meaning::Plain(Value::Null) if is_explicit_null(node) => return true,
            _ => {}
        }
    }
    report_wrong_type("true or false", node, path, problems);
    true
}

/// A name or an id, as text or as `{id: …}`, which the Admin API and Terraform use.
fn read_reference(
    scope_kind: ScopeKind,
    plugin: &PluginNode,
    node: &Node,
    path: &str,
    problems: &mut DeckProblems,
) -> Option<String> {
    let name = known::name_field(scope_kind);
    let reference = if !node.is_map() {
        field::read_text(node, path, problems)?
    } else if let Some(value) = node.get(name).or_else(|| node.get("id")) {
        field::read_text(value, path, problems)?
    } else if let Some(value) = node.get("custom_id") {
        by_custom_id(&field::read_text(value, path, problems)?)
    } else {
        let hint = format!("write {}: NAME", scope_kind.as_str());
        let message = format!("a reference needs {name} or id");
        problems.add(FIELD_INVALID, node.at, path, message, hint);
        return None;
    };

    // A plugin may name the entity that it is nested in, but no other one of that kind.
    if let Some(parent) = plugin.parent
        && parent.scope_kind == scope_kind
        && !parent.is_referenced_by(&reference)
    {
        let parent = parent.reference();
        let message = format!(
            "the plugin is nested in the {} {parent}, but names {reference}",
            scope_kind.display_name()
        );
        let hint = "remove the field, or move the plugin to the top";
        problems.add(FIELD_INVALID, node.at, path, message, hint);
    }
    Some(reference)
}

/// Reports a field that has no effect here, unless it may be ignored.
fn report_unless_ignorable(name: &str, node: &Node, path: &str, problems: &mut DeckProblems) {
    let is_empty = node.is_null() || (node.is_list() && node.elements().is_empty());
    // Kong 1 wrote this default into every plugin.
    let is_old_default = name == "run_on" && node.scalar_text() == Some("first");
    if UNSUPPORTED_FIELDS.contains(&name) {
        if is_empty || is_old_default {
            return;
        }
        let message = "kctl does not support this field, \
            and the plugin would do something else without it";
        let hint = "leave this plugin to decK";
        problems.add(problem::UNSUPPORTED, node.at, path, message, hint);
    } else if !IGNORED_FIELDS.contains(&name) {
        problems.add_unknown_field(node.at, path, known::suggest_field(name, &PLUGIN_FIELDS));
    }
}
