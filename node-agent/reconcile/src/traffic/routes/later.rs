//! Keeps the leader's requests to report on the routes of changes that have ended.
//!
//! The leader does not wait for these reports, so the agent samples and reports no faster than
//! usual. The watches end by the agent's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kctl_protocol::routes::{
    LaterReport, MAX_OVERTIME_MS, RouteLedger, RouteSet, RouteWatches, WatchedSets,
};
use kctl_protocol::time::Timestamp;

use super::MANY_ROUTES;
use crate::gateway::RouteSets;

/// A report on many routes is reused for this long, while another change speeds the reports up.
const MANY_ROUTES_PAUSE_MS: u64 = 2_500;

#[derive(Debug, Default)]
pub(super) struct LaterWatches {
    /// When each watch ends, by its key.
    ends: BTreeMap<String, Timestamp>,
    /// The watches that outlast their end, because one of their routes has become worse.
    prolonged: BTreeSet<String>,
    /// The routes of the watches, as far as they are known.
    sets: BTreeMap<String, Arc<RouteSet>>,
    report: Option<LaterReport>,
    /// Until then, `report` is reused.
    paused_until: Timestamp,
    /// The watches have changed since `report`.
    has_news: bool,
}

impl LaterWatches {
    /// Takes `later_ms` out of the selectors. The gateway then sees the same selector as during the
    /// change, and does not read Kong's routes again.
    pub fn replace(&mut self, selectors: &mut RouteWatches, now: Timestamp) {
        self.ends = selectors
            .iter_mut()
            .filter_map(|(key, selector)| {
                Some((key.clone(), now.plus_ms(selector.later_ms.take()?)))
            })
            .collect();
        // A new leader needs a fresh report to align the clocks, even from an idle node.
        self.has_news = !self.ends.is_empty() || self.report.is_some();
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
        self.has_news |= self.ends.is_empty() && self.report.is_some();
    }

    /// The clock was set back by `ms`, and the ledger has started over.
    pub fn rewind(&mut self, ms: u64) {
        for end in self.ends.values_mut() {
            *end = end.minus_ms(ms);
        }
        self.sets.clear();
        self.paused_until = Timestamp::default();
    }

    /// A watch keeps its former routes if `found` has none for it.
    pub fn set_routes(&mut self, found: &RouteSets, ledger: &mut RouteLedger) {
        let former_count = self.sets.len();
        self.sets.retain(|key, _| self.ends.contains_key(key));
        let mut has_changed = self.sets.len() != former_count;
        for key in self.ends.keys() {
            if let Some(Ok(set)) = found.get(key)
                && self.may_replace_routes(key, set)
            {
                has_changed = true;
                self.has_news |= self.sets.insert(key.clone(), set.clone()).is_none();
            }
        }
        if has_changed {
            ledger.follow_later(&self.list_sets());
        }
    }

    /// A watch gains no routes: what a plugin does where it is configured later is not due to its
    /// release.
    fn may_replace_routes(&self, key: &str, new: &Arc<RouteSet>) -> bool {
        let former = self.sets.get(key);
        former
            .is_none_or(|former| !Arc::ptr_eq(former, new) && new.route_count <= former.route_count)
    }

    fn list_sets(&self) -> WatchedSets<'_> {
        self.sets
            .iter()
            .map(|(key, set)| (key.as_str(), &**set))
            .collect()
    }

    pub fn has_news(&self) -> bool {
        self.has_news
    }

    pub fn update_report(
        &mut self,
        ledger: &RouteLedger,
        in_progress: WatchedSets<'_>,
        now: Timestamp,
    ) -> Option<LaterReport> {
        if self.ends.is_empty() {
            self.report = None;
            self.prolonged.clear();
        } else if self.has_news || now >= self.paused_until {
            let mut sets = self.list_sets();
            sets.extend(in_progress);
            let report = ledger.report_later(&sets);
            let worse = report.trails.values().filter(|trail| trail.has_rise());
            self.prolonged = worse.flat_map(|trail| &trail.watches).cloned().collect();
            self.report = Some(report);
            let mut sets = self.sets.values();
            if sets.any(|set| set.members.len() > MANY_ROUTES) {
                self.paused_until = now.plus_ms(MANY_ROUTES_PAUSE_MS);
            }
        }
        self.has_news = false;
        self.report.clone()
    }
}
