//! Gives the planner of a rehearsal the node's entities, wherever the node keeps them.

use async_trait::async_trait;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong_config::canonical::add_defaults;
use kctl_kong_config::compare::Change;
use kctl_kong_config::exchange::KongSnapshot;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::ChangeRehearsal;
use kctl_rehearsal::entities::{Kind, Query, Source, Store, Visitor};
use kctl_rehearsal::plan::Plan;
use kctl_rehearsal::planner::{self, GatewayChange, Tasks};
use serde_json::Value;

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
            .map_err(explain_failed_read)
    }

    /// As [`Self::plan_rehearsal`], for a change of the gateway.
    pub(crate) async fn plan_change_rehearsal(
        &self,
        change: &ChangeRehearsal,
    ) -> Result<Plan, Failure> {
        let api = self.api_with_load_timeout()?;
        let source = SnapshotSource {
            plugins: &change.kong,
            others: api
                .open_default_workspace()
                .await
                .map_err(explain_failed_read)?,
        };
        let change = describe_for_planner(change);
        planner::plan_change(&source, &change)
            .await
            .map_err(explain_failed_read)
    }

    async fn read_and_plan(&self, prepared: &KongEnv, tasks: &Tasks) -> Result<Plan, Failure> {
        if let Some(api) = self.node.admin_api(prepared) {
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
        let configured = self
            .entities
            .config_cache()
            .names(self.node.prefix(), prepared);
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

fn explain_failed_read(failure: Failure) -> Failure {
    let message = format!("the routes could not be read: {}", failure.message);
    Failure::new(failure.code, message)
}

fn describe_for_planner(change: &ChangeRehearsal) -> GatewayChange {
    let configs = change.configs.iter();
    let deletions = change.configs.iter().filter(|config| config.body.is_none());
    GatewayChange {
        written: configs
            .filter_map(|config| build_written_row(change, config))
            .collect(),
        deleted: deletions.map(|config| config.id.clone()).collect(),
        removed: change.request.removed.clone(),
        replaced: change.request.list_coming_plugins(),
        scope_names: change
            .configs
            .iter()
            .map(|config| (config.scope.clone(), config.names.clone()))
            .collect(),
    }
}

/// The former rows have their defaults. If this one lacked them, each would count as changed.
fn build_written_row(change: &ChangeRehearsal, config: &Change) -> Option<Value> {
    let mut row = config.body.as_ref()?.to_value();
    let mut releases = change.request.releases.iter();
    let keeps_schema = releases.all(|coming| coming.plugin.as_str() != config.plugin);
    if keeps_schema
        && let Some(schema) = change.kong.schemas.get(&config.plugin)
        && let Some(Value::Object(values)) = row.get_mut("config")
    {
        add_defaults(schema, values);
    }
    Some(row)
}

/// Takes the plugin entities from the comparison's snapshot. Listing thousands again takes seconds.
struct SnapshotSource<'a, S> {
    plugins: &'a KongSnapshot,
    others: S,
}

#[async_trait]
impl<S: Source> Source for SnapshotSource<'_, S> {
    async fn scan(&self, query: Query<'_>, visit: &mut Visitor<'_>) -> Result<(), Failure> {
        if !matches!(query, Query::All(Kind::Plugins)) {
            return self.others.scan(query, visit).await;
        }
        for row in &self.plugins.rows {
            if visit(self.plugins.restore_row(row)).is_break() {
                break;
            }
            // The agent's only thread also sends the heartbeats.
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    async fn get(&self, kind: Kind, key: &str) -> Result<Option<Value>, Failure> {
        self.others.get(kind, key).await
    }
}
