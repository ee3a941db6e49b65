//! Runs the statistics of [`verdict`] on a node as a whole, and on the routes of the change.
//!
//! The node gets the change at `changed_at`, and all its workers have it from `served_at` on. The
//! statistics take two times: the traffic before `at` is the baseline, and the traffic since `from`
//! is compared with it.

use kctl_protocol::name::GroupName;
use kctl_state::state::model::ClusterState;

use super::ChangedNode;
use crate::traffic::node_traffic::NodeTraffic;
use crate::traffic::verdict;
use crate::traffic::verdict::change::NodeChangeTraffic;
use crate::traffic::verdict::finding::{Certainty, Harm, TrafficFinding, sort_findings};
use crate::traffic::verdict::routes::{NodeRoutes, RouteChange, judge_routes};

/// Finds what is or may be worse on the node since a change of `group`, gravest first. The `peers`
/// did not get the change at that time.
pub(in crate::traffic) fn judge(
    state: &ClusterState,
    group: &GroupName,
    node: &ChangedNode<'_>,
    peers: &[NodeTraffic<'_>],
) -> Vec<TrafficFinding> {
    let mut findings = judge_whole_node(node, peers);
    let traffic = &node.traffic;
    let new_lua_error =
        traffic.find_new_lua_error(state, group, node.changed_at..node.counts_from, peers);
    findings.extend(new_lua_error);
    if let Some(routes) = node.routes {
        let on_routes = judge_changed_routes(state, node, routes, peers);
        // Both branches keep all findings. The more telling list goes first, so that its findings
        // stay ahead of equally grave ones in the sort below.
        if do_routes_tell_more(node, routes) {
            findings = merge_with_routes_first(findings, on_routes);
        } else {
            findings.extend(on_routes);
        }
    }
    sort_findings(&mut findings);
    findings
}

fn judge_whole_node(node: &ChangedNode<'_>, peers: &[NodeTraffic<'_>]) -> Vec<TrafficFinding> {
    let peer_histories: Vec<_> = peers.iter().map(|peer| peer.history).collect();
    let change = NodeChangeTraffic {
        node: node.traffic.history,
        at: node.changed_at,
        from: node.counts_from,
        peers: &peer_histories,
    };
    let mut findings = verdict::judge(change);
    if let Some(routes) = node.routes
        && !verdict::has_success_rate_risen(change.node, change.at)
    {
        findings.extend(verdict::find_slow_route(change, routes));
    }
    for finding in &mut findings {
        if finding.harm == Harm::Crashes {
            finding.figures += &format!("; the last one exited {}", node.traffic.report.last_crash);
        }
    }
    findings
}

/// Whether the routes' figures tell more than the node's total. The total blurs harm if it mixes
/// several changed routes, or if more than half of its answers are from other routes.
fn do_routes_tell_more(node: &ChangedNode<'_>, routes: NodeRoutes<'_>) -> bool {
    let changed_at = routes.node_time(node.changed_at);
    let answers = routes.all.since(changed_at).answers();
    let on_changed_routes = routes.watched.total.since(changed_at).answers();
    let changed_routes_in_use = routes.watched.listed.len();
    changed_routes_in_use > 1 || 2 * on_changed_routes < answers
}

fn judge_changed_routes(
    state: &ClusterState,
    node: &ChangedNode<'_>,
    routes: NodeRoutes<'_>,
    peers: &[NodeTraffic<'_>],
) -> Vec<TrafficFinding> {
    let mut peer_routes: Vec<_> = peers
        .iter()
        .filter_map(|peer| peer.select_routes(&node.key))
        .collect();
    // If this node can tell the route of a request, compare it only with peers that can too.
    if routes.are_known() {
        peer_routes.retain(NodeRoutes::are_known);
    }
    let since_change = RouteChange {
        node: routes,
        at: node.changed_at,
        from: node.counts_from,
        peers: &peer_routes,
        // Periods under a change that was taken back do not show the node's normal traffic.
        reverted: &node.list_reverted_effects(state),
    };
    let mut findings = judge_routes(RouteChange {
        from: node.served_at,
        ..since_change
    });
    // Most workers get a configuration well before `served_at`. So also judge the answers since
    // `changed_at`, which may prove harm sooner.
    if node.served_at > node.counts_from {
        let early_findings = judge_routes(since_change);
        findings.extend(early_findings.into_iter().filter(TrafficFinding::is_clear));
    }
    // A failing or slow upstream would hit the peers too. Without their figures by route, that
    // cannot be ruled out, so such harm is at most suspected.
    let peers_lack_route_figures = peer_routes.is_empty() && !peers.is_empty();
    if peers_lack_route_figures {
        for finding in &mut findings {
            if matches!(finding.harm, Harm::UpstreamErrors | Harm::Slowness) {
                finding.certainty = finding.certainty.min(Certainty::Suspected);
            }
        }
    }
    findings
}

/// Merges both lists, with the findings on routes first, because they say where the harm is. If a
/// harm is clear on the node, but a route needs more requests to prove it, the node's finding
/// quotes that route's figures.
fn merge_with_routes_first(
    mut on_node: Vec<TrafficFinding>,
    mut on_routes: Vec<TrafficFinding>,
) -> Vec<TrafficFinding> {
    for finding in on_node.iter_mut().filter(|finding| finding.is_clear()) {
        if let Some(route) = on_routes
            .iter()
            .find(|route| route.harm == finding.harm && route.awaits_route())
        {
            finding.figures += &format!("; {}", route.figures);
        }
    }
    on_routes.extend(on_node);
    on_routes
}
