//! Measures how often the minutes after a change show real harm on a route, and how often false harm.

use kctl_protocol::routes::{
    RouteCounts, RouteKey, RouteLabel, RouteLedger, RouteSet, WatchedSets,
};
use kctl_protocol::time::Timestamp;
use kctl_rollout::traffic::verdict::finding::Harm;
use kctl_rollout::traffic::verdict::routes::turn::find_turns;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

const ROUTE: RouteKey = 1;
const RARE_PAUSE_MS: u64 = 30_000;

/// Two or three nodes that share the requests of one route at random.
struct Group {
    rng: SmallRng,
    nodes: Vec<RouteLedger>,
    set: RouteSet,
    now: Timestamp,
}

fn answer(status: u16) -> RouteCounts {
    RouteCounts::of(1, status, Some(20))
}

impl Group {
    fn new(seed: u64) -> Self {
        Self {
            rng: SmallRng::seed_from_u64(seed),
            nodes: (0..2 + seed % 2).map(|_| RouteLedger::default()).collect(),
            set: RouteSet {
                members: [(ROUTE, RouteLabel::default())].into(),
                ..RouteSet::default()
            },
            now: Timestamp(1_000_000),
        }
    }

    fn serve(&mut self, pause_ms: u64, counts: RouteCounts) {
        self.now = self.now.plus_ms(pause_ms);
        let node = self.rng.random_range(0..self.nodes.len());
        self.nodes[node].advance(self.now, None);
        self.nodes[node].record(Some(ROUTE), counts, self.now);
    }

    fn change(&mut self) {
        for node in &mut self.nodes {
            node.follow_later(&WatchedSets::from([("change", &self.set)]));
        }
    }

    fn list_harms(&self) -> Vec<Harm> {
        let sets = WatchedSets::from([("change", &self.set)]);
        let trails = self
            .nodes
            .iter()
            .flat_map(|node| node.report_later(&sets).trails.into_values());
        let spans: Vec<_> = trails.flat_map(|trail| trail.series.spans).collect();
        let turns = find_turns(&spans, &[], RouteCounts::default(), self.now);
        // These are a problem only if they begin with a release.
        let harms = turns.iter().map(|turn| turn.harm);
        harms.filter(|harm| *harm != Harm::UpstreamErrors).collect()
    }
}

#[test]
fn five_rare_requests_show_a_total_failure_and_one_its_end() {
    for (harm, harmed) in [
        (Harm::ServerErrors, answer(500)),
        (Harm::LockOut, answer(403)),
        (Harm::Slowness, RouteCounts::of(1, 200, Some(1_200))),
    ] {
        for seed in 0..200 {
            let mut group = Group::new(seed);
            for _ in 0..4 + seed % 7 {
                group.serve(RARE_PAUSE_MS, answer(200));
            }
            group.change();
            for _ in 0..seed % 9 {
                group.serve(RARE_PAUSE_MS, answer(200));
            }
            for _ in 0..5 {
                group.serve(RARE_PAUSE_MS, harmed);
            }
            assert_eq!(group.list_harms(), [harm], "seed {seed}");
            group.serve(RARE_PAUSE_MS, answer(200));
            assert_eq!(group.list_harms(), [], "seed {seed}");
        }
    }
}

#[test]
fn five_rare_requests_show_that_a_closed_route_has_opened() {
    for seed in 0..200 {
        let mut group = Group::new(seed);
        for _ in 0..4 + seed % 7 {
            group.serve(RARE_PAUSE_MS, answer(401));
        }
        group.change();
        for _ in 0..5 {
            group.serve(RARE_PAUSE_MS, answer(200));
        }
        assert_eq!(group.list_harms(), [Harm::Admissions], "seed {seed}");
    }
}

#[test]
fn denied_clients_that_retry_are_no_bot() {
    let mut group = Group::new(0);
    for _ in 0..8 {
        group.serve(RARE_PAUSE_MS, answer(200));
    }
    group.change();
    for _ in 0..180 {
        group.serve(1_000, answer(403));
    }
    assert_eq!(group.list_harms(), [Harm::LockOut]);
}

#[test]
fn uniform_answers_are_harm_unless_the_other_client_has_left() {
    for (remaining, pause_ms, expected) in [
        (200, 1_000, vec![Harm::Admissions]),
        (200, 2_000, vec![]),
        (401, 1_000, vec![Harm::LockOut]),
        (401, 2_000, vec![]),
    ] {
        let mut group = Group::new(0);
        for status in [200, 401].repeat(120) {
            group.serve(1_000, answer(status));
        }
        group.change();
        for _ in 0..120 {
            group.serve(pause_ms, answer(remaining));
        }
        assert_eq!(group.list_harms(), expected);
    }
}

#[test]
fn wrong_keys_bots_and_outages_are_seldom_a_problem() {
    let outage = RouteCounts {
        upstream_errors: 1,
        ..RouteCounts::of(1, 504, Some(5_000))
    };
    let mut false_alarms = 0;
    for seed in 0..1_000 {
        let mut group = Group::new(seed);
        let wrong_keys = group.rng.random_range(0.0..0.15);
        let mut has_alarm = false;
        for request in 0..30 {
            if request == 10 {
                group.change();
            }
            let has_trouble = (15..22).contains(&request);
            let mut pause_ms = RARE_PAUSE_MS;
            if has_trouble && seed % 3 == 1 {
                pause_ms /= 10;
                for _ in 0..9 {
                    group.serve(pause_ms, answer(404));
                }
                has_alarm |= !group.list_harms().is_empty();
            }
            let counts = if has_trouble && seed % 3 == 2 {
                outage
            } else if group.rng.random_bool(wrong_keys) {
                answer(401)
            } else {
                answer(200)
            };
            group.serve(pause_ms, counts);
            has_alarm |= !group.list_harms().is_empty();
        }
        false_alarms += u32::from(has_alarm);
    }
    assert!(false_alarms <= 5, "{false_alarms} of 1,000");
}
