//! Waves that are watched on traffic.

use kctl_core::rollout::traffic::summary;
use kctl_core::state::operation::{Accepted, OnFailure, Phase, Policy, StepKind, TrafficCheck};
use kctl_shared::codes::Code;
use kctl_shared::spec::{KongFacts, KongState};
use kctl_shared::timeline::Counts;
use kctl_shared::traffic::{LuaError, WATCH_MS, Watch};

use crate::world::World;

const NODES: usize = 4;
const WATCHING: &str = "WATCHING_TRAFFIC";

fn busy(requests: u64, watched_ms: u64) -> Watch {
    Watch {
        configured: true,
        requests: Some(requests),
        watched_ms: Some(watched_ms),
        ..Watch::default()
    }
}

fn throwing(plugin: &str) -> Watch {
    let error = LuaError {
        plugin: plugin.into(),
        words: "boom".into(),
        count: 3,
        ..LuaError::default()
    };
    Watch {
        errors: vec![error],
        ..busy(100, 0)
    }
}

fn answers(successes: u64, client_errors: u64, server_errors: u64) -> Counts {
    let requests = successes + client_errors + server_errors;
    Counts {
        requests,
        successes,
        client_errors,
        server_errors,
        readings: 1,
        ..Counts::default()
    }
}

/// Begins an install whose release makes the clients of every node get `with`.
fn serving(with: Counts, policy: Policy) -> World {
    let mut world = World::new(1, NODES);
    world.policy = Policy {
        traffic: TrafficCheck::Enforce,
        ..policy
    };
    for n in 0..NODES {
        world.sees(n, busy(100, 0));
        world.serves(n, answers(10, 0, 0), with);
    }
    world.install("1.0.0");
    world
}

/// Begins an install on nodes that all see `watch`.
fn installing(watch: &Watch, on_failure: OnFailure) -> World {
    let mut world = World::new(1, NODES);
    world.policy = Policy {
        traffic: TrafficCheck::Enforce,
        on_failure,
        ..Policy::default()
    };
    (0..NODES).for_each(|n| world.sees(n, watch.clone()));
    (0..NODES).for_each(|n| world.serves(n, Counts::default(), Counts::default()));
    world.install("1.0.0");
    world
}

/// Runs until the second wave is watched; returns the node of the first.
fn pass_first_wave(world: &mut World) -> usize {
    world.run_until("the first watch", |w| w.waits_for(WATCHING));
    world.run(10);
    let reached: Vec<_> = (0..NODES).filter(|n| world.has(*n)).collect();
    assert_eq!(reached.len(), 1);

    let cursor = world.operation().cursor;
    world.sees(reached[0], busy(100, 0));
    world.run_until("the second watch", |w| {
        w.operation().cursor > cursor && w.waits_for(WATCHING)
    });
    reached[0]
}

#[test]
fn a_complete_or_needless_watch_holds_nothing_up() {
    for (watch, checked) in [
        (busy(100, 0), "400 requests, no errors"),
        (busy(1, WATCH_MS), "4 requests, no errors"),
        (
            Watch {
                watched_ms: None,
                ..busy(0, 0)
            },
            "no traffic seen",
        ),
        (
            Watch {
                configured: false,
                ..busy(5, 0)
            },
            "no traffic seen (the plugin has no configurations)",
        ),
        (
            throwing(""),
            "400 requests, no errors; 12 timer errors that Kong's log assigns to no plugin, such as boom",
        ),
    ] {
        let mut world = installing(&watch, OnFailure::Rollback);
        world.run_until("the end", |w| {
            w.waits_for(WATCHING) || w.phase().has_ended()
        });
        assert_eq!(
            (world.phase(), summary::extract_latest(world.operation())),
            (Phase::Succeeded, checked)
        );
    }
}

#[test]
fn only_a_running_admin_api_shows_that_a_plugin_needs_no_watch() {
    for (state, is_watched) in [(KongState::Running, false), (KongState::Down, true)] {
        let mut world = installing(
            &Watch {
                configured: false,
                ..busy(5, 0)
            },
            OnFailure::Rollback,
        );
        world.heal();

        let proxy = KongFacts {
            state: KongState::Running,
            ready: true,
            version: "3.9.1".into(),
            ..KongFacts::default()
        };
        (0..NODES - 1).for_each(|n| world.reports_kong(n, proxy.clone()));
        world.reports_kong(
            NODES - 1,
            KongFacts {
                state,
                has_admin_api: true,
                ..proxy
            },
        );
        world.run(10);
        world.install("2.0.0");

        world.run_until("the end", |w| {
            w.waits_for(WATCHING) || w.phase().has_ended()
        });
        assert_eq!(world.waits_for(WATCHING), is_watched, "{state:?}");
    }
}

#[test]
fn an_error_on_any_one_node_rolls_all_back() {
    for n in 0..NODES {
        let mut world = installing(&busy(100, 0), OnFailure::Rollback);
        world.sees(n, throwing("golden"));
        world.heal();
        let error = world.operation().error.clone().unwrap();
        assert_eq!(error.code, Code::PLUGIN_THROWS);
        assert!(
            error.message.starts_with(&format!("n{n}: golden")),
            "{error}"
        );
        assert!(error.message.ends_with("throws errors: boom"), "{error}");
        world.assert_gone();
    }
}

#[test]
fn an_error_behind_a_barrier_stops_the_later_waves() {
    for (on_failure, phase) in [
        (OnFailure::Rollback, Phase::RollingBack),
        (OnFailure::Pause, Phase::Paused),
    ] {
        let mut world = installing(&busy(99, 0), on_failure);
        let canary = pass_first_wave(&mut world);
        world.sees(canary, throwing("golden"));
        world.run_until("the stop", |w| w.phase() != Phase::Progressing);
        assert_eq!(world.phase(), phase);
    }
}

#[test]
fn a_node_that_is_lost_during_its_watch_does_not_count_as_checked() {
    let mut world = World::new(1, 1);
    world.policy = Policy {
        traffic: TrafficCheck::Enforce,
        ..Policy::default()
    };
    world.sees(0, busy(5, 0));
    world.install("1.0.0");
    world.run_until("the watch", |w| w.waits_for(WATCHING));
    world.freeze(0);
    world.run_until("the end", |w| w.phase().has_ended());
    assert_eq!(
        summary::extract_latest(world.operation()),
        "not checked on n0 (no report from the agent)"
    );
}

#[test]
fn harm_stops_at_the_first_node_unless_it_is_accepted() {
    let slow = Counts {
        in_flight: 50,
        ..answers(10, 0, 0)
    };
    for (with, code, accepted) in [
        (answers(0, 0, 10), Code::ERRORS_ROSE, None),
        (
            Counts {
                crashes: 1,
                ..answers(8, 0, 0)
            },
            Code::WORKERS_CRASH,
            None,
        ),
        (
            answers(0, 10, 0),
            Code::REJECTIONS_ROSE,
            Some(Accepted::Rejections),
        ),
        (slow, Code::REQUESTS_SLOW, Some(Accepted::Slower)),
    ] {
        let others = [Accepted::Rejections, Accepted::Slower]
            .into_iter()
            .filter(|rise| Some(*rise) != accepted);
        let mut world = serving(
            with,
            Policy {
                accept: others.collect(),
                ..Policy::default()
            },
        );
        world.heal();
        let error = world.operation().error.clone().unwrap();
        assert_eq!(
            (
                &error.code,
                world.operation().touched(&[StepKind::Enable]).len()
            ),
            (&code, 1),
            "{error}"
        );
        assert!(error.message.contains(" before"), "{error}");
        assert!(error.message.contains(" on other nodes"), "{error}");
        world.assert_gone();

        let Some(accepted) = accepted else { continue };
        assert!(
            error
                .message
                .ends_with(&format!("--accept {}", accepted.as_str())),
            "{error}"
        );
        let mut world = serving(
            with,
            Policy {
                accept: [accepted].into(),
                ..Policy::default()
            },
        );
        world.heal();
        assert_eq!(world.phase(), Phase::Succeeded);
    }
}

#[test]
fn a_watch_in_doubt_outlasts_a_peer_that_stopped_reporting() {
    let mut world = World::new(1, NODES);
    world.policy = Policy {
        traffic: TrafficCheck::Enforce,
        ..Policy::default()
    };
    for n in 0..NODES {
        world.sees(n, busy(5, 0));
        world.serves(n, answers(10, 0, 0), answers(10, 0, 0));
    }
    world.install("1.0.0");
    world.run_until("the watch", |w| w.waits_for(WATCHING));
    world.run(28);

    let canary = (0..NODES).find(|n| world.has(*n)).unwrap();
    world.freeze((canary + 1) % NODES);
    world.serves(canary, answers(10, 0, 0), answers(0, 0, 10));
    world.run(12);
    world.sees(canary, busy(100, WATCH_MS));

    let cursor = world.operation().cursor;
    world.run_until("the end of the watch", |w| w.operation().cursor > cursor);
    assert_eq!(world.phase(), Phase::RollingBack);
}

#[test]
fn a_retry_compares_with_the_time_before_the_release() {
    let mut world = serving(
        answers(0, 0, 10),
        Policy {
            on_failure: OnFailure::Pause,
            ..Policy::default()
        },
    );
    world.run_until("the pause", |w| w.phase() == Phase::Paused);
    world.run(200);
    world.retry(true).unwrap();
    world.run_until("the next stop", |w| w.phase() != Phase::Progressing);
    assert_eq!(world.phase(), Phase::Paused);
    assert_eq!(world.operation().touched(&[StepKind::Enable]).len(), 1);
}

#[test]
fn the_summary_names_what_was_not_measured() {
    let blind = Counts {
        requests: 10,
        ..Counts::default()
    };
    let mut world = serving(blind, Policy::default());
    world.serves(0, blind, blind);
    (1..NODES).for_each(|n| world.serves(n, answers(10, 0, 0), answers(10, 0, 0)));
    world.heal();
    assert_eq!(
        summary::extract_latest(world.operation()),
        "400 requests, no errors; status codes not measured on n0 (no readable access log); \
         time not measured on n0 (no Status or Admin API)"
    );
}
