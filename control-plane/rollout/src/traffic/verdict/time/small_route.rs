//! Finds a small route that has become slow or hangs, on a quiet node, without times in the log.
//!
//! Such a route hardly moves the node's mean latency. But each of its slow requests stays in
//! flight, where the agent's readings count it. By Little's law, the additional requests in flight,
//! divided by the route's rate, are the time that each request has gained.

use kctl_protocol::evidence::format_latency;
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, History};

use super::baseline::MIN_BASELINE_REQUESTS;
use super::estimate::{find_lowest_reading, mean_in_flight};
use crate::traffic::verdict::change::{NodeChangeTraffic, measure_baseline, measure_just_before};
use crate::traffic::verdict::finding::{Certainty, Harm, Patience, TrafficFinding};
use crate::traffic::verdict::routes::{MIN_ROUTE_ANSWERS, NodeRoutes, TestedRequests};

/// Three windows of this length must be slow in a row.
const WINDOW_MS: u64 = 4_000;
/// Old workers leave and new ones connect to Kong's event broker meanwhile, which hides requests.
const SETTLING_MS: u64 = 1_500;
const MIN_READINGS: u64 = 3;
/// With more requests in flight than this, chance hides those of a small route.
const MAX_USUAL_IN_FLIGHT: f64 = 0.5;
const MIN_ADDED_IN_FLIGHT: f64 = 0.35;
/// A short time has few readings, so it needs only this part of that rise.
const PART_IN_SHORT_TIME: f64 = 0.4;
/// A rise by this much just before the change is no chance, and so belongs to the usual load.
const EARLY_RISE: f64 = 0.5;
const MIN_DEVIATIONS: f64 = 3.0;
const MIN_ADDED_MS: f64 = 500.0;
/// The mean reading lies at least this far above the lowest if the added requests come and go. A
/// websocket or one long download stays.
const MIN_TURNOVER: f64 = 0.1;

/// A route is stuck if its answers are rarer than before by this factor, and this many are missing.
const STUCK_FACTOR: f64 = 3.0;
const MIN_MISSING_ANSWERS: f64 = 6.0;
/// The time before the change that gives a route's usual rate.
const ROUTE_PAST_MS: u64 = 20_000;

/// The answers of one changed route.
struct RouteFlow<'a> {
    name: &'a str,
    has_times: bool,
    /// Since the change.
    answers: u64,
    usual_per_ms: f64,
}

impl RouteFlow<'_> {
    /// Whether its clients wait so long that they send far less, or get no answer at all.
    fn is_stuck(&self, ms: u64) -> bool {
        let answers = self.answers as f64;
        let expected = self.usual_per_ms * ms as f64;
        answers * STUCK_FACTOR <= expected && expected - answers >= MIN_MISSING_ANSWERS
    }
}

pub(in crate::traffic) fn find_slow_route(
    change: NodeChangeTraffic<'_>,
    routes: NodeRoutes<'_>,
) -> Option<TrafficFinding> {
    let at = routes.node_time(change.at);
    let from = routes.node_time(change.from);
    let flows = routes.watched.listed.values().map(|route| {
        let past = route.series.between(at.minus_ms(ROUTE_PAST_MS)..at);
        RouteFlow {
            name: &route.label.name,
            has_times: routes.report.blind_spots.times.is_none(),
            answers: route.series.since(from).answers(),
            usual_per_ms: past.answers() as f64 / ROUTE_PAST_MS as f64,
        }
    });
    judge_flows(change, flows)
}

fn judge_flows<'a>(
    change: NodeChangeTraffic<'_>,
    routes: impl Iterator<Item = RouteFlow<'a>>,
) -> Option<TrafficFinding> {
    let usual = UsualLoad::measure(change.node, change.at)?;
    let history = change.comparable_history();
    let since = history.since(change.from);
    // Requests also wait for an upstream that is down.
    if since.upstream_errors > 0 || usual.moving > MAX_USUAL_IN_FLIGHT {
        return None;
    }
    let settled_at = change.from.plus_ms(SETTLING_MS);
    let settled = history.since(settled_at);
    let is_early = settled.ms < 3 * WINDOW_MS;
    let added = usual.find_added(settled, if is_early { PART_IN_SHORT_TIME } else { 1.0 })?;
    let is_shared = |peer: &History<'_>| {
        let usual = UsualLoad::measure(*peer, change.at);
        usual.is_some_and(|usual| {
            usual
                .find_added(peer.since(settled_at), PART_IN_SHORT_TIME)
                .is_some()
        })
    };
    if change.peers.iter().any(is_shared) {
        return None;
    }

    let added_ms = |answers: u64| added * since.ms as f64 / answers.max(1) as f64;
    // Logged times are judged elsewhere, but a request that hangs is not logged.
    let route = routes
        .filter(|route| added_ms(route.answers) >= MIN_ADDED_MS)
        .filter(|route| !route.has_times || route.answers == 0)
        .max_by_key(|route| (route.is_stuck(since.ms), route.answers))?;
    let is_stuck = route.is_stuck(since.ms);
    let has_evidence = is_stuck || route.answers >= MIN_ROUTE_ANSWERS;
    if !is_early && !(has_evidence && usual.is_lastingly_exceeded(history)) {
        return None;
    }
    let is_beyond_chance = usual.is_significant(added, settled) && usual.has_turnover(history);
    let certainty = if !is_early && (is_stuck || is_beyond_chance) {
        Certainty::Clear
    } else {
        Certainty::Suspected
    };
    let effect = match route.answers {
        0 => "has had no answer".to_owned(),
        answers => format!(
            "seems to take {} longer",
            format_latency(added_ms(answers) as u64)
        ),
    };
    Some(TrafficFinding {
        harm: Harm::Slowness,
        certainty,
        patience: Patience::OfRoute,
        tested: TestedRequests::Total,
        figures: format!(
            "{added:.1} more requests are in flight since the change, and route {} {effect}",
            route.name
        ),
    })
}

/// The requests that a node had in flight before a change.
struct UsualLoad {
    mean: f64,
    /// The part of `mean` that is not always there.
    moving: f64,
    readings: f64,
    requests_per_ms: f64,
}

impl UsualLoad {
    fn measure(node: History<'_>, at: Timestamp) -> Option<Self> {
        let past = measure_baseline(node, at);
        if past.readings < MIN_READINGS || past.requests < MIN_BASELINE_REQUESTS {
            return None;
        }
        let earlier = mean_in_flight(past, 0.0);
        let lately = mean_in_flight(measure_just_before(node, at), 0.0);
        let mean = if lately >= earlier + EARLY_RISE {
            lately
        } else {
            earlier
        };
        Some(Self {
            mean,
            moving: mean - find_lowest_reading(node.up_to(at), at.minus_ms(past.ms)),
            readings: past.readings as f64,
            requests_per_ms: past.requests as f64 / past.ms.max(1) as f64,
        })
    }

    /// The additional requests in flight, if neither chance nor more traffic explains them.
    fn find_added(&self, window: Counts, part: f64) -> Option<f64> {
        let growth = window.requests as f64 / (self.requests_per_ms * window.ms.max(1) as f64);
        let added = mean_in_flight(window, self.mean);
        let limit = part * MIN_ADDED_IN_FLIGHT + self.moving * (growth.max(1.0) - 0.5);
        (window.readings >= MIN_READINGS && added >= limit).then_some(added)
    }

    /// Whether the window's `added` requests are more than both samples of readings vary by. Their
    /// counts are taken as Poisson.
    fn is_significant(&self, added: f64, window: Counts) -> bool {
        // A few readings may all have missed the usual requests.
        let usual = self.moving.max(0.5 / self.readings);
        let variance = usual / self.readings + (usual + added) / window.readings as f64;
        added >= MIN_DEVIATIONS * variance.sqrt()
    }

    /// Whether each of the last three windows has additional requests.
    fn is_lastingly_exceeded(&self, node: History<'_>) -> bool {
        (0..3).all(|age| {
            let window = node
                .up_to(node.until.minus_ms(age * WINDOW_MS))
                .last(WINDOW_MS);
            self.find_added(window, PART_IN_SHORT_TIME).is_some()
        })
    }

    /// Whether those requests come and go. One long request would span the window in the middle.
    fn has_turnover(&self, node: History<'_>) -> bool {
        let before = |windows: u64| node.until.minus_ms(windows * WINDOW_MS);
        let staying = find_lowest_reading(node.up_to(before(1)), before(2));
        mean_in_flight(node.since(before(3)), staying) - self.moving >= MIN_TURNOVER
    }
}

#[cfg(test)]
mod tests {
    use kctl_protocol::timeline::{SLICE_MS, Slice, Timeline};

    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const CHANGED_AT: u64 = 30_000;
    const WATCHED_MS: u64 = 14_000;

    /// A node with 20 requests a second. `in_flight` gives the reading at each time since the change.
    fn record(in_flight: impl Fn(u64) -> u64) -> Timeline {
        record_beside(|| 0, in_flight)
    }

    /// `others` draws the requests in flight on the other routes.
    fn record_beside(mut others: impl FnMut() -> u64, in_flight: impl Fn(u64) -> u64) -> Timeline {
        let mut timeline = Timeline::default();
        for end in (SLICE_MS..=CHANGED_AT + WATCHED_MS).step_by(SLICE_MS as usize) {
            // Before the change, the agent reads once a second.
            let times = match end {
                ..=CHANGED_AT => Vec::from_iter(end.is_multiple_of(1_000).then_some(end)),
                _ => vec![end - SLICE_MS / 2, end],
            };
            let read = |at: u64| others() + at.checked_sub(CHANGED_AT + 1).map_or(0, &in_flight);
            let readings = Vec::from_iter(times.into_iter().map(read));
            let slice = Slice {
                counts: Counts {
                    requests: 10,
                    readings: readings.len() as u64,
                    in_flight: readings.iter().sum(),
                    ..Counts::default()
                },
                least_in_flight: readings.into_iter().min(),
                is_reload: end == CHANGED_AT + SLICE_MS,
                ..Slice::default()
            };
            timeline.push(slice, Timestamp(end));
        }
        timeline
    }

    fn is_stopped(node: &Timeline, peer: &Timeline, answers: u64) -> bool {
        let change = NodeChangeTraffic {
            node: node.ending_at(node.until),
            at: Timestamp(CHANGED_AT),
            from: Timestamp(CHANGED_AT),
            peers: &[peer.ending_at(peer.until)],
        };
        let route = RouteFlow {
            name: "r",
            has_times: false,
            answers,
            usual_per_ms: 0.001,
        };
        judge_flows(change, [route].into_iter()).is_some_and(|finding| finding.is_clear())
    }

    #[test]
    fn only_slow_requests_of_the_changed_route_stop_a_change() {
        let calm = record(|_| 0);
        let with_pauses = record(|ms| u64::from(ms % 1_700 < 1_200));
        let every_second = record(|ms| 1 + u64::from(ms % 1_000 < 300));
        assert!(is_stopped(&with_pauses, &calm, 8));
        assert!(is_stopped(&every_second, &calm, 12));
        assert!(is_stopped(&record(|_| 1), &calm, 0), "a request that hangs");

        assert!(
            !is_stopped(&with_pauses, &with_pauses, 8),
            "a slow upstream"
        );
        assert!(!is_stopped(&with_pauses, &calm, 200), "a quick route");
        assert!(!is_stopped(&record(|_| 1), &calm, 8), "a websocket");
        let download = record(|ms| u64::from((3_000..12_500).contains(&ms)));
        assert!(!is_stopped(&download, &calm, 8));
    }

    /// `docs/maintainers/verdicts.md` quotes these rates.
    #[test]
    fn chance_seldom_stops_a_change_and_a_quiet_node_shows_a_slow_route() {
        const CHANGES: u64 = 10_000;
        let calm = record(|_| 0);
        for (usual, least_found) in [(0.05, 9_000), (0.2, 7_500), (0.4, 4_500)] {
            let count_stopped = |in_flight: fn(u64) -> u64| {
                let stopped = (0..CHANGES).filter(|seed| {
                    let mut rng = SmallRng::seed_from_u64(*seed);
                    let others =
                        || (0..20).filter(|_| rng.random_bool(usual / 20.0)).count() as u64;
                    is_stopped(&record_beside(others, in_flight), &calm, 6)
                });
                stopped.count() as u64
            };
            let healthy = count_stopped(|_| 0);
            let slow = count_stopped(|ms| u64::from(ms % 2_200 < 1_200));
            println!("{usual} in flight: {healthy} healthy and {slow} slow of {CHANGES} stopped");
            assert!(healthy * 500 < CHANGES);
            assert!(slow >= least_found);
        }
    }
}
