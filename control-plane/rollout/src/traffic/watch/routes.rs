//! Decides whether more requests on the routes of a change could still alter the verdict, and come
//! soon enough to wait for. A watch goes on while one of these holds:
//!
//! 1. The answers are unusual, or the verdict suspects harm.
//! 2. A pool, the routes that run the same code, has yet to show a success, or a denial (401 or
//!    403). One success refutes a change that fails every request, and one denial refutes a change
//!    that admits everybody.
//! 3. In the first seconds only: the node lacks a larger sample, or a single route a few answers.
//!    These find faults that hit only some requests.
//!
//! The watch does not wait for routes with rare requests. They are judged after the change.
//!
//! A [`Sample`] sums the answers of some routes on the changed nodes: `before` the change,
//! `since_change` reached the first worker, and since all workers have `served` it.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::routes::{RouteCounts, RouteLabel};
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::{WATCH_MS, WATCH_REQUESTS};

use super::sample::{Sample, WatchedNode};
use super::{Awaited, BRIEF_WATCH_MS, WatchLength};
use crate::traffic::verdict::finding::{Certainty, Harm, TrafficFinding};
use crate::traffic::verdict::routes::{MIN_ROUTE_ANSWERS, TestedRequests, list_likely_harms};

/// For how long rule 3 holds, once a node serves the change.
const SAMPLE_MS: u64 = 2_500;
/// Rule 3 holds longer on a route where the change may affect only some requests. A success there
/// may be that of another consumer or route, and so says little about the change. It also holds
/// longer if the log has no times, because slow requests then show only while they are in flight.
const LONGER_SAMPLE_MS: u64 = 6_000;
/// The watch waits for a route whose requests are at most this far apart on average. That includes
/// one request a second, spread over three nodes.
const MAX_PAUSE_MS: u64 = 3_500;
/// Replaces [`MAX_PAUSE_MS`] after an unusual answer, because three requests can then prove harm.
const MAX_PAUSE_IF_UNUSUAL_MS: u64 = 10_000;
/// The watch gives up on a route that stays silent for this long, whatever its average pause.
const MAX_SILENCE_MS: u64 = 8_000;

/// The watch tests only about this many routes and pools, because it looks up each on every node.
/// It still waits if the verdict suspects harm on another route.
const MAX_ROUTES_AND_POOLS: usize = 256;

/// The watch of a change's routes. Times are on the leader's clock.
#[derive(Debug)]
pub struct RouteWatch<'a> {
    /// The nodes that the change waits for.
    pub nodes: &'a [WatchedNode<'a>],
    /// What the verdict has found on them.
    pub findings: Vec<&'a TrafficFinding>,
    /// The nodes of earlier waves. The watch does not wait for evidence that they have given.
    pub earlier: &'a [WatchedNode<'a>],
    /// The kinds of harm whose proof would have consequences beyond a report.
    pub relevant: &'a [Harm],
    pub length: WatchLength,
    pub watched_ms: u64,
    pub now: Timestamp,
}

impl RouteWatch<'_> {
    /// Returns what the change still waits for: `Proof` under rule 1, requests under rules 2 and 3.
    /// The caller limits the time.
    pub fn find_awaited(&self) -> Option<Awaited> {
        if !self.nodes.iter().any(|node| node.has_traffic(self.now)) {
            return None;
        }
        let total = self.collect(TestedRequests::Total);
        // First test all routes of the change together (`Total`), and all requests of the nodes.
        let mut needs_proof = self.is_harm_suspected() || self.is_unusual(&total, total.before);
        let mut needs_requests = self.nodes.iter().any(|node| self.awaits_buffered_log(node))
            || self.lacks_success(&total)
            || self.lacks_sample(&total, self.choose_total_sample_size())
            || self.lacks_sample(&self.collect(TestedRequests::Node), WATCH_REQUESTS);

        // Then test each route and each pool.
        let mut reports = self.nodes.iter().map(|node| node.routes.report);
        let lacks_times = self.relevant.contains(&Harm::Slowness)
            && reports.any(|report| report.blind_spots.times.is_some());
        let mut awaited_places = BTreeSet::new();
        for (tested, label) in self.list_routes_and_pools() {
            let sample = self.collect(tested);
            needs_proof |= self.is_unusual(&sample, total.before);
            // `is_certain` means that the change affects every request of the route.
            let lacks_sample = if !label.is_certain {
                self.lacks_longer_sample(&sample, WATCH_REQUESTS)
            } else if lacks_times {
                self.lacks_longer_sample(&sample, MIN_ROUTE_ANSWERS)
            } else {
                self.lacks_sample(&sample, MIN_ROUTE_ANSWERS)
            };
            // For a route in a pool, rule 2 is left to that pool. A pool, or a route outside of
            // any, must pass rules 2 and 3 itself, and is named to the user.
            if label.is_pooled {
                needs_requests |= lacks_sample;
            } else if lacks_sample || self.lacks_success(&sample) || self.lacks_denial(&sample) {
                awaited_places.insert(match tested {
                    TestedRequests::Route(_) => format!("route {}", label.name),
                    _ => label.name.clone(),
                });
            }
        }

        // Name a suspicion only once it extends the watch beyond its shortest length.
        if needs_proof && self.watched_ms >= BRIEF_WATCH_MS {
            Some(Awaited::Proof)
        } else if awaited_places.is_empty() {
            (needs_requests || needs_proof).then_some(Awaited::Requests)
        } else {
            Some(Awaited::RequestsOn(awaited_places.into_iter().collect()))
        }
    }

    /// Whether the verdict suspects a relevant harm, and needs more requests on a route to tell.
    fn is_harm_suspected(&self) -> bool {
        self.findings
            .iter()
            .any(|finding| finding.awaits_route() && self.relevant.contains(&finding.harm))
    }

    fn collect(&self, tested: TestedRequests) -> Sample {
        Sample::collect(tested, self.nodes, self.earlier)
    }

    fn list_routes_and_pools(&self) -> BTreeMap<TestedRequests, &RouteLabel> {
        let mut labels = BTreeMap::new();
        for node in self.nodes {
            for (key, route) in &node.routes.watched.listed {
                labels.insert(TestedRequests::Route(*key), &route.label);
            }
            for (key, pool) in &node.routes.watched.pools {
                labels.insert(TestedRequests::Pool(*key), &pool.label);
            }
            if labels.len() >= MAX_ROUTES_AND_POOLS {
                break;
            }
        }
        labels
    }

    /// Whether to wait for the node's first statuses since the change. The agent reads them from
    /// the access log, so they come late if nginx buffers that log.
    fn awaits_buffered_log(&self, node: &WatchedNode<'_>) -> bool {
        let report = node.routes.report;
        let served = node.sum_since(TestedRequests::Node, node.served_at);
        let has_statuses = served.answers() > 0;
        if !report.are_statuses_delayed || has_statuses || !node.has_traffic(self.now) {
            return false;
        }
        // The agent reports a blind spot if it sees statuses too late for a watch, or never.
        let will_come_in_time = report.blind_spots.statuses.is_none();
        let has_ever_reported_answers = !node.routes.all.spans.is_empty();
        match self.length {
            // The first wave with traffic has a full watch, which waits even for late statuses.
            // A brief one waits at most `WATCH_MS`, the usual length of a watch.
            WatchLength::Full => will_come_in_time || has_ever_reported_answers,
            WatchLength::Brief => will_come_in_time && self.watched_ms < WATCH_MS,
        }
    }

    /// How many answers on all routes together end rule 3 early. No number does if a report omits
    /// its smallest routes, because these may still lack answers.
    fn choose_total_sample_size(&self) -> u64 {
        let mut nodes = self.nodes.iter();
        if nodes.any(|node| node.routes.watched.omits_routes) {
            u64::MAX
        } else {
            WATCH_REQUESTS
        }
    }

    /// Whether to wait for `size` answers (rule 3).
    fn lacks_sample(&self, sample: &Sample, size: u64) -> bool {
        sample.served_ms < SAMPLE_MS
            && sample.served.answers() < size
            && self.expects_requests(sample, MAX_PAUSE_MS)
    }

    fn lacks_longer_sample(&self, sample: &Sample, size: u64) -> bool {
        sample.served_ms < LONGER_SAMPLE_MS
            && sample.served.answers() < size
            && self.expects_requests(sample, MAX_PAUSE_MS)
    }

    /// Whether to wait for a first success (rule 2).
    fn lacks_success(&self, sample: &Sample) -> bool {
        let served = sample.served;
        if served.successes > 0 || !self.expects_requests(sample, MAX_PAUSE_MS) {
            return false;
        }
        if served.answers() == 0 {
            return true;
        }
        // So far, every request has failed. `server_errors` includes the upstreams' errors, so any
        // excess is Kong's own.
        let harm = if served.server_errors > served.upstream_errors {
            Harm::ServerErrors
        } else if served.upstream_errors > 0 {
            Harm::UpstreamErrors
        } else {
            Harm::Rejections
        };
        sample.is_worth_awaiting(sample.before.successes) && self.is_undecided(harm)
    }

    /// Whether to wait for a first denial, on a route that used to deny requests (rule 2).
    fn lacks_denial(&self, sample: &Sample) -> bool {
        sample.served.denials == 0
            && u64::from(sample.before.denials) >= MIN_ROUTE_ANSWERS
            && sample.is_worth_awaiting(sample.before.denials)
            && self.expects_requests(sample, MAX_PAUSE_MS)
            && self.is_undecided(Harm::Admissions)
    }

    /// Whether the answers hint at a harm that more requests could still prove (rule 1).
    /// `all_before` has the past answers on all routes of the change.
    fn is_unusual(&self, sample: &Sample, all_before: RouteCounts) -> bool {
        [sample.served, sample.since_change]
            .into_iter()
            .flat_map(|since| list_likely_harms(since, sample.before, all_before))
            .any(|harm| {
                // After a change, the first request of a rare route is often slow: caches are cold.
                let pause_ms = if harm == Harm::Slowness {
                    MAX_PAUSE_MS
                } else {
                    MAX_PAUSE_IF_UNUSUAL_MS
                };
                self.is_undecided(harm) && self.expects_requests(sample, pause_ms)
            })
    }

    /// Whether more requests are likely: they came at least every `pause_ms`, and have not stopped.
    fn expects_requests(&self, sample: &Sample, pause_ms: u64) -> bool {
        let silent_in_watch_ms = sample.silent_ms.min(self.watched_ms);
        sample.comes_every(pause_ms) && silent_in_watch_ms < MAX_SILENCE_MS
    }

    /// Whether more requests could lead to a verdict on this harm that matters.
    fn is_undecided(&self, harm: Harm) -> bool {
        let is_decided = |finding: &&TrafficFinding| {
            finding.harm == harm
                && match finding.certainty {
                    Certainty::Clear => true,
                    // Something other than the change explains this harm. That may not hold on
                    // other routes, so give them `WATCH_MS`, the usual length of a watch.
                    Certainty::Explained => self.watched_ms >= WATCH_MS,
                    Certainty::Suspected => false,
                }
        };
        self.relevant.contains(&harm) && !self.findings.iter().any(is_decided)
    }
}
