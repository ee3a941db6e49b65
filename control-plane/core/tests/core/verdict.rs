//! Measures how often the verdict on traffic is wrong, in seeded rollouts on three nodes.
//! `docs/traffic.md` quotes these figures.
//!
//! A [`Scenario`] describes the traffic. A [`Rollout`] draws the nodes' timelines from it, and
//! reloads node 0 as the first wave, then nodes 1 and 2 as the second. The leader's own rules
//! choose the peers, judge the nodes, and end each watch.
//!
//! A *peer* is a node that the changed one is compared with. A *watch* is the time for which a wave
//! waits for traffic. A timeline is a list of *slices*, each with the counts of a short time.
//!
//! A finding is *clear* if the change has surely caused the harm, which stops the rollout. A
//! *suspected* finding only extends the watch.

use std::ops::Range;

use kctl_core::rollout::traffic::verdict::{Certainty, Change, Finding, Harm, judge};
use kctl_core::rollout::traffic::watch::{PeerCandidates, WatchLength, WatchProgress};
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{Counts, History, SLICE_MS, Slice, Timeline};
use kctl_shared::traffic::WATCH_MS;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

const HEALTHY_ROLLOUTS: u64 = 10_000;
const HARMFUL_ROLLOUTS: u64 = 500;
const NODES: usize = 3;
const CANARY: usize = 0;
const SECOND_WAVE: [usize; 2] = [1, 2];
/// The time before the first reload.
const BASELINE_MS: u64 = 30_000;
/// How long a reload takes, with its proof.
const RELOAD_MS: u64 = 2_500;
/// What cold caches add to the latency.
const COLD_CACHE_LATENCY_MS: f64 = 300.0;
/// Above this mean, a normal distribution stands in for Poisson's.
const MAX_EXACT_POISSON_MEAN: f64 = 30.0;

/// How well requests are served: the shares of 4xx and 5xx, and their latency.
#[derive(Clone, Copy, Debug, Default)]
struct ServiceQuality {
    client_errors: f64,
    server_errors: f64,
    latency_ms: f64,
}

impl ServiceQuality {
    /// Adds the errors and latency of an independent cause.
    fn plus(self, more: Self) -> Self {
        Self {
            client_errors: self.client_errors + (1.0 - self.client_errors) * more.client_errors,
            server_errors: self.server_errors + (1.0 - self.server_errors) * more.server_errors,
            latency_ms: self.latency_ms + more.latency_ms,
        }
    }
}

fn with_5xx(share: f64) -> ServiceQuality {
    ServiceQuality {
        server_errors: share,
        ..ServiceQuality::default()
    }
}

fn with_4xx(share: f64) -> ServiceQuality {
    ServiceQuality {
        client_errors: share,
        ..ServiceQuality::default()
    }
}

fn with_latency(latency_ms: f64) -> ServiceQuality {
    ServiceQuality {
        latency_ms,
        ..ServiceQuality::default()
    }
}

fn pick<T: Copy>(rng: &mut SmallRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

/// Draws a count from the Poisson distribution.
fn poisson(rng: &mut SmallRng, mean: f64) -> u64 {
    if mean > MAX_EXACT_POISSON_MEAN {
        // The sum of 12 uniform numbers is about normal, with mean 6 and variance 1.
        let normal = (0..12).map(|_| rng.random::<f64>()).sum::<f64>() - 6.0;
        return (mean + normal * mean.sqrt()).round() as u64;
    }
    // Count how many exponentially distributed gaps fit into the mean.
    let mut remainder = mean;
    let mut count = 0;
    loop {
        remainder += rng.random::<f64>().ln();
        if remainder < 0.0 {
            return count;
        }
        count += 1;
    }
}

/// Errors or latency that an upstream or a wave of bots adds on all nodes.
#[derive(Debug, Default)]
struct Trouble {
    effect: ServiceQuality,
    during_ms: Range<u64>,
}

#[derive(Debug, Default)]
struct Scenario {
    /// Requests a second on each node.
    rates: [f64; NODES],
    usual: ServiceQuality,
    websockets: u64,
    /// What the release adds.
    release: ServiceQuality,
    /// For how long after a reload the caches are cold.
    cold_ms: u64,
    /// For how long after a reload the new workers keep the agent waiting.
    start_ms: u64,
    trouble: Trouble,
}

impl Scenario {
    /// Draws a scenario with a harmless release. Three in four have trouble from another cause.
    fn healthy(rng: &mut SmallRng) -> Self {
        let mut rates = [pick(rng, &[2.0, 5.0, 20.0, 20.0, 100.0, 1_000.0]); NODES];
        // Sometimes one node has ten times the traffic of the others.
        let imbalance = pick(rng, &[1.0, 1.0, 10.0]);
        rates[pick(rng, &[0, 1, 2])] *= imbalance;

        let usual = ServiceQuality {
            client_errors: pick(rng, &[0.0, 0.02, 0.33]),
            server_errors: pick(rng, &[0.0, 0.001, 0.02]),
            latency_ms: pick(rng, &[2.0, 20.0, 200.0]),
        };
        let effect = match pick(rng, &[0, 1, 2, 3]) {
            0 => ServiceQuality::default(),
            1 => with_5xx(pick(rng, &[0.1, 0.5, 1.0])),
            2 => with_latency(pick(rng, &[300.0, 1_000.0, 3_000.0])),
            _ => with_4xx(pick(rng, &[0.2, 0.6])),
        };
        let websockets = pick(rng, &[0, 50]);
        let cold_ms = pick(rng, &[0, 1_000, 3_000]);
        let start_ms = pick(rng, &[0, 500]);

        // In at least half of the scenarios, the trouble begins around the rollout.
        let earliest = pick(rng, &[0, BASELINE_MS - 3_000]);
        let start = rng.random_range(earliest..BASELINE_MS + 15_000);
        let trouble = Trouble {
            effect,
            during_ms: start..start + rng.random_range(1_000..30_000),
        };
        Self {
            rates,
            usual,
            websockets,
            release: ServiceQuality::default(),
            cold_ms,
            start_ms,
            trouble,
        }
    }

    /// What requests get at `now` on a node that has run the release for `release_age_ms`, if at
    /// all.
    fn service_at(&self, now: u64, release_age_ms: Option<u64>) -> ServiceQuality {
        let mut service = self.usual;
        if self.trouble.during_ms.contains(&now) {
            service = service.plus(self.trouble.effect);
        }
        if let Some(age_ms) = release_age_ms {
            service = service.plus(self.release);
            if age_ms <= self.cold_ms {
                service = service.plus(with_latency(COLD_CACHE_LATENCY_MS));
            }
        }
        service
    }
}

struct Rollout {
    scenario: Scenario,
    rng: SmallRng,
    now: u64,
    timelines: [Timeline; NODES],
    reloaded_at: [Option<u64>; NODES],
}

impl Rollout {
    fn new(scenario: Scenario, rng: SmallRng) -> Self {
        Self {
            scenario,
            rng,
            now: 0,
            timelines: Default::default(),
            reloaded_at: [None; NODES],
        }
    }

    /// Lets the time of one slice pass.
    fn tick(&mut self) {
        self.now += SLICE_MS;
        for node in 0..NODES {
            let slice = self.draw_slice(node);
            self.timelines[node].push(slice, Timestamp(self.now));
        }
    }

    fn draw_slice(&mut self, node: usize) -> Slice {
        let scenario = &self.scenario;
        let rng = &mut self.rng;
        let release_age_ms = self.reloaded_at[node].map(|at| self.now - at);
        let service = scenario.service_at(self.now, release_age_ms);

        // Requests come in bursts.
        let requests_per_ms = scenario.rates[node] * rng.random_range(0.5..1.5) / 1000.0;
        let mut draw_answers = |share: f64| poisson(rng, requests_per_ms * SLICE_MS as f64 * share);
        let share_without_5xx = 1.0 - service.server_errors;
        let server_errors = draw_answers(service.server_errors);
        let client_errors = draw_answers(share_without_5xx * service.client_errors);
        let successes = draw_answers(share_without_5xx * (1.0 - service.client_errors));

        // By Little's law, the requests in flight are their rate times their latency.
        let in_flight = poisson(rng, requests_per_ms * service.latency_ms) + scenario.websockets;
        let is_starting = release_age_ms.is_some_and(|age_ms| age_ms <= scenario.start_ms);
        let waited_ms = if is_starting {
            SLICE_MS
        } else {
            rng.random_range(1..20)
        };

        Slice {
            counts: Counts {
                requests: successes + client_errors + server_errors,
                successes,
                client_errors,
                server_errors,
                readings: 1,
                in_flight,
                waited_ms,
                ..Counts::default()
            },
            least_in_flight: Some(in_flight),
            memory: 0,
            is_reload: release_age_ms == Some(SLICE_MS),
            // Websockets keep the old workers alive.
            has_old_workers: release_age_ms.is_some() && scenario.websockets > 0,
        }
    }

    fn history(&self, node: usize) -> History<'_> {
        self.timelines[node].ending_at(Timestamp(self.now))
    }

    fn findings(&self, node: usize) -> Vec<Finding> {
        let Some(at) = self.reloaded_at[node].map(Timestamp) else {
            return Vec::new();
        };
        let candidates = PeerCandidates {
            unchanged: (0..NODES)
                .filter(|peer| self.reloaded_at[*peer].is_none())
                .map(|peer| self.history(peer))
                .collect(),
            of_earlier_waves: vec![self.history(CANARY)],
        };
        let has_second_wave_begun = self.reloaded_at[SECOND_WAVE[0]].is_some();
        let is_in_current_wave = node != CANARY || !has_second_wave_begun;
        let peers = candidates.choose(is_in_current_wave);
        // The canary has no peers once all nodes have changed. Its wave has passed by then, and the
        // leader does not fail it for worse traffic that it cannot compare with another node's.
        if peers.is_empty() {
            return Vec::new();
        }
        judge(Change {
            node: self.history(node),
            at,
            from: at,
            peers,
        })
    }

    /// Runs until `is_over`. Returns the first clear finding as an error.
    fn run_until(&mut self, is_over: impl Fn(&Self) -> bool) -> Result<(), Finding> {
        while !is_over(self) {
            self.tick();
            if let Some(finding) = (0..NODES)
                .flat_map(|node| self.findings(node))
                .find(Finding::is_clear)
            {
                return Err(finding);
            }
        }
        Ok(())
    }

    fn is_watch_over(&self, node: usize, length: WatchLength) -> bool {
        let started_at = self.reloaded_at[node].unwrap() + SLICE_MS;
        let progress = WatchProgress {
            length,
            watched_ms: self.now.saturating_sub(started_at),
            requests: Some(self.history(node).since(Timestamp(started_at)).requests),
            is_plugin_in_use: true,
            has_lagging_peer: false,
        };
        !progress.is_open(|| self.findings(node).iter().any(Finding::is_suspected))
    }

    /// Runs a whole rollout. Returns the finding that stops it as an error.
    fn run(scenario: Scenario, rng: SmallRng) -> Result<(), Finding> {
        let mut rollout = Self::new(scenario, rng);
        rollout.run_until(|rollout| rollout.now >= BASELINE_MS)?;

        rollout.reloaded_at[CANARY] = Some(rollout.now);
        rollout.run_until(|rollout| rollout.is_watch_over(CANARY, WatchLength::Full))?;

        for node in SECOND_WAVE {
            let reload_end = rollout.now + RELOAD_MS;
            rollout.run_until(|rollout| rollout.now >= reload_end)?;
            rollout.reloaded_at[node] = Some(rollout.now);
        }
        rollout.run_until(|rollout| {
            SECOND_WAVE
                .iter()
                .all(|node| rollout.is_watch_over(*node, WatchLength::Brief))
        })
    }
}

#[test]
fn fewer_than_one_healthy_rollout_in_a_thousand_is_stopped() {
    let mut alarms = Vec::new();
    for seed in 0..HEALTHY_ROLLOUTS {
        let mut rng = SmallRng::seed_from_u64(seed);
        let scenario = Scenario::healthy(&mut rng);
        let description = format!("{scenario:?}");
        if let Err(finding) = Rollout::run(scenario, rng) {
            alarms.push(format!("seed {seed}: {}; {description}", finding.figures));
        }
    }
    println!(
        "{} false alarms in {HEALTHY_ROLLOUTS} healthy rollouts\n{}",
        alarms.len(),
        alarms.join("\n")
    );
    assert!((alarms.len() as u64) < HEALTHY_ROLLOUTS / 1_000);
}

/// A harmful release of a size that the verdict must find.
struct HarmCase {
    /// Requests a second on each node.
    rate: f64,
    usual: ServiceQuality,
    /// What the release adds to the usual errors and latency.
    release: ServiceQuality,
    /// The expected finding.
    harm: Harm,
}

#[test]
fn harm_of_the_documented_size_is_found_99_times_in_100() {
    let flawless = ServiceQuality::default();
    let cases = [
        HarmCase {
            rate: 2.0,
            usual: flawless,
            release: with_5xx(0.6),
            harm: Harm::ServerErrors,
        },
        HarmCase {
            rate: 20.0,
            usual: flawless,
            release: with_5xx(0.1),
            harm: Harm::ServerErrors,
        },
        HarmCase {
            rate: 200.0,
            usual: flawless,
            release: with_5xx(0.04),
            harm: Harm::ServerErrors,
        },
        HarmCase {
            rate: 20.0,
            usual: flawless,
            release: with_4xx(0.15),
            harm: Harm::Rejections,
        },
        HarmCase {
            rate: 20.0,
            usual: with_4xx(0.33),
            release: with_4xx(0.6),
            harm: Harm::Rejections,
        },
        HarmCase {
            rate: 20.0,
            usual: with_latency(20.0),
            release: with_latency(300.0),
            harm: Harm::Slowness,
        },
        HarmCase {
            rate: 200.0,
            usual: with_latency(20.0),
            release: with_latency(100.0),
            harm: Harm::Slowness,
        },
    ];

    let mut missed = Vec::new();
    for HarmCase {
        rate,
        usual,
        release,
        harm,
    } in cases
    {
        let is_found = |seed: &u64| {
            let scenario = Scenario {
                rates: [rate; NODES],
                usual,
                release,
                ..Scenario::default()
            };
            Rollout::run(scenario, SmallRng::seed_from_u64(*seed))
                .is_err_and(|finding| finding.harm == harm)
        };
        let found = (0..HARMFUL_ROLLOUTS).filter(is_found).count() as u64;
        println!(
            "{found} of {HARMFUL_ROLLOUTS} at {rate} requests a second: \
             {release:?} on top of {usual:?}"
        );
        if 100 * found < 99 * HARMFUL_ROLLOUTS {
            missed.push((rate, release));
        }
    }
    assert!(missed.is_empty(), "{missed:?}");
}

#[test]
fn peers_with_hardly_any_traffic_do_not_hide_harm() {
    for seed in 0..20 {
        let release = with_5xx(0.5);
        let scenario = Scenario {
            rates: [20.0, 0.2, 0.2],
            release,
            ..Scenario::default()
        };
        assert!(
            Rollout::run(scenario, SmallRng::seed_from_u64(seed)).is_err(),
            "seed {seed}"
        );
    }
}

#[test]
fn an_outage_that_is_over_does_not_hide_harm() {
    let outage = with_5xx(1.0);
    for seed in 0..20 {
        let release = with_5xx(0.25);
        let trouble = Trouble {
            effect: outage,
            during_ms: 0..BASELINE_MS / 2,
        };
        let scenario = Scenario {
            rates: [20.0; NODES],
            release,
            trouble,
            ..Scenario::default()
        };
        assert!(
            Rollout::run(scenario, SmallRng::seed_from_u64(seed)).is_err(),
            "seed {seed}"
        );
    }
}

#[test]
fn workers_that_hang_are_found_however_slow_or_short_the_past_was() {
    let all_slices = usize::MAX;
    // The usual latency, and how many slices of its past the canary has.
    for (latency_ms, kept_slices) in [
        (20.0, all_slices),
        (1_000.0, all_slices),
        (8_000.0, all_slices),
        (20.0, 1),
    ] {
        let usual = with_latency(latency_ms);
        let scenario = Scenario {
            rates: [20.0; NODES],
            usual,
            ..Scenario::default()
        };
        let mut rollout = Rollout::new(scenario, SmallRng::seed_from_u64(0));
        rollout
            .run_until(|rollout| rollout.now >= BASELINE_MS)
            .unwrap();

        // From the reload on, the canary answers neither clients nor the agent.
        let mut hung_timeline = rollout.timelines[CANARY].clone();
        hung_timeline
            .slices
            .drain(..hung_timeline.slices.len().saturating_sub(kept_slices));
        while rollout.now < BASELINE_MS + WATCH_MS {
            rollout.tick();
            let counts = Counts {
                waited_ms: SLICE_MS,
                ..Counts::default()
            };
            let is_reload = rollout.now == BASELINE_MS + SLICE_MS;
            hung_timeline.push(
                Slice {
                    counts,
                    is_reload,
                    ..Slice::default()
                },
                Timestamp(rollout.now),
            );
        }

        let at = Timestamp(BASELINE_MS);
        let peers = [rollout.history(1), rollout.history(2)];
        let findings = judge(Change {
            node: hung_timeline.ending_at(hung_timeline.until),
            at,
            from: at,
            peers: &peers,
        });
        let slowness = findings
            .iter()
            .find(|finding| finding.harm == Harm::Slowness);
        assert!(
            slowness.is_some_and(Finding::is_clear),
            "{latency_ms}: {findings:?}"
        );
    }
}

#[test]
fn trouble_that_began_a_moment_before_is_not_blamed_on_the_change_of_a_single_node() {
    let outage = with_5xx(1.0);
    // A lasting outage begins `lead_ms` before the reload.
    for (seed, lead_ms) in (0..40).zip([500, 1_000, 1_500, 2_500].into_iter().cycle()) {
        let trouble = Trouble {
            effect: outage,
            during_ms: BASELINE_MS - lead_ms..u64::MAX,
        };
        let scenario = Scenario {
            rates: [100.0; NODES],
            trouble,
            ..Scenario::default()
        };
        let mut rollout = Rollout::new(scenario, SmallRng::seed_from_u64(seed));
        rollout
            .run_until(|rollout| rollout.now >= BASELINE_MS)
            .unwrap();

        rollout.reloaded_at[CANARY] = Some(BASELINE_MS);
        let at = Timestamp(BASELINE_MS);
        while rollout.now < BASELINE_MS + WATCH_MS {
            rollout.tick();
            let findings = judge(Change {
                node: rollout.history(CANARY),
                at,
                from: at,
                peers: &[],
            });
            assert_eq!(findings, [], "seed {seed}, {lead_ms} ms before");
        }
    }
}

#[test]
fn cold_caches_on_two_nodes_are_no_finding() {
    let usual = with_latency(2.0);
    let scenario = Scenario {
        rates: [100.0; NODES],
        usual,
        cold_ms: 1_000,
        ..Scenario::default()
    };
    let mut rollout = Rollout::new(scenario, SmallRng::seed_from_u64(1));
    while rollout.now < BASELINE_MS {
        rollout.tick();
    }
    rollout.reloaded_at = [Some(BASELINE_MS); NODES];
    while rollout.now < BASELINE_MS + 1_000 {
        rollout.tick();
    }

    // Alone, a cold node looks slow. A peer that is just as cold explains that.
    let node = rollout.history(CANARY);
    let other = rollout.history(1);
    let at = Timestamp(BASELINE_MS);
    let alone = Change {
        node,
        at,
        from: at,
        peers: &[],
    };
    assert_eq!(judge(alone)[0].certainty, Certainty::Suspected);
    assert_eq!(
        judge(Change {
            peers: &[other],
            ..alone
        }),
        []
    );
}
