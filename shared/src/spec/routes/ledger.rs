//! Keeps the recent answers of all routes of a node, and chooses the routes that a report lists.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::series::Grid;
use super::{
    MAX_LISTED_ROUTES, RouteCounts, RouteKey, RouteSet, RouteTraffic, Series, Span, TIME_BOUNDS_MS,
    WatchedRoutes,
};
use crate::statistics::{Share, Significance};
use crate::time::Timestamp;

/// Most routes with recent answers. Further ones count only for the node.
const MAX_ROUTES: usize = 20_000;
/// The times of this many changes stay exact. An upgrade that rolls back takes three.
const EXACT_CHANGES: usize = 32;
/// How often routes without recent answers are forgotten.
const SWEEP_INTERVAL_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub struct RouteLedger {
    all: Series,
    routes: BTreeMap<RouteKey, Series>,
    grid: Grid,
    swept_at: Timestamp,
}

impl RouteLedger {
    /// Sets the time; call it before recording. The ledger starts over if the clock was set back.
    /// It keeps the minutes before `watched_since`, the start of the oldest change in progress.
    pub fn advance(&mut self, now: Timestamp, watched_since: Option<Timestamp>) {
        if now < self.grid.now {
            *self = Self::default();
        }
        self.grid.now = now;
        self.grid.watched_since = watched_since;
        if now.since(self.swept_at) >= SWEEP_INTERVAL_MS {
            self.swept_at = now;
            self.routes.retain(|_, series| {
                series.merge_aged_spans(&self.grid);
                !series.spans.is_empty()
            });
        }
    }

    /// Keeps the answers up to `at` apart from later ones.
    pub fn mark_change(&mut self, at: Timestamp) {
        let changes = &mut self.grid.changes;
        if let Err(index) = changes.binary_search(&at) {
            changes.insert(index, at);
        }
        if changes.len() > EXACT_CHANGES {
            changes.remove(0);
        }
    }

    /// Adds answers of the time `at`, which may lie in the past.
    pub fn record(&mut self, route: Option<RouteKey>, counts: RouteCounts, at: Timestamp) {
        if counts.answers() == 0 {
            return;
        }
        let span = Span {
            first: at,
            last: at,
            counts,
        };
        self.all.add(span, &self.grid);
        if let Some(route) = route
            && (self.routes.len() < MAX_ROUTES || self.routes.contains_key(&route))
        {
            self.routes.entry(route).or_default().add(span, &self.grid);
        }
    }

    /// Drops the spans that reach beyond `time`.
    pub fn forget_since(&mut self, time: Timestamp) {
        for series in self.routes.values_mut().chain([&mut self.all]) {
            series.spans.retain(|span| span.last <= time);
        }
    }

    /// Every answer of the node.
    pub fn all(&self) -> &Series {
        &self.all
    }

    /// Reports on the routes of a change that reached this node at `changed_at`. For a node that
    /// it has not reached, that is the start of the change.
    pub fn report(&self, set: &RouteSet, changed_at: Timestamp) -> WatchedRoutes {
        let mut total = Series::default();
        let mut routes = Vec::new();
        for (key, label) in &set.members {
            let Some(series) = self.routes.get(key) else {
                continue;
            };
            if label.is_certain {
                for span in &series.spans {
                    total.add(*span, &self.grid);
                }
            }
            routes.push((*key, label, series));
        }

        if routes.len() > MAX_LISTED_ROUTES {
            routes.sort_by_cached_key(|(_, _, series)| Reverse(Rank::of(series, changed_at)));
        }
        let first_omitted = routes.get(MAX_LISTED_ROUTES);
        let listed = routes
            .iter()
            .take(MAX_LISTED_ROUTES)
            .map(|&(key, label, series)| {
                let traffic = RouteTraffic {
                    label: label.clone(),
                    series: series.clone(),
                };
                (key, traffic)
            });
        WatchedRoutes {
            unknown: None,
            route_count: set.route_count,
            total,
            listed: listed.collect(),
            omits_routes: first_omitted.is_some(),
            omits_changes: first_omitted
                .is_some_and(|(_, _, series)| Rank::of(series, changed_at).has_clearly_changed()),
        }
    }
}

/// How much a route deserves a place in a report.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The G statistic of its most significant difference; 0 if chance explains them all.
    difference: u64,
    answers_since: u64,
    answers_before: u64,
}

impl Rank {
    fn of(series: &Series, changed_at: Timestamp) -> Self {
        let (earlier, _) = series.split_at(changed_at);
        let before: RouteCounts = earlier.iter().map(|span| span.counts).sum();
        let since = series.since(changed_at);

        let difference = list_shares(since)
            .zip(list_shares(before))
            .filter(|(since, before)| since.exceeds(*before, 0.0, Significance::Weak))
            .map(|(since, before)| since.g_statistic(before) as u64)
            .max();
        Self {
            difference: difference.unwrap_or_default(),
            answers_since: since.answers(),
            answers_before: before.answers(),
        }
    }

    fn has_clearly_changed(&self) -> bool {
        self.difference as f64 >= Significance::Strong.min_g_statistic()
    }
}

/// The shares whose rise may be harm. That of successes rises if denials vanish.
fn list_shares(counts: RouteCounts) -> impl Iterator<Item = Share> {
    let statuses = [counts.successes, counts.client_errors, counts.server_errors]
        .map(|hits| Share::new(hits.into(), counts.answers()));
    let times: [Share; TIME_BOUNDS_MS.len()] = counts
        .slower
        .map(|hits| Share::new(hits.into(), counts.timed.into()));
    statuses.into_iter().chain(times)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{MAX_SPANS, RouteLabel};
    use super::*;

    const START: Timestamp = Timestamp(1_000_000);

    fn select_routes(count: u32) -> RouteSet {
        let label = RouteLabel {
            is_certain: true,
            ..RouteLabel::default()
        };
        RouteSet {
            route_count: count,
            members: (0..count.into()).map(|key| (key, label.clone())).collect(),
        }
    }

    proptest! {
        #[test]
        fn each_answer_stays_on_its_side_of_a_change(
            answers in prop::collection::vec((0..3u64, 0..700u64, 0..5_000u64), 1..400),
            change_ms in 0..60_000u64,
        ) {
            let changed_at = START.plus_ms(change_ms);
            let mut ledger = RouteLedger::default();
            ledger.mark_change(changed_at);
            let mut now = START;
            let mut later_answers = 0;
            for &(route, pause_ms, delay_ms) in &answers {
                now = now.plus_ms(pause_ms);
                let at = now.minus_ms(delay_ms);
                ledger.advance(now, None);
                ledger.record(Some(route), RouteCounts::of(1, 200, None), at);
                later_answers += u64::from(at > changed_at);
            }

            let report = ledger.report(&select_routes(3), changed_at);
            for series in [ledger.all(), &report.total] {
                prop_assert_eq!(series.since(changed_at).answers(), later_answers);
                prop_assert_eq!(series.since(Timestamp(0)).answers(), answers.len() as u64);
                prop_assert!(series.spans.len() < MAX_SPANS / 2);
            }
        }
    }

    #[test]
    fn a_small_route_that_breaks_is_listed_among_thousands() {
        let small_route = 2_999;
        let mut ledger = RouteLedger::default();
        ledger.mark_change(START);
        for (now, small_status) in [(START, 200), (START.plus_ms(5_000), 403)] {
            ledger.advance(now, Some(START));
            for route in 0..small_route {
                ledger.record(Some(route), RouteCounts::of(100, 200, None), now);
            }
            ledger.record(
                Some(small_route),
                RouteCounts::of(3, small_status, None),
                now,
            );
        }

        let report = ledger.report(&select_routes(5_000), START);
        assert_eq!(report.listed.len(), MAX_LISTED_ROUTES);
        assert!(report.listed.contains_key(&small_route));
        assert!(report.omits_routes);
        assert!(!report.omits_changes);
    }
}
