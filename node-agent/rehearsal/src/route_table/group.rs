//! Merges the rules that have the same methods, path and rank into a *group*. So a request is
//! tested once, even if thousands of routes differ only in a host or a header.
//!
//! The routes of a group that a request cannot tell apart are a *cohort*: those of one host, or all
//! of them if the host is unknown.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::routes::RouteKey;
use rustc_hash::FxHashMap;
use serde_json::json;

use super::inventory::{ParsedRoute, RankedRule};
use super::rank::Rank;
use super::rule::Methods;
use super::{Request, combine, hash};
use crate::matching::condition::{Match, Test};

/// The sorted positions of the routes of each cohort that has several.
pub type Cohorts = BTreeMap<RouteKey, Vec<usize>>;

/// With thousands of routes, each further place in memory that a request reads misses the cache. So
/// a group fills one line of the cache, and a plain one is judged without its `tests`.
#[derive(Debug)]
#[repr(align(64))]
pub struct Group {
    methods: Methods,
    rank: Rank,
    all: Cohort,
    /// Its only test is a prefix of the path, by which the index finds it.
    is_plain: bool,
    tests: Box<UrlTests>,
}

#[derive(Debug)]
struct UrlTests {
    /// See [`Member::shape`].
    shape: u64,
    path: Box<[Test]>,
    excluded_paths: Box<[Test]>,
    /// The wildcard `*.example.com` is here as `.example.com`.
    named_hosts: FxHashMap<String, Cohort>,
    has_wildcards: bool,
    other_hosts: Box<[(Test, Cohort)]>,
}

#[derive(Clone, Copy, Debug)]
struct Cohort {
    /// That of its only route. For several routes it derives from what they share, so it stays the
    /// same when one is added.
    key: RouteKey,
    /// Identifies what else a request needs to match one of its routes; `None` for nothing.
    premise: Option<u64>,
}

/// A cohort that may match a request.
#[derive(Debug)]
pub struct Candidate {
    cohort: Cohort,
    rank: Rank,
    /// The result of the tests apart from the premise.
    result: Match,
}

impl Candidate {
    pub fn key(&self) -> RouteKey {
        self.cohort.key
    }

    pub fn surely_matches(&self) -> bool {
        self.result == Match::Yes && self.cohort.premise.is_none()
    }

    /// Whether it matches whenever `rival` does, and then wins.
    pub fn beats(&self, rival: &Self) -> bool {
        let premise = self.cohort.premise;
        self.result == Match::Yes
            && (premise.is_none() || premise == rival.cohort.premise)
            && self.rank.surely_exceeds(&rival.rank)
    }
}

impl Group {
    /// The key of all its routes together.
    pub fn key(&self) -> RouteKey {
        self.all.key
    }

    pub fn path_tests(&self) -> &[Test] {
        &self.tests.path
    }

    pub fn names_segment(&self, path: &str, segment: &str) -> bool {
        self.tests
            .path
            .iter()
            .any(|test| test.evaluate(path) != Match::No && describe(test).contains(segment))
    }

    pub fn has_hosts(&self) -> bool {
        !self.tests.named_hosts.is_empty() || !self.tests.other_hosts.is_empty()
    }

    /// Call it only if the index has found the group for the path of `request`.
    pub(super) fn add_candidates(&self, request: &Request, candidates: &mut Vec<Candidate>) {
        let result = self.evaluate_method_and_path(request);
        if result == Match::No {
            return;
        }
        let rank = self.rank;
        let mut add = |cohort, result| {
            candidates.push(Candidate {
                cohort,
                rank,
                result,
            })
        };
        let host = match request.host {
            Some(host) if !self.is_plain && self.has_hosts() => host,
            _ => return add(self.all, result),
        };

        let mut add_named = |name| {
            if let Some(cohort) = self.tests.named_hosts.get(name) {
                add(*cohort, result);
            }
        };
        add_named(host);
        if self.tests.has_wildcards {
            for (dot, _) in host.match_indices('.') {
                add_named(&host[dot..]);
            }
        }
        for (test, cohort) in &self.tests.other_hosts {
            match test.evaluate(host) {
                Match::No => {}
                host_result => add(*cohort, result.min(host_result)),
            }
        }
    }

    fn evaluate_method_and_path(&self, request: &Request) -> Match {
        let mut result = self.methods.evaluate(request.methods);
        if result == Match::No || self.is_plain {
            return result;
        }
        for test in &self.tests.path {
            result = result.min(test.evaluate(request.path));
        }
        for test in &self.tests.excluded_paths {
            result = result.min(test.evaluate(request.path).negate());
        }
        result
    }
}

/// A rule on its way into a group.
struct Member<'a> {
    /// The hash of what the rules of a group share.
    shape: u64,
    /// The hash of its test of the host.
    host: Option<u64>,
    position: usize,
    key: RouteKey,
    ranked: &'a RankedRule,
}

pub(super) fn merge_rules(routes: &[ParsedRoute]) -> (Vec<Group>, Cohorts) {
    let mut members = Vec::new();
    for (position, route) in routes.iter().enumerate() {
        members.extend(route.rules.iter().map(|ranked| Member {
            shape: hash_shape(ranked),
            host: ranked.rule.host.as_ref().map(hash_host),
            position,
            key: route.entry.key,
            ranked,
        }));
    }
    members.sort_by_key(|member| (member.shape, member.host));

    let mut cohorts = Cohorts::new();
    let groups = members
        .chunk_by(|one, next| one.shape == next.shape)
        .map(|members| build_group(members, &mut cohorts))
        .collect();
    (groups, cohorts)
}

/// Replaces tests of paths with the equal ones of `former` groups, whose patterns are compiled.
pub(super) fn inherit_compiled_paths(groups: &mut [Group], former: Vec<Group>) {
    let mut paths: FxHashMap<_, _> = former
        .into_iter()
        .filter(|group| !group.is_plain)
        .map(|group| (group.tests.shape, group.tests.path))
        .collect();
    for group in groups {
        if let Some(path) = paths.remove(&group.tests.shape) {
            group.tests.path = path;
        }
    }
}

fn build_group(members: &[Member], cohorts: &mut Cohorts) -> Group {
    let mut named_hosts = Vec::new();
    let mut other_hosts = Vec::new();
    for members in members.chunk_by(|one, next| one.host == next.host) {
        let Some(test) = &members[0].ranked.rule.host else {
            continue;
        };
        let cohort = build_cohort(members, members[0].host, cohorts);
        match name_host(test) {
            Some(name) => named_hosts.push((name, cohort)),
            None => other_hosts.push((test.clone(), cohort)),
        }
    }

    let RankedRule { rule, rank, .. } = members[0].ranked;
    Group {
        methods: rule.methods,
        rank: *rank,
        all: build_cohort(members, None, cohorts),
        is_plain: matches!(rule.path[..], [Test::Prefix(_)])
            && rule.excluded_paths.is_empty()
            && rule.host.is_none(),
        tests: Box::new(UrlTests {
            shape: members[0].shape,
            path: rule.path.as_slice().into(),
            excluded_paths: rule.excluded_paths.as_slice().into(),
            has_wildcards: named_hosts.iter().any(|(name, _)| name.starts_with('.')),
            named_hosts: named_hosts.into_iter().collect(),
            other_hosts: other_hosts.into(),
        }),
    }
}

fn build_cohort(members: &[Member], known_host: Option<u64>, cohorts: &mut Cohorts) -> Cohort {
    let premises: Option<BTreeSet<u64>> = members
        .iter()
        .map(
            |member| match (known_host, member.host, member.ranked.hidden_tests) {
                (Some(_), _, hidden) | (None, None, hidden) => hidden,
                (None, host, None) => host,
                (None, Some(host), Some(hidden)) => Some(hash(&format!("{host} {hidden}"))),
            },
        )
        .collect();

    let positions: BTreeSet<usize> = members.iter().map(|member| member.position).collect();
    let mut key = members[0].key;
    if positions.len() > 1 {
        key = hash(&json!([members[0].shape, known_host]).to_string());
        cohorts.insert(key, positions.into_iter().collect());
    }
    Cohort {
        key,
        premise: premises.as_ref().map(combine),
    }
}

/// The entry for [`UrlTests::named_hosts`]. It is in lower case, like nginx's `$host`.
fn name_host(test: &Test) -> Option<String> {
    match test {
        Test::Equals(name) if !name.starts_with('.') => Some(name.to_ascii_lowercase()),
        Test::Suffix(domain) if domain.starts_with('.') => Some(domain.to_ascii_lowercase()),
        _ => None,
    }
}

fn hash_host(test: &Test) -> u64 {
    hash(&name_host(test).unwrap_or_else(|| describe(test)))
}

fn hash_shape(RankedRule { rule, rank, .. }: &RankedRule) -> u64 {
    let path: Vec<_> = rule.path.iter().map(describe).collect();
    let excluded: Vec<_> = rule.excluded_paths.iter().map(describe).collect();
    hash(&json!([rule.methods.0, rule.host.is_some(), path, excluded, rank]).to_string())
}

fn describe(test: &Test) -> String {
    match test {
        Test::Equals(text) => format!("== {text}"),
        Test::Prefix(text) => format!("^= {text}"),
        Test::Suffix(text) => format!("=^ {text}"),
        Test::Contains(text) => format!("contains {text}"),
        Test::Regex(pattern) => format!("~ {}", pattern.text()),
    }
}
