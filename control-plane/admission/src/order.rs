//! Chooses which nodes get a release first, by what their agents report.

use kctl_protocol::name::NodeId;
use kctl_protocol::spec::KongState;
use kctl_rollout::fleet::Liveness;
use kctl_rollout::traffic;
use kctl_views::ViewSources;

/// Sorts the nodes by how well they can show whether a release works. It counts most that a node
/// is up, then that its agent can read Kong's logs, then that it has requests.
pub(super) fn canaries_first(sources: ViewSources<'_>, nodes: &[NodeId]) -> Vec<NodeId> {
    let mut order = nodes.to_vec();
    order.sort_by_cached_key(|node| {
        let status = sources.fleet.status(node);
        let is_down = status.is_some_and(|status| status.kong.state == KongState::Down);
        let is_unavailable = is_down || sources.fleet.liveness(node, sources.now) == Liveness::Lost;
        let is_traffic_unreadable = status
            .and_then(|status| status.traffic.as_ref()?.unreadable.as_ref())
            .is_some()
            || traffic::find_log_fault(sources.fleet, node).is_some();
        // `false` sorts first.
        (
            is_unavailable,
            is_traffic_unreadable,
            !traffic::is_busy(sources.fleet, node),
        )
    });
    order
}
