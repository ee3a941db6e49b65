//! Builds the table that compares each route's traffic with the old and with the new release.
//!
//! Each side of the table, old and new, sums the traffic of several nodes. An agent with many
//! routes lists only some and omits the rest. A route's label is certain if the plugin surely runs
//! there, and ambiguous if it stands for several routes that the access log cannot tell apart.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use kctl_protocol::proto::v1;
use kctl_protocol::routes::{RouteCounts, RouteKey, RouteLabel, WatchedRoutes};
use kctl_protocol::statistics::{Share, Significance};

use super::Sample;

/// With more routes, the table and the progress bars would not fit a small terminal.
const MAX_SHOWN_ROUTES: usize = 8;
/// Long enough for an ambiguous label with the ids of two routes.
const MAX_NAME_CHARS: usize = 80;

/// The nodes of one side that count by route.
struct Side<'a> {
    nodes: Vec<(&'a Sample<'a>, &'a WatchedRoutes)>,
}

/// A side is `None` if none of its nodes reports on the route.
struct ComparedRoute<'a> {
    label: &'a RouteLabel,
    old: Option<RouteCounts>,
    new: Option<RouteCounts>,
}

/// Compares the routes that agents report under `watch_key`, which identifies the operation.
pub(super) fn compare(
    watch_key: &str,
    old_samples: &[Sample<'_>],
    new_samples: &[Sample<'_>],
) -> v1::RoutesView {
    let old = Side::new(old_samples, watch_key);
    let new = Side::new(new_samples, watch_key);
    let Some(route_count) = new.reports().map(|report| report.route_count).max() else {
        // No node with the new release counts by route. `unknown` tells the user why.
        let cause = new_samples
            .iter()
            .find_map(|sample| find_routes(sample, watch_key).err());
        return v1::RoutesView {
            unknown: cause.unwrap_or_default().to_owned(),
            ..Default::default()
        };
    };

    let routes = rank_routes(&old, &new);
    let to_u32 = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    // The routes without any answer are idle.
    let idle_count = route_count.saturating_sub(to_u32(routes.len()));
    let shown = routes.iter().take(MAX_SHOWN_ROUTES);
    v1::RoutesView {
        unknown: String::new(),
        count: route_count,
        total: Some(v1::RouteView {
            name: String::new(),
            certain: true,
            old: old.sum_all_routes().map(figures_view),
            new: new.sum_all_routes().map(figures_view),
        }),
        listed: shown.map(ComparedRoute::view).collect(),
        omitted: to_u32(routes.len().saturating_sub(MAX_SHOWN_ROUTES)),
        idle: has_row_for_each_used_route(&old, &new, &routes).then_some(idle_count),
    }
}

/// Whether each route with answers is one of `rows`. Only then can the idle routes be counted.
fn has_row_for_each_used_route(old: &Side<'_>, new: &Side<'_>, rows: &[ComparedRoute<'_>]) -> bool {
    if old.omits_routes() || new.omits_routes() {
        return false;
    }
    rows.iter().all(|row| !row.label.is_ambiguous)
}

/// Lists the routes with answers: the most changed routes first, then the busiest.
fn rank_routes<'a>(old: &Side<'a>, new: &Side<'a>) -> Vec<ComparedRoute<'a>> {
    let labels = collect_labels(old, new);
    let old_sums = old.sum_by_route();
    let new_sums = new.sum_by_route();
    let old_unlisted = old.count_unlisted_route();
    let new_unlisted = new.count_unlisted_route();
    let mut routes: Vec<_> = labels
        .into_iter()
        .map(|(key, label)| ComparedRoute {
            label,
            old: old_sums.get(&key).copied().or(old_unlisted),
            new: new_sums.get(&key).copied().or(new_unlisted),
        })
        .filter(|route| route.answers() > 0)
        .collect();
    routes.sort_by_cached_key(|route| Reverse((route.measure_difference(), route.answers())));
    routes
}

fn collect_labels<'a>(old: &Side<'a>, new: &Side<'a>) -> BTreeMap<RouteKey, &'a RouteLabel> {
    let reports = old.reports().chain(new.reports());
    let mut labels = BTreeMap::new();
    for (key, route) in reports.flat_map(|report| &report.listed) {
        let label = labels.entry(*key).or_insert(&route.label);
        // The sum is uncertain if the label of any node is.
        if !route.label.is_certain {
            *label = &route.label;
        }
    }
    labels
}

/// The node's report on the routes, or why it has none.
fn find_routes<'a>(sample: &Sample<'a>, watch_key: &str) -> Result<&'a WatchedRoutes, &'a str> {
    let report = sample.traffic.report;
    let Some(routes) = &report.routes else {
        return Err("the agent is older than 0.4.0");
    };
    let Some(watched) = routes.watches.get(watch_key) else {
        return Err("the agent has not looked the routes up yet");
    };
    if let Some(why_routes_are_unknown) = &watched.unknown {
        return Err(why_routes_are_unknown);
    }
    if let Some(why_paths_are_unknown) = &report.blind_spots.paths {
        return Err(why_paths_are_unknown);
    }
    Ok(watched)
}

impl<'a> Side<'a> {
    fn new(samples: &'a [Sample<'a>], watch_key: &str) -> Self {
        let nodes = samples
            .iter()
            .filter_map(|sample| Some((sample, find_routes(sample, watch_key).ok()?)))
            .collect();
        Self { nodes }
    }

    fn reports(&self) -> impl Iterator<Item = &'a WatchedRoutes> {
        self.nodes.iter().map(|(_, report)| *report)
    }

    fn sum_all_routes(&self) -> Option<RouteCounts> {
        let totals = self
            .nodes
            .iter()
            .map(|(sample, report)| sample.sum(&report.total));
        (!self.nodes.is_empty()).then(|| totals.sum())
    }

    fn sum_by_route(&self) -> BTreeMap<RouteKey, RouteCounts> {
        let mut sums = BTreeMap::new();
        for (sample, report) in &self.nodes {
            for (key, route) in &report.listed {
                *sums.entry(*key).or_default() += sample.sum(&route.series);
            }
        }
        sums
    }

    /// The counts of a route that no node lists: zero, or `None` if the lists are incomplete.
    fn count_unlisted_route(&self) -> Option<RouteCounts> {
        if self.nodes.is_empty() || self.omits_routes() {
            return None;
        }
        Some(RouteCounts::default())
    }

    fn omits_routes(&self) -> bool {
        self.reports().any(|report| report.omits_routes)
    }
}

impl ComparedRoute<'_> {
    fn answers(&self) -> u64 {
        self.old
            .iter()
            .chain(&self.new)
            .map(RouteCounts::answers)
            .sum()
    }

    /// How clearly the two sides differ in any column, as a G statistic. 0 if chance explains all.
    fn measure_difference(&self) -> u64 {
        let old_shares = list_shares(self.old.unwrap_or_default());
        let new_shares = list_shares(self.new.unwrap_or_default());
        let no_margin = 0.0;
        old_shares
            .zip(new_shares)
            // A fall counts like a rise, so try both directions.
            .flat_map(|(old, new)| [(old, new), (new, old)])
            .filter(|(higher, lower)| higher.exceeds(*lower, no_margin, Significance::Weak))
            .map(|(higher, lower)| higher.g_statistic(lower) as u64)
            .max()
            .unwrap_or_default()
    }

    fn view(&self) -> v1::RouteView {
        // A terminal would obey control characters.
        let printable = self.label.name.chars().filter(|c| !c.is_control());
        v1::RouteView {
            name: printable.take(MAX_NAME_CHARS).collect(),
            certain: self.label.is_certain,
            old: self.old.map(figures_view),
            new: self.new.map(figures_view),
        }
    }
}

/// The shares behind the columns of the table: 4xx, 5xx, and answers slower than each time bound.
fn list_shares(counts: RouteCounts) -> impl Iterator<Item = Share> {
    let statuses = [counts.client_errors, counts.server_errors]
        .map(|hits| Share::new(hits.into(), counts.answers()));
    let times = counts
        .slower
        .map(|hits| Share::new(hits.into(), counts.timed.into()));
    statuses.into_iter().chain(times)
}

fn figures_view(counts: RouteCounts) -> v1::RouteFigures {
    v1::RouteFigures {
        answers: counts.answers(),
        client_errors: counts.client_errors.into(),
        server_errors: counts.server_errors.into(),
        denials: counts.denials.into(),
        time_ms: counts.mean_time_ms(),
    }
}
