//! Gives the planner of a rehearsal the node's entities, wherever the node keeps them.

use kctl_kong_config::declarative;
use kctl_rehearsal::plan::Plan;
use kctl_rehearsal::planner::{self, Kind, Store, Tasks};
use kctl_shared::codes::Code;
use kctl_shared::spec::{ConfigHome, Failure};

use crate::blocking::run_blocking;
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::entities::{config_cache, declarative_plugins};
use crate::gateway::kong::Kong;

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
        let workspaces = match prepared.home() {
            ConfigHome::DataPlane => self.read_cached_entities(prepared, tasks).await?,
            _ => vec![self.read_declared_entities(prepared)?],
        };
        planner::plan(&workspaces, tasks).await
    }

    async fn read_cached_entities(
        &self,
        prepared: &KongEnv,
        tasks: &Tasks,
    ) -> Result<Vec<Store>, Failure> {
        let configured = self
            .entity_state
            .config_cache
            .names(self.prefix(), prepared);
        let is_used = tasks
            .keys()
            .any(|plugin| configured.contains(plugin.as_str()));
        // The configurations of other plugins show that the cache is readable.
        if !is_used && !configured.is_empty() {
            return Ok(Vec::new());
        }

        let has_probes = tasks.values().any(|task| !task.probes.is_empty());
        let mut kinds = Kind::ALL.to_vec();
        kinds.retain(|kind| has_probes || !kind.is_credential());
        let prefix = self.prefix().to_owned();
        let prepared = prepared.clone();
        run_blocking(move || {
            config_cache::read_workspaces(&prefix, &prepared, &kinds).ok_or_else(|| {
                let message = "this data plane's cache is empty, encrypted or in an unknown format";
                Failure::new(Code::NO_ADMIN_API, message)
            })
        })
        .await
    }

    fn read_declared_entities(&self, prepared: &KongEnv) -> Result<Store, Failure> {
        let declared = self.read_declared_plugins(prepared)?.ok_or_else(|| {
            let message = "this node has no Admin API that the agent can use (admin_listen)";
            Failure::new(Code::NO_ADMIN_API, message)
        })?;
        let root = declarative::read(&declared.text)
            .map_err(|why| declarative_plugins::invalid(&declared.place, why))?;
        Ok(Store::from_declarative(&root))
    }
}
