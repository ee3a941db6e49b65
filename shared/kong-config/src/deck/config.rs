//! The `config` of a plugin: shared configurations, and values as Kong's Admin API takes them.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::lines::LineTree;
use super::node::{Key, Kind, Node};
use super::problem::{DeckProblems, FIELD_INVALID};
use super::scalar::{Meaning, meaning};

/// Adds the values of a shared configuration that the plugin's own one lacks, at every depth. Lists are not joined.
pub(super) fn add_shared(own: &mut Vec<(Key, Node)>, shared: &[(Key, Node)]) {
    let known: BTreeMap<String, usize> = own
        .iter()
        .enumerate()
        .map(|(index, (key, _))| (key.text.clone(), index))
        .collect();
    for (key, value) in shared {
        match (
            known.get(&key.text).map(|index| &mut own[*index].1.kind),
            &value.kind,
        ) {
            (Some(Kind::Map(own)), Kind::Map(shared)) => add_shared(own, shared),
            (Some(own), Kind::Map(_)) if *own == Kind::List(Vec::new()) => {
                own.clone_from(&value.kind)
            }
            (Some(_), _) => {}
            (None, _) => own.push((key.clone(), value.clone())),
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
    /// The recursion ends with the depth of the file.
    pub fn value(&mut self, node: &Node) -> (Value, Vec<LineTree>) {
        match &node.kind {
            Kind::Text(text) => (Value::String(text.clone()), Vec::new()),
            Kind::Plain(text) => match meaning(text) {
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
                let elements = elements.iter().enumerate().map(|(index, element)| {
                    let (value, below) =
                        self.inside(&format!("[{index}]"), |inside| inside.value(element));
                    (
                        value,
                        LineTree {
                            key: None,
                            at: element.at,
                            below,
                        },
                    )
                });
                let (values, lines) = elements.unzip();
                (Value::Array(values), lines)
            }
            Kind::Map(entries) => {
                let (map, lines) = self.map(entries);
                (Value::Object(map), lines)
            }
        }
    }

    pub fn map(&mut self, entries: &[(Key, Node)]) -> (Map<String, Value>, Vec<LineTree>) {
        let entries = entries.iter().map(|(key, node)| {
            let (value, below) = self.inside(&format!(".{}", key.text), |inside| {
                if key.plain && !means_itself(&key.text) {
                    inside.report(
                        node,
                        "decK and Kong do not read this key as text",
                        "put the key in quotes",
                    );
                }
                inside.value(node)
            });
            (
                (key.text.clone(), value),
                LineTree {
                    key: Some(key.text.clone()),
                    at: node.at,
                    below,
                },
            )
        });
        entries.unzip()
    }

    fn inside<T>(&mut self, step: &str, convert: impl FnOnce(&mut Self) -> T) -> T {
        let outside = self.path.len();
        self.path.push_str(step);
        let result = convert(self);
        self.path.truncate(outside);
        result
    }

    fn report(&mut self, node: &Node, reason: &str, hint: &str) {
        self.problems
            .add(FIELD_INVALID, node.at, &self.path, reason, hint);
    }
}

/// Whether a key without quotes is the same text for decK: `200` is, `no` and `1.10` are not.
fn means_itself(key: &str) -> bool {
    match meaning(key) {
        Meaning::Plain(Value::String(_)) => true,
        Meaning::Plain(Value::Number(number)) => !number.is_f64() && number.to_string() == key,
        _ => false,
    }
}
