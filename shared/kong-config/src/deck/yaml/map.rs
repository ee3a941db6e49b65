//! One map while it is read: duplicate keys and merge keys (`<<`).

use std::collections::BTreeMap;

use crate::deck::budget::Budget;
use crate::deck::node::{Key, Kind, Node};
use crate::deck::problem::{DeckProblems, FILE_INVALID, FatalError, FileLine, stop};

const MERGE: &str = "<<";

#[derive(Default)]
pub(super) struct Map {
    entries: Vec<(Key, Node)>,
    key: Option<(Key, FileLine)>,
    /// The value of `<<`, and how many keys stand before it.
    merged: Option<(Node, usize)>,
}

impl Map {
    /// Adds the next key or value.
    pub fn add(&mut self, mut node: Node, problems: &mut DeckProblems) -> Result<(), FatalError> {
        let Some((key, at)) = self.key.take() else {
            let plain = matches!(node.kind, Kind::Plain(_));
            return match node.kind {
                Kind::Plain(text) | Kind::Text(text) => {
                    self.key = Some((Key { text, plain }, node.at));
                    Ok(())
                }
                Kind::List(_) | Kind::Map(_) => stop(
                    "a key is a list or a map",
                    "put text that begins with { or [ in quotes",
                ),
            };
        };
        node.at = at;
        if !(key.plain && key.text == MERGE) {
            self.entries.push((key, node));
        } else if self.merged.is_some() {
            problems.add(
                FILE_INVALID,
                at,
                "",
                "a map has two keys <<",
                "write << once, with a list: [*a, *b]",
            );
        } else {
            self.merged = Some((node, self.entries.len()));
        }
        Ok(())
    }

    /// Checks that no key is there twice, and adds the merged values.
    pub fn close(
        mut self,
        budget: &mut Budget,
        problems: &mut DeckProblems,
    ) -> Result<Vec<(Key, Node)>, FatalError> {
        let mut known: BTreeMap<&str, (usize, u32)> = BTreeMap::new();
        for (position, (key, node)) in self.entries.iter().enumerate() {
            if let Some((_, line)) = known.get(key.text.as_str()) {
                let message = format!("the key {} is already in line {line}", key.text);
                problems.add(FILE_INVALID, node.at, "", message, "remove one of the two");
            } else {
                known.insert(&key.text, (position, node.at.line));
            }
        }

        let Some((merged, before)) = &self.merged else {
            return Ok(self.entries);
        };
        let sources = if merged.is_map() {
            std::slice::from_ref(merged)
        } else {
            merged.elements()
        };
        if sources.is_empty() && !merged.is_null() || !sources.iter().all(Node::is_map) {
            return stop(
                "<< needs a map or a list of maps",
                "refer to an anchor of a map: <<: *name",
            );
        }

        let mut added = Vec::new();
        for (key, node) in sources.iter().flat_map(Node::entries) {
            match known.get(key.text.as_str()) {
                Some((position, _)) if position < before => {
                    let message = format!(
                        "{} stands before <<, which also sets it; decK uses the merged value",
                        key.text
                    );
                    problems.add(
                        FILE_INVALID,
                        merged.at,
                        "",
                        message,
                        "make << the first key of the map",
                    );
                }
                Some(_) => {}
                None => {
                    budget.copy(node.size().0)?;
                    known.insert(&key.text, (usize::MAX, 0));
                    added.push((key.clone(), node.clone()));
                }
            }
        }

        self.entries.extend(added);
        Ok(self.entries)
    }
}
