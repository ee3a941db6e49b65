//! Draws the nodes' traffic from a [`Scenario`], and runs a rollout on it by the leader's rules.

use kctl_protocol::routes::{
    ROUTE_WATCH_MS, RouteCounts, RouteLabel, RouteLedger, RouteReport, RouteSet,
};
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, History, SLICE_MS, Slice, Timeline};
use kctl_protocol::traffic::TrafficReport;
use kctl_rollout::traffic::verdict::change::NodeChangeTraffic;
use kctl_rollout::traffic::verdict::finding::{Harm, TrafficFinding};
use kctl_rollout::traffic::verdict::judge;
use kctl_rollout::traffic::verdict::routes::{NodeRoutes, RouteChange, judge_routes};
use kctl_rollout::traffic::watch::{
    PeerCandidates, RouteWatch, WatchLength, WatchProgress, WatchedNode,
};
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::scenario::{BASELINE_MS, NODES, Route, Scenario, ServiceQuality, poisson};

pub const CANARY: usize = 0;
const SECOND_WAVE: [usize; 2] = [1, 2];
/// How long a reload takes, with its proof.
const RELOAD_MS: u64 = 2_500;
const OPERATION_START: Timestamp = Timestamp(BASELINE_MS - RELOAD_MS);
const WATCH_KEY: &str = "upgrade";

/// Draws the answers to about so many `requests`, of which the part `denied` gets a 401 at once.
fn draw_answers(
    rng: &mut SmallRng,
    requests: f64,
    denied: f64,
    service: ServiceQuality,
    logs_times: bool,
) -> RouteCounts {
    let admitted = requests * (1.0 - denied);
    let without_5xx = admitted * (1.0 - service.server_errors);
    let mut counts = RouteCounts::default();
    if denied > 0.0 {
        counts += RouteCounts::of(
            poisson(rng, requests * denied) as u32,
            401,
            logs_times.then_some(0),
        );
    }
    for (status, mean, latency_ms) in [
        (500, admitted * service.server_errors, service.latency_ms),
        (404, without_5xx * service.client_errors, service.latency_ms),
        (
            200,
            without_5xx * (1.0 - service.client_errors),
            service.latency_ms,
        ),
    ] {
        let count = poisson(rng, mean);
        if count > 0 {
            // Times have a long tail: half of the mean is fixed, and half is exponential.
            let time_ms = logs_times.then(|| latency_ms * (1.0 - rng.random::<f64>().ln()) / 2.0);
            counts += RouteCounts::of(count as u32, status, time_ms.map(|ms| ms as u32));
        }
    }
    counts
}

fn select_plugin_routes(scenario: &Scenario) -> RouteSet {
    let mut set = RouteSet::default();
    for (key, route) in (0..)
        .zip(&scenario.routes)
        .filter(|(_, route)| route.has_plugin)
    {
        let label = RouteLabel {
            name: format!("r{key}"),
            is_certain: true,
            ..RouteLabel::default()
        };
        set.members.insert(key, label);
        set.route_count += 1;
        let pool = set.pools.entry(route.config).or_default();
        pool.name = format!("service s{}", route.config);
        pool.members.push(key);
    }
    set.pools.retain(|_, pool| pool.members.len() > 1);
    for key in set.pools.values().flat_map(|pool| &pool.members) {
        set.members.get_mut(key).unwrap().is_pooled = true;
    }
    set
}

pub struct Rollout {
    scenario: Scenario,
    rng: SmallRng,
    pub now: u64,
    pub timelines: [Timeline; NODES],
    pub reloaded_at: [Option<u64>; NODES],
    plugin_routes: RouteSet,
    ledgers: [RouteLedger; NODES],
    reports: [TrafficReport; NODES],
}

impl Rollout {
    pub fn new(scenario: Scenario, rng: SmallRng) -> Self {
        let mut ledgers: [RouteLedger; NODES] = Default::default();
        for ledger in &mut ledgers {
            ledger.mark_change(OPERATION_START);
        }
        Self {
            plugin_routes: select_plugin_routes(&scenario),
            ledgers,
            reports: Default::default(),
            scenario,
            rng,
            now: 0,
            timelines: Default::default(),
            reloaded_at: [None; NODES],
        }
    }

    /// Lets the time of one slice pass.
    pub fn tick(&mut self) {
        self.now += SLICE_MS;
        for node in 0..NODES {
            let slice = self.draw_slice(node);
            self.timelines[node].push(slice, Timestamp(self.now));
            if self.now >= BASELINE_MS && !self.scenario.routes.is_empty() {
                self.reports[node] = self.build_report(node);
            }
        }
    }

    fn build_report(&self, node: usize) -> TrafficReport {
        let ledger = &self.ledgers[node];
        let changed_at = self.reloaded_at[node].map_or(OPERATION_START, Timestamp);
        let watched = ledger.report(&self.plugin_routes, changed_at);
        TrafficReport {
            busy: true,
            timeline: self.timelines[node].clone(),
            routes: Some(RouteReport {
                later: None,
                all: ledger.all().clone(),
                watches: [(WATCH_KEY.to_owned(), watched)].into(),
            }),
            ..TrafficReport::default()
        }
    }

    fn reload(&mut self, node: usize) {
        self.reloaded_at[node] = Some(self.now);
        self.ledgers[node].mark_change(Timestamp(self.now));
    }

    fn routes(&self, node: usize) -> Option<NodeRoutes<'_>> {
        NodeRoutes::of(&self.reports[node], WATCH_KEY, Timestamp(self.now))
    }

    fn draw_slice(&mut self, node: usize) -> Slice {
        let scenario = &self.scenario;
        let rng = &mut self.rng;
        let release_age_ms = self.reloaded_at[node].map(|at| self.now - at);
        let now = Timestamp(self.now);
        let ledger = &mut self.ledgers[node];
        ledger.advance(now, (now > OPERATION_START).then_some(OPERATION_START));

        // Requests come in bursts.
        let requests_per_ms = scenario.rates[node] * rng.random_range(0.5..1.5) / 1000.0;
        let counts_by_route = !scenario.routes.is_empty();
        let routes = if counts_by_route {
            &scenario.routes[..]
        } else {
            &[Route::WHOLE_NODE]
        };
        let mut total = RouteCounts::default();
        let mut latency_ms = 0.0;
        for (key, route) in (0..).zip(routes) {
            let service = scenario.service_at(route, self.now, release_age_ms);
            let is_open =
                scenario.accepts_wrong_keys && route.is_harmed && release_age_ms.is_some();
            let denied = if is_open { 0.0 } else { route.wrong_keys };
            let requests = requests_per_ms * SLICE_MS as f64 * route.share;
            let counts = draw_answers(rng, requests, denied, service, scenario.logs_times);
            if counts_by_route {
                ledger.record(route.has_plugin.then_some(key), counts, now);
            }
            total += counts;
            latency_ms += route.share * (1.0 - denied) * service.latency_ms;
        }

        // By Little's law, the requests in flight are their rate times their latency.
        let in_flight = poisson(rng, requests_per_ms * latency_ms) + scenario.websockets;
        let is_starting = release_age_ms.is_some_and(|age_ms| age_ms <= scenario.start_ms);
        let waited_ms = if is_starting {
            SLICE_MS
        } else {
            rng.random_range(1..20)
        };

        Slice {
            counts: Counts {
                readings: 1,
                in_flight,
                waited_ms,
                ..total.into()
            },
            least_in_flight: Some(in_flight),
            memory: 0,
            is_reload: release_age_ms == Some(SLICE_MS),
            // Websockets keep the old workers alive.
            has_old_workers: release_age_ms.is_some() && scenario.websockets > 0,
        }
    }

    pub fn history(&self, node: usize) -> History<'_> {
        self.timelines[node].ending_at(Timestamp(self.now))
    }

    fn findings(&self, node: usize) -> Vec<TrafficFinding> {
        let Some(at) = self.reloaded_at[node].map(Timestamp) else {
            return Vec::new();
        };
        let candidates = PeerCandidates {
            unchanged: (0..NODES)
                .filter(|peer| self.reloaded_at[*peer].is_none())
                .collect(),
            of_earlier_waves: vec![CANARY],
        };
        let has_second_wave_begun = self.reloaded_at[SECOND_WAVE[0]].is_some();
        let is_in_current_wave = node != CANARY || !has_second_wave_begun;
        let peers = candidates.choose(is_in_current_wave);
        // The canary has no peers once all nodes have changed. Its wave has passed by then, and the
        // leader does not fail it for worse traffic that it cannot compare with another node's.
        if peers.is_empty() {
            return Vec::new();
        }
        let histories: Vec<_> = peers.iter().map(|peer| self.history(*peer)).collect();
        let mut findings = judge(NodeChangeTraffic {
            node: self.history(node),
            at,
            from: at,
            peers: &histories,
        });
        if let Some(node) = self.routes(node) {
            let peers: Vec<_> = peers.iter().filter_map(|peer| self.routes(*peer)).collect();
            findings.extend(judge_routes(RouteChange {
                node,
                at,
                from: at,
                peers: &peers,
                reverted: &[],
            }));
        }
        findings
    }

    /// Runs until `is_over`. Returns the first clear finding as an error.
    pub fn run_until(&mut self, is_over: impl Fn(&Self) -> bool) -> Result<(), TrafficFinding> {
        while !is_over(self) {
            self.tick();
            if let Some(finding) = (0..NODES)
                .flat_map(|node| self.findings(node))
                .find(TrafficFinding::is_clear)
            {
                return Err(finding);
            }
        }
        Ok(())
    }

    fn list_watched(&self, nodes: &[usize]) -> Vec<WatchedNode<'_>> {
        let watched = nodes.iter().filter_map(|node| {
            let changed_at = Timestamp(self.reloaded_at[*node]?);
            Some(WatchedNode {
                routes: self.routes(*node)?,
                changed_at,
                served_at: changed_at,
                reverted: Vec::new(),
            })
        });
        watched.collect()
    }

    fn is_watch_over(&self, wave: &[usize], earlier: &[usize]) -> bool {
        let length = if earlier.is_empty() {
            WatchLength::Full
        } else {
            WatchLength::Brief
        };
        let mut findings = Vec::new();
        let mut watched_ms = 0;
        for node in wave {
            let started_at = self.reloaded_at[*node].unwrap() + SLICE_MS;
            watched_ms = self.now.saturating_sub(started_at);
            let progress = WatchProgress {
                length,
                counts_by_route: !self.scenario.routes.is_empty(),
                watched_ms,
                requests: Some(self.history(*node).since(Timestamp(started_at)).requests),
                is_plugin_in_use: true,
                has_lagging_peer: false,
            };
            let on_node = self.findings(*node);
            if progress
                .find_awaited(on_node.iter().any(TrafficFinding::awaits_node))
                .is_some()
            {
                return false;
            }
            findings.extend(on_node);
        }
        let watch = RouteWatch {
            nodes: &self.list_watched(wave),
            findings: findings.iter().collect(),
            earlier: &self.list_watched(earlier),
            relevant: &Harm::ALL,
            length,
            watched_ms,
            now: Timestamp(self.now),
        };
        watched_ms >= ROUTE_WATCH_MS || watch.find_awaited().is_none()
    }

    pub fn run_first_wave(&mut self) -> Result<(), TrafficFinding> {
        self.run_until(|rollout| rollout.now >= BASELINE_MS)?;
        self.reload(CANARY);
        self.run_until(|rollout| rollout.is_watch_over(&[CANARY], &[]))
    }

    /// Runs a whole rollout. Returns the finding that stops it as an error.
    pub fn run(scenario: Scenario, rng: SmallRng) -> Result<(), TrafficFinding> {
        let mut rollout = Self::new(scenario, rng);
        rollout.run_first_wave()?;

        for node in SECOND_WAVE {
            let reload_end = rollout.now + RELOAD_MS;
            rollout.run_until(|rollout| rollout.now >= reload_end)?;
            rollout.reload(node);
        }
        rollout.run_until(|rollout| rollout.is_watch_over(&SECOND_WAVE, &[CANARY]))
    }
}
