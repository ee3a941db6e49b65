//! Decides which data planes a change of configurations waits for.
//!
//! In Kong's hybrid mode, data planes get their configuration from a Kong control plane. The agent
//! there reports as `late` the data planes that may still run a former configuration.

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::LatePlane;
use kctl_protocol::time::Timestamp;
use kctl_state::state::model::ClusterState;

use super::fleet::Fleet;

pub(crate) const BEHIND: Code = Code::DATA_PLANE_BEHIND;

/// A data plane to wait for.
pub(crate) struct LaggingPlane<'a> {
    /// Its node, if kctl manages it.
    pub node: Option<&'a NodeId>,
    pub message: String,
}

/// When a change stops waiting for a data plane that is disconnected from its control plane.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitUntil {
    /// When its Kong no longer runs.
    Stopped,
    /// Only when its node has left the cluster, because a stopped Kong would start again with the
    /// former configuration.
    Gone,
}

/// The first data plane to wait for.
pub(crate) fn find_lagging<'a>(
    state: &'a ClusterState,
    fleet: &'a Fleet,
    now: Timestamp,
    late: &[LatePlane],
    until: WaitUntil,
) -> Option<LaggingPlane<'a>> {
    for plane in late {
        let node = find_node(state, fleet, plane);
        let name = node.map_or_else(|| plane.name.clone(), ToString::to_string);
        if plane.connected {
            let message = format!(
                "data plane {name} still runs the former configuration; if this lasts, see its \
                 error log"
            );
            return Some(LaggingPlane { node, message });
        }
        let must_wait = match (node, until) {
            // Without an agent, it cannot be told from a machine that no longer exists.
            (None, _) => false,
            (Some(node), WaitUntil::Stopped) => fleet.is_kong_running(node, now),
            (Some(_), WaitUntil::Gone) => true,
        };
        if must_wait {
            let message = format!(
                "data plane {name} has lost its control plane and keeps the former configuration \
                 until it is connected again"
            );
            return Some(LaggingPlane { node, message });
        }
    }
    None
}

/// Finds the node whose Kong is this data plane.
fn find_node<'a>(state: &'a ClusterState, fleet: &Fleet, plane: &LatePlane) -> Option<&'a NodeId> {
    // An empty id would match every Kong that is not a data plane.
    if plane.id.is_empty() {
        return None;
    }
    state.nodes.keys().find(|node| {
        fleet
            .status(node)
            .is_some_and(|status| status.kong.plane == plane.id)
    })
}
