//! Tests how the waves of an install wait for traffic, and stop at harm.
//!
//! A model agent reports two things, which a test sets separately: its *watch* (the requests and
//! Lua errors since it loaded the release), and the answers that go into its timeline. `verdict.rs`
//! tests the statistics.
//!
//! `World::new(seed, nodes)` makes a group of model agents. `run(n)` lets `n` rounds of 250 ms
//! pass, and `finish` ends the faults of the agents and runs the operation to its end.
//!
//! The plugin is `golden`, and the node of the first wave is the *canary*.
//! `set_answers(node, a, b)` gives clients the answers `a` without the plugin, and `b` with it.

use kctl_protocol::codes::Code;
use kctl_protocol::spec::{KongFacts, KongState};
use kctl_protocol::timeline::Counts;
use kctl_protocol::traffic::{LuaError, WATCH_MS, WATCH_REQUESTS, Watch};
use kctl_rollout::traffic::summary;
use kctl_state::state::operation::{Accepted, OnFailure, Phase, Policy, StepKind, TrafficCheck};

use crate::people::{resume, retry_failed};
use crate::world::World;
use crate::world::assertions::assert_plugin_gone;

const NODES: usize = 4;
/// These agents do not count by route, so no request is known to have run the plugin.
const PROBE_HINT: &str = "; to check the plugin with a request, use --probe";
const WATCHING: &str = "WATCHING_TRAFFIC";

/// The watch of a plugin with configurations, which has seen so many requests in no time. It is
/// complete at [`WATCH_REQUESTS`].
fn watch_with_requests(requests: u64) -> Watch {
    Watch {
        configured: true,
        requests: Some(requests),
        watched_ms: Some(0),
        ..Watch::default()
    }
}

/// A watch that is complete because it has seen enough requests.
pub fn complete_watch() -> Watch {
    watch_with_requests(WATCH_REQUESTS)
}

/// A watch that is complete because its time is up, however few `requests` it has seen.
fn expired_watch(requests: u64) -> Watch {
    Watch {
        watched_ms: Some(WATCH_MS),
        ..watch_with_requests(requests)
    }
}

/// A complete watch with three errors of `plugin`. With an empty name, Kong's log names no plugin.
fn watch_with_errors(plugin: &str) -> Watch {
    let error = LuaError {
        plugin: plugin.into(),
        words: "boom".into(),
        count: 3,
        ..LuaError::default()
    };
    Watch {
        errors: vec![error],
        ..complete_watch()
    }
}

pub fn successes(count: u64) -> Counts {
    Counts {
        requests: count,
        successes: count,
        readings: 1,
        ..Counts::default()
    }
}

fn client_errors(count: u64) -> Counts {
    Counts {
        requests: count,
        client_errors: count,
        ..successes(0)
    }
}

fn server_errors(count: u64) -> Counts {
    Counts {
        requests: count,
        server_errors: count,
        ..successes(0)
    }
}

/// Begins an install whose release makes the clients of every node get `new_answers`.
fn install_with_answers(new_answers: Counts, policy: Policy) -> World {
    let mut world = World::new(1, NODES);
    world.policy = Policy {
        traffic: TrafficCheck::Enforce,
        ..policy
    };
    for n in 0..NODES {
        world.set_watch(n, complete_watch());
        world.set_answers(n, successes(10), new_answers);
    }
    world.install("1.0.0");
    world
}

/// Begins an install on nodes that all report `watch`.
fn install_with_watch(watch: &Watch, on_failure: OnFailure) -> World {
    let mut world = World::new(1, NODES);
    world.policy = Policy {
        traffic: TrafficCheck::Enforce,
        on_failure,
        ..Policy::default()
    };
    for n in 0..NODES {
        world.set_watch(n, watch.clone());
    }
    for n in 0..NODES {
        world.set_answers(n, Counts::default(), Counts::default());
    }
    world.install("1.0.0");
    world
}

/// Runs until the second wave is watched; returns the node of the first.
fn pass_first_wave(world: &mut World) -> usize {
    world.run_until("the first watch", |world| world.is_waiting_for(WATCHING));
    world.run(10);
    let loaded_nodes: Vec<_> = (0..NODES).filter(|n| world.has_loaded(*n)).collect();
    assert_eq!(loaded_nodes.len(), 1);

    let cursor = world.operation().cursor;
    world.set_watch(loaded_nodes[0], complete_watch());
    world.run_until("the second watch", |world| {
        world.operation().cursor > cursor && world.is_waiting_for(WATCHING)
    });
    loaded_nodes[0]
}

#[test]
fn a_complete_or_needless_watch_delays_no_wave() {
    // The summary adds up the watches of all four nodes.
    for (watch, expected_summary) in [
        (complete_watch(), "400 requests, no Lua errors"),
        (expired_watch(1), "4 requests, no Lua errors"),
        (
            Watch {
                // The agent knows that its node is idle.
                watched_ms: None,
                ..watch_with_requests(0)
            },
            "no traffic seen",
        ),
        (
            Watch {
                configured: false,
                ..watch_with_requests(5)
            },
            "no traffic seen (the plugin has no configurations)",
        ),
        (
            watch_with_errors(""),
            "400 requests, no Lua errors; 12 timer errors that Kong's log assigns to no plugin, \
             such as boom",
        ),
    ] {
        let mut world = install_with_watch(&watch, OnFailure::Rollback);
        world.run_until("the end", |world| {
            world.is_waiting_for(WATCHING) || world.phase().has_ended()
        });
        assert_eq!(world.phase(), Phase::Succeeded);
        let hint = if watch.configured { PROBE_HINT } else { "" };
        assert_eq!(
            summary::latest(world.operation()),
            format!("{expected_summary}{hint}")
        );
    }
}

#[test]
fn only_a_running_admin_api_shows_that_a_plugin_needs_no_watch() {
    for (state, is_watched) in [(KongState::Running, false), (KongState::Down, true)] {
        let mut world = install_with_watch(
            &Watch {
                configured: false,
                ..watch_with_requests(5)
            },
            OnFailure::Rollback,
        );
        world.finish();

        // Only the last node has an Admin API.
        let proxy = KongFacts {
            state: KongState::Running,
            ready: true,
            version: "3.9.1".into(),
            ..KongFacts::default()
        };
        for n in 0..NODES - 1 {
            world.set_kong_facts(n, proxy.clone());
        }
        world.set_kong_facts(
            NODES - 1,
            KongFacts {
                state,
                has_admin_api: true,
                ..proxy
            },
        );
        world.run(10);
        world.install("2.0.0");

        world.run_until("the end", |world| {
            world.is_waiting_for(WATCHING) || world.phase().has_ended()
        });
        assert_eq!(world.is_waiting_for(WATCHING), is_watched, "{state:?}");
    }
}

#[test]
fn an_error_on_any_one_node_rolls_all_back() {
    for n in 0..NODES {
        let mut world = install_with_watch(&complete_watch(), OnFailure::Rollback);
        world.set_watch(n, watch_with_errors("golden"));
        world.finish();
        let error = world.error();
        assert_eq!(error.code, Code::PLUGIN_THROWS);
        assert!(
            error.message.starts_with(&format!("n{n}: golden")),
            "{error}"
        );
        assert!(error.message.ends_with("throws errors: boom"), "{error}");
        assert_plugin_gone(&world);
    }
}

#[test]
fn an_error_behind_a_barrier_stops_the_later_waves() {
    for (on_failure, phase) in [
        (OnFailure::Rollback, Phase::RollingBack),
        (OnFailure::Pause, Phase::Paused),
    ] {
        // One request is missing from each watch, so that every wave waits.
        let mut world = install_with_watch(&watch_with_requests(WATCH_REQUESTS - 1), on_failure);
        let canary = pass_first_wave(&mut world);
        world.set_watch(canary, watch_with_errors("golden"));
        world.run_until("the stop", |world| world.phase() != Phase::Progressing);
        assert_eq!(world.phase(), phase);
    }
}

#[test]
fn resuming_accepts_the_harm() {
    let mut world = install_with_watch(&watch_with_requests(WATCH_REQUESTS - 1), OnFailure::Pause);
    let canary = pass_first_wave(&mut world);
    world.set_watch(canary, watch_with_errors("golden"));
    world.run_until("the pause", |world| world.phase() == Phase::Paused);
    assert_eq!(
        summary::latest(world.operation()),
        format!("100 requests, no Lua errors{PROBE_HINT}")
    );

    resume(&mut world).unwrap();
    world.run(200);
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn the_only_wave_waits_for_a_node_that_is_lost_during_its_watch() {
    let mut world = World::new(1, 1);
    world.policy = Policy {
        traffic: TrafficCheck::Enforce,
        ..Policy::default()
    };
    world.set_watch(0, watch_with_requests(5));
    world.install("1.0.0");
    world.run_until("the watch", |world| world.is_waiting_for(WATCHING));
    world.freeze(0);
    world.run_until("the wait for its agent", |world| {
        assert!(!world.phase().has_ended());
        world.is_waiting_for("AGENT_UNREACHABLE")
    });
}

#[test]
fn harm_stops_at_the_first_node_unless_it_is_accepted() {
    // Latency is estimated from the requests in flight.
    let slow = Counts {
        in_flight: 50,
        ..successes(10)
    };
    for (new_answers, code, accepted) in [
        (server_errors(10), Code::ERRORS_ROSE, None),
        (
            Counts {
                crashes: 1,
                ..successes(8)
            },
            Code::WORKERS_CRASH,
            None,
        ),
        (
            client_errors(10),
            Code::REJECTIONS_ROSE,
            Some(Accepted::Rejections),
        ),
        (slow, Code::REQUESTS_SLOW, Some(Accepted::Slower)),
    ] {
        // Accepting the other kinds of harm does not help.
        let others = [Accepted::Rejections, Accepted::Slower]
            .into_iter()
            .filter(|rise| Some(*rise) != accepted);
        let mut world = install_with_answers(
            new_answers,
            Policy {
                accept: others.collect(),
                ..Policy::default()
            },
        );
        world.finish();
        let error = world.error();
        assert_eq!(error.code, code, "{error}");
        assert_eq!(
            world
                .operation()
                .dispatched_nodes(&[StepKind::Enable])
                .len(),
            1,
            "{error}"
        );
        assert!(error.message.contains(" before"), "{error}");
        assert!(error.message.contains(" on other nodes"), "{error}");
        assert_plugin_gone(&world);

        // The message suggests the option, and with that the same release passes.
        let Some(accepted) = accepted else { continue };
        assert!(
            error
                .message
                .ends_with(&format!("--accept {}", accepted.as_str())),
            "{error}"
        );
        let mut world = install_with_answers(
            new_answers,
            Policy {
                accept: [accepted].into(),
                ..Policy::default()
            },
        );
        world.finish();
        assert_eq!(world.phase(), Phase::Succeeded);
    }
}

#[test]
fn a_rollback_says_that_it_counts_the_statuses_of_all_routes() {
    let mut world = install_with_answers(client_errors(10), Policy::default());
    world.finish();
    let sentence = summary::latest(world.operation());
    assert!(sentence.ends_with(", counting all routes"), "{sentence}");
}

#[test]
fn suspected_harm_extends_the_watch_until_a_silent_peer_drops_out() {
    let mut world = World::new(1, NODES);
    world.policy = Policy {
        traffic: TrafficCheck::Enforce,
        ..Policy::default()
    };
    for n in 0..NODES {
        world.set_watch(n, watch_with_requests(5));
        world.set_answers(n, successes(10), successes(10));
    }
    world.install("1.0.0");
    world.run_until("the watch", |world| world.is_waiting_for(WATCHING));
    world.run(28);

    // Seven seconds into the watch, a peer falls silent, and the canary begins to fail.
    let canary = (0..NODES).find(|n| world.has_loaded(*n)).unwrap();
    world.freeze((canary + 1) % NODES);
    world.set_answers(canary, successes(10), server_errors(10));
    world.run(12);
    // The canary's watch is complete, but its errors cannot be compared with that peer yet.
    world.set_watch(canary, expired_watch(WATCH_REQUESTS));

    let cursor = world.operation().cursor;
    world.run_until("the end of the watch", |world| {
        world.operation().cursor > cursor
    });
    assert_eq!(world.phase(), Phase::RollingBack);
}

#[test]
fn an_earlier_wave_excuses_the_last_one_only_with_an_outage_of_the_upstream() {
    let outage = Counts {
        upstream_errors: 10,
        ..server_errors(10)
    };
    for (answers, phase) in [
        (server_errors(10), Phase::Failed),
        (outage, Phase::Succeeded),
    ] {
        let mut world = World::new(1, 2);
        world.policy = Policy {
            traffic: TrafficCheck::Enforce,
            ..Policy::default()
        };
        for n in 0..2 {
            world.set_watch(n, watch_with_requests(5));
            world.set_answers(n, successes(10), successes(10));
        }
        world.install("1.0.0");
        world.run_until("the watch", |world| world.is_waiting_for(WATCHING));
        world.run(20);
        let canary = usize::from(world.has_loaded(1));
        world.set_watch(canary, complete_watch());
        world.run_until("the last wave", |world| world.has_loaded(1 - canary));

        for n in 0..2 {
            world.set_answers(n, answers, answers);
        }
        world.run(20);
        world.set_watch(1 - canary, complete_watch());
        world.run_until("the end", |world| world.phase().has_ended());
        assert_eq!(world.phase(), phase);
    }
}

#[test]
fn a_retry_compares_with_the_time_before_the_release() {
    let mut world = install_with_answers(
        server_errors(10),
        Policy {
            on_failure: OnFailure::Pause,
            ..Policy::default()
        },
    );
    world.run_until("the pause", |world| world.phase() == Phase::Paused);

    // Meanwhile the errors fill the node's recent history. They must not become its baseline.
    world.run(200);
    retry_failed(&mut world).unwrap();
    world.run_until("the next stop", |world| world.phase() != Phase::Progressing);
    assert_eq!(world.phase(), Phase::Paused);
    assert_eq!(
        world
            .operation()
            .dispatched_nodes(&[StepKind::Enable])
            .len(),
        1
    );
}

#[test]
fn the_summary_names_what_was_not_measured() {
    // Requests without statuses, and without readings of latency.
    let unmeasured = Counts {
        requests: 10,
        ..Counts::default()
    };
    let mut world = install_with_answers(unmeasured, Policy::default());
    world.set_answers(0, unmeasured, unmeasured);
    for n in 1..NODES {
        world.set_answers(n, successes(10), successes(10));
    }
    world.finish();
    assert_eq!(
        summary::latest(world.operation()),
        "400 requests, no Lua errors; status codes not measured on n0 (no readable access log); \
         time not measured on n0 (no Status or Admin API); routes not told apart on n2, n1, n3 \
         (no figures from the agent); to check the plugin with a request, use --probe"
    );
}
