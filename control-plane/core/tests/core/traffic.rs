//! Waves that are watched on traffic.

use kctl_core::rollout::traffic::summary;
use kctl_core::state::operation::{OnFailure, Phase, Policy, TrafficCheck};
use kctl_shared::codes::Code;
use kctl_shared::spec::{KongFacts, KongState};
use kctl_shared::traffic::{LuaError, WATCH_MS, Watch};

use crate::world::World;

const NODES: usize = 4;
const WATCHING: &str = "WATCHING_TRAFFIC";

fn busy(requests: u64, watched_ms: u64) -> Watch {
    Watch { configured: true, requests: Some(requests), watched_ms: Some(watched_ms), ..Watch::default() }
}

fn throwing(plugin: &str) -> Watch {
    let error = LuaError { plugin: plugin.into(), words: "boom".into(), count: 3, ..LuaError::default() };
    Watch { errors: vec![error], ..busy(100, 0) }
}

/// Begins an install on nodes that all see `watch`.
fn installing(watch: &Watch, on_failure: OnFailure) -> World {
    let mut world = World::new(1, NODES);
    world.policy = Policy { traffic: TrafficCheck::Enforce, on_failure, ..Policy::default() };
    (0..NODES).for_each(|n| world.sees(n, watch.clone()));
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
    world.run_until("the second watch", |w| w.operation().cursor > cursor && w.waits_for(WATCHING));
    reached[0]
}

#[test]
fn a_complete_or_needless_watch_holds_nothing_up() {
    for (watch, checked) in [
        (busy(100, 0), "400 requests, no errors"),
        (busy(1, WATCH_MS), "4 requests, no errors"),
        (Watch { watched_ms: None, ..busy(0, 0) }, "no traffic seen"),
        (Watch { configured: false, ..busy(5, 0) }, "no traffic seen (the plugin has no configurations)"),
        (
            throwing(""),
            "400 requests, no errors; 12 timer errors that Kong's log assigns to no plugin, such as boom",
        ),
    ] {
        let mut world = installing(&watch, OnFailure::Rollback);
        world.run_until("the end", |w| w.waits_for(WATCHING) || w.phase().has_ended());
        assert_eq!((world.phase(), summary::of(world.operation())), (Phase::Succeeded, checked));
    }
}

#[test]
fn only_a_running_admin_api_shows_that_a_plugin_needs_no_watch() {
    for (state, is_watched) in [(KongState::Running, false), (KongState::Down, true)] {
        let mut world = installing(&Watch { configured: false, ..busy(5, 0) }, OnFailure::Rollback);
        world.heal();

        let proxy = KongFacts {
            state: KongState::Running,
            ready: true,
            version: "3.9.1".into(),
            ..KongFacts::default()
        };
        (0..NODES - 1).for_each(|n| world.reports_kong(n, proxy.clone()));
        world.reports_kong(NODES - 1, KongFacts { state, has_admin_api: true, ..proxy });
        world.run(10);
        world.install("2.0.0");

        world.run_until("the end", |w| w.waits_for(WATCHING) || w.phase().has_ended());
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
            error.message.starts_with(&format!("n{n}: golden"))
                && error.message.ends_with("had 3 uncaught errors: boom"),
            "{error}"
        );
        world.assert_gone();
    }
}

#[test]
fn an_error_behind_a_barrier_stops_the_later_waves() {
    for (on_failure, phase) in [(OnFailure::Rollback, Phase::RollingBack), (OnFailure::Pause, Phase::Paused)]
    {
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
    world.policy = Policy { traffic: TrafficCheck::Enforce, ..Policy::default() };
    world.sees(0, busy(5, 0));
    world.install("1.0.0");
    world.run_until("the watch", |w| w.waits_for(WATCHING));
    world.freeze(0);
    world.run_until("the end", |w| w.phase().has_ended());
    assert_eq!(summary::of(world.operation()), "not checked on n0 (no report from the agent)");
}
