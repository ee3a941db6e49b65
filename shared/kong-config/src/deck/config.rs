//! Turns the `config` of a plugin from YAML nodes into the JSON that Kong's Admin API takes.
//!
//! A plugin may name a shared configuration from `_plugin_configs`, which is merged in first.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::lines::LineTree;
use super::node::{Key, Kind, Node};
use super::problem::{DeckProblems, FIELD_INVALID};
use super::scalar::{Meaning, interpret_scalar};

/// Adds the values of a shared configuration that the plugin's own one lacks, at every depth. Lists
/// are not joined.
pub(super) fn add_shared(own: &mut Vec<(Key, Node)>, shared: &[(Key, Node)]) {
    let index_by_key: BTreeMap<String, usize> = own
        .iter()
        .enumerate()
        .map(|(index, (key, _))| (key.text.clone(), index))
        .collect();
    for (key, value) in shared {
        let Some(&index) = index_by_key.get(&key.text) else {
            own.push((key.clone(), value.clone()));
            continue;
        };
        let (_, own_value) = &mut own[index];
        match (&mut own_value.kind, &value.kind) {
            (Kind::Map(own), Kind::Map(shared)) => add_shared(own, shared),
            // An empty list can stand for an empty map.
            (own, Kind::Map(_)) if *own == Kind::List(Vec::new()) => own.clone_from(&value.kind),
            // Otherwise the plugin's own value wins.
            _ => {}
        }
    }
}

/// Turns nodes into JSON and remembers their lines.
#[derive(Debug)]
pub(super) struct Converter<'a, 'b> {
    /// Where the next value is in the file.
    pub path: String,
    pub problems: &'a mut DeckProblems<'b>,
}

impl Converter<'_, '_> {
    /// Returns the value and the lines of its children. The parser's depth limit bounds the
    /// recursion.
    pub fn convert_value(&mut self, node: &Node) -> (Value, Vec<LineTree>) {
        match &node.kind {
            Kind::Text(text) => (Value::String(text.clone()), Vec::new()),
            Kind::Plain(text) => match interpret_scalar(text) {
                Meaning::Plain(value) => (value, Vec::new()),
                Meaning::Ambiguous(reason) => {
                    self.report(
                        node,
                        reason,
                        "put the value in quotes, or write true or false",
                    );
                    (Value::Null, Vec::new())
                }
            },
            Kind::List(elements) => {
                let mut values = Vec::with_capacity(elements.len());
                let mut lines = Vec::with_capacity(elements.len());
                for (index, element) in elements.iter().enumerate() {
                    let (value, children) =
                        self.with_path(&format!("[{index}]"), |this| this.convert_value(element));
                    values.push(value);
                    lines.push(LineTree {
                        key: None,
                        at: element.at,
                        children,
                    });
                }
                (Value::Array(values), lines)
            }
            Kind::Map(entries) => {
                let (map, lines) = self.convert_map(entries);
                (Value::Object(map), lines)
            }
        }
    }

    pub fn convert_map(&mut self, entries: &[(Key, Node)]) -> (Map<String, Value>, Vec<LineTree>) {
        let mut map = Map::new();
        let mut lines = Vec::with_capacity(entries.len());
        for (key, node) in entries {
            let (value, children) = self.with_path(&format!(".{}", key.text), |this| {
                if key.plain && !is_safe_unquoted_key(&key.text) {
                    this.report(
                        node,
                        "decK and Kong do not read this key as text",
                        "put the key in quotes",
                    );
                }
                this.convert_value(node)
            });
            map.insert(key.text.clone(), value);
            lines.push(LineTree {
                key: Some(key.text.clone()),
                at: node.at,
                children,
            });
        }
        (map, lines)
    }

    /// Runs `convert` with `step` appended to the current path.
    fn with_path<T>(&mut self, step: &str, convert: impl FnOnce(&mut Self) -> T) -> T {
        let parent_len = self.path.len();
        self.path.push_str(step);
        let result = convert(self);
        self.path.truncate(parent_len);
        result
    }

    fn report(&mut self, node: &Node, reason: &str, hint: &str) {
        self.problems
            .add(FIELD_INVALID, node.at, &self.path, reason, hint);
    }
}

/// Whether a key without quotes is the same text for decK: `200` is, `no` and `1.10` are not.
fn is_safe_unquoted_key(key: &str) -> bool {
    match interpret_scalar(key) {
        Meaning::Plain(Value::String(_)) => true,
        Meaning::Plain(Value::Number(number)) => !number.is_f64() && number.to_string() == key,
        _ => false,
    }
}
