//! Finds the few groups that may match a path, by a literal text that each of them requires. One
//! pass over the path finds all these texts.
//!
//! A group's text is usually the start of its path. But hundreds of patterns may begin alike, as
//! `/v\d+/orders` does. Those are filed under a later text.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use aho_corasick::{AhoCorasick, AhoCorasickKind};

use super::group::Group;
use crate::planner::condition::Test;
use crate::planner::pattern::Literals;

/// Up to this many groups stay filed under the same start.
const MAX_ALIKE: usize = 4;

#[derive(Debug, Default)]
pub struct PathIndex {
    /// `None` in an empty table, and for gigabytes of texts.
    searcher: Option<AhoCorasick>,
    /// One for each pattern of `searcher`.
    entries: Vec<Entry>,
    /// Positions of groups, in the order of their entries.
    filed_groups: Vec<usize>,
    /// The groups that require no text.
    unfiled_groups: Vec<usize>,
}

#[derive(Debug)]
struct Entry {
    place: Place,
    /// A part of `filed_groups`.
    groups: Range<usize>,
}

/// Where a path must have a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Start,
    Anywhere,
}

impl PathIndex {
    pub fn new(groups: &[Group]) -> Self {
        let required: Vec<Literals> = groups.iter().map(find_literals).collect();
        let mut by_text = file_groups(&required);
        let unfiled_groups = by_text.remove(&(&[], Place::Start)).unwrap_or_default();

        let mut entries = Vec::with_capacity(by_text.len());
        let mut filed_groups = Vec::with_capacity(groups.len());
        for (&(_, place), groups) in &by_text {
            let first = filed_groups.len();
            filed_groups.extend(groups);
            entries.push(Entry {
                place,
                groups: first..filed_groups.len(),
            });
        }
        // This kind needs the least memory. Paths are too short to gain from a prefilter.
        let searcher = AhoCorasick::builder()
            .kind(Some(AhoCorasickKind::ContiguousNFA))
            .prefilter(false)
            .build(by_text.keys().map(|(text, _)| text));
        Self {
            searcher: searcher.ok(),
            entries,
            filed_groups,
            unfiled_groups,
        }
    }

    /// Calls `visit` once with the position of each group that may match.
    pub fn visit_groups(&self, path: &str, mut visit: impl FnMut(usize)) {
        let Some(searcher) = &self.searcher else {
            return;
        };
        self.unfiled_groups.iter().copied().for_each(&mut visit);

        // A client can repeat a text a thousand times in one path.
        let mut seen = BTreeSet::new();
        for found in searcher.find_overlapping_iter(path) {
            let entry = &self.entries[found.pattern()];
            let is_due = match entry.place {
                Place::Start => found.start() == 0,
                Place::Anywhere => seen.insert(found.pattern()),
            };
            if is_due {
                let groups = &self.filed_groups[entry.groups.clone()];
                groups.iter().copied().for_each(&mut visit);
            }
        }
    }
}

/// Chooses a text for each group, and lists the groups of each text.
fn file_groups(required: &[Literals]) -> BTreeMap<(&[u8], Place), Vec<usize>> {
    let mut uses: BTreeMap<&[u8], usize> = BTreeMap::new();
    for literals in required {
        for text in list_inner_texts(literals).chain([&literals.start[..]]) {
            *uses.entry(text).or_default() += 1;
        }
    }

    let mut by_text: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (group, literals) in required.iter().enumerate() {
        let start = &literals.start[..];
        let key = match list_inner_texts(literals).min_by_key(|text| uses[text]) {
            Some(text) if uses[start] > MAX_ALIKE.max(uses[text]) => (text, Place::Anywhere),
            _ => (start, Place::Start),
        };
        by_text.entry(key).or_default().push(group);
    }
    by_text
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

/// Leaves out single characters, such as a slash, which most paths have.
fn list_inner_texts(literals: &Literals) -> impl Iterator<Item = &[u8]> {
    literals
        .inner
        .iter()
        .map(Vec::as_slice)
        .filter(|text| text.len() > 1)
}
