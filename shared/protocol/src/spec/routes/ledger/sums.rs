//! Sums the responses on the routes of one change, and chooses the routes that its report lists.
//!
//! A report has room for [`MAX_LISTED_ROUTES`]. It prefers the routes whose statuses or times
//! differ most from those before the change, and then the busiest. It lists pools in the same way:
//! groups of routes that run the same plugins, and whose responses are also counted together.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::RouteLedger;
use crate::routes::recorder::{Buckets, SeriesRecorder};
use crate::routes::{MAX_LISTED_ROUTES, RouteCounts, RouteKey, RouteSet, Span, TIME_BOUNDS_MS};
use crate::statistics::{Share, Significance};
use crate::time::Timestamp;

#[derive(Debug)]
pub(super) struct ChangeSums {
    pub changed_at: Timestamp,
    /// The sum over the routes that the change certainly affects.
    pub total: SeriesRecorder,
    /// Sorted, and apart from `routes` so that a search stays in the processor's cache.
    keys: Vec<RouteKey>,
    /// One for each key.
    routes: Vec<RouteSums>,
    pub pools: BTreeMap<RouteKey, SeriesRecorder>,
}

/// The answers of one route, before the change and since.
#[derive(Debug, Default)]
struct RouteSums {
    before: RouteCounts,
    since: RouteCounts,
    /// The change affects every request of the route, not only some.
    is_certain: bool,
    /// The pools that the route belongs to.
    pools: Vec<RouteKey>,
}

/// Which routes or pools a report lists.
pub(super) struct RouteChoice {
    pub keys: Vec<RouteKey>,
    /// The highest rank among the routes that had answers, but found no room.
    pub highest_omitted: Option<Rank>,
}

impl ChangeSums {
    pub fn new(ledger: &RouteLedger, set: &RouteSet, changed_at: Timestamp) -> Self {
        let routes = set.members.values().map(|label| RouteSums {
            is_certain: label.is_certain,
            ..RouteSums::default()
        });
        let mut sums = Self {
            changed_at,
            total: SeriesRecorder::default(),
            keys: set.members.keys().copied().collect(),
            routes: routes.collect(),
            pools: BTreeMap::new(),
        };
        for (key, pool) in &set.pools {
            for member in &pool.members {
                if let Ok(index) = sums.keys.binary_search(member) {
                    sums.routes[index].pools.push(*key);
                }
            }
        }
        for key in set.members.keys() {
            if let Some(recorder) = ledger.routes.get(key) {
                sums.add(*key, &recorder.series.spans, &ledger.buckets);
            }
        }
        sums
    }

    /// Ignores a route that the change does not affect.
    pub fn add(&mut self, key: RouteKey, spans: &[Span], buckets: &Buckets) {
        let Ok(index) = self.keys.binary_search(&key) else {
            return;
        };
        let route = &mut self.routes[index];
        for span in spans {
            // A span sums consecutive answers. One that contains the change counts as before it.
            if span.first <= self.changed_at {
                route.before += span.counts;
            } else {
                route.since += span.counts;
            }
            if route.is_certain {
                self.total.add(*span, buckets);
            }
            for pool in &route.pools {
                self.pools.entry(*pool).or_default().add(*span, buckets);
            }
        }
    }

    /// Chooses the routes of the highest ranks among those that had answers.
    pub fn choose_routes(&self) -> RouteChoice {
        let mut ranked = Vec::with_capacity(self.routes.len());
        for (route, key) in self.routes.iter().zip(&self.keys) {
            if route.before.answers() > 0 || route.since.answers() > 0 {
                ranked.push((Reverse(Rank::of(route.before, route.since)), *key));
            }
        }
        RouteChoice::among(ranked)
    }

    pub fn choose_pools(&self) -> RouteChoice {
        let ranked = self.pools.iter().map(|(key, pool)| {
            let (past, _) = pool.series.split_at(self.changed_at);
            let before = past.iter().map(|span| span.counts).sum();
            let since = pool.series.since(self.changed_at);
            (Reverse(Rank::of(before, since)), *key)
        });
        RouteChoice::among(ranked.collect())
    }
}

impl RouteChoice {
    fn among(mut ranked: Vec<(Reverse<Rank>, RouteKey)>) -> Self {
        if ranked.len() > MAX_LISTED_ROUTES {
            // Cheaper than sorting: the best routes come first, followed by the next best one.
            ranked.select_nth_unstable(MAX_LISTED_ROUTES);
        }
        let listed = ranked.iter().take(MAX_LISTED_ROUTES).map(|(_, key)| *key);
        let highest_omitted = ranked
            .get(MAX_LISTED_ROUTES)
            .map(|(Reverse(rank), _)| *rank);
        Self {
            keys: listed.collect(),
            highest_omitted,
        }
    }
}

/// How much a route deserves a place in a report. Ranks are compared field by field.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    /// The G statistic of the clearest rise. The higher it is, the less likely the rise is chance.
    clearest_rise: u64,
    answers_since: u64,
    answers_before: u64,
}

impl Rank {
    fn of(before: RouteCounts, since: RouteCounts) -> Self {
        Self {
            clearest_rise: measure_clearest_rise(before, since),
            answers_since: since.answers(),
            answers_before: before.answers(),
        }
    }

    pub fn has_clearly_changed(&self) -> bool {
        self.clearest_rise as f64 >= Significance::Strong.min_g_statistic()
    }
}

/// Compares each share, such as that of 5xx among all answers, with the same share before the
/// change. Returns the highest G statistic, or 0 if chance explains every rise.
fn measure_clearest_rise(before: RouteCounts, since: RouteCounts) -> u64 {
    let no_margin = 0.0;
    let mut clearest: u64 = 0;
    for (share, baseline) in list_shares(since).zip(list_shares(before)) {
        if share.hits > 0 && share.exceeds(baseline, no_margin, Significance::Weak) {
            clearest = clearest.max(share.g_statistic(baseline) as u64);
        }
    }
    clearest
}

/// The shares whose rise may be harm. That includes successes: they rise if a plugin stops
/// rejecting requests.
fn list_shares(counts: RouteCounts) -> impl Iterator<Item = Share> {
    let statuses = [counts.successes, counts.client_errors, counts.server_errors]
        .map(|hits| Share::new(hits.into(), counts.answers()));
    // For each time bound, the share of the answers that took at least that long.
    let times: [Share; TIME_BOUNDS_MS.len()] = counts
        .slower
        .map(|hits| Share::new(hits.into(), counts.timed.into()));
    statuses.into_iter().chain(times)
}
