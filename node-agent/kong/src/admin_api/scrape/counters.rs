//! The totals of the `prometheus` plugin by route, and the difference between two readings of them.

use std::collections::BTreeMap;

use kctl_shared::routes::{RouteCounts, TIME_BOUNDS_MS};

use crate::logs::error_log::GATEWAY_ERRORS;

/// Most routes that are kept apart. Further ones count under an empty label.
const MAX_ROUTES: usize = 20_000;
/// For each of [`TIME_BOUNDS_MS`], the next bound of Kong's histogram. So no answer seems slower
/// than it was.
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
    Timed,
    TimeSum,
}

#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    successes: u64,
    client_errors: u64,
    denials: u64,
    server_errors: u64,
    upstream_errors: u64,
    gateway_errors: u64,
    timed: u64,
    time_ms: u64,
    within: [u64; KONG_BOUNDS_MS.len()],
}

impl ResponseCounters {
    pub(super) fn add(&mut self, route: &str, counter: Counter, value: u64) {
        if let Some(totals) = self.0.get_mut(route) {
            return totals.add(counter, value);
        }
        let label = if self.0.len() < MAX_ROUTES { route } else { "" };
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
    pub fn sum(&self) -> kctl_shared::timeline::Counts {
        self.since(&Self::default())
            .map(|(_, counts, _)| counts.into())
            .sum()
    }
}

impl Totals {
    fn add(&mut self, counter: Counter, value: u64) {
        let add =
            |total: &mut u64, times: u32| *total = total.saturating_add(value * u64::from(times));
        match counter {
            Counter::Responses {
                status,
                is_from_upstream,
            } => {
                let one = RouteCounts::of(1, status, None);
                add(&mut self.successes, one.successes);
                add(&mut self.client_errors, one.client_errors);
                add(&mut self.denials, one.denials);
                add(&mut self.server_errors, one.server_errors);
                if is_from_upstream {
                    add(&mut self.upstream_errors, one.server_errors);
                } else if GATEWAY_ERRORS.contains(&status) {
                    add(&mut self.gateway_errors, 1);
                }
            }
            Counter::Within(ms) => {
                if let Ok(index) = KONG_BOUNDS_MS.binary_search(&ms) {
                    add(&mut self.within[index], 1);
                }
            }
            Counter::Timed => add(&mut self.timed, 1),
            Counter::TimeSum => add(&mut self.time_ms, 1),
        }
    }

    fn has_statuses(&self) -> bool {
        self.successes > 0 || self.client_errors > 0 || self.server_errors > 0
    }

    fn since(&self, earlier: &Self) -> RouteCounts {
        let timed = rise(self.timed, earlier.timed);
        let mut within = 0;
        RouteCounts {
            successes: rise(self.successes, earlier.successes),
            client_errors: rise(self.client_errors, earlier.client_errors),
            denials: rise(self.denials, earlier.denials),
            server_errors: rise(self.server_errors, earlier.server_errors),
            upstream_errors: rise(self.upstream_errors, earlier.upstream_errors),
            timed,
            time_ms: self.time_ms.saturating_sub(earlier.time_ms),
            slower: std::array::from_fn(|index| {
                within = rise(self.within[index], earlier.within[index]).max(within);
                timed.saturating_sub(within)
            }),
        }
    }
}

/// A counter falls when Kong restarts.
fn rise(total: u64, earlier: u64) -> u32 {
    total.saturating_sub(earlier).try_into().unwrap_or(u32::MAX)
}
