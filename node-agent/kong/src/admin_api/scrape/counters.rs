//! The totals of the `prometheus` plugin by route, and the difference between two readings of them.

use std::collections::BTreeMap;

use kctl_protocol::routes::{RouteCounts, TIME_BOUNDS_MS};

use crate::logs::error_log::GATEWAY_ERRORS;

/// Most routes that are kept apart. Further ones count under the label [`OTHER_ROUTES`].
const MAX_ROUTES: usize = 20_000;
const OTHER_ROUTES: &str = "";
/// kctl counts the responses that are slower than each of [`TIME_BOUNDS_MS`]. Kong's histogram has
/// other bounds, so each is rounded up to one of those. No response then seems slower than it was.
const KONG_BOUNDS_MS: [u64; TIME_BOUNDS_MS.len()] =
    [50, 100, 250, 400, 1_000, 2_000, 5_000, 10_000];

/// Kong's responses since its start, by the name or id of their route.
#[derive(Debug, Default)]
pub struct ResponseCounters(BTreeMap<String, Totals>);

/// What a line of the metrics counts.
#[derive(Clone, Copy, Debug)]
pub(super) enum Counter {
    Responses {
        status: u16,
        is_from_upstream: bool,
    },
    /// The responses that took at most so many milliseconds.
    Within(u64),
    /// All responses whose time Kong has measured.
    Timed,
    /// The sum of their times, in milliseconds.
    TimeSum,
}

/// The counters of one route.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    successes: u64,
    redirects: u64,
    client_errors: u64,
    throttled: u64,
    /// The 401 and 403 among the client errors.
    denials: u64,
    server_errors: u64,
    /// The 5xx that the upstream sent.
    upstream_errors: u64,
    /// The 502, 503 and 504 that Kong itself sent.
    gateway_errors: u64,
    timed: u64,
    time_ms: u64,
    /// How many responses took at most each of [`KONG_BOUNDS_MS`].
    within: [u64; KONG_BOUNDS_MS.len()],
}

impl ResponseCounters {
    pub(super) fn add(&mut self, route: &str, counter: Counter, value: u64) {
        if let Some(totals) = self.0.get_mut(route) {
            return totals.add(counter, value);
        }
        let label = if self.0.len() < MAX_ROUTES {
            route
        } else {
            OTHER_ROUTES
        };
        self.0
            .entry(label.to_owned())
            .or_default()
            .add(counter, value);
    }

    pub fn has_statuses(&self) -> bool {
        self.0.values().any(Totals::has_statuses)
    }

    pub fn has_times(&self) -> bool {
        self.0.values().any(|totals| totals.timed > 0)
    }

    /// For each route with responses since `earlier`: its label, these responses, and how many of
    /// them were a 502, 503 or 504 of Kong itself.
    pub fn since(&self, earlier: &Self) -> impl Iterator<Item = (&str, RouteCounts, u32)> {
        let rises = self.0.iter().map(|(label, totals)| {
            let earlier = earlier.0.get(label).copied().unwrap_or_default();
            (
                label.as_str(),
                totals.since(&earlier),
                rise(totals.gateway_errors, earlier.gateway_errors),
            )
        });
        rises.filter(|(_, counts, _)| counts.answers() > 0)
    }

    #[cfg(test)]
    pub fn sum(&self) -> kctl_protocol::timeline::Counts {
        self.since(&Self::default())
            .map(|(_, counts, _)| counts.into())
            .sum()
    }
}

impl Totals {
    fn add(&mut self, counter: Counter, value: u64) {
        match counter {
            Counter::Responses {
                status,
                is_from_upstream,
            } => self.add_responses(status, is_from_upstream, value),
            Counter::Within(ms) => {
                if let Ok(index) = KONG_BOUNDS_MS.binary_search(&ms) {
                    increase(&mut self.within[index], value);
                }
            }
            Counter::Timed => increase(&mut self.timed, value),
            Counter::TimeSum => increase(&mut self.time_ms, value),
        }
    }

    fn add_responses(&mut self, status: u16, is_from_upstream: bool, count: u64) {
        // The counts for a single response are 1 in each class of its status, and 0 elsewhere.
        let classes = RouteCounts::of(1, status, None);
        let is_server_error = classes.server_errors > 0;
        let is_gateway_error = !is_from_upstream && GATEWAY_ERRORS.contains(&status);
        for (total, applies) in [
            (&mut self.successes, classes.successes > 0),
            (&mut self.client_errors, classes.client_errors > 0),
            (&mut self.redirects, classes.redirects > 0),
            (&mut self.throttled, classes.throttled > 0),
            (&mut self.denials, classes.denials > 0),
            (&mut self.server_errors, is_server_error),
            (
                &mut self.upstream_errors,
                is_server_error && is_from_upstream,
            ),
            (&mut self.gateway_errors, is_gateway_error),
        ] {
            if applies {
                increase(total, count);
            }
        }
    }

    fn has_statuses(&self) -> bool {
        self.successes > 0 || self.client_errors > 0 || self.server_errors > 0
    }

    fn since(&self, earlier: &Self) -> RouteCounts {
        let timed = rise(self.timed, earlier.timed);
        RouteCounts {
            successes: rise(self.successes, earlier.successes),
            client_errors: rise(self.client_errors, earlier.client_errors),
            redirects: rise(self.redirects, earlier.redirects),
            throttled: rise(self.throttled, earlier.throttled),
            denials: rise(self.denials, earlier.denials),
            server_errors: rise(self.server_errors, earlier.server_errors),
            upstream_errors: rise(self.upstream_errors, earlier.upstream_errors),
            timed,
            time_ms: self.time_ms.saturating_sub(earlier.time_ms),
            slower: self.count_slower_since(earlier),
        }
    }

    /// For each of [`KONG_BOUNDS_MS`], how many responses since `earlier` took longer.
    fn count_slower_since(&self, earlier: &Self) -> [u32; KONG_BOUNDS_MS.len()] {
        let timed = rise(self.timed, earlier.timed);
        let mut slower = [0; KONG_BOUNDS_MS.len()];
        let mut in_previous_bucket = 0;
        for (index, count) in slower.iter_mut().enumerate() {
            // A bucket includes all responses of the previous one. It may still show fewer, because
            // Kong reads its buckets one by one.
            let in_bucket = rise(self.within[index], earlier.within[index]).max(in_previous_bucket);
            *count = timed.saturating_sub(in_bucket);
            in_previous_bucket = in_bucket;
        }
        slower
    }
}

fn increase(total: &mut u64, amount: u64) {
    *total = total.saturating_add(amount);
}

/// How much a counter has grown; 0 if it fell, as it does when Kong restarts.
fn rise(total: u64, earlier: u64) -> u32 {
    total.saturating_sub(earlier).try_into().unwrap_or(u32::MAX)
}
