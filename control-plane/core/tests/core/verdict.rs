//! How often the verdict on traffic is wrong, in seeded rollouts on three nodes. `docs/traffic.md` has these figures.
//!
//! A rollout is watched as the leader does it: the first node, then the others one after the other.

use kctl_core::rollout::traffic::verdict::{Certainty, Change, Finding, Harm, judge};
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{Counts, History, SLICE_MS, Slice, Timeline};
use kctl_shared::traffic::{WATCH_MS, WATCH_REQUESTS};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

const HEALTHY_ROLLOUTS: u64 = 10_000;
const HARMFUL_ROLLOUTS: u64 = 500;
/// The time before the first reload, and that of a reload with its proof.
const PAST_MS: u64 = 30_000;
const RELOAD_MS: u64 = 2_500;
const LATER_WAVE_MS: u64 = 1_500;

/// What requests get: the shares of 4xx and 5xx, and their time.
#[derive(Clone, Copy, Debug, Default)]
struct Service {
    client_errors: f64,
    server_errors: f64,
    ms: f64,
}

impl Service {
    fn plus(self, more: Self) -> Self {
        Self {
            client_errors: self.client_errors + (1.0 - self.client_errors) * more.client_errors,
            server_errors: self.server_errors + (1.0 - self.server_errors) * more.server_errors,
            ms: self.ms + more.ms,
        }
    }
}

#[derive(Debug, Default)]
struct Scenario {
    /// Requests a second.
    rates: [f64; 3],
    usual: Service,
    websockets: u64,
    /// What the release adds.
    release: Service,
    /// For how many milliseconds after a reload requests take 300 ms more, and for how many new workers answer nothing.
    cold_ms: u64,
    start_ms: u64,
    /// What an upstream or a wave of bots adds on all nodes, and when.
    trouble: (Service, std::ops::Range<u64>),
}

impl Scenario {
    fn healthy(rng: &mut SmallRng) -> Self {
        let mut pick = |choices: &[f64]| choices[rng.random_range(0..choices.len())];
        let mut rates = [pick(&[2.0, 5.0, 20.0, 20.0, 100.0, 1_000.0]); 3];
        rates[pick(&[0.0, 1.0, 2.0]) as usize] *= pick(&[1.0, 1.0, 10.0]);
        let usual = Service {
            client_errors: pick(&[0.0, 0.02, 0.33]),
            server_errors: pick(&[0.0, 0.001, 0.02]),
            ms: pick(&[2.0, 20.0, 200.0]),
        };
        let trouble = match pick(&[0.0, 1.0, 2.0, 3.0]) as u8 {
            0 => Service::default(),
            1 => Service {
                server_errors: pick(&[0.1, 0.5, 1.0]),
                ..Service::default()
            },
            2 => Service {
                ms: pick(&[300.0, 1_000.0, 3_000.0]),
                ..Service::default()
            },
            _ => Service {
                client_errors: pick(&[0.2, 0.6]),
                ..Service::default()
            },
        };
        let websockets = pick(&[0.0, 50.0]);
        let cold_ms = pick(&[0.0, 1_000.0, 3_000.0]);
        let start_ms = pick(&[0.0, 500.0]);

        let earliest = pick(&[0.0, PAST_MS as f64 - 3_000.0]) as u64;
        let begins = rng.random_range(earliest..PAST_MS + 15_000);
        let trouble = (trouble, begins..begins + rng.random_range(1_000..30_000));
        let websockets = websockets as u64;
        let cold_ms = cold_ms as u64;
        let start_ms = start_ms as u64;
        Self {
            rates,
            usual,
            websockets,
            release: Service::default(),
            cold_ms,
            start_ms,
            trouble,
        }
    }
}

struct Rollout {
    scenario: Scenario,
    rng: SmallRng,
    now: u64,
    timelines: [Timeline; 3],
    reloaded: [Option<u64>; 3],
}

impl Rollout {
    fn new(scenario: Scenario, rng: SmallRng) -> Self {
        Self {
            scenario,
            rng,
            now: 0,
            timelines: Default::default(),
            reloaded: [None; 3],
        }
    }

    fn poisson(&mut self, mean: f64) -> u64 {
        if mean > 30.0 {
            let normal = (0..12).map(|_| self.rng.random::<f64>()).sum::<f64>() - 6.0;
            return (mean + normal * mean.sqrt()).round() as u64;
        }
        let mut left = mean;
        (0..)
            .find(|_| {
                left += self.rng.random::<f64>().ln();
                left < 0.0
            })
            .unwrap()
    }

    fn tick(&mut self) {
        self.now += SLICE_MS;
        for node in 0..3 {
            let Scenario {
                rates,
                mut usual,
                websockets,
                release,
                cold_ms,
                start_ms,
                ref trouble,
            } = self.scenario;
            let age = self.reloaded[node].map(|at| self.now - at);
            let cold = Service {
                ms: 300.0,
                ..Service::default()
            };
            let added = [
                (trouble.1.contains(&self.now), trouble.0),
                (age.is_some(), release),
                (age.is_some_and(|age| age <= cold_ms), cold),
            ];
            added
                .into_iter()
                .filter(|(applies, _)| *applies)
                .for_each(|(_, more)| usual = usual.plus(more));

            // Requests come in bursts.
            let rate = rates[node] * self.rng.random_range(0.5..1.5) / 1000.0;
            let mut some = |share: f64| self.poisson(rate * SLICE_MS as f64 * share);
            let passed = 1.0 - usual.server_errors;
            let server_errors = some(usual.server_errors);
            let client_errors = some(passed * usual.client_errors);
            let successes = some(passed * (1.0 - usual.client_errors));
            let in_flight = self.poisson(rate * usual.ms) + websockets;
            let is_starting = age.is_some_and(|age| age <= start_ms);
            let counts = Counts {
                requests: successes + client_errors + server_errors,
                successes,
                client_errors,
                server_errors,
                readings: 1,
                in_flight,
                waited_ms: if is_starting {
                    SLICE_MS
                } else {
                    self.rng.random_range(1..20)
                },
                ..Counts::default()
            };

            let is_reload = age == Some(SLICE_MS);
            let has_old_workers = age.is_some() && websockets > 0;
            let slice = Slice {
                counts,
                least_in_flight: Some(in_flight),
                memory: 0,
                is_reload,
                has_old_workers,
            };
            self.timelines[node].push(slice, Timestamp(self.now));
        }
    }

    fn history(&self, node: usize) -> History<'_> {
        self.timelines[node].ending_at(Timestamp(self.now))
    }

    fn findings(&self, node: usize) -> Vec<Finding> {
        let Some(at) = self.reloaded[node].map(Timestamp) else {
            return Vec::new();
        };
        let mut others: Vec<_> = (0..3)
            .filter(|other| self.reloaded[*other].is_none())
            .collect();
        match (others.is_empty(), node) {
            (true, 0) => return Vec::new(),
            (true, _) => others.push(0),
            (false, _) => {}
        }
        let others: Vec<_> = others
            .into_iter()
            .map(|other| self.history(other))
            .collect();
        judge(Change {
            node: self.history(node),
            at,
            from: at,
            peers: &others,
        })
    }

    /// Runs until `is_over`, or until a node fails.
    fn until(&mut self, is_over: impl Fn(&Self) -> bool) -> Result<(), Finding> {
        while !is_over(self) {
            self.tick();
            let mut findings = (0..3).flat_map(|node| self.findings(node));
            findings
                .find(|finding| finding.certainty == Certainty::Clear)
                .map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    fn is_watched(&self, node: usize, limit_ms: u64) -> bool {
        let at = self.reloaded[node].unwrap() + SLICE_MS;
        let is_enough = self.now >= at + limit_ms
            || self.history(node).since(Timestamp(at)).requests >= WATCH_REQUESTS;
        let is_in_doubt = || {
            self.findings(node)
                .iter()
                .any(|finding| finding.certainty == Certainty::Suspected)
        };
        self.now >= at + WATCH_MS || (is_enough && !is_in_doubt())
    }

    /// The finding that stops the rollout, if there is one.
    fn run(scenario: Scenario, rng: SmallRng) -> Result<(), Finding> {
        let mut rollout = Self::new(scenario, rng);
        rollout.until(|r| r.now >= PAST_MS)?;
        rollout.reloaded[0] = Some(rollout.now);
        rollout.until(|r| r.is_watched(0, WATCH_MS))?;
        for node in [1, 2] {
            let reloads = rollout.now + RELOAD_MS;
            rollout.until(|r| r.now >= reloads)?;
            rollout.reloaded[node] = Some(rollout.now);
        }
        rollout.until(|r| r.is_watched(1, LATER_WAVE_MS) && r.is_watched(2, LATER_WAVE_MS))
    }
}

#[test]
fn fewer_than_one_healthy_rollout_in_a_thousand_is_stopped() {
    let mut alarms = Vec::new();
    for seed in 0..HEALTHY_ROLLOUTS {
        let mut rng = SmallRng::seed_from_u64(seed);
        let scenario = Scenario::healthy(&mut rng);
        let described = format!("{scenario:?}");
        alarms.extend(
            Rollout::run(scenario, rng)
                .err()
                .map(|finding| format!("seed {seed}: {}; {described}", finding.figures)),
        );
    }
    println!(
        "{} false alarms in {HEALTHY_ROLLOUTS} healthy rollouts\n{}",
        alarms.len(),
        alarms.join("\n")
    );
    assert!((alarms.len() as u64) < HEALTHY_ROLLOUTS / 1_000);
}

#[test]
fn harm_of_the_documented_size_is_found_99_times_in_100() {
    let server_errors = |share| Service {
        server_errors: share,
        ..Service::default()
    };
    let client_errors = |share| Service {
        client_errors: share,
        ..Service::default()
    };
    let slower = |ms| Service {
        ms,
        ..Service::default()
    };
    let mut missed = Vec::new();
    for (rate, usual, release, harm) in [
        (
            2.0,
            Service::default(),
            server_errors(0.6),
            Harm::ServerErrors,
        ),
        (
            20.0,
            Service::default(),
            server_errors(0.1),
            Harm::ServerErrors,
        ),
        (
            200.0,
            Service::default(),
            server_errors(0.04),
            Harm::ServerErrors,
        ),
        (
            20.0,
            Service::default(),
            client_errors(0.15),
            Harm::Rejections,
        ),
        (
            20.0,
            client_errors(0.33),
            client_errors(0.6),
            Harm::Rejections,
        ),
        (20.0, slower(20.0), slower(300.0), Harm::Slowness),
        (200.0, slower(20.0), slower(100.0), Harm::Slowness),
    ] {
        let is_found = |seed: &u64| {
            let scenario = Scenario {
                rates: [rate; 3],
                usual,
                release,
                ..Scenario::default()
            };
            Rollout::run(scenario, SmallRng::seed_from_u64(*seed))
                .is_err_and(|finding| finding.harm == harm)
        };
        let found = (0..HARMFUL_ROLLOUTS).filter(is_found).count() as u64;
        println!(
            "{found} of {HARMFUL_ROLLOUTS} at {rate} requests a second: {release:?} on top of {usual:?}"
        );
        missed.extend((100 * found < 99 * HARMFUL_ROLLOUTS).then_some((rate, release)));
    }
    assert!(missed.is_empty(), "{missed:?}");
}

#[test]
fn peers_with_hardly_any_traffic_do_not_hide_harm() {
    for seed in 0..20 {
        let release = Service {
            server_errors: 0.5,
            ..Service::default()
        };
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
    let outage = Service {
        server_errors: 1.0,
        ..Service::default()
    };
    for seed in 0..20 {
        let release = Service {
            server_errors: 0.25,
            ..Service::default()
        };
        let trouble = (outage, 0..PAST_MS / 2);
        let scenario = Scenario {
            rates: [20.0; 3],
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
    for (ms, slices) in [
        (20.0, usize::MAX),
        (1_000.0, usize::MAX),
        (8_000.0, usize::MAX),
        (20.0, 1),
    ] {
        let usual = Service {
            ms,
            ..Service::default()
        };
        let scenario = Scenario {
            rates: [20.0; 3],
            usual,
            ..Scenario::default()
        };
        let mut rollout = Rollout::new(scenario, SmallRng::seed_from_u64(0));
        rollout.until(|r| r.now >= PAST_MS).unwrap();

        let mut hung = rollout.timelines[0].clone();
        hung.slices
            .drain(..hung.slices.len().saturating_sub(slices));
        while rollout.now < PAST_MS + WATCH_MS {
            rollout.tick();
            let counts = Counts {
                waited_ms: SLICE_MS,
                ..Counts::default()
            };
            let is_reload = rollout.now == PAST_MS + SLICE_MS;
            hung.push(
                Slice {
                    counts,
                    is_reload,
                    ..Slice::default()
                },
                Timestamp(rollout.now),
            );
        }

        let at = Timestamp(PAST_MS);
        let others = [rollout.history(1), rollout.history(2)];
        let findings = judge(Change {
            node: hung.ending_at(hung.until),
            at,
            from: at,
            peers: &others,
        });
        assert!(
            findings
                .iter()
                .any(|f| (f.harm, f.certainty) == (Harm::Slowness, Certainty::Clear)),
            "{ms}: {findings:?}"
        );
    }
}

#[test]
fn trouble_that_began_a_moment_before_is_not_blamed_on_the_change_of_a_single_node() {
    let outage = Service {
        server_errors: 1.0,
        ..Service::default()
    };
    for (seed, lead_ms) in (0..40).zip([500, 1_000, 1_500, 2_500].into_iter().cycle()) {
        let trouble = (outage, PAST_MS - lead_ms..u64::MAX);
        let scenario = Scenario {
            rates: [100.0; 3],
            trouble,
            ..Scenario::default()
        };
        let mut rollout = Rollout::new(scenario, SmallRng::seed_from_u64(seed));
        rollout.until(|r| r.now >= PAST_MS).unwrap();

        rollout.reloaded[0] = Some(PAST_MS);
        let at = Timestamp(PAST_MS);
        while rollout.now < PAST_MS + WATCH_MS {
            rollout.tick();
            let findings = judge(Change {
                node: rollout.history(0),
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
    let usual = Service {
        ms: 2.0,
        ..Service::default()
    };
    let scenario = Scenario {
        rates: [100.0; 3],
        usual,
        cold_ms: 1_000,
        ..Scenario::default()
    };
    let mut rollout = Rollout::new(scenario, SmallRng::seed_from_u64(1));
    while rollout.now < PAST_MS {
        rollout.tick();
    }
    rollout.reloaded = [Some(PAST_MS); 3];
    while rollout.now < PAST_MS + 1_000 {
        rollout.tick();
    }

    let [node, other, _] = rollout
        .timelines
        .each_ref()
        .map(|timeline| timeline.ending_at(timeline.until));
    let at = Timestamp(PAST_MS);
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
