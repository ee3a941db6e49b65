//! Divides the routes between Kong's `prometheus` metrics and an access log without hosts, so that
//! each response has one source.
//!
//! Such a log shows `a.example/pay` and `b.example/pay` both as `/pay`. So it counts them as one
//! group, which has a [`RouteKey`] of its own. The metrics tell the two routes apart, but may not
//! cover them. So the metrics take over a group once they have shown each of its routes, and about
//! as many responses as the log: the group is handed over. All other routes stay with the log.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::routes::RouteKey;
use kctl_protocol::time::Timestamp;

use crate::gateway::ResponseBatch;

use super::{MAX_KEYS, METRICS_SYNC_MS};

/// The counts of both sources are halved this often, so that recent responses weigh most.
const HALF_LIFE_MS: u64 = 10_000;
/// A group returns to the log only after this many log lines. With fewer, the metrics may be late.
const MIN_LINES_TO_TAKE_BACK: u64 = 10;
/// For how long scrapes are frequent after the first log lines, so that each route soon has figures
/// to compare a change with.
const FREQUENT_AT_START_MS: u64 = 6_000;
/// For how long scrapes are frequent after a handover. The first ones are dropped, because they
/// include responses that the log has already counted.
const FREQUENT_AFTER_HANDOVER_MS: u64 = 3 * METRICS_SYNC_MS;

/// The key of each group, and its parts: routes, or groups that stand earlier in the list.
pub type RouteGroups = Vec<(RouteKey, Vec<RouteKey>)>;

#[derive(Debug, Default)]
pub struct Handover {
    /// Some group is handed over, and no group with requests is still counted from the log.
    pub is_complete: bool,
    /// The recent responses in each source.
    logged_counts: BTreeMap<RouteKey, u64>,
    scraped_counts: BTreeMap<RouteKey, u64>,
    halved_at: Timestamp,
    /// The keys of the groups that the metrics count.
    handed_over: BTreeSet<RouteKey>,
    /// The routes in those groups, each with the time of its handover.
    scraped_since: BTreeMap<RouteKey, Timestamp>,
    /// Those routes, and each group that has no others. The metrics repeat their log lines.
    ignored_in_log: BTreeSet<RouteKey>,
    /// Until then, scrapes should be frequent.
    scrape_often_until: Option<Timestamp>,
}

impl Handover {
    pub fn is_active(&self) -> bool {
        !self.handed_over.is_empty()
    }

    pub fn needs_scrape(&self, now: Timestamp) -> bool {
        self.scrape_often_until.is_some_and(|until| now < until)
    }

    /// Returns the scraped responses of the routes that are handed over, and the logged ones of
    /// all others. Also counts both, for [`Self::review`].
    pub fn merge(
        &mut self,
        mut logged: Vec<ResponseBatch>,
        mut scraped: Vec<ResponseBatch>,
        now: Timestamp,
    ) -> Vec<ResponseBatch> {
        add_responses(&mut self.logged_counts, &logged);
        add_responses(&mut self.scraped_counts, &scraped);
        if !self.logged_counts.is_empty() {
            // Only the first log lines set this time, because it is never cleared.
            self.scrape_often_until
                .get_or_insert(now.plus_ms(FREQUENT_AT_START_MS));
        }

        logged.retain(|batch| !self.is_counted_by_metrics(batch));
        scraped.retain(|batch| self.is_after_handover(batch));
        logged.extend(scraped);
        logged
    }

    fn is_counted_by_metrics(&self, logged: &ResponseBatch) -> bool {
        logged
            .route
            .is_some_and(|key| self.ignored_in_log.contains(&key))
    }

    /// The log has already counted the responses from before a route's handover.
    fn is_after_handover(&self, scraped: &ResponseBatch) -> bool {
        match scraped.route.and_then(|key| self.scraped_since.get(&key)) {
            Some(handed_over_at) => scraped.begins_at_or_after(*handed_over_at),
            None => false,
        }
    }

    /// Chooses each group's source anew after a scrape. No group is handed over while a plugin is
    /// being changed, because its routes would have no earlier figures to compare the change with.
    pub fn review(&mut self, groups: &RouteGroups, is_during_change: bool, now: Timestamp) {
        self.choose_groups(groups, is_during_change, now);

        let scraped_routes = resolve_groups(self.handed_over.clone(), groups);
        self.scraped_since
            .retain(|route, _| scraped_routes.contains(route));
        for route in &scraped_routes {
            self.scraped_since.entry(*route).or_insert(now);
        }

        // The log may also count some requests of these routes under their own keys or in other
        // groups. The metrics have those too, so ignore every key that has only scraped routes.
        self.ignored_in_log = add_whole_groups(scraped_routes, groups);
        let left_to_log = self.list_logged_groups_except(&self.ignored_in_log, groups);
        self.is_complete = self.is_active() && left_to_log.is_empty();
        self.halve_counts_if_due(now);
    }

    /// The groups that have had lines, and are not in `keys`.
    fn list_logged_groups_except(
        &self,
        keys: &BTreeSet<RouteKey>,
        groups: &RouteGroups,
    ) -> BTreeSet<RouteKey> {
        groups
            .iter()
            .map(|(key, _)| *key)
            .filter(|key| self.logged_counts.contains_key(key) && !keys.contains(key))
            .collect()
    }

    /// The routes and groups that can go to the metrics. A group that the metrics have not fully
    /// shown stays with the log. So must all groups that share a route with it, or both sources
    /// would count that route.
    fn list_movable_keys(
        &self,
        shown_by_metrics: &BTreeSet<RouteKey>,
        groups: &RouteGroups,
    ) -> BTreeSet<RouteKey> {
        let staying_groups = self.list_logged_groups_except(shown_by_metrics, groups);
        let staying_routes = resolve_groups(staying_groups, groups);
        let mut movable_routes: BTreeSet<_> = self.scraped_counts.keys().copied().collect();
        movable_routes.retain(|route| !staying_routes.contains(route));
        add_whole_groups(movable_routes, groups)
    }

    /// Decides anew which groups are handed over.
    fn choose_groups(&mut self, groups: &RouteGroups, is_during_change: bool, now: Timestamp) {
        // The routes that the metrics have shown, and the groups that have only such routes.
        let shown_by_metrics =
            add_whole_groups(self.scraped_counts.keys().copied().collect(), groups);
        let movable = self.list_movable_keys(&shown_by_metrics, groups);

        let handed_over_before = std::mem::take(&mut self.handed_over);
        // A group has no count of its own in the metrics, so sum those of its parts.
        let mut scraped_by_key = self.scraped_counts.clone();
        for (key, parts) in groups {
            let logged = self.logged_counts.get(key).copied().unwrap_or_default();
            let scraped_parts = parts.iter().filter_map(|part| scraped_by_key.get(part));
            let scraped: u64 = scraped_parts.sum();
            // This group may be a part of a later one.
            scraped_by_key.insert(*key, scraped);

            let may_stay_with_metrics =
                handed_over_before.contains(key) && shown_by_metrics.contains(key);
            let may_move = !is_during_change && movable.contains(key);
            if may_stay_with_metrics {
                if !metrics_miss_most(scraped, logged) {
                    self.handed_over.insert(*key);
                }
            } else if may_move && metrics_have_most(scraped, logged) {
                self.handed_over.insert(*key);
                let until = now.plus_ms(FREQUENT_AFTER_HANDOVER_MS);
                self.scrape_often_until = self.scrape_often_until.max(Some(until));
            }
        }
    }

    fn halve_counts_if_due(&mut self, now: Timestamp) {
        if now.0.abs_diff(self.halved_at.0) >= HALF_LIFE_MS {
            self.halved_at = now;
            let logged = self.logged_counts.values_mut();
            for count in logged.chain(self.scraped_counts.values_mut()) {
                *count /= 2;
            }
        }
    }
}

/// The metrics have at least three quarters of the logged responses.
fn metrics_have_most(scraped: u64, logged: u64) -> bool {
    logged > 0 && 4 * scraped >= 3 * logged
}

/// The metrics have less than a third of the logged responses. The gap to three quarters keeps a
/// group from switching back and forth.
fn metrics_miss_most(scraped: u64, logged: u64) -> bool {
    logged >= MIN_LINES_TO_TAKE_BACK && 3 * scraped < logged
}

/// Adds each group that has all its parts in `keys`.
pub fn add_whole_groups(mut keys: BTreeSet<RouteKey>, groups: &RouteGroups) -> BTreeSet<RouteKey> {
    for (key, parts) in groups {
        if parts.iter().all(|part| keys.contains(part)) {
            keys.insert(*key);
        }
    }
    keys
}

/// Replaces each group in `keys` with its routes.
fn resolve_groups(mut keys: BTreeSet<RouteKey>, groups: &RouteGroups) -> BTreeSet<RouteKey> {
    // Go backwards, because a part may itself be an earlier group.
    for (key, parts) in groups.iter().rev() {
        if keys.remove(key) {
            keys.extend(parts);
        }
    }
    keys
}

fn add_responses(sums: &mut BTreeMap<RouteKey, u64>, batches: &[ResponseBatch]) {
    // Start over at the limit, or deleted routes would pile up.
    if sums.len() > MAX_KEYS {
        sums.clear();
    }
    for batch in batches {
        if let Some(key) = batch.route {
            *sums.entry(key).or_default() += batch.counts.answers();
        }
    }
}
