//! Finds the few groups of routes that may match a path, without testing them all. The routes of a
//! group test the path alike. Each group is filed under one literal: a text that a matching path
//! must contain.
//!
//! That is usually the start of the path. But hundreds of patterns may begin alike, as
//! `/v\d+/orders` and `/v\d+/users` do. Those are filed under a later text.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher as _;
use std::ops::Range;

use aho_corasick::{AhoCorasick, AhoCorasickKind};
use rustc_hash::{FxBuildHasher, FxHashMap};

use super::group::RuleGroup;
use crate::matching::condition::Test;
use crate::matching::pattern::Literals;

/// Up to this many groups stay filed under the same start.
const MAX_GROUPS_OF_START: usize = 4;

/// The groups of one literal are next to each other, so a range gives their positions.
#[derive(Debug, Default)]
pub struct PathIndex {
    /// By the hash of a start. For speed, a lookup does not compare the text itself. A client could
    /// craft a path with the same hash, but its request would then merely be counted for a route
    /// that it could have called anyway.
    by_start: FxHashMap<u64, Range<usize>>,
    /// The lengths of all starts, ascending. A path is looked up once for each.
    start_lengths: Vec<usize>,
    /// By the hash of a segment.
    by_segment: FxHashMap<u64, Range<usize>>,
    /// Finds all other texts in one pass. `None` if there are none, or too many to build it.
    searcher: Option<AhoCorasick>,
    /// The positions of groups, for each pattern of `searcher`.
    by_inner_text: Vec<Range<usize>>,
}

/// Where a path must have a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Start,
    /// Between two slashes.
    Segment,
    Anywhere,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Literal<'a> {
    text: &'a [u8],
    place: Place,
}

impl PathIndex {
    /// Also returns the groups, in the order that its positions refer to.
    pub fn build(groups: Vec<RuleGroup>) -> (Self, Vec<RuleGroup>) {
        let required: Vec<Literals> = groups.iter().map(find_literals).collect();
        let mut index = Self::default();
        let mut ordered = Vec::with_capacity(groups.len());
        let mut inner_texts = Vec::new();
        for (Literal { text, place }, groups) in group_by_literal(groups, &required) {
            let positions = ordered.len()..ordered.len() + groups.len();
            ordered.extend(groups);
            match place {
                Place::Start => {
                    index.by_start.insert(hash_text(text), positions);
                    index.start_lengths.push(text.len());
                }
                Place::Segment => {
                    index.by_segment.insert(hash_text(text), positions);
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
        self.visit_by_start(path, &mut visit);
        self.visit_by_inner_texts(path, &mut visit);
    }

    /// Looks up each prefix of `path` that has the length of a filed start.
    fn visit_by_start(&self, path: &str, mut visit: impl FnMut(usize)) {
        let lengths = self.start_lengths.iter();
        for start in lengths.map_while(|length| path.as_bytes().get(..*length)) {
            if let Some(positions) = self.by_start.get(&hash_text(start)) {
                positions.clone().for_each(&mut visit);
            }
        }
    }

    fn visit_by_inner_texts(&self, path: &str, mut visit: impl FnMut(usize)) {
        // A path can contain a literal a thousand times, but its groups are visited only once.
        let mut visited_ranges = BTreeSet::new();
        let mut visit_once = |positions: &Range<usize>| {
            if visited_ranges.insert(positions.start) {
                positions.clone().for_each(&mut visit);
            }
        };
        if !self.by_segment.is_empty() {
            list_segments(path.as_bytes())
                .filter_map(|segment| self.by_segment.get(&hash_text(segment)))
                .for_each(&mut visit_once);
        }
        if let Some(searcher) = &self.searcher {
            for occurrence in searcher.find_overlapping_iter(path) {
                visit_once(&self.by_inner_text[occurrence.pattern()]);
            }
        }
    }
}

/// The parts of `text` that have a slash on both sides.
fn list_segments(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut parts = text.split(|byte| *byte == b'/');
    let _before_first_slash = parts.next();
    let _after_last_slash = parts.next_back();
    parts
}

fn hash_text(text: &[u8]) -> u64 {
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

/// Lists the groups of each literal. `required` has the texts that each group needs in a path.
fn group_by_literal(
    groups: Vec<RuleGroup>,
    required: &[Literals],
) -> BTreeMap<Literal<'_>, Vec<RuleGroup>> {
    let mut frequencies: BTreeMap<Literal, usize> = BTreeMap::new();
    for literals in required {
        for literal in list_inner_literals(literals).chain([start_literal(literals)]) {
            *frequencies.entry(literal).or_default() += 1;
        }
    }

    let mut by_literal: BTreeMap<_, Vec<RuleGroup>> = BTreeMap::new();
    for (group, literals) in groups.into_iter().zip(required) {
        let literal = choose_literal(literals, &frequencies);
        by_literal.entry(literal).or_default().push(group);
    }
    by_literal
}

/// Takes the start, unless many groups share it and an inner text is rarer.
fn choose_literal<'a>(
    literals: &'a Literals,
    frequencies: &BTreeMap<Literal<'a>, usize>,
) -> Literal<'a> {
    let start = start_literal(literals);
    if frequencies[&start] <= MAX_GROUPS_OF_START {
        return start;
    }
    list_inner_literals(literals)
        .filter(|inner| frequencies[inner] < frequencies[&start])
        .min_by_key(|inner| frequencies[inner])
        .unwrap_or(start)
}

fn start_literal(literals: &Literals) -> Literal<'_> {
    Literal {
        text: &literals.start,
        place: Place::Start,
    }
}

/// Collects the texts that a path needs to pass all tests of `group`. If a path must have two
/// starts, one begins with the other, as `/a/b` does with `/a`. `max` then keeps the longer.
fn find_literals(group: &RuleGroup) -> Literals {
    let mut all = Literals::default();
    for test in group.path_tests() {
        match test {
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

/// Segments come first, because they are the quickest to find.
fn list_inner_literals(literals: &Literals) -> impl Iterator<Item = Literal<'_>> {
    let texts = literals.inner.iter().map(Vec::as_slice);
    let segments = texts.clone().flat_map(list_segments);
    // A single character, such as a slash, is a poor literal, because most paths contain it.
    let longer_texts = texts.filter(|text| text.len() > 1);
    segments
        .map(|text| Literal {
            text,
            place: Place::Segment,
        })
        .chain(longer_texts.map(|text| Literal {
            text,
            place: Place::Anywhere,
        }))
}
