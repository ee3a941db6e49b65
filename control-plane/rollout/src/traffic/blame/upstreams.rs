//! Keeps a change from being blamed for an upstream that fails by itself.

use kctl_state::state::changes::effects::ChangePart;

use crate::traffic::changed_node::ChangedNode;
use crate::traffic::verdict::finding::{Certainty, Harm, TrafficFinding};

/// An upstream's 5xx count only if the part may have sent it other requests. A node that has peers
/// needs no such guess, because they meet the same outage.
pub(super) fn explain_outage(
    part: ChangePart<'_>,
    node: &ChangedNode<'_>,
    findings: &mut [TrafficFinding],
) {
    let has_outage = findings
        .iter()
        .any(|found| found.harm == Harm::UpstreamErrors);
    if !has_outage || node.has_peers || (!part.spares_upstreams() && may_fail_on_own_routes(node)) {
        return;
    }
    for finding in findings {
        // An upstream that fails is often slow too.
        if matches!(finding.harm, Harm::UpstreamErrors | Harm::Slowness) {
            finding.certainty = Certainty::Explained;
        }
    }
}

fn may_fail_on_own_routes(node: &ChangedNode<'_>) -> bool {
    let Some(routes) = node.routes else {
        return true;
    };
    if !node.counts_by_route() {
        return true;
    }
    let from = routes.node_time(node.counts_from);
    let listed = routes.watched.listed.values().map(|route| &route.series);
    let mut all = listed.chain([&routes.watched.total]);
    all.any(|series| series.since(from).server_errors > 0)
}
