//! Divides the routes between the metrics and an access log without hosts, so that each response
//! has one source.
//!
//! The log counts routes that differ only by host together, as a *group*. The metrics tell them
//! apart, but may not cover them. So a group is *handed over* to the metrics once these have shown
//! each of its routes, and about as many responses as the log. All other routes stay with the log.
#![deny(clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::routes::RouteKey;
use kctl_shared::time::Timestamp;

use super::batch::Batch;
use super::metrics::SYNC_MS;

/// The compared figures are halved this often, so that they follow a change of the plugin.
const HALF_LIFE_MS: u64 = 10_000;
/// With fewer lines, the metrics may just be late.
const MIN_LINES_TO_TAKE_BACK: u64 = 10;
/// For how long scrapes are frequent after the first lines, so that routes get their own past soon.
const FIRST_HURRY_MS: u64 = 6_000;
/// The figures start over at this many keys, because those of deleted routes would pile up.
pub(super) const MAX_KEYS: usize = 50_000;

/// The key of each group, and its parts: routes, or groups that stand earlier in the list.
pub(super) type Groups = Vec<(RouteKey, Vec<RouteKey>)>;

#[derive(Debug, Default)]
pub(super) struct Handover {
    /// The metrics have counters for every route of every group with requests.
    pub is_complete: bool,
    /// The recent responses in each source.
    logged: BTreeMap<RouteKey, u64>,
    scraped: BTreeMap<RouteKey, u64>,
    halved_at: Timestamp,
    handed_over: BTreeSet<RouteKey>,
    /// Since when the metrics are the source of each route.
    scraped_since: BTreeMap<RouteKey, Timestamp>,
    /// The routes and groups whose lines the metrics repeat.
    superseded: BTreeSet<RouteKey>,
    hurry_until: Option<Timestamp>,
}

impl Handover {
    pub fn is_active(&self) -> bool {
        !self.handed_over.is_empty()
    }

    pub fn needs_scrape(&self, now: Timestamp) -> bool {
        self.hurry_until.is_some_and(|until| now < until)
    }

    /// Returns each response from its source.
    pub fn merge(
        &mut self,
        mut logged: Vec<Batch>,
        scraped: Vec<Batch>,
        now: Timestamp,
    ) -> Vec<Batch> {
        add(&mut self.logged, &logged);
        add(&mut self.scraped, &scraped);
        if !self.logged.is_empty() {
            self.hurry_until.get_or_insert(now.plus_ms(FIRST_HURRY_MS));
        }

        logged.retain(|batch| {
            batch
                .route
                .is_none_or(|key| !self.superseded.contains(&key))
        });
        logged.extend(scraped.into_iter().filter(|batch| {
            let since = batch.route.and_then(|key| self.scraped_since.get(&key));
            since
                .zip(batch.period)
                .is_some_and(|(since, period)| period.earliest >= *since)
        }));
        logged
    }

    /// Reviews the sources after a scrape. No group is handed over during a change, because its
    /// routes would have no past to be compared with.
    pub fn review(&mut self, groups: &Groups, is_during_change: bool, now: Timestamp) {
        self.choose_groups(groups, is_during_change, now);

        let parts_in_use = resolve_groups(self.handed_over.clone(), groups);
        self.scraped_since
            .retain(|route, _| parts_in_use.contains(route));
        for route in &parts_in_use {
            self.scraped_since.entry(*route).or_insert(now);
        }

        // A route may have requests outside its group too, and the metrics count them all.
        self.superseded = add_whole_groups(parts_in_use, groups);
        self.is_complete = self.is_active()
            && self
                .list_logged_outside(&self.superseded, groups)
                .is_empty();
        self.age(now);
    }

    /// The groups that have had lines, and are not in `keys`.
    fn list_logged_outside(
        &self,
        keys: &BTreeSet<RouteKey>,
        groups: &Groups,
    ) -> BTreeSet<RouteKey> {
        groups
            .iter()
            .map(|(key, _)| *key)
            .filter(|key| self.logged.contains_key(key) && !keys.contains(key))
            .collect()
    }

    fn choose_groups(&mut self, groups: &Groups, is_during_change: bool, now: Timestamp) {
        let routes: BTreeSet<_> = self.scraped.keys().copied().collect();
        let covered = add_whole_groups(routes.clone(), groups);
        // A route that is also in a group that stays with the log would be counted twice.
        let staying = resolve_groups(self.list_logged_outside(&covered, groups), groups);
        let eligible = add_whole_groups(&routes - &staying, groups);

        let former = std::mem::take(&mut self.handed_over);
        let mut sums = self.scraped.clone();
        for (key, parts) in groups {
            let scraped: u64 = parts.iter().filter_map(|part| sums.get(part)).sum();
            sums.insert(*key, scraped);
            let logged = self.logged.get(key).copied().unwrap_or_default();
            if former.contains(key) && covered.contains(key) {
                if logged < MIN_LINES_TO_TAKE_BACK || 3 * scraped >= logged {
                    self.handed_over.insert(*key);
                }
            } else if !is_during_change
                && eligible.contains(key)
                && logged > 0
                && 4 * scraped >= 3 * logged
            {
                self.handed_over.insert(*key);
                // The next differences overlap with lines that were counted, and are dropped.
                self.hurry_until = self.hurry_until.max(Some(now.plus_ms(3 * SYNC_MS)));
            }
        }
    }

    fn age(&mut self, now: Timestamp) {
        if now.0.abs_diff(self.halved_at.0) >= HALF_LIFE_MS {
            self.halved_at = now;
            for count in self.logged.values_mut().chain(self.scraped.values_mut()) {
                *count /= 2;
            }
        }
    }
}

/// Adds each group that has all its parts in `keys`.
pub(super) fn add_whole_groups(
    mut keys: BTreeSet<RouteKey>,
    groups: &Groups,
) -> BTreeSet<RouteKey> {
    for (key, parts) in groups {
        if parts.iter().all(|part| keys.contains(part)) {
            keys.insert(*key);
        }
    }
    keys
}

/// Replaces each group in `keys` with its routes.
fn resolve_groups(mut keys: BTreeSet<RouteKey>, groups: &Groups) -> BTreeSet<RouteKey> {
    for (key, parts) in groups.iter().rev() {
        if keys.remove(key) {
            keys.extend(parts);
        }
    }
    keys
}

fn add(sums: &mut BTreeMap<RouteKey, u64>, batches: &[Batch]) {
    if sums.len() > MAX_KEYS {
        sums.clear();
    }
    for batch in batches {
        if let Some(key) = batch.route {
            *sums.entry(key).or_default() += batch.counts.answers();
        }
    }
}
