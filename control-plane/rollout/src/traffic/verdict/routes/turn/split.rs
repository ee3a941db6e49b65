//! Sums a route's responses before and after a point in time. The caller tries many such points to
//! find when the route got worse. Each [`Span`] of the input counts the responses of one interval.

use std::collections::BTreeSet;

use kctl_protocol::routes::{RouteCounts, Span};
use kctl_protocol::time::Timestamp;

/// The responses before `at`, and from then on.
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
                // `at` is inside this span, because the spans of several nodes overlap. Assume that
                // its responses are spread evenly.
                let share_before = at.since(span.first) as f64 / span.last.since(span.first) as f64;
                split.before += span.counts.scale(share_before);
                split.since += span.counts.scale(1.0 - share_before);
            }
        }
        split
    }
}
