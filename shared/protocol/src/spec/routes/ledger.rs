//! Counts Kong's recent responses for each route of a node, and reports on the routes that a change
//! affects.
//!
//! Each route has a series of [`Span`]s: counts of the responses in a stretch of time. Spans merge
//! as they age, which bounds the memory. A [`Pool`] sums routes that run the same plugins.

mod sums;

use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::recorder::{Buckets, SeriesRecorder};
use super::trails::{self, LaterReport, Trails, WatchedSets};
use super::{
    Pool, RouteCounts, RouteKey, RouteLabel, RouteSet, RouteTraffic, Span, SpanSeries,
    WatchedRoutes,
};
use crate::time::Timestamp;
use sums::ChangeSums;

/// Most routes with recent answers. Further ones count only for the node.
const MAX_ROUTES: usize = 20_000;
/// How many recent times of changes are kept; no spans merge across them. An upgrade that rolls
/// back marks three such times.
const MAX_MARKED_CHANGES: usize = 32;
/// How often routes without recent answers are forgotten.
const SWEEP_INTERVAL_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub struct RouteLedger {
    /// Every answer of the node, whether its route is known or not.
    all: SeriesRecorder,
    routes: FxHashMap<RouteKey, SeriesRecorder>,
    /// The present time and the times of changes, which decide which spans merge.
    buckets: Buckets,
    swept_at: Timestamp,
    /// Running sums for [`Self::report`]. Nothing can be subtracted from them, so the cache is
    /// emptied whenever `routes` drops answers. The next [`Self::follow`] fills it again.
    cache: Vec<CachedChange>,
    /// Longer, coarser series for the routes of changes that have ended.
    trails: Trails,
}

/// The routes that a change in progress affects, and the running sums of their answers.
#[derive(Debug)]
struct CachedChange {
    set: Arc<RouteSet>,
    sums: ChangeSums,
}

impl CachedChange {
    /// Compares the sets by address, because they may have thousands of routes. An equal copy only
    /// misses the cache.
    fn is_for(&self, set: &RouteSet, changed_at: Timestamp) -> bool {
        std::ptr::eq(&*self.set, set) && self.sums.changed_at == changed_at
    }
}

impl RouteLedger {
    /// Sets the time; call it before recording. The ledger starts over if the clock was set back.
    /// It keeps the minutes before `watched_since`, the start of the oldest change in progress.
    pub fn advance(&mut self, now: Timestamp, watched_since: Option<Timestamp>) {
        if now < self.buckets.now {
            *self = Self::default();
        }
        self.buckets.now = now;
        self.buckets.watched_since = watched_since;
        if now.since(self.swept_at) >= SWEEP_INTERVAL_MS {
            self.swept_at = now;
            self.forget_idle_routes();
        }
    }

    fn forget_idle_routes(&mut self) {
        self.cache.clear();
        self.routes.retain(|_, recorder| {
            recorder.compact(&self.buckets);
            !recorder.series.spans.is_empty()
        });
    }

    /// Notes a change at `at`, so that no span mixes the answers before it with later ones.
    pub fn mark_change(&mut self, at: Timestamp) {
        let changes = &mut self.buckets.changes;
        if let Err(index) = changes.binary_search(&at) {
            changes.insert(index, at);
        }
        if changes.len() > MAX_MARKED_CHANGES {
            changes.remove(0);
        }
    }

    /// Adds answers of the time `at`, which may lie in the past. An unknown `route` is `None`.
    pub fn record(&mut self, route: Option<RouteKey>, counts: RouteCounts, at: Timestamp) {
        if counts.answers() == 0 {
            return;
        }
        let span = Span {
            first: at,
            last: at,
            counts,
        };
        self.all.add(span, &self.buckets);
        if let Some(route) = route
            && self.has_room_for(route)
        {
            self.routes
                .entry(route)
                .or_default()
                .add(span, &self.buckets);
            self.trails.add(route, span);
            for change in &mut self.cache {
                change.sums.add(route, &[span], &self.buckets);
            }
        }
    }

    fn has_room_for(&self, route: RouteKey) -> bool {
        self.routes.len() < MAX_ROUTES || self.routes.contains_key(&route)
    }

    /// Drops the answers after `time`, when Kong lost its database, so that no change is blamed for
    /// them.
    pub fn forget_since(&mut self, time: Timestamp) {
        self.cache.clear();
        self.trails.forget_since(time);
        for recorder in self.routes.values_mut().chain([&mut self.all]) {
            recorder.series.spans.retain(|span| span.last <= time);
        }
    }

    /// Every answer of the node.
    pub fn all(&self) -> &SpanSeries {
        &self.all.series
    }

    /// Keeps running sums for these changes from now on, and for no others. Each is a set of routes
    /// and the time of the change. Without the sums, every [`Self::report`] would add up thousands
    /// of series, which takes milliseconds.
    pub fn follow<'a>(
        &mut self,
        changes: impl IntoIterator<Item = (&'a Arc<RouteSet>, Timestamp)>,
    ) {
        let mut former = std::mem::take(&mut self.cache);
        for (set, changed_at) in changes {
            let former_index = former
                .iter()
                .position(|change| change.is_for(set, changed_at));
            let change = match former_index {
                Some(index) => former.swap_remove(index),
                None => CachedChange {
                    set: set.clone(),
                    sums: ChangeSums::new(self, set, changed_at),
                },
            };
            self.cache.push(change);
        }
    }

    /// Keeps the longer series (`trails`) for the routes of these changes, and for no others. The
    /// changes have ended, but their harm may still show.
    pub fn follow_later(&mut self, sets: &WatchedSets<'_>) {
        self.trails.follow(sets, &self.routes);
    }

    /// Reports which routes of [`Self::follow_later`] may be harmed. `sets` must also have the
    /// changes in progress, because any of them may be the cause.
    pub fn report_later(&self, sets: &WatchedSets<'_>) -> LaterReport {
        // These changes are not to blame for the node's 5xx: nearly all are on other routes.
        let spared = trails::list_spared(sets, &self.routes, self.all(), self.buckets.now);
        LaterReport {
            spared,
            ..self.trails.report(sets, &self.routes)
        }
    }

    /// Reports on the routes of a change that reached this node at `changed_at`. For a node that
    /// it has not reached, that is the start of the change.
    pub fn report(&self, set: &RouteSet, changed_at: Timestamp) -> WatchedRoutes {
        let cache_entry = self
            .cache
            .iter()
            .find(|change| change.is_for(set, changed_at));
        let sums = match cache_entry {
            Some(change) => &change.sums,
            None => &ChangeSums::new(self, set, changed_at),
        };
        // A report has limited room, so it lists the routes whose answers changed most.
        let route_choice = sums.choose_routes();
        let pool_choice = sums.choose_pools();
        // The rank of the most changed route or pool that found no room.
        let highest_omitted = route_choice
            .highest_omitted
            .max(pool_choice.highest_omitted);
        let listed = route_choice.keys.into_iter().filter_map(|key| {
            let traffic = RouteTraffic {
                label: set.members.get(&key)?.clone(),
                series: self.routes.get(&key)?.series.clone(),
            };
            Some((key, traffic))
        });
        let pools = pool_choice.keys.into_iter().filter_map(|key| {
            let label = label_pool(set, key)?;
            let series = sums.pools.get(&key)?.series.clone();
            Some((key, RouteTraffic { label, series }))
        });
        WatchedRoutes {
            route_count: set.route_count,
            stream_route_count: set.stream_route_count,
            total: sums.total.series.clone(),
            listed: listed.collect(),
            pools: pools.collect(),
            omits_routes: highest_omitted.is_some(),
            omits_changes: highest_omitted.is_some_and(|rank| rank.has_clearly_changed()),
            ..WatchedRoutes::default()
        }
    }
}

fn label_pool(set: &RouteSet, key: RouteKey) -> Option<RouteLabel> {
    let pool = set.pools.get(&key)?;
    let mut members = pool.members.iter().filter_map(|key| set.members.get(key));
    // The log cannot always tell whether a request went to `orders` or to `shop`. The candidate
    // pool of `orders` adds such requests to that route's own. Other pools have no such owner.
    let owner = set.members.get(&Pool::flip_candidate_key(key));
    Some(RouteLabel {
        name: pool.name.clone(),
        // Whether the change surely affects the requests of some member.
        is_certain: members.any(|route| route.is_certain),
        // Whether other routes have the same configuration and plugins as the owner.
        is_pooled: owner.is_some_and(|route| route.is_pooled),
        ..RouteLabel::default()
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{MAX_LISTED_ROUTES, MAX_SPANS};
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
            ..RouteSet::default()
        }
    }

    proptest! {
        #[test]
        fn running_sums_give_the_same_report_as_adding_up(
            answers in prop::collection::vec((0..100u64, 0..400u64, 200..600u16), 1..400),
            change_ms in 0..60_000u64,
            outage_step in 0..800usize,
        ) {
            let changed_at = START.plus_ms(change_ms);
            let set = Arc::new(select_routes(90));
            let mut ledger = RouteLedger::default();
            ledger.mark_change(changed_at);
            let mut now = START;
            for (step, &(route, pause_ms, status)) in answers.iter().enumerate() {
                now = now.plus_ms(pause_ms);
                ledger.advance(now, None);
                if step == outage_step {
                    ledger.forget_since(now.minus_ms(2_000));
                }
                ledger.follow([(&set, changed_at)]);
                ledger.record(Some(route), RouteCounts::of(9, status, None), now);
            }

            let running = ledger.report(&set, changed_at);
            ledger.follow([]);
            let added_up = ledger.report(&set, changed_at);
            for time in [Timestamp(0), changed_at] {
                prop_assert_eq!(running.total.since(time), added_up.total.since(time));
            }
            prop_assert_eq!(running.listed, added_up.listed);
            prop_assert_eq!(running.omits_changes, added_up.omits_changes);
        }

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
