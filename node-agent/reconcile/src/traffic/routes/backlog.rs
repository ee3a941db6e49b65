//! Holds back a traffic sample with thousands of routes, and adds it to the next one.
//!
//! The [`RouteLedger`] stores the counts of each route over time. Each entry into it costs time, so
//! joining two samples halves the work. No report is delayed, because that many routes are reported
//! only after every second sample anyway.

use kctl_protocol::routes::{RouteCounts, RouteKey, RouteLedger};
use kctl_protocol::time::Timestamp;

/// A route, or `None` if it is unknown, and its responses.
type RouteResponses = (Option<RouteKey>, RouteCounts);

#[derive(Debug, Default)]
pub(super) struct Backlog {
    responses: Vec<RouteResponses>,
    sampled_at: Timestamp,
}

impl Backlog {
    pub fn is_empty(&self) -> bool {
        self.responses.is_empty()
    }

    pub fn hold(&mut self, responses: impl Iterator<Item = RouteResponses>, now: Timestamp) {
        self.responses.extend(responses);
        self.sampled_at = now;
    }

    /// Records the held responses and the `newer` ones, and joins those of the same route. This
    /// merges two lists that are sorted by route. Unsorted ones are still recorded, but not joined.
    pub fn record_with(
        &mut self,
        newer: impl Iterator<Item = RouteResponses>,
        now: Timestamp,
        ledger: &mut RouteLedger,
    ) {
        let mut held = self.responses.drain(..).peekable();
        for (route, mut counts) in newer {
            while let Some((held_route, held_counts)) = held.next_if(|(key, _)| *key <= route) {
                if held_route == route {
                    counts += held_counts;
                } else {
                    ledger.record(held_route, held_counts, self.sampled_at);
                }
            }
            ledger.record(route, counts, now);
        }
        for (route, counts) in held {
            ledger.record(route, counts, self.sampled_at);
        }
    }

    /// Records the held responses. Call it before a report, and before an event such as a reload,
    /// whose earlier responses must not be joined with later ones.
    pub fn flush(&mut self, ledger: &mut RouteLedger) {
        self.record_with(std::iter::empty(), self.sampled_at, ledger);
    }
}
