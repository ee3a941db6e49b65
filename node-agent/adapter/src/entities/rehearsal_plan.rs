//! Gives the planner of a rehearsal the node's entities, wherever the node keeps them. From them,
//! the planner chooses the routes and requests that test a change in a temporary Kong.

use async_trait::async_trait;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong_config::canonical::add_defaults;
use kctl_kong_config::compare::EntityChange;
use kctl_kong_config::exchange::KongSnapshot;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::ChangeRehearsal;
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::planner::{self, GatewayChange, Tasks};
use kctl_router::entities::{EntityKind, EntitySource, EntityStore, Query, Visitor};
use serde_json::Value;

use super::declared::api_with_load_timeout;
use super::read_stored_entities;
use crate::node::KongNode;

/// Chooses the routes and requests that rehearse the upgrades in `tasks`.
///
/// # Errors
/// If the entities cannot be read. The message continues "not rehearsed, because …".
pub(crate) async fn plan_rehearsal(
    node: &KongNode,
    prepared: &KongEnv,
    tasks: &Tasks,
) -> Result<RehearsalPlan, Failure> {
    read_and_plan(node, prepared, tasks)
        .await
        .map_err(explain_failed_read)
}

/// As [`plan_rehearsal`], for a change of configurations, or a preview of other plugins.
pub(crate) async fn plan_change_rehearsal(
    node: &KongNode,
    change: &ChangeRehearsal,
) -> Result<RehearsalPlan, Failure> {
    let api = api_with_load_timeout(node)?;
    let others = api.open_default_workspace().await;
    let source = SnapshotSource {
        plugins: &change.kong,
        others: others.map_err(explain_failed_read)?,
    };
    let plan = planner::plan_change(&source, &describe_for_planner(change)).await;
    plan.map_err(explain_failed_read)
}

async fn read_and_plan(
    node: &KongNode,
    prepared: &KongEnv,
    tasks: &Tasks,
) -> Result<RehearsalPlan, Failure> {
    if let Some(api) = node.admin_api(prepared) {
        // `GET /` is no shortcut for an unused plugin: Kong scans all plugins to answer it.
        return planner::plan(&api.open_workspaces().await?, tasks).await;
    }

    // Without an Admin API, the entities are in a data plane's cache or a declarative file. Avoid
    // reading them if the cache shows that no rehearsed plugin is in use.
    let configured = node.config_cache.names(node.prefix(), prepared);
    let is_used = tasks
        .keys()
        .any(|plugin| configured.contains(plugin.as_str()));
    // The configurations of other plugins show that a data plane's cache is readable.
    let is_cache_readable = !configured.is_empty();
    if is_cache_readable && !is_used {
        let no_workspaces: [EntityStore; 0] = [];
        return planner::plan(&no_workspaces, tasks).await;
    }

    // Only probes, the requests that the user has written, need the consumers' credentials.
    let has_probes = tasks.values().any(|task| !task.probes.is_empty());
    let mut kinds = EntityKind::ALL.to_vec();
    kinds.retain(|kind| has_probes || !kind.is_credential());
    planner::plan(&read_stored_entities(node, prepared, kinds).await?, tasks).await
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
        asked: change.asked.clone(),
        removed: change.request.removed.clone(),
        replaced: change.request.list_coming_plugins(),
        scope_names: change
            .configs
            .iter()
            .map(|config| (config.scope.clone(), config.names.clone()))
            .collect(),
    }
}

/// The plugin entity that `config` writes; `None` for a deletion. It gets its schema's defaults, as
/// Kong's present entities have, or each default would count as changed. If the change also
/// replaces the release, Kong's present schema does not apply.
fn build_written_row(change: &ChangeRehearsal, config: &EntityChange) -> Option<Value> {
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

/// Takes the plugin entities from the snapshot that the change was planned with, because listing
/// thousands again takes seconds. All other entities come from `others`.
struct SnapshotSource<'a, S> {
    plugins: &'a KongSnapshot,
    others: S,
}

#[async_trait]
impl<S: EntitySource> EntitySource for SnapshotSource<'_, S> {
    async fn scan(&self, query: Query<'_>, visit: &mut Visitor<'_>) -> Result<(), Failure> {
        if !matches!(query, Query::All(EntityKind::Plugins)) {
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

    async fn get(&self, kind: EntityKind, key: &str) -> Result<Option<Value>, Failure> {
        self.others.get(kind, key).await
    }
}
