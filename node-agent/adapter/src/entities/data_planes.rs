//! Observes a Kong in hybrid mode, where a control plane pushes its configuration to data planes.
//!
//! On a control plane, the agent reports the *lost* data planes: those that are disconnected or
//! incompatible. On a data plane, it reports the plugins that the cached configuration uses.

use std::path::PathBuf;
use std::time::Duration;

use kctl_kong::admin_api::DataPlane;
use kctl_kong::entities::plane_baselines::PlaneBaselines;
use kctl_protocol::spec::{Failure, KongRole, LostPlane};
use kctl_reconcile::gateway::KongObservation;

use crate::Kong;

/// A data plane that has been silent for less than this counts as recently lost.
const RECENT: Duration = Duration::from_secs(15 * 60);
/// A report names at most this many data planes. Kong lists machines for two weeks after they are
/// gone.
const MAX_REPORTED: usize = 500;

impl Kong {
    /// The data planes of this Kong; empty unless it is a control plane.
    pub(super) async fn data_planes(&self) -> Result<Vec<DataPlane>, Failure> {
        if self.node.read_prepared()?.role() != KongRole::ControlPlane {
            return Ok(Vec::new());
        }
        self.node.entities_api()?.data_planes().await
    }

    pub(super) fn plane_baselines_path(&self) -> PathBuf {
        self.node.config.state_dir.join("data-planes.json")
    }

    /// Reads the record of what each data plane ran before the last write; empty without one.
    pub(super) fn read_plane_baselines(&self) -> PlaneBaselines {
        let bytes = std::fs::read(self.plane_baselines_path()).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Adds the data planes that get no configuration from this Kong. For a data plane, adds the
    /// plugins that it uses.
    pub(crate) async fn observe_planes(&self, observation: &mut KongObservation) {
        if observation.facts.role == KongRole::DataPlane {
            self.observe_plugins_in_use(observation);
        }

        // This field comes from the Admin API's `GET /`.
        let has_admin_api_answered = observation.enabled_in_cluster.is_some();
        if observation.facts.role == KongRole::ControlPlane && has_admin_api_answered {
            observation.facts.lost_planes = self.list_lost_planes().await;
        }
    }

    /// Finds those of Kong's enabled plugins that its cached configuration uses.
    fn observe_plugins_in_use(&self, observation: &mut KongObservation) {
        let Ok(settings) = self.node.read_prepared() else {
            return;
        };
        let Some(enabled_plugins) = &observation.prepared_plugins else {
            return;
        };
        let mut names = self
            .entities
            .config_cache()
            .names(self.node.prefix(), &settings);
        names.retain(|name| enabled_plugins.contains(name));
        observation.facts.in_use = names;
    }

    async fn list_lost_planes(&self) -> Vec<LostPlane> {
        // An observation cannot fail, so after an error it names no data planes.
        let mut planes = self.data_planes().await.unwrap_or_default();
        planes.retain(|plane| !plane.is_connected() || plane.incompatible.is_some());
        // Keep those that were heard from most recently.
        planes.sort_by_key(|plane| plane.silent_for);
        planes.truncate(MAX_REPORTED);
        planes.sort_by(|a, b| a.id.cmp(&b.id));

        planes.into_iter().map(to_lost_plane).collect()
    }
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
