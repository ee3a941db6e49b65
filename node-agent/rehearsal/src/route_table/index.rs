//! Finds the few groups that may match a path, by a literal text that each of them requires.
//!
//! That is usually the start of the path. But hundreds of patterns may begin alike, as
//! `/v\d+/orders` does. Those are filed under a later text that begins with a slash.

use std::collections::BTreeMap;

use super::group::Group;
use crate::planner::condition::Test;
use crate::planner::pattern::Literals;

/// Testing this many groups costs about as much as a lookup at each slash of a path.
const MAX_ALIKE: usize = 4;

#[derive(Debug, Default)]
pub struct PathIndex {
    at_start: Prefixes,
    at_any_slash: Prefixes,
}

impl PathIndex {
    pub fn new(groups: &[Group]) -> Self {
        let required: Vec<Literals> = groups.iter().map(find_literals).collect();
        let mut uses: BTreeMap<&[u8], usize> = BTreeMap::new();
        for literals in &required {
            for text in list_inner_texts(literals).chain([&literals.start[..]]) {
                *uses.entry(text).or_default() += 1;
            }
        }

        let mut at_start = Vec::new();
        let mut at_any_slash = Vec::new();
        for (group, literals) in required.iter().enumerate() {
            let start = &literals.start[..];
            match list_inner_texts(literals).min_by_key(|text| uses[text]) {
                Some(text) if uses[start] > MAX_ALIKE.max(uses[text]) => {
                    at_any_slash.push((text, group))
                }
                _ => at_start.push((start, group)),
            }
        }
        Self {
            at_start: Prefixes::new(at_start),
            at_any_slash: Prefixes::new(at_any_slash),
        }
    }

    /// Calls `visit` once with the position of each group that may match.
    pub fn visit_groups(&self, path: &str, mut visit: impl FnMut(usize)) {
        let path = path.as_bytes();
        self.at_start.visit_groups(path, &mut visit);
        if self.at_any_slash.entries.is_empty() {
            return;
        }
        // A client can repeat a text a thousand times in one path.
        let mut groups = Vec::new();
        for at in (0..path.len()).filter(|at| path[*at] == b'/') {
            self.at_any_slash
                .visit_groups(&path[at..], |group| groups.push(group));
        }
        groups.sort_unstable();
        groups.dedup();
        groups.into_iter().for_each(visit);
    }
}

fn find_literals(group: &Group) -> Literals {
    let mut all = Literals::default();
    for test in &group.path {
        match test {
            // Starts that do not contradict each other sort by length.
            Test::Equals(text) | Test::Prefix(text) => {
                all.start = all.start.max(text.clone().into())
            }
            Test::Suffix(text) | Test::Contains(text) => all.inner.push(text.clone().into()),
            Test::Regex(pattern) => {
                let literals = pattern.find_literals();
                all.start = all.start.max(literals.start);
                all.inner.extend(literals.inner);
            }
        }
    }
    all
}

/// The inner literals from their first slash on. A slash alone would be found in every path.
fn list_inner_texts(literals: &Literals) -> impl Iterator<Item = &[u8]> {
    literals
        .inner
        .iter()
        .filter_map(|text| Some(&text[text.iter().position(|byte| *byte == b'/')?..]))
        .filter(|text| text.len() > 1)
}

/// Finds all entries that are a prefix of a text.
#[derive(Debug, Default)]
struct Prefixes {
    /// Sorted by text.
    entries: Vec<Prefix>,
}

#[derive(Debug)]
struct Prefix {
    text: Box<[u8]>,
    group: usize,
    /// The nearest earlier entry that is a prefix of this one.
    parent: Option<usize>,
}

impl Prefixes {
    fn new(mut texts: Vec<(&[u8], usize)>) -> Self {
        texts.sort_unstable();
        let mut prefixes = Self {
            entries: Vec::with_capacity(texts.len()),
        };
        for (text, group) in texts {
            let parent = prefixes.find_longest(text);
            prefixes.entries.push(Prefix {
                text: text.into(),
                group,
                parent,
            });
        }
        prefixes
    }

    /// Every prefix of `text` is also a prefix of the last entry that sorts before it.
    fn find_longest(&self, text: &[u8]) -> Option<usize> {
        let end = self.entries.partition_point(|entry| *entry.text <= *text);
        let mut position = end.checked_sub(1)?;
        while !text.starts_with(&self.entries[position].text) {
            position = self.entries[position].parent?;
        }
        Some(position)
    }

    fn visit_groups(&self, text: &[u8], mut visit: impl FnMut(usize)) {
        let mut next = self.find_longest(text);
        while let Some(position) = next {
            visit(self.entries[position].group);
            next = self.entries[position].parent;
        }
    }
}
