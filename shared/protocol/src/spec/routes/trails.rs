//! Looks for harm that shows only after a change has ended, and reports it to the leader.
//!
//! Each route of such a change has one [`Trail`], a compact history of its answers, however many
//! changes affect it. So has each pool, the sum of several routes that share a configuration. A
//! route or pool is a suspect if its trail suggests that its answers have become worse.
//!
//! The leader tells the agent which changes to follow. A watch is one such change: a key that
//! names it, and the set of routes (`members`) and pools that it affects.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use super::recorder::SeriesRecorder;
use super::trail::Trail;
use super::{RouteCounts, RouteKey, RouteSet, Span, SpanSeries};
use crate::time::Timestamp;

/// Most trails in a report.
pub const MAX_LISTED_TRAILS: usize = 24;
/// A watch may outlast its planned end by this long, while one of its routes is a suspect.
pub const MAX_OVERTIME_MS: u64 = 3_600_000;

// The limits of `list_spared`, which finds the changes that are not to blame for the node's 5xx.
/// Only the 5xx of these last milliseconds count.
const RECENT_MS: u64 = 30_000;
/// They need an explanation only if more than one in this many answers is a 5xx.
const NOTABLE_ERRORS_ONE_IN: u64 = 200;
/// A change is spared the blame if its routes have fewer than one in this many of the 5xx.
const SPARED_ONE_IN: u64 = 10;

/// The routes of changes, by the keys of their watches.
pub type WatchedSets<'a> = BTreeMap<&'a str, &'a RouteSet>;

/// The last minutes of answers of every route of the node, watched or not.
type Recorders = FxHashMap<RouteKey, SeriesRecorder>;

/// What a node reports in the minutes after changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaterReport {
    /// The suspects. If there is room, also the routes and pools with few answers, which the leader
    /// can judge only by adding up all nodes.
    pub trails: BTreeMap<RouteKey, RouteTrail>,
    /// The recent answers of all routes that are not suspected.
    pub usual: RouteCounts,
    /// The watches whose changes are not to blame for the node's present 5xx, because nearly all of
    /// these are on other routes.
    pub spared: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteTrail {
    pub series: SpanSeries,
    /// Such as "route pay" or "service shop". Like `watches`, it is empty unless harm is suspected.
    pub name: String,
    /// The watches that cover the route, whether their changes have ended or not.
    pub watches: BTreeSet<String>,
    /// While this route answered 401 or 403, another route of the same changes had successes. So
    /// the changes do not lock all clients out, and the denials were probably intended.
    pub has_open_neighbour: bool,
}

impl RouteTrail {
    /// Whether the agent suspects harm. Only then does it list the watches.
    pub fn is_suspected(&self) -> bool {
        !self.watches.is_empty()
    }

    /// Whether the answers of this node alone have clearly become worse.
    pub fn has_rise(&self) -> bool {
        Trail::of(self.series.spans.clone()).has_rise()
    }
}

#[derive(Debug, Default)]
pub(super) struct Trails {
    by_key: FxHashMap<RouteKey, Trail>,
    pools_of_routes: FxHashMap<RouteKey, Vec<RouteKey>>,
}

impl Trails {
    /// Gives each route and pool of `sets` a trail, and drops all other trails. A new trail begins
    /// with the answers in `recorders`.
    pub fn follow(&mut self, sets: &WatchedSets<'_>, recorders: &Recorders) {
        let mut former = std::mem::take(self).by_key;
        let mut keep_or_start = |key: RouteKey, members: &[RouteKey]| {
            self.by_key.entry(key).or_insert_with(|| {
                let kept = former.remove(&key);
                kept.unwrap_or_else(|| start_trail(members, recorders))
            });
        };
        for key in sets.values().flat_map(|set| set.members.keys()) {
            keep_or_start(*key, &[*key]);
        }
        for (key, pool) in sets.values().flat_map(|set| &set.pools) {
            keep_or_start(*key, &pool.members);
            for member in &pool.members {
                let pools = self.pools_of_routes.entry(*member).or_default();
                if !pools.contains(key) {
                    pools.push(*key);
                }
            }
        }
    }

    /// Adds a span, the sum of a run of answers, to the trails of the route and of its pools.
    pub fn add(&mut self, route: RouteKey, span: Span) {
        let pools = self.pools_of_routes.get(&route).into_iter().flatten();
        for key in pools.chain([&route]) {
            if let Some(trail) = self.by_key.get_mut(key) {
                trail.add(span);
            }
        }
    }

    pub fn forget_since(&mut self, time: Timestamp) {
        for trail in self.by_key.values_mut() {
            trail.forget_since(time);
        }
    }

    pub fn report(&self, sets: &WatchedSets<'_>, recorders: &Recorders) -> LaterReport {
        // Rank by suspicion, then by failed requests; the highest first.
        let mut suspects = BTreeSet::new();
        let mut ranked = Vec::new();
        for (key, trail) in &self.by_key {
            let suspicion = trail.rate_suspicion();
            if suspicion.is_some() {
                suspects.insert(*key);
            }
            if suspicion.is_some() || trail.has_few_answers() {
                let counts = trail.sum();
                let failures = counts.answers() - u64::from(counts.successes);
                ranked.push((Reverse((suspicion, failures)), *key));
            }
        }
        ranked.sort_unstable();

        let mut report = LaterReport::default();
        for (_, key) in ranked.into_iter().take(MAX_LISTED_TRAILS) {
            let listed = if suspects.contains(&key) {
                self.describe_suspect(key, sets, &suspects)
            } else {
                // It is listed only for the leader's sum over all nodes, so a few spans suffice.
                RouteTrail {
                    series: self.by_key[&key].summarize(),
                    ..RouteTrail::default()
                }
            };
            report.trails.insert(key, listed);
        }
        for (_, route) in recorders.iter().filter(|(key, _)| !suspects.contains(*key)) {
            report.usual += route.series.since(Timestamp(0));
        }
        report
    }

    /// The suspect's whole trail, with the watches whose changes may have harmed it.
    fn describe_suspect(
        &self,
        key: RouteKey,
        sets: &WatchedSets<'_>,
        suspects: &BTreeSet<RouteKey>,
    ) -> RouteTrail {
        let trail = &self.by_key[&key];
        let (name, harmed_routes) = identify_suspect(key, sets, suspects);
        let mut blamed = sets.clone();
        blamed.retain(|_, set| covers_at_least_half(set, &harmed_routes));

        let mut neighbours = blamed
            .values()
            .flat_map(|set| set.members.keys())
            .filter(|route| !suspects.contains(route))
            .filter_map(|route| self.by_key.get(route));
        // Without denials, the search would visit thousands of routes in vain.
        let has_open_neighbour = trail.sum().denials > 0
            && neighbours.any(|neighbour| neighbour.has_served_during_denials_of(trail));
        RouteTrail {
            series: trail.to_series(),
            name,
            watches: blamed.keys().map(ToString::to_string).collect(),
            has_open_neighbour,
        }
    }
}

/// A trail with the answers that these routes have had so far.
fn start_trail(keys: &[RouteKey], recorders: &Recorders) -> Trail {
    let routes = keys.iter().filter_map(|key| recorders.get(key));
    let spans = routes.flat_map(|route| &route.series.spans);
    Trail::of(spans.copied().collect())
}

/// The name of a suspected route or pool, and its routes that may be harmed.
fn identify_suspect(
    key: RouteKey,
    sets: &WatchedSets<'_>,
    suspects: &BTreeSet<RouteKey>,
) -> (String, Vec<RouteKey>) {
    if let Some(label) = sets.values().find_map(|set| set.members.get(&key)) {
        return (format!("route {}", label.name), vec![key]);
    }
    let Some(pool) = sets.values().find_map(|set| set.pools.get(&key)) else {
        return (String::new(), vec![key]);
    };
    // If some of the pool's routes are suspects, a change of its healthy routes is not the cause.
    let mut routes = pool.members.clone();
    if routes.iter().any(|route| suspects.contains(route)) {
        routes.retain(|route| suspects.contains(route));
    }
    (pool.name.clone(), routes)
}

/// A change that affects only a minority of the harmed routes does not explain the harm.
fn covers_at_least_half(set: &RouteSet, routes: &[RouteKey]) -> bool {
    let covered = routes.iter().filter(|key| set.members.contains_key(*key));
    2 * covered.count() >= routes.len()
}

/// Lists the watches whose changes are not to blame for the node's recent 5xx, because nearly all
/// of these are on other routes. `all` has every answer of the node.
pub(super) fn list_spared(
    sets: &WatchedSets<'_>,
    recorders: &Recorders,
    all: &SpanSeries,
    now: Timestamp,
) -> BTreeSet<String> {
    let from = now.minus_ms(RECENT_MS);
    let count_errors = |series: &SpanSeries| u64::from(series.since(from).server_errors);
    let errors = count_errors(all);
    if errors * NOTABLE_ERRORS_ONE_IN <= all.since(from).answers() {
        return BTreeSet::new();
    }
    let failing: Vec<_> = recorders
        .iter()
        .map(|(key, route)| (*key, count_errors(&route.series)))
        .filter(|(_, count)| *count > 0)
        .collect();
    let mut spared = BTreeSet::new();
    for (watch, set) in sets {
        // Subtract the errors that are surely elsewhere: one of an unknown route may be this set's.
        let elsewhere: u64 = failing
            .iter()
            .filter(|(key, _)| !set.members.contains_key(key))
            .map(|(_, count)| count)
            .sum();
        if errors.saturating_sub(elsewhere) * SPARED_ONE_IN < errors {
            spared.insert((*watch).to_owned());
        }
    }
    spared
}
