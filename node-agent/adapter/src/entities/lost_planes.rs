//! Observes a Kong in hybrid mode, where a control plane pushes its configuration to data planes.
//!
//! On a control plane, the agent reports the data planes that are disconnected or incompatible. On
//! a data plane, it reports the plugins that the cached configuration uses.

use std::time::Duration;

use kctl_kong::admin_api::DataPlane;
use kctl_protocol::spec::{KongRole, LostPlane};
use kctl_reconcile::gateway::KongObservation;

use super::data_planes;
use crate::node::KongNode;

/// A data plane that has been silent for less than this counts as recently lost.
const RECENT: Duration = Duration::from_mins(15);
/// A report names at most this many data planes. Kong lists machines for two weeks after they are
/// gone.
const MAX_REPORTED: usize = 500;

pub(crate) async fn observe_hybrid_mode(node: &KongNode, observation: &mut KongObservation) {
    let facts = &mut observation.facts;
    if facts.role == KongRole::DataPlane
        && let Ok(prepared) = node.read_prepared()
        && let Some(enabled_plugins) = &observation.prepared_plugins
    {
        facts.in_use = node.config_cache.names(node.prefix(), &prepared);
        facts.in_use.retain(|name| enabled_plugins.contains(name));
    }

    // This field comes from the Admin API's `GET /`.
    let has_admin_api_answered = observation.enabled_in_cluster.is_some();
    if facts.role == KongRole::ControlPlane && has_admin_api_answered {
        facts.lost_planes = list_lost_planes(node).await;
    }
}

async fn list_lost_planes(node: &KongNode) -> Vec<LostPlane> {
    // An observation cannot fail, so after an error it names no data planes.
    let mut planes = data_planes::list(node).await.unwrap_or_default();
    planes.retain(|plane| !plane.is_connected() || plane.incompatible.is_some());
    // Keep those that were heard from most recently.
    planes.sort_by_key(|plane| plane.silent_for);
    planes.truncate(MAX_REPORTED);
    planes.sort_by(|a, b| a.id.cmp(&b.id));

    planes.into_iter().map(to_lost_plane).collect()
}

fn to_lost_plane(plane: DataPlane) -> LostPlane {
    LostPlane {
        recent: plane.silent_for < RECENT,
        // The field is only for connected data planes; `None` reports this one as disconnected.
        incompatible: if plane.is_connected() {
            plane.incompatible
        } else {
            None
        },
        id: plane.id,
        name: plane.name,
    }
}
