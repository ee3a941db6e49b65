//! Finds the few groups that may match a path, by a literal text that each of them requires.
//!
//! A group's text is usually the start of its path. But hundreds of patterns may begin alike, as
//! `/v\d+/orders` does. Those are filed under a later text.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher as _;
use std::ops::Range;

use aho_corasick::{AhoCorasick, AhoCorasickKind};
use rustc_hash::{FxBuildHasher, FxHashMap};

use super::group::Group;
use crate::planner::condition::Test;
use crate::planner::pattern::Literals;

/// Up to this many groups stay filed under the same start.
const MAX_ALIKE: usize = 4;

#[derive(Debug, Default)]
pub struct PathIndex {
    /// The positions of groups, by the hash of their start. Comparing the text would cost another
    /// miss of the cache. A client who crafts a collision could as well ask for the route itself.
    by_start: FxHashMap<u64, Range<usize>>,
    /// Ascending.
    start_lengths: Vec<usize>,
    /// Finds all inner texts in one pass. `None` without such texts, and for gigabytes of them.
    searcher: Option<AhoCorasick>,
    /// The positions of groups, for each pattern of `searcher`.
    by_inner_text: Vec<Range<usize>>,
}

/// Where a path must have a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Start,
    Anywhere,
}

impl PathIndex {
    /// Also returns the groups, in the order that its positions refer to.
    pub fn build(groups: Vec<Group>) -> (Self, Vec<Group>) {
        let required: Vec<Literals> = groups.iter().map(find_literals).collect();
        let mut index = Self::default();
        let mut ordered = Vec::with_capacity(groups.len());
        let mut inner_texts = Vec::new();
        for ((text, place), groups) in file_groups(groups, &required) {
            let positions = ordered.len()..ordered.len() + groups.len();
            ordered.extend(groups);
            match place {
                Place::Start => {
                    index.by_start.insert(hash_start(text), positions);
                    index.start_lengths.push(text.len());
                }
                Place::Anywhere => {
                    index.by_inner_text.push(positions);
                    inner_texts.push(text);
                }
            }
        }
        index.start_lengths.sort_unstable();
        index.start_lengths.dedup();
        index.searcher = build_searcher(&inner_texts);
        (index, ordered)
    }

    /// Calls `visit` once with the position of each group that may match.
    pub fn visit_groups(&self, path: &str, mut visit: impl FnMut(usize)) {
        let lengths = self.start_lengths.iter();
        for start in lengths.map_while(|length| path.as_bytes().get(..*length)) {
            if let Some(positions) = self.by_start.get(&hash_start(start)) {
                positions.clone().for_each(&mut visit);
            }
        }

        let Some(searcher) = &self.searcher else {
            return;
        };
        // A client can repeat a text a thousand times in one path.
        let mut seen = BTreeSet::new();
        for found in searcher.find_overlapping_iter(path) {
            if seen.insert(found.pattern()) {
                self.by_inner_text[found.pattern()]
                    .clone()
                    .for_each(&mut visit);
            }
        }
    }
}

fn hash_start(text: &[u8]) -> u64 {
    FxBuildHasher.hash_one(text)
}

fn build_searcher(texts: &[&[u8]]) -> Option<AhoCorasick> {
    if texts.is_empty() {
        return None;
    }
    // This kind needs the least memory. Paths are too short to gain from a prefilter.
    AhoCorasick::builder()
        .kind(Some(AhoCorasickKind::ContiguousNFA))
        .prefilter(false)
        .build(texts)
        .ok()
}

/// Chooses one of the `required` texts for each group, and lists the groups of each text.
fn file_groups(groups: Vec<Group>, required: &[Literals]) -> BTreeMap<(&[u8], Place), Vec<Group>> {
    let mut uses: BTreeMap<&[u8], usize> = BTreeMap::new();
    for literals in required {
        for text in list_inner_texts(literals).chain([&literals.start[..]]) {
            *uses.entry(text).or_default() += 1;
        }
    }

    let mut by_text: BTreeMap<_, Vec<Group>> = BTreeMap::new();
    for (group, literals) in groups.into_iter().zip(required) {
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
    for test in group.path_tests() {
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
