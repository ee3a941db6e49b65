//! Counts responses by route, and reports on the routes of each change in progress.
//!
//! For each change, the leader asks for a watch, under a key of its choice. The adapter for Kong
//! ([`crate::gateway`]) looks up which routes the change affects, and passes them to
//! [`RouteRecorder::set_routes`].
//!
//! When a change has ended, the leader keeps asking for a while, to find harm that shows only
//! later. The watch then moves to [`LaterWatches`].

mod backlog;
mod ignored;
mod later;

use std::collections::BTreeMap;
use std::sync::Arc;

use kctl_protocol::routes::{
    ROUTE_WATCH_MS, RouteLedger, RouteReport, RouteSelector, RouteSet, RouteWatches, WatchedRoutes,
};
use kctl_protocol::spec::NodeSpec;
use kctl_protocol::time::Timestamp;

use crate::gateway::{ResponseBatch, RouteSets};
use backlog::Backlog;
use ignored::IgnoredTimes;
use later::LaterWatches;

/// Old and new workers both take requests for about this long.
const RELOAD_OVERLAP_MS: u64 = 300;
/// A node without a request for this long is idle: it has no earlier traffic to compare with.
const IDLE_MS: u64 = 10 * 60_000;
/// If not all routes fit into a report, the ledger ranks them to choose some. That is slow for more
/// routes than this.
const MANY_ROUTES: usize = 1_000;
/// A sample, one reading of Kong's traffic, waits in the backlog if it has more batches than this.
const LARGE_SAMPLE: usize = MANY_ROUTES;
/// After ranking many routes, the figures stay unchanged for this long, which skips one report.
const THROTTLE_MS: u64 = 900;

#[derive(Debug, Default)]
pub struct RouteRecorder {
    /// The counts of each route over time.
    ledger: RouteLedger,
    /// A large sample that waits for the next one. Adding both to `ledger` at once halves the work.
    backlog: Backlog,
    now: Timestamp,
    /// Reloads and outages, whose responses count for no route.
    ignored: IgnoredTimes,
    last_request_at: Option<Timestamp>,

    /// The watches that the leader has asked for. A selector says which configurations change.
    selectors: RouteWatches,
    /// The watches of the changes in progress.
    watches: BTreeMap<String, RouteWatch>,
    /// The watches of changes that have ended.
    later: LaterWatches,
    /// Why no request can be attributed to a route, such as a log without paths.
    attribution_obstacle: Option<String>,

    report: RouteReport,
    /// Until then, the caller should skip [`Self::update_report`] unless its report is urgent.
    throttled_until: Timestamp,
}

#[derive(Debug)]
struct RouteWatch {
    started_at: Timestamp,
    first_reload_at: Option<Timestamp>,
    routes: Routes,
}

/// The result of the adapter's search for the routes of a watch.
#[derive(Debug)]
enum Routes {
    Pending,
    Unknown { cause: String },
    Found(Arc<RouteSet>),
}

impl RouteWatch {
    /// The moment that splits the counts into those before and after the change.
    fn changed_at(&self) -> Timestamp {
        self.first_reload_at.unwrap_or(self.started_at)
    }

    fn found_routes(&self) -> Option<&Arc<RouteSet>> {
        match &self.routes {
            Routes::Found(set) => Some(set),
            Routes::Pending | Routes::Unknown { .. } => None,
        }
    }
}

impl RouteRecorder {
    /// Starts and ends watches, so that they are those in `selectors`. A selector with `later_ms`
    /// belongs to a change that has ended: `later` watches it, and its key stays in `selectors`.
    pub fn watch(&mut self, mut selectors: RouteWatches, now: Timestamp) {
        self.advance(now);
        self.later.take_from(&mut selectors, now);
        // Pass the known routes to `later` before their watches are dropped here. Otherwise the
        // ledger would soon drop their counts from before a long change.
        let found: RouteSets = self
            .watches
            .iter()
            .filter_map(|(key, watch)| Some((key.clone(), Ok(watch.found_routes()?.clone()))))
            .collect();
        self.later.set_routes(&found, &mut self.ledger);
        self.watches
            .retain(|key, _| selectors.contains_key(key) && !self.later.contains(key));
        for key in selectors.keys() {
            if self.watches.contains_key(key) || self.later.contains(key) {
                continue;
            }
            self.mark_change(now);
            let watch = RouteWatch {
                started_at: now,
                first_reload_at: None,
                routes: Routes::Pending,
            };
            self.watches.insert(key.clone(), watch);
        }
        self.selectors = selectors;
    }

    /// Watches the routes of the releases that the agent may roll back. After a restart, there may
    /// be no leader to ask for that.
    pub fn resume_watches(&mut self, spec: &NodeSpec, now: Timestamp) {
        if !self.selectors.is_empty() {
            return;
        }
        let selectors = spec.may_roll_back.iter().filter_map(|plugin| {
            let selector = RouteSelector {
                plugin: Some(plugin.to_string()),
                ..RouteSelector::default()
            };
            Some((spec.plugins.get(plugin)?.operation.to_string(), selector))
        });
        self.watch(selectors.collect(), now);
    }

    /// Keeps the responses up to `at` apart from later ones, so that the two can be compared.
    fn mark_change(&mut self, at: Timestamp) {
        self.backlog.flush(&mut self.ledger);
        self.ledger.mark_change(at);
    }

    /// The watches whose routes the adapter has to look up.
    pub fn list_wanted(&self) -> RouteWatches {
        // Routes are of no use while no request can be attributed to one.
        if self.attribution_obstacle.is_some() {
            return RouteWatches::new();
        }
        let mut wanted = self.selectors.clone();
        let is_idle = self
            .last_request_at
            .is_none_or(|at| self.now.since(at) > IDLE_MS);
        if is_idle {
            // Listing thousands of routes takes Kong seconds. For a change that has ended, put the
            // first lookup off until a request comes.
            wanted.retain(|key, _| !self.later.lacks_routes(key));
        }
        wanted
    }

    pub fn set_routes(&mut self, mut sets: RouteSets) {
        self.later.set_routes(&sets, &mut self.ledger);
        for (key, watch) in &mut self.watches {
            watch.routes = match sets.remove(key) {
                Some(Ok(set)) => Routes::Found(set),
                Some(Err(cause)) => Routes::Unknown { cause },
                None => Routes::Pending,
            };
        }
    }

    pub fn set_attribution_obstacle(&mut self, cause: Option<String>) {
        self.attribution_obstacle = cause;
    }

    /// Sets the time; call it before recording. If the clock was set back, the recorded times are
    /// void, so the counts and the watches in progress start over.
    pub fn advance(&mut self, now: Timestamp) {
        let was_clock_set_back = now < self.now;
        if was_clock_set_back {
            self.later.rewind(self.now.since(now));
            self.ignored = IgnoredTimes::default();
            self.backlog = Backlog::default();
            self.throttled_until = now;
            self.last_request_at = None;
            for watch in self.watches.values_mut() {
                watch.started_at = now;
                watch.first_reload_at = None;
            }
        }
        self.now = now;
        self.later.expire(&mut self.selectors, now);
        let watched_since = self.watches.values().map(|watch| watch.started_at).min();
        self.ledger.advance(now, watched_since);
    }

    /// Notes that Kong has reloaded between `start` and `end`. The leader compares the counts
    /// before `start` with those after it.
    pub fn note_reload(&mut self, start: Timestamp, end: Timestamp) {
        self.mark_change(start);
        self.ignored
            .add(start, end.max(start.plus_ms(RELOAD_OVERLAP_MS)));
        for watch in self.watches.values_mut() {
            if watch.started_at <= end {
                watch.first_reload_at.get_or_insert(start);
            }
        }
    }

    /// Notes an outage of the database that may have begun at `start`, and drops the counts since.
    pub fn begin_outage(&mut self, start: Timestamp, now: Timestamp) {
        self.backlog.flush(&mut self.ledger);
        self.ledger.forget_since(start);
        self.ignored.add(start, now);
    }

    /// Notes that the outage still lasts.
    pub fn extend_outage(&mut self, now: Timestamp) {
        self.ignored.extend_last(now);
    }

    pub fn note_request(&mut self, at: Timestamp) {
        self.last_request_at = self.last_request_at.max(Some(at));
    }

    /// Adds the responses of a sample. Each batch counts responses of one route, and is dated if it
    /// has the period in which they were sent. The adapter has already dropped the batches whose
    /// period includes a reload.
    pub fn record(&mut self, batches: &[ResponseBatch], previous_sample_at: Timestamp) {
        for batch in batches {
            match batch.period {
                Some(period) => self.record_dated(batch, period.earliest),
                // Undated responses are counted below, all at once.
                None => self.note_request(self.now),
            }
        }
        // Undated responses may be from any moment since the previous sample.
        if !self.ignored.overlap(previous_sample_at, self.now) {
            self.record_undated(batches);
        }
    }

    /// Counts responses at their own time, or now if that time is in the future.
    fn record_dated(&mut self, batch: &ResponseBatch, sent_at: Timestamp) {
        let counted_at = sent_at.min(self.now);
        self.note_request(counted_at);
        if !self.ignored.overlap(sent_at, counted_at) {
            self.ledger.record(batch.route, batch.counts, counted_at);
        }
    }

    /// Counts the undated responses at the present time.
    ///
    /// They include long requests and websockets of old workers, which count when they end. Without
    /// these, a route would show only its quick denials for a while after a reload.
    fn record_undated(&mut self, batches: &[ResponseBatch]) {
        let now = self.now;
        let undated = batches
            .iter()
            .filter(|batch| batch.period.is_none())
            .map(|batch| (batch.route, batch.counts));
        if batches.len() > LARGE_SAMPLE && self.backlog.is_empty() {
            self.backlog.hold(undated, now);
        } else {
            self.backlog.record_with(undated, now, &mut self.ledger);
        }
    }

    pub fn has_watches(&self) -> bool {
        !self.watches.is_empty()
    }

    /// Whether the leader may be waiting for this node's next request: a change is being watched,
    /// and the node has had traffic lately.
    pub fn is_request_awaited(&self, now: Timestamp) -> bool {
        self.has_watches()
            && self
                .last_request_at
                .is_some_and(|at| now.since(at) <= ROUTE_WATCH_MS)
    }

    pub fn report(&self) -> &RouteReport {
        &self.report
    }

    /// Whether the report is out of date in more than its figures.
    pub fn has_changed_beyond_counts(&self) -> bool {
        if self.later.has_changed() {
            return true;
        }
        if !self.has_watches() {
            // Without watches, the report should have neither their routes nor the sum of `all`
            // routes. If it does, it predates the end of the last watch.
            return !self.report.watches.is_empty() || !self.report.all.spans.is_empty();
        }
        let mut reported_keys = self.report.watches.keys();
        let has_ended_watch = reported_keys.any(|key| !self.watches.contains_key(key));
        let mut watches = self.watches.iter();
        has_ended_watch || watches.any(|(key, watch)| !self.is_reported(key, watch))
    }

    /// Whether the report has the watch's number of routes, or the reason why they are unknown.
    fn is_reported(&self, key: &str, watch: &RouteWatch) -> bool {
        let reported = self.report.watches.get(key);
        match (&self.attribution_obstacle, &watch.routes) {
            (None, Routes::Pending) => reported.is_none(),
            (Some(cause), _) | (None, Routes::Unknown { cause }) => {
                reported.is_some_and(|routes| routes.unknown.as_ref() == Some(cause))
            }
            (None, Routes::Found(set)) => reported.is_some_and(|routes| {
                routes.unknown.is_none() && routes.route_count == set.route_count
            }),
        }
    }

    /// Whether the last report was so costly that only an urgent one should get new figures.
    pub fn is_throttled(&self, now: Timestamp) -> bool {
        now < self.throttled_until
    }

    /// Builds the report anew from the counts.
    pub fn update_report(&mut self, now: Timestamp) {
        self.backlog.flush(&mut self.ledger);
        let routes_and_change_times = self
            .watches
            .values()
            .filter_map(|watch| Some((watch.found_routes()?, watch.changed_at())));
        // Have the ledger keep running sums for each watch, which makes its report cheap.
        self.ledger.follow(routes_and_change_times);

        let in_progress = self
            .watches
            .iter()
            .filter_map(|(key, watch)| Some((key.as_str(), &**watch.found_routes()?)));
        self.report = RouteReport {
            later: self
                .later
                .update_report(&self.ledger, in_progress.collect(), now),
            ..RouteReport::default()
        };
        if self.has_watches() {
            self.report.all = self.ledger.all().clone();
        }
        for (key, watch) in &self.watches {
            let routes = match (&self.attribution_obstacle, &watch.routes) {
                (None, Routes::Pending) => continue,
                (Some(cause), _) | (None, Routes::Unknown { cause }) => WatchedRoutes {
                    unknown: Some(cause.clone()),
                    ..WatchedRoutes::default()
                },
                (None, Routes::Found(set)) => self.ledger.report(set, watch.changed_at()),
            };
            let has_ranked_many = routes.omits_routes && routes.route_count as usize > MANY_ROUTES;
            if has_ranked_many {
                self.throttled_until = now.plus_ms(THROTTLE_MS);
            }
            self.report.watches.insert(key.clone(), routes);
        }
    }
}

#[cfg(test)]
mod tests;
