//! Data planes that may still run a former configuration.

use kctl_shared::codes::Code;
use kctl_shared::name::NodeId;
use kctl_shared::spec::{KongState, LatePlane};
use kctl_shared::time::Timestamp;

use super::fleet::{Fleet, Liveness};
use crate::state::model::ClusterState;

pub(crate) const BEHIND: Code = Code::DATA_PLANE_BEHIND;

/// A data plane to wait for.
pub(crate) struct LaggingPlane<'a> {
    /// Its node, if kctl manages it.
    pub node: Option<&'a NodeId>,
    pub message: String,
}

/// Until when a late data plane counts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitUntil {
    /// As long as it serves requests.
    Stopped,
    /// As long as its node belongs to the cluster: a Kong that is started again loads its last configuration first.
    Gone,
}

/// The first data plane to wait for. One that is not connected to its control plane counts only if an agent runs beside it:
/// the others cannot be told from machines that no longer exist.
pub(crate) fn behind<'a>(
    state: &'a ClusterState,
    fleet: &'a Fleet,
    now: Timestamp,
    late: &[LatePlane],
    until: WaitUntil,
) -> Option<LaggingPlane<'a>> {
    late.iter().find_map(|plane| {
        let is_it = |node: &&NodeId| fleet.status(node).is_some_and(|s| s.kong.plane == plane.id);
        let node = state.nodes.keys().filter(|_| !plane.id.is_empty()).find(is_it);
        let name = node.map_or_else(|| plane.name.clone(), ToString::to_string);
        if plane.connected {
            let message = format!(
                "data plane {name} still runs the former configuration; if this lasts, see its error log"
            );
            return Some(LaggingPlane { node, message });
        }
        let counts = |node: &NodeId| {
            let runs = || fleet.status(node).is_some_and(|s| s.kong.state == KongState::Running);
            until == WaitUntil::Gone || fleet.liveness(node, now) == Liveness::Live && runs()
        };
        let node = node.filter(|node| counts(node))?;
        let message = format!(
            "data plane {name} has lost its control plane and keeps the former configuration until it is connected again"
        );
        Some(LaggingPlane { node: Some(node), message })
    })
}
