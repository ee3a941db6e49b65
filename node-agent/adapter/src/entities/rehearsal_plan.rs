//! Gives the planner of a rehearsal the node's entities, wherever the node keeps them.

use kctl_kong::conf::kong_env::KongEnv;
use kctl_rehearsal::entities::{Kind, Store};
use kctl_rehearsal::plan::Plan;
use kctl_rehearsal::planner::{self, Tasks};
use kctl_shared::spec::Failure;

use crate::Kong;

impl Kong {
    /// Chooses the routes and requests that rehearse the upgrades in `tasks`.
    ///
    /// # Errors
    /// If the entities cannot be read. The message continues "not rehearsed, because …".
    pub(crate) async fn plan_rehearsal(
        &self,
        prepared: &KongEnv,
        tasks: &Tasks,
    ) -> Result<Plan, Failure> {
        self.read_and_plan(prepared, tasks)
            .await
            .map_err(|failure| {
                Failure::new(
                    failure.code,
                    format!("the routes could not be read: {}", failure.message),
                )
            })
    }

    async fn read_and_plan(&self, prepared: &KongEnv, tasks: &Tasks) -> Result<Plan, Failure> {
        if let Some(api) = self.admin_api(prepared) {
            // `GET /` is no shortcut for an unused plugin: Kong scans all plugins to answer it.
            return planner::plan(&api.open_workspaces().await?, tasks).await;
        }
        planner::plan(&self.read_needed_entities(prepared, tasks).await?, tasks).await
    }

    async fn read_needed_entities(
        &self,
        prepared: &KongEnv,
        tasks: &Tasks,
    ) -> Result<Vec<Store>, Failure> {
        let configured = self.entities.config_cache().names(self.prefix(), prepared);
        let is_used = tasks
            .keys()
            .any(|plugin| configured.contains(plugin.as_str()));
        // The configurations of other plugins show that a data plane's cache is readable.
        if !is_used && !configured.is_empty() {
            return Ok(Vec::new());
        }

        let has_probes = tasks.values().any(|task| !task.probes.is_empty());
        let mut kinds = Kind::ALL.to_vec();
        kinds.retain(|kind| has_probes || !kind.is_credential());
        self.read_stored_entities(prepared, kinds).await
    }
}
