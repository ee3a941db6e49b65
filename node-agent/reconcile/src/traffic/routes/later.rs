//! Keeps watching the routes of changes that have ended, to find harm that shows only later.
//!
//! The leader sends a selector for each change, which says which routes to watch. Once the change
//! has ended, the selector has `later_ms`, the time to keep watching. The leader does not wait for
//! these reports, so the agent samples and reports no faster than usual. The watches end by the
//! agent's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kctl_protocol::routes::{
    LaterReport, MAX_OVERTIME_MS, RouteLedger, RouteSet, RouteWatches, WatchedSets,
};
use kctl_protocol::time::Timestamp;

use super::MANY_ROUTES;
use crate::gateway::RouteSets;

/// A report on many routes is reused for this long. Otherwise it would be rebuilt for each of the
/// frequent reports that the agent sends while another change runs.
const THROTTLE_MS: u64 = 2_500;

#[derive(Debug, Default)]
pub(super) struct LaterWatches {
    /// When each watch ends, by the key of its selector.
    ends: BTreeMap<String, Timestamp>,
    /// The watches on a route whose answers have become worse. They may outlast their end by
    /// [`MAX_OVERTIME_MS`].
    prolonged: BTreeSet<String>,
    /// The routes of the watches, as far as they are known.
    sets: BTreeMap<String, Arc<RouteSet>>,
    report: Option<LaterReport>,
    /// Until then, `report` is reused.
    throttled_until: Timestamp,
    /// The agent must rebuild `report` and send it now, even if it is throttled.
    needs_new_report: bool,
}

impl LaterWatches {
    /// Starts over with a watch for each selector that has `later_ms`. Clears that field, because
    /// the agent would read Kong's routes again for a selector that differs from before.
    pub fn take_from(&mut self, selectors: &mut RouteWatches, now: Timestamp) {
        self.ends.clear();
        for (key, selector) in selectors {
            if let Some(later_ms) = selector.later_ms.take() {
                self.ends.insert(key.clone(), now.plus_ms(later_ms));
            }
        }
        // The selectors may come from a new leader, which needs a fresh report even if the watches
        // are the same. Without watches, a former report has to be withdrawn.
        self.needs_new_report = !self.ends.is_empty() || self.report.is_some();
    }

    pub fn contains(&self, key: &str) -> bool {
        self.ends.contains_key(key)
    }

    /// Whether `key` is a later watch whose routes have not been found yet.
    pub fn lacks_routes(&self, key: &str) -> bool {
        self.contains(key) && !self.sets.contains_key(key)
    }

    /// Ends the watches whose time is over, and takes them out of `selectors`.
    pub fn expire(&mut self, selectors: &mut RouteWatches, now: Timestamp) {
        self.ends.retain(|key, end| {
            let overtime_ms = if self.prolonged.contains(key) {
                MAX_OVERTIME_MS
            } else {
                0
            };
            let goes_on = now < end.plus_ms(overtime_ms);
            if !goes_on {
                selectors.remove(key);
            }
            goes_on
        });
        // After the last watch, the report has to be withdrawn.
        self.needs_new_report |= self.ends.is_empty() && self.report.is_some();
    }

    /// Adjusts the watches after the clock was set back by `ms`. That also empties the
    /// [`RouteLedger`], so forget the routes: [`Self::set_routes`] then passes them to it again.
    pub fn rewind(&mut self, ms: u64) {
        for end in self.ends.values_mut() {
            *end = end.minus_ms(ms);
        }
        self.sets.clear();
        self.throttled_until = Timestamp::default();
    }

    /// Stores the routes that were `found` for each watch, and makes the `ledger` keep their counts
    /// for longer than usual. A watch keeps its former routes if `found` has none for it.
    pub fn set_routes(&mut self, found: &RouteSets, ledger: &mut RouteLedger) {
        let former_count = self.sets.len();
        self.sets.retain(|key, _| self.ends.contains_key(key));
        let mut have_sets_changed = self.sets.len() != former_count;
        for key in self.ends.keys() {
            if let Some(Ok(set)) = found.get(key)
                && self.may_replace_routes(key, set)
            {
                have_sets_changed = true;
                let former = self.sets.insert(key.clone(), set.clone());
                self.needs_new_report |= former.is_none();
            }
        }
        if have_sets_changed {
            ledger.follow_later(&self.list_sets());
        }
    }

    /// Accepts a watch's first routes, and later only another set that is no larger. If the plugin
    /// is configured on more routes after the change, harm there is not due to its release.
    fn may_replace_routes(&self, key: &str, new: &Arc<RouteSet>) -> bool {
        let former = self.sets.get(key);
        former.is_none_or(|old| !Arc::ptr_eq(old, new) && new.route_count <= old.route_count)
    }

    fn list_sets(&self) -> WatchedSets<'_> {
        self.sets
            .iter()
            .map(|(key, set)| (key.as_str(), &**set))
            .collect()
    }

    /// Whether the report is out of date in more than its counts.
    pub fn has_changed(&self) -> bool {
        self.needs_new_report
    }

    /// Returns the report, built anew unless it is throttled; `None` without watches. `in_progress`
    /// has the routes of the changes that still run, because these may cause the harm too.
    pub fn update_report(
        &mut self,
        ledger: &RouteLedger,
        in_progress: WatchedSets<'_>,
        now: Timestamp,
    ) -> Option<LaterReport> {
        if self.ends.is_empty() {
            self.report = None;
            self.prolonged.clear();
        } else if self.needs_new_report || now >= self.throttled_until {
            let mut routes_by_change = self.list_sets();
            routes_by_change.extend(in_progress);
            let report = ledger.report_later(&routes_by_change);
            let route_histories = report.trails.values();
            let worse_routes = route_histories.filter(|route| route.has_rise());
            let their_watches = worse_routes.flat_map(|route| &route.watches);
            self.prolonged = their_watches.cloned().collect();
            self.report = Some(report);
            let mut watched_sets = self.sets.values();
            if watched_sets.any(|set| set.members.len() > MANY_ROUTES) {
                self.throttled_until = now.plus_ms(THROTTLE_MS);
            }
        }
        self.needs_new_report = false;
        self.report.clone()
    }
}
