//! Measures how often the watch of a revision errs, with seeded traffic on one node.
//! `docs/maintainers/verdicts.md` quotes these figures.

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const PAST_SECONDS: u64 = 40;
const REVISIONS: u64 = 300;

/// What befalls the requests that would succeed on route 0.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    Nothing,
    /// This share of them gets the status from a plugin.
    Status(u16, f64),
    /// Their upstream fails, after so many milliseconds.
    Outage(u32),
    Delay(u32),
    /// The denied requests succeed too.
    Opening,
}

struct Scenario {
    /// What the revision does.
    change: Event,
    /// It begins up to three seconds before or after the revision.
    trouble: Event,
    spares_upstreams: bool,
}

/// Whether the leader takes the revision back.
fn is_stopped(scenario: &Scenario, rng: &mut SmallRng) -> bool {
    let mut gateway = Gateway::without_past([1, 3, 10][rng.random_range(0..3)]);
    let wrong_keys = match scenario.change {
        Event::Opening => 0.5,
        _ => [0.0, 0.05, 0.3][rng.random_range(0..3)],
    };
    let trouble_from = rng.random_range(PAST_SECONDS - 3..=PAST_SECONDS + 3);
    let mut second = 0;
    let mut serve_second = |gateway: &mut Gateway| {
        let events = [
            (scenario.change, PAST_SECONDS),
            (scenario.trouble, trouble_from),
        ];
        let events = events.map(|(event, from)| {
            if second >= from {
                event
            } else {
                Event::Nothing
            }
        });
        gateway.answer(1, &mut |route, _| {
            let events = if route == 0 { &events[..] } else { &[] };
            draw_answer(events, wrong_keys, rng)
        });
        second += 1;
    };
    (0..PAST_SECONDS).for_each(|_| serve_second(&mut gateway));
    let mut revision = edit(1, &[("guard", None)]);
    revision.watch.as_mut().unwrap().spares_upstreams = scenario.spares_upstreams;
    gateway.write(revision);
    gateway.finish_watches(serve_second).harm.is_some()
}

fn draw_answer(events: &[Event], wrong_keys: f64, rng: &mut SmallRng) -> RouteCounts {
    let mut time_ms = rng.random_range(5..40);
    if rng.random_bool(wrong_keys) && !events.contains(&Event::Opening) {
        return RouteCounts::of(1, 401, Some(1));
    }
    for event in events {
        match *event {
            Event::Status(status, share) if rng.random_bool(share) => {
                return RouteCounts::of(1, status, Some(1));
            }
            Event::Outage(ms) => {
                return RouteCounts {
                    upstream_errors: 1,
                    ..RouteCounts::of(1, 502, Some(ms))
                };
            }
            Event::Delay(ms) => time_ms += ms,
            _ => {}
        }
    }
    RouteCounts::of(1, 200, Some(time_ms))
}

/// Counts the stopped revisions. `KCTL_TEST_ROLLOUTS` sets their number, which it returns too.
fn count_stopped(what: &str, draw: impl Fn(&mut SmallRng) -> Scenario) -> (u64, u64) {
    let total =
        std::env::var("KCTL_TEST_ROLLOUTS").map_or(REVISIONS, |count| count.parse().unwrap());
    let seeds = (0..total).map(SmallRng::seed_from_u64);
    let stopped = seeds
        .map(|mut rng| u64::from(is_stopped(&draw(&mut rng), &mut rng)))
        .sum();
    println!("{stopped} of {total} stopped: {what}");
    (stopped, total)
}

fn draw_harmless(rng: &mut SmallRng) -> Event {
    match rng.random_range(0..3) {
        0 => Event::Nothing,
        1 => Event::Status(429, rng.random()),
        _ => Event::Status(403, rng.random_range(0.0..0.3)),
    }
}

#[test]
fn a_harmless_revision_stays_even_if_an_upstream_fails_meanwhile() {
    for trouble in [Event::Nothing, Event::Outage(1), Event::Outage(2_000)] {
        let (stopped, total) = count_stopped(&format!("harmless, {trouble:?}"), |rng| Scenario {
            change: draw_harmless(rng),
            trouble,
            spares_upstreams: true,
        });
        assert!(stopped * 100 < total);
    }
}

#[test]
fn a_revision_that_harms_one_route_is_taken_back() {
    let harms = [
        Event::Outage(1),
        Event::Status(401, 1.0),
        Event::Status(302, 1.0),
        Event::Delay(1_200),
        Event::Opening,
    ];
    for change in harms {
        let (stopped, total) = count_stopped(&format!("{change:?}"), |_| Scenario {
            change,
            trouble: Event::Nothing,
            spares_upstreams: !matches!(change, Event::Outage(_)),
        });
        assert!(stopped * 10 >= total * 9);
    }
}
