//! Attributes logged requests to routes, and finds the routes that a change affects.
//!
//! This is not Kong's router. A log has no headers and often no host, so the table finds the routes
//! that *may* match, and drops the losers under each of Kong's routers. If several remain,
//! their requests are counted together under one key.
//!
//! | Module | Job |
//! |---|---|
//! | `inventory` | Reads the routes, and gives them keys |
//! | `rule` | Reduces a route's condition to what a log can show |
//! | `rank` | Tells which of two matching routes wins |
//! | `group` | Merges rules that have the same method, path and rank |
//! | `index` | Finds the groups that may match a path |
//! | `selection` | Resolves a change's selector |

mod group;
mod index;
mod inventory;
mod rank;
mod rule;
mod selection;

use std::borrow::Cow;

use kctl_shared::digest::Digest;
use kctl_shared::routes::RouteKey;
use rustc_hash::FxHashSet;

use crate::matching::url::{normalize, split_port};
use group::{Candidate, Cohorts, Group};
use index::PathIndex;
use inventory::Entry;
use rule::Methods;

pub use inventory::{Inventory, Router};
pub use selection::{PluginScopes, Selection};

/// Most combinations of candidates. A route that matches only by host makes one with every other
/// route. The requests of further combinations count only for the node.
const MAX_COMBINATIONS: usize = 10_000;
/// Most candidates for one request, because each is compared with all others.
const MAX_CANDIDATES: usize = 64;

#[derive(Debug, Default)]
pub struct RouteTable {
    /// Sorted by key.
    routes: Vec<Entry>,
    /// Positions in `routes`, sorted by name or id.
    by_label: Vec<usize>,
    groups: Vec<Group>,
    cohorts: Cohorts,
    index: PathIndex,
    matches_by_host: bool,

    /// The keys of candidates that requests have had together, in the order of their discovery.
    combinations: Vec<Box<[RouteKey]>>,
    combination_keys: FxHashSet<RouteKey>,
    /// For each group, whether it may have had a request with [`Miss::TooManyRoutes`]; or empty.
    crowded: Vec<bool>,

    // Kept between requests to save allocations.
    candidates: Vec<Candidate>,
    winners: Vec<RouteKey>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attribution {
    pub key: RouteKey,
    /// The request may also have matched no route at all.
    pub is_tentative: bool,
}

/// Why a request counts only for the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Miss {
    NoRoute,
    TooManyRoutes,
}

/// What a log shows of a request, in the form that Kong's router gets.
struct Request<'a> {
    /// The methods that it may have had.
    methods: Methods,
    host: Option<&'a str>,
    path: &'a str,
}

impl RouteTable {
    pub fn new(inventory: Inventory) -> Self {
        let routes = inventory.into_routes();
        let (groups, cohorts) = group::merge_rules(&routes);
        let (index, groups) = PathIndex::build(groups);
        let mut routes: Vec<Entry> = routes.into_iter().map(|route| route.entry).collect();
        routes.shrink_to_fit();
        let mut by_label: Vec<usize> = (0..routes.len()).collect();
        by_label.sort_by_key(|position| routes[*position].identity.label());
        Self {
            index,
            matches_by_host: groups.iter().any(Group::has_hosts),
            routes,
            by_label,
            groups,
            cohorts,
            ..Self::default()
        }
    }

    /// Takes over the compiled patterns, and the combinations whose routes still exist, so that a
    /// change finds their past.
    pub fn inherit_from(&mut self, former: Self) {
        group::inherit_compiled_paths(&mut self.groups, former.groups);
        for keys in former.combinations {
            let is_valid = keys
                .iter()
                .all(|key| self.cohorts.contains_key(key) || self.find_position(*key).is_some());
            if is_valid && self.combination_keys.insert(combine(&keys)) {
                self.combinations.push(keys);
            }
        }
    }

    /// Finds the route of a request. `host` may have a port, and `target` a query.
    ///
    /// # Errors
    /// If no route may match, or too many.
    pub fn attribute(
        &mut self,
        method: Option<&[u8]>,
        host: Option<&[u8]>,
        target: &[u8],
    ) -> Result<Attribution, Miss> {
        let path = extract_path(target).ok_or(Miss::NoRoute)?;
        let host = host.filter(|_| self.matches_by_host).and_then(extract_host);
        let request = Request {
            methods: Methods::of_request(method),
            host: host.as_deref(),
            path: &path,
        };

        self.candidates.clear();
        self.index.visit_groups(&path, |position| {
            if self.candidates.len() <= MAX_CANDIDATES {
                self.groups[position].add_candidates(&request, &mut self.candidates);
            }
        });
        if self.candidates.is_empty() {
            return Err(Miss::NoRoute);
        }
        let Some(key) = self.register_winners() else {
            self.crowded.resize(self.groups.len(), false);
            self.index
                .visit_groups(&path, |position| self.crowded[position] = true);
            return Err(Miss::TooManyRoutes);
        };
        Ok(Attribution {
            key,
            is_tentative: !self.candidates.iter().any(Candidate::surely_matches),
        })
    }

    /// The keys that may have lost requests to [`Miss::TooManyRoutes`] since the last call.
    pub fn take_crowded_keys(&mut self) -> Vec<RouteKey> {
        let groups = self.crowded.drain(..).zip(&self.groups);
        groups
            .filter_map(|(is_crowded, group)| is_crowded.then_some(group.key()))
            .collect()
    }

    /// Whether a route's path may match `target`, and has `segment` in its own text.
    pub fn names_segment(&self, target: &[u8], segment: &str) -> bool {
        let mut is_named = false;
        if let Some(path) = extract_path(target) {
            self.index.visit_groups(&path, |position| {
                is_named |= self.groups[position].names_segment(&path, segment);
            });
        }
        is_named
    }

    /// Returns the key for the candidates that may win; `None` beyond the table's limits.
    fn register_winners(&mut self) -> Option<RouteKey> {
        if self.candidates.len() > MAX_CANDIDATES {
            return None;
        }
        self.winners.clear();
        for candidate in &self.candidates {
            if !self.candidates.iter().any(|other| other.beats(candidate)) {
                self.winners.push(candidate.key());
            }
        }
        self.winners.sort_unstable();
        self.winners.dedup();
        if self.winners.len() <= 1 {
            return self.winners.first().copied();
        }
        let key = combine(&self.winners);
        if !self.combination_keys.contains(&key) {
            if self.combinations.len() >= MAX_COMBINATIONS {
                return None;
            }
            self.combination_keys.insert(key);
            self.combinations.push(self.winners.as_slice().into());
        }
        Some(key)
    }

    /// Finds a route by its name, or by its id if it has none. `None` also if several workspaces
    /// have the name.
    pub fn find_by_label(&self, label: &str) -> Option<RouteKey> {
        let first = self
            .by_label
            .partition_point(|position| self.routes[*position].identity.label() < label);
        let mut found = self.by_label[first..]
            .iter()
            .map(|position| &self.routes[*position])
            .take_while(|route| route.identity.label() == label);
        let route = found.next()?;
        found.next().is_none().then_some(route.key)
    }

    /// Each key that stands for several routes, with its parts: routes, or earlier keys.
    pub fn list_shared_keys(&self) -> Vec<(RouteKey, Vec<RouteKey>)> {
        let cohorts = self.cohorts.iter().map(|(key, positions)| {
            (
                *key,
                positions.iter().map(|at| self.routes[*at].key).collect(),
            )
        });
        let combinations = self
            .combinations
            .iter()
            .map(|keys| (combine(keys), keys.to_vec()));
        cohorts.chain(combinations).collect()
    }

    pub fn matches_by_host(&self) -> bool {
        self.matches_by_host
    }

    pub fn has_same_routes(&self, other: &Self) -> bool {
        let keys = self.routes.iter().map(|route| route.key);
        keys.eq(other.routes.iter().map(|route| route.key))
    }

    fn find_position(&self, key: RouteKey) -> Option<usize> {
        self.routes
            .binary_search_by_key(&key, |route| route.key)
            .ok()
    }
}

/// Gives the same number on every node and in every version of the agent.
fn hash(text: &str) -> u64 {
    let digest = Digest::of(text.as_bytes());
    u64::from_be_bytes(std::array::from_fn(|index| digest.0[index]))
}

/// Hashes a set of hashes.
fn combine<'a>(hashes: impl IntoIterator<Item = &'a u64>) -> u64 {
    hashes.into_iter().copied().fold(0, u64::wrapping_add)
}

/// `None` for a target that nginx rejects before Kong's router runs.
fn extract_path(target: &[u8]) -> Option<Cow<'_, str>> {
    let url = memchr::memchr(b'?', target).map_or(target, |query| &target[..query]);
    let Ok(url) = str::from_utf8(url) else {
        let repaired = String::from_utf8_lossy(url);
        return Some(extract_path(repaired.as_bytes())?.into_owned().into());
    };
    if url.starts_with('/') {
        return Some(normalize(url));
    }
    let (_scheme, rest) = url.split_once("://")?;
    Some(normalize(rest.find('/').map_or("/", |at| &rest[at..])))
}

fn extract_host(authority: &[u8]) -> Option<Cow<'_, str>> {
    let (host, _port) = split_port(str::from_utf8(authority).ok()?);
    Some(if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
        host.to_ascii_lowercase().into()
    } else {
        host.into()
    })
}

#[cfg(test)]
mod tests;
