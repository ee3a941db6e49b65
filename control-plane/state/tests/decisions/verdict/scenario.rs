//! Describes the traffic of a seeded rollout, and draws healthy scenarios.

use std::ops::Range;

use rand::RngExt as _;
use rand::rngs::SmallRng;

pub const NODES: usize = 3;
/// The time before the first reload.
pub const BASELINE_MS: u64 = 30_000;
const MAX_ROUTES: f64 = 200.0;
/// What cold caches add to the latency.
const COLD_CACHE_LATENCY_MS: f64 = 300.0;
/// Above this mean, a normal distribution stands in for Poisson's.
const MAX_EXACT_POISSON_MEAN: f64 = 30.0;

/// How well requests are served: the shares of 4xx and 5xx, and their latency.
#[derive(Clone, Copy, Debug, Default)]
pub struct ServiceQuality {
    pub client_errors: f64,
    pub server_errors: f64,
    pub latency_ms: f64,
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

pub fn with_5xx(share: f64) -> ServiceQuality {
    ServiceQuality {
        server_errors: share,
        ..ServiceQuality::default()
    }
}

pub fn with_4xx(share: f64) -> ServiceQuality {
    ServiceQuality {
        client_errors: share,
        ..ServiceQuality::default()
    }
}

pub fn with_latency(latency_ms: f64) -> ServiceQuality {
    ServiceQuality {
        latency_ms,
        ..ServiceQuality::default()
    }
}

fn pick<T: Copy>(rng: &mut SmallRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

/// Draws a count from the Poisson distribution.
pub fn poisson(rng: &mut SmallRng, mean: f64) -> u64 {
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
pub struct Trouble {
    pub effect: ServiceQuality,
    pub during_ms: Range<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Route {
    /// Its part of a node's requests.
    pub share: f64,
    /// The part of its requests that have a wrong key, and get a 401.
    pub wrong_keys: f64,
    pub has_plugin: bool,
    /// Routes with the same number share a configuration of the plugin.
    pub config: u64,
    /// The release's effect applies here.
    pub is_harmed: bool,
    /// The trouble's effect applies here.
    pub is_troubled: bool,
}

impl Route {
    /// All requests of a node that does not count by route.
    pub const WHOLE_NODE: Self = Self {
        share: 1.0,
        wrong_keys: 0.0,
        has_plugin: true,
        config: 0,
        is_harmed: true,
        is_troubled: true,
    };
}

#[derive(Debug, Default)]
pub struct Scenario {
    /// Requests a second on each node.
    pub rates: [f64; NODES],
    pub usual: ServiceQuality,
    pub websockets: u64,
    /// What the release adds.
    pub release: ServiceQuality,
    /// For how long after a reload the caches are cold.
    pub cold_ms: u64,
    /// For how long after a reload the new workers keep the agent waiting.
    pub start_ms: u64,
    pub trouble: Trouble,
    /// Without any, the nodes do not count by route.
    pub routes: Vec<Route>,
    pub accepts_wrong_keys: bool,
    /// The access log has the time of each request.
    pub logs_times: bool,
}

impl Scenario {
    /// Draws a scenario with a harmless release. Three in four have trouble from another cause.
    pub fn healthy(rng: &mut SmallRng) -> Self {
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
            ..Self::default()
        }
    }

    /// Like [`Self::healthy`], with 1 to 200 routes whose traffic follows Zipf's law. The trouble
    /// hits only the routes of one upstream, which serves a route of the plugin.
    pub fn healthy_with_routes(rng: &mut SmallRng) -> Self {
        let count = MAX_ROUTES.powf(rng.random()).round() as usize;
        let exponent = pick(rng, &[1.0, 1.5, 2.0]);
        let weights: Vec<_> = (1..=count)
            .map(|rank| (rank as f64).powf(-exponent))
            .collect();
        let total_weight: f64 = weights.iter().sum();

        // The plugin is on one route, on some, or global.
        let plugin_route = rng.random_range(0..count);
        let other_routes_with_plugin = pick(rng, &[0.0, 0.2, 1.0]);
        let upstreams = pick(rng, &[count, count, 10, 2]);
        let configs = pick(rng, &[count, upstreams, 6, 1]);
        let routes = weights.iter().enumerate().map(|(index, weight)| Route {
            share: weight / total_weight,
            wrong_keys: pick(rng, &[0.0, 0.0, 0.05, 0.5, 1.0]),
            has_plugin: index == plugin_route || rng.random_bool(other_routes_with_plugin),
            config: (index % configs) as u64,
            is_harmed: false,
            is_troubled: index % upstreams == plugin_route % upstreams,
        });
        Self {
            routes: routes.collect(),
            logs_times: rng.random(),
            ..Self::healthy(rng)
        }
    }

    /// What requests get at `now` on a node that has run the release for `release_age_ms`, if at
    /// all.
    pub fn service_at(
        &self,
        route: &Route,
        now: u64,
        release_age_ms: Option<u64>,
    ) -> ServiceQuality {
        let mut service = self.usual;
        if route.is_troubled && self.trouble.during_ms.contains(&now) {
            service = service.plus(self.trouble.effect);
        }
        if let Some(age_ms) = release_age_ms {
            if route.is_harmed {
                service = service.plus(self.release);
            }
            if age_ms <= self.cold_ms {
                service = service.plus(with_latency(COLD_CACHE_LATENCY_MS));
            }
        }
        service
    }
}
