//! Divides a route's answers at a moment.

use std::collections::BTreeSet;

use kctl_protocol::routes::{RouteCounts, Span};
use kctl_protocol::time::Timestamp;

/// The answers before a moment, and from then on.
#[derive(Default)]
pub(super) struct Split {
    pub at: Timestamp,
    pub before: RouteCounts,
    pub since: RouteCounts,
}

impl Split {
    /// One split for the start of each span, oldest first.
    pub fn list(spans: &[Span]) -> Vec<Self> {
        let starts: BTreeSet<_> = spans.iter().map(|span| span.first).collect();
        starts.into_iter().map(|at| Self::new(spans, at)).collect()
    }

    fn new(spans: &[Span], at: Timestamp) -> Self {
        let mut split = Self {
            at,
            ..Self::default()
        };
        for span in spans {
            if span.last < at {
                split.before += span.counts;
            } else if span.first >= at {
                split.since += span.counts;
            } else {
                // The spans of several nodes overlap. Assume that the answers are spread evenly.
                let part = at.since(span.first) as f64 / span.last.since(span.first) as f64;
                split.before += span.counts.scale(part);
                split.since += span.counts.scale(1.0 - part);
            }
        }
        split
    }
}
