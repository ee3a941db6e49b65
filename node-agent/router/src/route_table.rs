//! Attributes logged requests to routes, and finds the routes that a change affects.
//!
//! This is not Kong's router. A log has no headers and often no host, so it cannot always tell
//! routes apart. Requests are therefore counted under a [`RouteKey`], which stands for one of
//! these:
//!
//! - One route.
//! - Lookalikes: routes that always look the same in a log; they may differ only in a header.
//! - A combination: routes or lookalikes that could each have won one particular request.
//!
//! Routes with the same methods, path and precedence form a group, which is tested once. A request
//! is attributed in three steps:
//!
//! 1. The index finds the groups that may match its path.
//! 2. Each group names its candidates: the routes or lookalikes that may match the request.
//! 3. A candidate is dropped if another surely beats it in Kong's router. The rest give the key.

mod candidate;
mod combinations;
mod effects;
mod group;
mod grouping;
mod index;
mod inventory;
mod keys;
mod pools;
mod protocols;
mod rank;
mod request;
mod rewrites;
mod router;
mod rule;
mod selection;

use kctl_protocol::routes::RouteKey;

use candidate::RouteCandidate;
use combinations::Combinations;
use group::RuleGroup;
use grouping::LookalikePositions;
use index::PathIndex;
use inventory::Entry;
use protocols::StreamKeys;
use request::{RouterRequest, extract_host, extract_path};
use rule::Methods;

pub use effects::PluginScopes;
pub use inventory::RouteInventory;
pub use request::{LoggedRequest, MethodSource};
pub use router::{Calculation, Router};
pub use selection::Selection;

/// Most candidates for one request, because each is compared with all others.
const MAX_CANDIDATES: usize = 64;
/// Most lookalikes that are split into single routes, because each adds a figure to the reports.
const MAX_SPLIT_ROUTES: usize = 8;

#[derive(Debug, Default)]
pub struct RouteTable {
    /// Sorted by key.
    routes: Vec<Entry>,
    /// Positions in `routes`, sorted by name or id.
    by_label: Vec<usize>,
    groups: Vec<RuleGroup>,
    lookalikes: LookalikePositions,
    /// The keys of TCP and UDP routes, by port.
    stream_keys: StreamKeys,
    has_grpc_routes: bool,
    index: PathIndex,
    matches_by_host: bool,
    /// The flavor of Kong's router, which decides the precedence of routes.
    router: Router,

    combinations: Combinations,
    /// For each group, whether it was crowded: a request that it may match went uncounted, because
    /// too many routes may match it. Empty until that happens.
    crowded: Vec<bool>,

    // Kept between requests to save allocations.
    candidates: Vec<RouteCandidate>,
    winners: Vec<RouteKey>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attribution {
    pub key: RouteKey,
    /// The request may also have matched no route at all.
    pub is_tentative: bool,
    /// No route fits the logged host or method. A plugin has set it, or the table is out of date.
    pub is_guess: bool,
}

/// Why a request has no key. It then counts only in the totals of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Miss {
    NoRoute,
    TooManyRoutes,
}

impl RouteTable {
    pub fn new(inventory: RouteInventory) -> Self {
        let has_grpc_routes = inventory.has_grpc_routes();
        let router = inventory.router;
        let routes = inventory.into_routes();
        let (groups, mut lookalikes) = grouping::build_groups(&routes);
        let stream_keys = StreamKeys::build(&routes, &mut lookalikes);
        let (index, groups) = PathIndex::build(groups);
        let mut routes: Vec<Entry> = routes.into_iter().map(|route| route.entry).collect();
        routes.shrink_to_fit();
        let mut by_label: Vec<usize> = (0..routes.len()).collect();
        by_label.sort_by_key(|position| routes[*position].identity.label());
        Self {
            index,
            matches_by_host: groups.iter().any(RuleGroup::matches_by_host),
            router,
            routes,
            by_label,
            groups,
            lookalikes,
            stream_keys,
            has_grpc_routes,
            ..Self::default()
        }
    }

    /// Takes over from the table that this one replaces: the compiled patterns, and the
    /// combinations whose routes still exist. Requests that were counted under their keys then keep
    /// a meaning.
    pub fn inherit_from(&mut self, former: Self) {
        group::inherit_compiled_paths(&mut self.groups, former.groups);
        for combination in former.combinations.as_slice() {
            let mut parts = combination.parts.iter();
            if parts.all(|key| self.has_route_or_lookalikes(*key)) {
                self.combinations.register(&combination.parts);
            }
        }
    }

    /// Finds the route of a request.
    ///
    /// # Errors
    /// If no route may match, or too many.
    pub fn attribute(&mut self, logged: &LoggedRequest) -> Result<Attribution, Miss> {
        let path = extract_path(logged.target).ok_or(Miss::NoRoute)?;
        // Skip parsing the host if no route tests it.
        let authority = if self.matches_by_host {
            logged.host
        } else {
            None
        };
        let host = authority.and_then(extract_host);
        let method = logged.find_method();
        let request = RouterRequest {
            methods: Methods::of_request(method),
            may_have_new_method: method.is_some() && logged.method_source == MethodSource::Variable,
            host: host.as_deref(),
            has_capitals: authority.is_some_and(|text| text.iter().any(u8::is_ascii_uppercase)),
            path: &path,
        };

        // nginx logs the host and the method as plugins have rewritten them. Search again without
        // these values if the result suggests that an unknown plugin has set them.
        self.collect_candidates(&request);
        let is_guess = self.candidates.is_empty() && logged.has_route();
        // A catch-all route also fits a host that such a plugin has set on another route.
        let doubts_host = request.host.is_some() && self.has_only_catch_alls();
        if is_guess {
            self.collect_candidates(&request.keep_only_original_values());
        } else if doubts_host {
            self.collect_candidates(&RouterRequest {
                host: None,
                ..request
            });
            if self.candidates.len() > MAX_CANDIDATES {
                // Trust the logged host after all, or the request would count for no route.
                self.collect_candidates(&request);
            }
        }
        if self.candidates.is_empty() {
            return Err(Miss::NoRoute);
        }
        let may_be_rewritten =
            is_guess || doubts_host || self.candidates.iter().any(|found| found.is_rewritten);
        let Some(key) = self.choose_key(may_be_rewritten) else {
            self.mark_crowded(&path);
            return Err(Miss::TooManyRoutes);
        };
        Ok(Attribution {
            key,
            is_tentative: !self.candidates.iter().any(RouteCandidate::surely_matches),
            is_guess,
        })
    }

    fn has_only_catch_alls(&self) -> bool {
        !self.candidates.is_empty() && self.candidates.iter().all(|found| found.is_catch_all)
    }

    /// Fills `candidates`, and stops once they exceed the limit.
    fn collect_candidates(&mut self, request: &RouterRequest) {
        self.candidates.clear();
        self.index.visit_groups(request.path, |position| {
            if self.candidates.len() <= MAX_CANDIDATES {
                self.groups[position].add_candidates(request, &mut self.candidates);
            }
        });
    }

    /// Returns the key of the winners among `candidates`; `None` beyond the table's limits.
    fn choose_key(&mut self, may_be_rewritten: bool) -> Option<RouteKey> {
        if self.candidates.len() > MAX_CANDIDATES {
            return None;
        }
        self.collect_winners();
        if may_be_rewritten {
            self.split_few_lookalikes();
        }
        // A route with several paths can be a candidate several times.
        self.winners.sort_unstable();
        self.winners.dedup();
        match self.winners.as_slice() {
            [] => None,
            [only] => Some(*only),
            several => self.combinations.register(several),
        }
    }

    fn collect_winners(&mut self) {
        self.winners.clear();
        for candidate in &self.candidates {
            let mut rivals = self.candidates.iter();
            if !rivals.any(|rival| rival.beats(candidate, self.router)) {
                self.winners.push(candidate.routes.key);
            }
        }
    }

    /// Replaces lookalikes in `winners` with their routes, which then form a combination.
    ///
    /// Suppose a plugin gives several routes the same host. Their successes then look alike in the
    /// log. A request that is denied before the rewrite keeps its host, and counts for one route.
    /// To see denials replace successes, the leader needs both in that route's counts. Reports add
    /// a combination's counts to each of its routes, but do not do so for lookalikes.
    fn split_few_lookalikes(&mut self) {
        for key in std::mem::take(&mut self.winners) {
            match self.lookalikes.get(&key) {
                Some(positions) if positions.len() <= MAX_SPLIT_ROUTES => {
                    let routes = self.keys_at(positions);
                    self.winners.extend(routes);
                }
                _ => self.winners.push(key),
            }
        }
    }

    fn mark_crowded(&mut self, path: &str) {
        self.crowded.resize(self.groups.len(), false);
        self.index
            .visit_groups(path, |position| self.crowded[position] = true);
    }

    /// The keys of the groups that were crowded since the last call. Their counts may be too low.
    pub fn take_crowded_keys(&mut self) -> Vec<RouteKey> {
        let groups = self.crowded.drain(..).zip(&self.groups);
        groups
            .filter_map(|(is_crowded, group)| is_crowded.then_some(group.key()))
            .collect()
    }

    /// Whether a route may match `target` by a path that spells out `segment`. For the target
    /// `/tags/1` and the segment `tags`, the path `/tags` does, and the path `/` does not.
    pub fn names_segment(&self, target: &[u8], segment: &str) -> bool {
        let mut is_named = false;
        if let Some(path) = extract_path(target) {
            self.index.visit_groups(&path, |position| {
                is_named |= self.groups[position].names_segment(&path, segment);
            });
        }
        is_named
    }

    /// Finds a route by its name, or by its id if it has none. `None` also if several workspaces
    /// have the name.
    pub fn find_by_label(&self, label: &str) -> Option<RouteKey> {
        let first = self
            .by_label
            .partition_point(|position| self.routes[*position].identity.label() < label);
        let mut with_label = self.by_label[first..]
            .iter()
            .map(|position| &self.routes[*position])
            .take_while(|route| route.identity.label() == label);
        match (with_label.next(), with_label.next()) {
            (Some(only), None) => Some(only.key),
            _ => None,
        }
    }

    /// Lists the keys of HTTP lookalikes and then of combinations, each with the keys behind it.
    pub fn list_shared_keys(&self) -> Vec<(RouteKey, Vec<RouteKey>)> {
        let lookalikes = self
            .lookalikes
            .iter()
            .filter(|(_, positions)| self.routes[positions[0]].is_http)
            .map(|(key, positions)| (*key, self.keys_at(positions)));
        let combinations = self
            .combinations
            .as_slice()
            .iter()
            .map(|combination| (combination.key, combination.parts.to_vec()));
        lookalikes.chain(combinations).collect()
    }

    pub fn matches_by_host(&self) -> bool {
        self.matches_by_host
    }

    pub fn has_same_routes(&self, other: &Self) -> bool {
        let keys = self.routes.iter().map(|route| route.key);
        keys.eq(other.routes.iter().map(|route| route.key))
    }

    fn has_route_or_lookalikes(&self, key: RouteKey) -> bool {
        self.lookalikes.contains_key(&key) || self.find_position(key).is_some()
    }

    fn keys_at(&self, positions: &[usize]) -> Vec<RouteKey> {
        positions.iter().map(|at| self.routes[*at].key).collect()
    }

    fn find_position(&self, key: RouteKey) -> Option<usize> {
        self.routes
            .binary_search_by_key(&key, |route| route.key)
            .ok()
    }
}

#[cfg(test)]
mod tests;
