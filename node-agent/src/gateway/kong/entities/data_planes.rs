//! Watches the data planes of a Kong that is a control plane, and the configuration of one that is a data plane.

use std::path::PathBuf;
use std::time::Duration;

use kctl_shared::spec::{Failure, KongRole, LostPlane};

use crate::gateway::KongObservation;
use crate::gateway::admin_api::DataPlane;
use crate::gateway::entities::plane_baselines::PlaneBaselines;
use crate::gateway::kong::Kong;

/// See [`LostPlane::recent`].
const RECENT: Duration = Duration::from_secs(15 * 60);
/// Data planes that a report names. Kong lists machines for two weeks after they are gone.
const REPORTED: usize = 500;

impl Kong {
    pub(super) async fn data_planes(&self) -> Result<Vec<DataPlane>, Failure> {
        if self.prepared()?.role() != KongRole::ControlPlane {
            return Ok(Vec::new());
        }
        self.entities_api()?.data_planes().await
    }

    pub(super) fn followers_file(&self) -> PathBuf {
        self.config.state_dir.join("data-planes.json")
    }

    pub(super) fn followers(&self) -> PlaneBaselines {
        let bytes = std::fs::read(self.followers_file()).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Adds the data planes that get no configuration from this Kong. For a data plane, adds the plugins that it uses.
    pub(crate) async fn observe_planes(&self, seen: &mut KongObservation) {
        if seen.facts.role == KongRole::DataPlane
            && let (Ok(prepared), Some(listed)) = (self.prepared(), &seen.prepared_plugins)
        {
            seen.facts.in_use = self.cached.names(self.prefix(), &prepared);
            seen.facts.in_use.retain(|name| listed.contains(name));
        }

        // A failure of the Admin API is already reported.
        if seen.facts.role != KongRole::ControlPlane || seen.enabled_in_cluster.is_none() {
            return;
        }
        let mut planes = self.data_planes().await.unwrap_or_default();
        planes.retain(|plane| !plane.is_connected() || plane.incompatible.is_some());
        planes.sort_by_key(|plane| plane.silent_for);
        planes.truncate(REPORTED);
        planes.sort_by(|a, b| a.id.cmp(&b.id));

        let lost = |plane: DataPlane| LostPlane {
            recent: plane.silent_for < RECENT,
            incompatible: plane.incompatible.clone().filter(|_| plane.is_connected()),
            id: plane.id,
            name: plane.name,
        };
        seen.facts.lost_planes = planes.into_iter().map(lost).collect();
    }
}
