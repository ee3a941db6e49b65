//! Builds one YAML map from its keys and values. It reports duplicate keys, and applies the merge
//! key `<<`, which copies the entries of other maps.

use std::collections::{BTreeMap, BTreeSet};

use crate::deck::budget::Budget;
use crate::deck::node::{Key, Kind, Node};
use crate::deck::problem::{DeckProblems, FatalError, FileLine, fail};

const MERGE: &str = "<<";

#[derive(Default)]
pub(super) struct Map {
    entries: Vec<(Key, Node)>,
    /// A key whose value comes next.
    pending_key: Option<(Key, FileLine)>,
    merge: Option<Merge>,
}

struct Merge {
    /// The value of `<<`: a map, or a list of maps.
    value: Node,
    /// How many keys precede `<<`.
    position: usize,
}

impl Map {
    /// Adds the parser's next node. Keys and values alternate.
    pub fn add(&mut self, node: Node, problems: &mut DeckProblems) -> Result<(), FatalError> {
        match self.pending_key.take() {
            None => self.pending_key = Some(parse_key(node)?),
            Some((key, at)) => self.add_entry(key, at, node, problems),
        }
        Ok(())
    }

    fn add_entry(&mut self, key: Key, at: FileLine, mut node: Node, problems: &mut DeckProblems) {
        // Problems with a value are reported at the line of its key.
        node.at = at;
        // In quotes, `<<` is an ordinary key.
        let is_merge_key = key.plain && key.text == MERGE;
        if !is_merge_key {
            self.entries.push((key, node));
        } else if self.merge.is_some() {
            problems.add_to_line(
                at,
                "a map has two keys <<",
                "write << once, with a list: [*a, *b]",
            );
        } else {
            self.merge = Some(Merge {
                value: node,
                position: self.entries.len(),
            });
        }
    }

    /// Checks that no key is there twice, and adds the merged values.
    pub fn close(
        mut self,
        budget: &mut Budget,
        problems: &mut DeckProblems,
    ) -> Result<Vec<(Key, Node)>, FatalError> {
        let positions = self.index_keys(problems);
        if let Some(merge) = &self.merge {
            let merged_entries = merge.copy_entries(&positions, budget, problems)?;
            self.entries.extend(merged_entries);
        }
        Ok(self.entries)
    }

    /// Returns the first position of each key, and reports duplicates.
    fn index_keys(&self, problems: &mut DeckProblems) -> BTreeMap<&str, usize> {
        let mut positions = BTreeMap::new();
        for (position, (key, node)) in self.entries.iter().enumerate() {
            let first = *positions.entry(key.text.as_str()).or_insert(position);
            if first != position {
                let (_, first_value) = &self.entries[first];
                let line = first_value.at.line;
                let message = format!("the key {} is already in line {line}", key.text);
                problems.add_to_line(node.at, &message, "remove one of the two");
            }
        }
        positions
    }
}

/// Returns the key and its line. A key is `plain` if it has no quotes.
fn parse_key(node: Node) -> Result<(Key, FileLine), FatalError> {
    match node.kind {
        Kind::Plain(text) => Ok((Key { text, plain: true }, node.at)),
        Kind::Text(text) => Ok((Key { text, plain: false }, node.at)),
        Kind::List(_) | Kind::Map(_) => fail(
            "a key is a list or a map",
            "put text that begins with { or [ in quotes",
        ),
    }
}

impl Merge {
    /// Copies the entries whose keys the map lacks. Among several sources, the first wins.
    fn copy_entries(
        &self,
        own_positions: &BTreeMap<&str, usize>,
        budget: &mut Budget,
        problems: &mut DeckProblems,
    ) -> Result<Vec<(Key, Node)>, FatalError> {
        let sources = self.source_maps()?;
        let mut entries = Vec::new();
        let mut copied_keys = BTreeSet::new();
        for (key, node) in sources.iter().flat_map(Node::entries) {
            if let Some(&position) = own_positions.get(key.text.as_str()) {
                // In YAML, the map's own key always wins. In decK, it wins only after `<<`.
                if position < self.position {
                    let message = format!(
                        "{} stands before <<, which also sets it; decK uses the merged value",
                        key.text
                    );
                    problems.add_to_line(
                        self.value.at,
                        &message,
                        "make << the first key of the map",
                    );
                }
            } else if copied_keys.insert(&key.text) {
                budget.charge_copies(node.size().values)?;
                entries.push((key.clone(), node.clone()));
            }
        }
        Ok(entries)
    }

    /// The maps that `<<` names.
    fn source_maps(&self) -> Result<&[Node], FatalError> {
        let value = &self.value;
        if value.is_map() {
            Ok(std::slice::from_ref(value))
        } else if value.is_null() {
            Ok(&[])
        } else if value.is_list() && value.elements().iter().all(Node::is_map) {
            Ok(value.elements())
        } else {
            fail(
                "<< needs a map or a list of maps",
                "refer to an anchor of a map: <<: *name",
            )
        }
    }
}
