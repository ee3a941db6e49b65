//! Finds when a route or a node began to answer with 5xx.

use kctl_protocol::routes::{RouteKey, SpanSeries};
use kctl_protocol::statistics::Share;
use kctl_protocol::time::Timestamp;

use crate::traffic::node_traffic::NodeTraffic;

/// Requests fail if their share of 5xx is this much above the former one.
const MIN_RISE: f64 = 0.1;
/// That takes this many errors beyond the risen share, so that a stray one is no onset.
const MIN_EXCESS: f64 = 1.5;

/// The harm began between these two times of the leader's clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Onset {
    pub healthy_at: Timestamp,
    pub failing_at: Timestamp,
}

/// Where to look for an onset, on the leader's clock. The search skips the answers between
/// `past_until` and `harm_from`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Search {
    pub past_until: Timestamp,
    pub harm_from: Timestamp,
}

impl Search {
    pub fn since(time: Timestamp) -> Self {
        Self {
            past_until: time,
            harm_from: time,
        }
    }
}

impl Onset {
    /// The onset after `since` on the `route`, or else on the whole node.
    pub fn on_node(
        traffic: NodeTraffic<'_>,
        route: Option<RouteKey>,
        since: Timestamp,
    ) -> Option<Self> {
        let routes = traffic.report.routes.as_ref()?;
        let series = match route {
            Some(key) => {
                let mut watches = routes.watches.values();
                &watches.find_map(|watch| watch.listed.get(&key))?.series
            }
            None => &routes.all,
        };
        Self::in_series(traffic, series, Search::since(since))
    }

    /// Takes the newest spans that together have the most errors beyond the risen share.
    pub fn in_series(
        traffic: NodeTraffic<'_>,
        series: &SpanSeries,
        search: Search,
    ) -> Option<Self> {
        let past = series.between(Timestamp(0)..traffic.node_time(search.past_until));
        let since = traffic.node_time(search.harm_from);
        let first_later = series.spans.partition_point(|span| span.last <= since);
        let risen_share = Share::new(past.server_errors.into(), past.answers()).ratio() + MIN_RISE;

        let mut excess = 0.0;
        let mut largest = (MIN_EXCESS, None);
        for (index, span) in series.spans.iter().enumerate().skip(first_later).rev() {
            let expected = risen_share * span.counts.answers() as f64;
            excess += f64::from(span.counts.server_errors) - expected;
            if excess > largest.0 {
                largest = (excess, Some(index));
            }
        }
        let (healthy, failing) = series.spans.split_at(largest.1?);
        Some(Self {
            healthy_at: traffic.leader_time(healthy.last().map_or(since, |span| span.last)),
            failing_at: traffic.leader_time(failing[0].last),
        })
    }

    /// For harm that no status shows: the first uncaught error after `since`, or else the present.
    pub fn of_uncaught_errors(traffic: NodeTraffic<'_>, since: Timestamp) -> Self {
        let errors = traffic.report.errors.iter();
        let starts = errors.filter_map(|error| Some(traffic.leader_time(error.ongoing?.0)));
        let first = starts.filter(|at| *at >= since).min();
        let at = first.unwrap_or(traffic.history.until);
        Self {
            healthy_at: at,
            failing_at: at,
        }
    }
}
