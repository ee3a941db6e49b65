//! Counts answers by route, and reports on the routes of each change in progress.
//!
//! Answers from a *gap* are left out: around a reload, either release may have given them, and
//! during an outage of the database they say nothing about a release.

mod backlog;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kctl_shared::routes::{
    ROUTE_WATCH_MS, RouteLedger, RouteReport, RouteSet, RouteWatches, WatchedRoutes,
};
use kctl_shared::time::Timestamp;

use crate::gateway::{Answers, RouteSets};
use backlog::Backlog;

/// Old and new workers both take requests for about this long.
const RELOAD_GAP_MS: u64 = 300;
/// Delayed answers are seldom older than this many reloads and outages.
const MAX_GAPS: usize = 16;
/// Ranking more routes than this takes a large part of the time for a report.
const MANY_ROUTES: usize = 1_000;
/// With many routes, this pause lets only every second report rank them.
const MANY_ROUTES_PAUSE_MS: u64 = 900;

#[derive(Debug, Default)]
pub struct RouteRecorder {
    ledger: RouteLedger,
    backlog: Backlog,
    now: Timestamp,
    gaps: VecDeque<Gap>,
    last_request_at: Option<Timestamp>,

    selectors: RouteWatches,
    watches: BTreeMap<String, RouteWatch>,
    /// Why no request can be attributed to a route.
    blind_spot: Option<String>,

    report: RouteReport,
    /// Until then, only an urgent report gets new figures.
    paused_until: Timestamp,
}

#[derive(Debug)]
struct Gap {
    after: Timestamp,
    until: Timestamp,
}

#[derive(Debug)]
struct RouteWatch {
    started_at: Timestamp,
    first_reload_at: Option<Timestamp>,
    /// `None` until the gateway has looked them up.
    routes: Option<Result<Arc<RouteSet>, String>>,
}

impl RouteWatch {
    fn changed_at(&self) -> Timestamp {
        self.first_reload_at.unwrap_or(self.started_at)
    }

    /// The routes, or why they are unknown.
    fn find_routes<'a>(
        &'a self,
        blind_spot: Option<&'a String>,
    ) -> Option<Result<&'a RouteSet, &'a String>> {
        blind_spot
            .map(Err)
            .or(self.routes.as_ref().map(Result::as_deref))
    }
}

impl RouteRecorder {
    /// Starts and ends watches.
    pub fn watch(&mut self, selectors: RouteWatches, now: Timestamp) {
        self.advance(now);
        self.watches.retain(|key, _| selectors.contains_key(key));
        for key in selectors.keys() {
            self.watches.entry(key.clone()).or_insert_with(|| {
                self.backlog.flush(&mut self.ledger);
                self.ledger.mark_change(now);
                RouteWatch {
                    started_at: now,
                    first_reload_at: None,
                    routes: None,
                }
            });
        }
        self.selectors = selectors;
    }

    /// The watches whose routes the gateway has to look up.
    pub fn list_wanted(&self) -> RouteWatches {
        match self.blind_spot {
            Some(_) => RouteWatches::new(),
            None => self.selectors.clone(),
        }
    }

    pub fn set_routes(&mut self, mut sets: RouteSets) {
        for (key, watch) in &mut self.watches {
            watch.routes = sets.remove(key);
        }
    }

    pub fn set_blind_spot(&mut self, cause: Option<String>) {
        self.blind_spot = cause;
    }

    /// Sets the time; call it before recording.
    pub fn advance(&mut self, now: Timestamp) {
        let was_clock_set_back = now < self.now;
        if was_clock_set_back {
            self.gaps.clear();
            self.backlog = Backlog::default();
            self.paused_until = now;
            self.last_request_at = None;
            for watch in self.watches.values_mut() {
                watch.started_at = now;
                watch.first_reload_at = None;
            }
        }
        self.now = now;
        let watched_since = self.watches.values().map(|watch| watch.started_at).min();
        self.ledger.advance(now, watched_since);
    }

    /// Notes a reload in the timeline's slice from `start` to `end`. The leader splits each series
    /// at `start`.
    pub fn note_reload(&mut self, start: Timestamp, end: Timestamp) {
        self.backlog.flush(&mut self.ledger);
        self.ledger.mark_change(start);
        self.add_gap(start, end.max(start.plus_ms(RELOAD_GAP_MS)));
        for watch in self.watches.values_mut() {
            if watch.started_at <= end {
                watch.first_reload_at.get_or_insert(start);
            }
        }
    }

    /// Notes an outage of the database that may have begun at `start`.
    pub fn begin_outage(&mut self, start: Timestamp, now: Timestamp) {
        self.backlog.flush(&mut self.ledger);
        self.ledger.forget_since(start);
        self.add_gap(start, now);
    }

    /// Notes that the outage still lasts.
    pub fn extend_outage(&mut self, now: Timestamp) {
        self.add_gap(self.gaps.back().map_or(now, |gap| gap.after), now);
    }

    fn add_gap(&mut self, after: Timestamp, until: Timestamp) {
        match self.gaps.back_mut() {
            Some(last) if after <= last.until => {
                last.after = last.after.min(after);
                last.until = last.until.max(until);
            }
            _ => self.gaps.push_back(Gap { after, until }),
        }
        if self.gaps.len() > MAX_GAPS {
            self.gaps.pop_front();
        }
    }

    pub fn note_request(&mut self, at: Timestamp) {
        self.last_request_at = self.last_request_at.max(Some(at));
    }

    /// Adds the answers of a sample. The gateway has already dropped delayed answers that may lie
    /// on either side of a reload.
    pub fn record(&mut self, answers: &[Answers], previous_sample_at: Timestamp) {
        let now = self.now;
        for batch in answers {
            let at = batch.sent_at.unwrap_or(now).min(now);
            self.note_request(at);
            if batch
                .sent_at
                .is_some_and(|sent_at| !self.overlaps_gap(sent_at, at))
            {
                self.ledger.record(batch.route, batch.counts, at);
            }
        }

        // A long request or a websocket of an old worker counts when it ends. Without these, a
        // route would show only its quick denials for a while after a reload.
        if self.overlaps_gap(previous_sample_at, now) {
            return;
        }
        let fresh = answers
            .iter()
            .filter(|batch| batch.sent_at.is_none())
            .map(|batch| (batch.route, batch.counts));
        if answers.len() > MANY_ROUTES && self.backlog.is_empty() {
            self.backlog.hold(fresh, now);
        } else {
            self.backlog.record_with(fresh, now, &mut self.ledger);
        }
    }

    fn overlaps_gap(&self, earliest: Timestamp, latest: Timestamp) -> bool {
        self.gaps
            .iter()
            .any(|gap| latest > gap.after && earliest <= gap.until)
    }

    pub fn has_watches(&self) -> bool {
        !self.watches.is_empty()
    }

    /// Whether a change may be waiting for this node's next request.
    pub fn is_awaited(&self, now: Timestamp) -> bool {
        self.has_watches()
            && self
                .last_request_at
                .is_some_and(|at| now.since(at) <= ROUTE_WATCH_MS)
    }

    pub fn report(&self) -> &RouteReport {
        &self.report
    }

    /// Whether the report is out of date in more than its figures.
    pub fn has_news(&self) -> bool {
        if !self.has_watches() {
            return self.report != RouteReport::default();
        }
        let present = self.watches.iter().filter_map(|(key, watch)| {
            let routes = watch.find_routes(self.blind_spot.as_ref())?;
            Some((key, routes.map(|set| set.route_count)))
        });
        let reported = self.report.watches.iter().map(|(key, routes)| {
            (
                key,
                routes.unknown.as_ref().map_or(Ok(routes.route_count), Err),
            )
        });
        present.ne(reported)
    }

    pub fn is_paused(&self, now: Timestamp) -> bool {
        now < self.paused_until
    }

    pub fn update_report(&mut self, now: Timestamp) {
        self.backlog.flush(&mut self.ledger);
        let changes = self
            .watches
            .values()
            .filter_map(|watch| match &watch.routes {
                Some(Ok(set)) => Some((set, watch.changed_at())),
                Some(Err(_)) | None => None,
            });
        self.ledger.follow(changes);

        self.report = RouteReport::default();
        if self.has_watches() {
            self.report.all = self.ledger.all().clone();
        }
        for (key, watch) in &self.watches {
            let routes = match watch.find_routes(self.blind_spot.as_ref()) {
                None => continue,
                Some(Err(cause)) => WatchedRoutes {
                    unknown: Some(cause.clone()),
                    ..WatchedRoutes::default()
                },
                Some(Ok(set)) => self.ledger.report(set, watch.changed_at()),
            };
            if routes.omits_routes && routes.route_count as usize > MANY_ROUTES {
                self.paused_until = now.plus_ms(MANY_ROUTES_PAUSE_MS);
            }
            self.report.watches.insert(key.clone(), routes);
        }
    }
}

#[cfg(test)]
mod tests;
