//! Seeded rollouts on nodes that count by route.

use kctl_rollout::traffic::verdict::finding::Harm;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use super::assert_few_false_alarms;
use super::rollout::Rollout;
use super::scenario::{
    BASELINE_MS, NODES, Route, Scenario, ServiceQuality, Trouble, with_4xx, with_5xx, with_latency,
};

const HEALTHY_ROLLOUTS: u64 = 2_000;
const HARMFUL_ROLLOUTS: u64 = 100;
const NODE_RATE: f64 = 100.0;

/// The plugin is on one route with `rate` requests a second, where the release adds `release`.
fn small_route(rate: f64, wrong_keys: f64, release: ServiceQuality) -> Scenario {
    let share = rate / NODE_RATE;
    Scenario {
        rates: [NODE_RATE; NODES],
        usual: with_latency(5.0),
        release,
        routes: vec![
            Route {
                share,
                wrong_keys,
                ..Route::WHOLE_NODE
            },
            Route {
                share: 1.0 - share,
                ..Route::default()
            },
        ],
        logs_times: true,
        ..Scenario::default()
    }
}

fn accepting_wrong_keys(rate: f64, wrong_keys: f64) -> Scenario {
    Scenario {
        accepts_wrong_keys: true,
        ..small_route(rate, wrong_keys, ServiceQuality::default())
    }
}

/// Spreads the other requests over `count` routes, which all have the plugin.
fn with_global_plugin(mut scenario: Scenario, count: u32) -> Scenario {
    let share = scenario.routes.pop().unwrap().share / f64::from(count);
    let route = Route {
        share,
        has_plugin: true,
        ..Route::default()
    };
    scenario.routes.extend((0..count).map(|_| route));
    scenario
}

/// Spreads the requests of the first route over five routes with the same configuration.
fn on_five_routes(mut scenario: Scenario) -> Scenario {
    scenario.routes[0].share /= 5.0;
    scenario.routes.extend([scenario.routes[0]; 4]);
    scenario
}

/// Five requests a second on each node, on 30 routes of unequal traffic with six configurations.
fn light_traffic(wrong_keys: f64) -> Scenario {
    let total_weight: f64 = (1..=30).map(|rank| 1.0 / f64::from(rank)).sum();
    let routes = (1..=30_u32).map(|rank| Route {
        share: 1.0 / f64::from(rank) / total_weight,
        config: u64::from(rank % 6),
        wrong_keys,
        ..Route::WHOLE_NODE
    });
    Scenario {
        rates: [5.0; NODES],
        usual: with_latency(5.0),
        routes: routes.collect(),
        ..Scenario::default()
    }
}

/// Returns the harm that stops the first wave, and for how long the canary was watched.
fn run_first_wave(scenario: Scenario, seed: u64) -> (Option<Harm>, u64) {
    let mut rollout = Rollout::new(scenario, SmallRng::seed_from_u64(seed));
    let finding = rollout.run_first_wave().err();
    (
        finding.map(|finding| finding.harm),
        rollout.now - BASELINE_MS,
    )
}

#[track_caller]
fn assert_found_9_times_in_10(name: &str, harm: Harm, scenario: impl Fn() -> Scenario) {
    let mut times_ms: Vec<_> = (0..HARMFUL_ROLLOUTS)
        .map(|seed| run_first_wave(scenario(), seed))
        .filter(|(found, _)| *found == Some(harm))
        .map(|(_, watched_ms)| watched_ms)
        .collect();
    times_ms.sort_unstable();
    let found = times_ms.len();
    println!(
        "{name}: {found} of {HARMFUL_ROLLOUTS}, median {:?} ms",
        times_ms.get(found / 2)
    );
    assert!(10 * found as u64 >= 9 * HARMFUL_ROLLOUTS, "{name}");
}

#[test]
fn fewer_than_one_healthy_rollout_in_a_thousand_is_stopped() {
    assert_few_false_alarms(HEALTHY_ROLLOUTS, Scenario::healthy_with_routes);
}

#[test]
fn a_small_route_that_breaks_stops_the_first_wave() {
    for (harm, release) in [
        (Harm::ServerErrors, with_5xx(1.0)),
        (Harm::Rejections, with_4xx(1.0)),
        (Harm::Slowness, with_latency(1_200.0)),
    ] {
        for (rate, wrong_keys) in [(1.0, 0.0), (1.0, 0.5), (0.5, 0.0)] {
            let name = format!("{harm:?} at {rate} a second, {wrong_keys} of them wrong keys");
            assert_found_9_times_in_10(&name, harm, || small_route(rate, wrong_keys, release));
        }
    }
}

#[test]
fn a_broken_configuration_is_found_although_each_of_its_routes_is_rare() {
    for (harm, release) in [
        (Harm::ServerErrors, with_5xx(1.0)),
        (Harm::Rejections, with_4xx(1.0)),
    ] {
        for rate in [1.0, 0.5] {
            assert_found_9_times_in_10(&format!("{harm:?} on five routes at {rate}"), harm, || {
                on_five_routes(small_route(rate, 0.0, release))
            });
        }
    }
    assert_found_9_times_in_10("open on five routes", Harm::Admissions, || {
        on_five_routes(accepting_wrong_keys(1.0, 0.5))
    });
}

#[test]
fn one_request_a_second_on_two_nodes_together_shows_a_total_failure() {
    for (harm, release) in [
        (Harm::ServerErrors, with_5xx(1.0)),
        (Harm::Rejections, with_4xx(1.0)),
    ] {
        assert_found_9_times_in_10(&format!("{harm:?} on two nodes"), harm, || Scenario {
            rates: [NODE_RATE, NODE_RATE, 0.0],
            ..on_five_routes(small_route(0.5, 0.0, release))
        });
    }
}

#[test]
fn a_few_usual_answers_end_the_watch_on_light_traffic() {
    for wrong_keys in [0.0, 0.03, 0.1, 0.2] {
        let mut times_ms: Vec<_> = (0..100)
            .map(|seed| run_first_wave(light_traffic(wrong_keys), seed).1)
            .collect();
        times_ms.sort_unstable();
        println!(
            "{wrong_keys} wrong keys: median {} ms, 9 in 10 within {} ms",
            times_ms[50], times_ms[90]
        );
        assert!(times_ms[50] <= 7_000, "{wrong_keys}: {times_ms:?}");
    }
}

#[test]
fn one_broken_route_among_200_of_a_global_plugin_is_found() {
    assert_found_9_times_in_10("one of 200 routes", Harm::Rejections, || {
        with_global_plugin(small_route(1.0, 0.0, with_4xx(1.0)), 199)
    });
}

#[test]
fn a_small_rise_on_the_routes_of_the_plugin_is_found_on_a_large_node() {
    assert_found_9_times_in_10("15 % of 20 among 2,000", Harm::Rejections, || Scenario {
        rates: [20.0 * NODE_RATE; NODES],
        ..small_route(1.0, 0.0, with_4xx(0.15))
    });
}

#[test]
fn the_first_seconds_show_a_fault_in_some_requests_of_a_busy_node() {
    for (harm, release) in [
        (Harm::ServerErrors, with_5xx(0.1)),
        (Harm::Rejections, with_4xx(0.15)),
        (Harm::Slowness, with_latency(300.0)),
    ] {
        assert_found_9_times_in_10(&format!("{release:?} at 20 a second"), harm, || Scenario {
            rates: [20.0; NODES],
            release,
            ..light_traffic(0.0)
        });
    }
}

#[test]
fn peers_without_requests_on_the_route_do_not_hide_harm() {
    assert_found_9_times_in_10("only on the canary", Harm::Rejections, || Scenario {
        rates: [NODE_RATE, 1.0, 1.0],
        ..small_route(1.0, 0.0, with_4xx(1.0))
    });
}

#[test]
fn denials_that_vanish_stop_the_first_wave() {
    for (rate, wrong_keys) in [(1.0, 0.5), (5.0, 0.2), (50.0, 0.05)] {
        let name = format!("open at {rate} a second, {wrong_keys} of them wrong keys");
        assert_found_9_times_in_10(&name, Harm::Admissions, || {
            accepting_wrong_keys(rate, wrong_keys)
        });
    }
}

#[test]
fn a_closed_route_must_stay_closed_if_the_plugin_admits_others() {
    assert_found_9_times_in_10("a closed route opens", Harm::Admissions, || {
        with_global_plugin(accepting_wrong_keys(1.0, 1.0), 1)
    });
}

#[test]
fn a_fix_for_a_release_that_denied_everybody_passes() {
    for seed in 0..20 {
        // The requests that get through now meet a slow upstream, and some errors.
        let scenario = Scenario {
            usual: ServiceQuality {
                client_errors: 0.1,
                server_errors: 0.1,
                latency_ms: 300.0,
            },
            ..accepting_wrong_keys(2.0, 1.0)
        };
        assert_eq!(
            Rollout::run(scenario, SmallRng::seed_from_u64(seed)),
            Ok(()),
            "seed {seed}"
        );
    }
}

#[test]
fn an_earlier_outage_of_the_route_does_not_hide_harm() {
    assert_found_9_times_in_10("after an outage", Harm::ServerErrors, || Scenario {
        trouble: Trouble {
            effect: with_5xx(1.0),
            during_ms: 0..BASELINE_MS * 2 / 3,
        },
        ..small_route(1.0, 0.0, with_5xx(1.0))
    });
}

#[test]
fn the_first_wave_waits_only_for_requests_that_are_due_soon() {
    for (rate, expected_ms) in [
        (0.0, 0..=2_500),
        (0.05, 0..=2_500),
        (1.0, 2_000..=8_500),
        (90.0, 0..=2_500),
    ] {
        for seed in 0..10 {
            let (harm, watched_ms) =
                run_first_wave(small_route(rate, 0.0, ServiceQuality::default()), seed);
            assert_eq!(harm, None);
            assert!(
                expected_ms.contains(&watched_ms),
                "{rate}, seed {seed}: {watched_ms} ms"
            );
        }
    }
}
