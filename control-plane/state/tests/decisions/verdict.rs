//! Measures how often the verdict on traffic is wrong, in seeded rollouts on three nodes.
//! `docs/maintainers/verdicts.md` quotes these figures.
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

#[path = "verdict/rollout.rs"]
mod rollout;
#[path = "verdict/routes.rs"]
mod routes;
#[path = "verdict/scenario.rs"]
mod scenario;

use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, SLICE_MS, Slice};
use kctl_protocol::traffic::WATCH_MS;
use kctl_rollout::traffic::verdict::change::NodeChangeTraffic;
use kctl_rollout::traffic::verdict::finding::{Certainty, Harm, TrafficFinding};
use kctl_rollout::traffic::verdict::judge;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use rollout::{CANARY, Rollout};
use scenario::{
    BASELINE_MS, NODES, Scenario, ServiceQuality, Trouble, with_4xx, with_5xx, with_latency,
};

const HEALTHY_ROLLOUTS: u64 = 10_000;
const HARMFUL_ROLLOUTS: u64 = 500;

#[test]
fn fewer_than_one_healthy_rollout_in_a_thousand_is_stopped() {
    assert_few_false_alarms(HEALTHY_ROLLOUTS, Scenario::healthy);
}

/// Runs `rollouts` healthy rollouts, or as many as `KCTL_TEST_ROLLOUTS` says.
fn assert_few_false_alarms(rollouts: u64, draw_scenario: fn(&mut SmallRng) -> Scenario) {
    let rollouts =
        std::env::var("KCTL_TEST_ROLLOUTS").map_or(rollouts, |count| count.parse().unwrap());
    let mut alarms = Vec::new();
    for seed in 0..rollouts {
        let mut rng = SmallRng::seed_from_u64(seed);
        let scenario = draw_scenario(&mut rng);
        let description = format!(
            "rates {:?}, {} routes, {:?}",
            scenario.rates,
            scenario.routes.len(),
            scenario.trouble
        );
        if let Err(finding) = Rollout::run(scenario, rng) {
            alarms.push(format!("seed {seed}: {}; {description}", finding.figures));
        }
    }
    println!(
        "{} false alarms in {rollouts} healthy rollouts\n{}",
        alarms.len(),
        alarms.join("\n")
    );
    assert!((alarms.len() as u64) < rollouts / 1_000);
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
        let findings = judge(NodeChangeTraffic {
            node: hung_timeline.ending_at(hung_timeline.until),
            at,
            from: at,
            peers: &peers,
        });
        let slowness = findings
            .iter()
            .find(|finding| finding.harm == Harm::Slowness);
        assert!(
            slowness.is_some_and(TrafficFinding::is_clear),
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
            let findings = judge(NodeChangeTraffic {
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
    let alone = NodeChangeTraffic {
        node,
        at,
        from: at,
        peers: &[],
    };
    assert_eq!(judge(alone)[0].certainty, Certainty::Suspected);
    assert_eq!(
        judge(NodeChangeTraffic {
            peers: &[other],
            ..alone
        }),
        []
    );
}
