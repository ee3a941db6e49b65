//! Keeps a watch open for *orphans*: busy routes of the change whose node has gone, or has fallen
//! silent. Other nodes may be busy and healthy without a request on such a route.

use kctl_protocol::codes::Code;
use kctl_protocol::routes::{RouteCounts, RouteKey, SpanSeries};
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::WATCH_MS;

use super::node_traffic::NodeTraffic;
use super::verdict::routes::MIN_ROUTE_ANSWERS;
use super::watch::{MAX_OUTAGE_MS, TrafficWatch};
use crate::route_watches::part_key;
use crate::waiting::WaitingOn;

/// Waits until a node with the change has served each orphan. `began_at` is before any node had it.
pub(super) fn check(watch: &TrafficWatch<'_>, began_at: Timestamp) -> Option<WaitingOn> {
    let key = &part_key(watch.group, watch.part);
    let is_served = |route: Option<RouteKey>| {
        watch.nodes.iter().any(|node| {
            let served_at = node.traffic.node_time(node.served_at);
            let series = select_series(node.traffic, key, route);
            series.is_some_and(|series| count_served(series.since(served_at)) > 0)
        })
    };
    // The fleet also has the last reports of nodes that have left the cluster.
    watch.fleet.reports.keys().find_map(|name| {
        let node = NodeTraffic::of(watch.fleet, name).filter(|node| node.routes(key).is_some())?;
        let lost_at = find_loss(watch, node).or_else(|| find_return(watch, node, began_at))?;
        // A node that cannot tell its routes may have had none of them, so it gets less time.
        let may_wait = !watch.time_since(lost_at).is_over();
        let mut routes = list_busy_routes(node, key, began_at).into_iter();
        let has_orphan = routes.any(|route| (route.is_some() || may_wait) && !is_served(route));
        (has_orphan && watch.now.since(lost_at) < MAX_OUTAGE_MS).then(|| {
            let message = format!("waiting for a node to serve the routes that {name} had");
            WaitingOn::new(Some(name), Code::NODE_NOT_REPORTED, message, lost_at)
        })
    })
}

/// Since when the node is down, or no part of the cluster.
fn find_loss(watch: &TrafficWatch<'_>, node: NodeTraffic<'_>) -> Option<Timestamp> {
    match watch.state.nodes.get(node.node) {
        Some(record) if record.silent_since().is_none() => watch.find_downtime_start(node.node),
        _ => Some(node.history.until),
    }
}

/// When the node came back during the change, if it may still lack its clients. Its first reports
/// may have no requests, or old ones.
fn find_return(
    watch: &TrafficWatch<'_>,
    node: NodeTraffic<'_>,
    began_at: Timestamp,
) -> Option<Timestamp> {
    Some(node.returned_at).filter(|at| *at > began_at && !watch.time_since(*at).is_over())
}

/// The routes that the node served just before the change. `None` stands for all of them, on a node
/// that cannot tell them apart.
fn list_busy_routes(node: NodeTraffic<'_>, key: &str, at: Timestamp) -> Vec<Option<RouteKey>> {
    let mut routes = match node.routes(key) {
        Some(routes) if routes.unknown.is_none() => {
            routes.listed.keys().copied().map(Some).collect()
        }
        _ => vec![None],
    };
    let times = node.node_time(at.minus_ms(WATCH_MS))..node.node_time(at);
    routes.retain(|route| {
        select_series(node, key, *route)
            .is_some_and(|series| count_served(series.between(times.clone())) >= MIN_ROUTE_ANSWERS)
    });
    routes
}

/// The node's answers on the route, or on all routes of the change. A node that cannot tell routes
/// apart gives all its answers.
fn select_series<'a>(
    node: NodeTraffic<'a>,
    key: &str,
    route: Option<RouteKey>,
) -> Option<&'a SpanSeries> {
    let routes = node.routes(key)?;
    match route {
        _ if routes.unknown.is_some() => Some(&node.report.routes.as_ref()?.all),
        Some(route) => Some(&routes.listed.get(&route)?.series),
        None => Some(&routes.total),
    }
}

/// The answers without a 5xx.
fn count_served(counts: RouteCounts) -> u64 {
    counts.answers() - u64::from(counts.server_errors)
}
