//! Keeps a [`Trail`] for each route and pool of the changes that have ended, and reports on those
//! that may show harm.
//!
//! A route has one trail, however many changes affect it. A pool sums the routes that share a
//! configuration. The leader names each change by the key of its watch.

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
/// A watch goes on for at most this long after its end, while one of its routes may be harmed.
pub const MAX_OVERTIME_MS: u64 = 3_600_000;
/// [`list_spared`] looks at the 5xx of this time.
const RECENT_MS: u64 = 30_000;
/// It looks only if more than one in this many answers is a 5xx.
const LOCATED_ONE_IN: u64 = 200;
/// A change is spared if its routes have fewer than one in this many of the 5xx.
const SPARED_ONE_IN: u64 = 10;

/// The routes of changes, by the keys of their watches.
pub type WatchedSets<'a> = BTreeMap<&'a str, &'a RouteSet>;

type Recorders = FxHashMap<RouteKey, SeriesRecorder>;

/// What a node reports in the minutes after changes. A busy route that is well adds nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaterReport {
    /// Routes and pools that may be harmed. Then those with few answers, whose past other nodes
    /// may lack.
    pub trails: BTreeMap<RouteKey, RouteTrail>,
    /// The recent answers of all routes that are not suspected.
    pub usual: RouteCounts,
    /// The watches whose routes have next to none of the node's present 5xx.
    pub spared: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteTrail {
    pub series: SpanSeries,
    /// Such as "route pay" or "service shop". Like `watches`, it is empty unless harm is suspected.
    pub name: String,
    /// The watches that select it, whether their changes have ended or not.
    pub watches: BTreeSet<String>,
    /// While it denied requests, the same changes had routes with successes. So if it denied
    /// everybody, that was probably intended.
    pub has_open_neighbour: bool,
}

impl RouteTrail {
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
    /// Keeps trails for `sets` only. A new one begins with the answers in `routes`.
    pub fn follow(&mut self, sets: &WatchedSets<'_>, routes: &Recorders) {
        let mut former = std::mem::take(self).by_key;
        let mut keep = |key: RouteKey, members: &[RouteKey]| {
            self.by_key.entry(key).or_insert_with(|| {
                former.remove(&key).unwrap_or_else(|| {
                    let past = members.iter().filter_map(|member| routes.get(member));
                    Trail::of(
                        past.flat_map(|route| &route.series.spans)
                            .copied()
                            .collect(),
                    )
                })
            });
        };
        for key in sets.values().flat_map(|set| set.members.keys()) {
            keep(*key, &[*key]);
        }
        for (key, pool) in sets.values().flat_map(|set| &set.pools) {
            keep(*key, &pool.members);
            for member in &pool.members {
                let pools = self.pools_of_routes.entry(*member).or_default();
                if !pools.contains(key) {
                    pools.push(*key);
                }
            }
        }
    }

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

    pub fn report(&self, sets: &WatchedSets<'_>, routes: &Recorders) -> LaterReport {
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
            let trail = &self.by_key[&key];
            let listed = if suspects.contains(&key) {
                let suspect = describe_suspect(key, trail, sets, &suspects);
                let mut neighbours = suspect
                    .watches
                    .iter()
                    .flat_map(|watch| sets[watch.as_str()].members.keys())
                    .filter(|route| !suspects.contains(route))
                    .filter_map(|route| self.by_key.get(route));
                // Without denials, the search would visit thousands of routes in vain.
                let has_open_neighbour = trail.sum().denials > 0
                    && neighbours.any(|neighbour| neighbour.has_served_during_denials_of(trail));
                RouteTrail {
                    has_open_neighbour,
                    ..suspect
                }
            } else {
                RouteTrail {
                    series: trail.summarize(),
                    ..RouteTrail::default()
                }
            };
            report.trails.insert(key, listed);
        }
        for (_, route) in routes.iter().filter(|(key, _)| !suspects.contains(*key)) {
            report.usual += route.series.since(Timestamp(0));
        }
        report
    }
}

/// Names the route or pool, and lists the watches that select it.
fn describe_suspect(
    key: RouteKey,
    trail: &Trail,
    sets: &WatchedSets<'_>,
    suspects: &BTreeSet<RouteKey>,
) -> RouteTrail {
    let mut listed = RouteTrail {
        series: trail.to_series(),
        ..RouteTrail::default()
    };
    let mut routes = vec![key];
    if let Some(label) = sets.values().find_map(|set| set.members.get(&key)) {
        listed.name = format!("route {}", label.name);
    } else if let Some(pool) = sets.values().find_map(|set| set.pools.get(&key)) {
        listed.name.clone_from(&pool.name);
        routes.clone_from(&pool.members);
        // A change of the pool's healthy routes is not the cause.
        if routes.iter().any(|route| suspects.contains(route)) {
            routes.retain(|route| suspects.contains(route));
        }
    }
    for (watch, set) in sets {
        let selected = routes
            .iter()
            .filter(|route| set.members.contains_key(*route));
        let selects_half = selected.count() >= routes.len().div_ceil(2);
        if selects_half {
            listed.watches.insert((*watch).to_owned());
        }
    }
    listed
}

/// See [`LaterReport::spared`]. `all` has every answer of the node.
pub(super) fn list_spared(
    sets: &WatchedSets<'_>,
    routes: &Recorders,
    all: &SpanSeries,
    now: Timestamp,
) -> BTreeSet<String> {
    let from = now.minus_ms(RECENT_MS);
    let count_errors = |series: &SpanSeries| u64::from(series.since(from).server_errors);
    let errors = count_errors(all);
    if errors * LOCATED_ONE_IN <= all.since(from).answers() {
        return BTreeSet::new();
    }
    let failing: Vec<_> = routes
        .iter()
        .map(|(key, route)| (*key, count_errors(&route.series)))
        .filter(|(_, count)| *count > 0)
        .collect();
    let mut spared = BTreeSet::new();
    for (watch, set) in sets {
        // An answer whose route is unknown may belong to any change.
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
