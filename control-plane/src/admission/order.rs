//! Chooses which nodes get a release first, by what their agents report.

use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::name::NodeId;
use kctl_shared::proto::v1;
use kctl_shared::spec::KongState;

use crate::rollout::fleet::Liveness;
use crate::rollout::{runbook, traffic};
use crate::state::operation::{Operation, TrafficCheck};
use crate::views::ViewSources;

/// Nodes that can show whether a release works come first: those with traffic, then those with a Kong that runs.
pub(super) fn canaries_first(s: ViewSources<'_>, nodes: &[NodeId]) -> Vec<NodeId> {
    let mut order = nodes.to_vec();
    order.sort_by_cached_key(|node| {
        let status = s.fleet.status(node);
        let is_down = status.is_some_and(|status| status.kong.state == KongState::Down);
        let is_away = is_down || s.fleet.liveness(node, s.now) == Liveness::Lost;
        let is_unreadable = status.and_then(|status| status.traffic.as_ref()?.unreadable.as_ref()).is_some();
        (is_away, is_unreadable, !traffic::is_busy(s.fleet, node))
    });
    order
}

/// Lets an undo reach all harmed nodes in its first wave, unless the request has waves or a limit of its own. Traffic never
/// takes such an undo back, because that would restore the release that does harm.
pub(super) fn harmed_first(
    s: ViewSources<'_>,
    operation: &mut Operation,
    asked: Option<&v1::RolloutPolicy>,
) -> Result<(), Fault> {
    let (harmed, others): (Vec<_>, Vec<_>) = operation
        .nodes()
        .into_iter()
        .partition(|node| traffic::is_harmed(s.state, s.fleet, node, &operation.plugin, s.now));
    if harmed.is_empty() || s.state.feature_level < Level::THREE {
        return Ok(());
    }

    let policy = &mut operation.policy;
    policy.traffic = policy.traffic.min(TrafficCheck::Report);
    policy.urgent = asked.is_none_or(|p| {
        p.waves.is_empty() && p.canary.is_empty() && p.max_parallel.is_empty() && p.pause_after.is_empty()
    });
    if policy.urgent {
        operation.steps = runbook::install_after(s.state, &harmed, &others, &policy.waves)?;
    }
    Ok(())
}
