//! Reads and writes Kong's plugin entities, wherever the node keeps them.
//!
//! An *entity* is one stored configuration of a plugin. It is in the database, in a declarative
//! file, or only in memory after `POST /config`. In a hybrid cluster, Kong pushes entities to its
//! *data planes*. Before a write, the agent records what each data plane runs (its *baseline*), to
//! tell afterwards which ones are *late*: they have not received the write.
//!
//! `prepared` has the settings that `kong prepare` wrote. Reading them, also to find the Admin API,
//! depends on Kong's version. That is cached, and a call of `detect_version` refreshes it.

mod data_planes;
mod detach_watches;
mod file_drift;
mod file_writer;
mod licence;
mod listings;
pub(crate) mod memory_only;
mod rebuild;
mod rehearsal_plan;
mod removal;
pub(crate) mod rewrites;
pub(crate) mod state;
mod stored;

use async_trait::async_trait;
use kctl_host::durable;
use kctl_kong::admin_api::AdminApi;
use kctl_kong::entities::declarative_plugins;
use kctl_kong_config::fit::fit_entity;
use kctl_kong_config::ordering::Dependent;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{ConfigHome, Entity, Failure, LatePlane};
use kctl_reconcile::gateway::{Entities, POSTED_CONFIG_NAME};
use serde_json::Value;

use crate::Kong;

#[async_trait]
impl Entities for Kong {
    async fn scan(&self, plugin: &PluginName) -> Result<Vec<Entity>, Failure> {
        Ok(self.scan_each(&[plugin]).await?.pop().unwrap_or_default())
    }

    async fn scan_each(&self, plugins: &[&PluginName]) -> Result<Vec<Vec<Entity>>, Failure> {
        self.node.detect_version().await?;
        match self.read_declared_plugins(&self.node.read_prepared()?)? {
            Some(declared) => Ok(plugins
                .iter()
                .map(|plugin| declared.entities_of(plugin.as_str()))
                .collect()),
            None => self.node.entities_api()?.entities_of(plugins).await,
        }
    }

    async fn find_orderings(&self, plugin: &PluginName) -> Result<Vec<Dependent>, Failure> {
        let dialect = self.node.detect_version().await?;
        if let Some((text, place)) = self.read_declared_text(&self.node.read_prepared()?)? {
            return declarative_plugins::find_orderings(&text, &place, plugin.as_str());
        }
        let api = self.node.entities_api()?;
        // Spare a Kong without that field a second scan.
        if !dialect.version.is_enterprise() && !api.shows_ordering().await? {
            return Ok(Vec::new());
        }
        api.find_orderings(plugin.as_str()).await
    }

    /// Names the place of a node's configuration, for messages; `None` if it uses a database.
    fn declarative_source(&self) -> Option<String> {
        let prepared = self.node.read_prepared().ok()?;
        if prepared.home() == ConfigHome::Database {
            return None;
        }
        let declared = self.read_declared_plugins(&prepared).ok().flatten();
        // Without a readable declarative file, the configuration counts as sent by `POST /config`.
        Some(declared.map_or_else(|| POSTED_CONFIG_NAME.to_owned(), |declared| declared.place))
    }

    async fn name_of(
        &self,
        workspace: &str,
        kind: &str,
        id: &str,
    ) -> Result<Option<String>, Failure> {
        self.node.entities_api()?.name_of(workspace, kind, id).await
    }

    /// Checks that a removal can delete (*detach*) the plugin's entities, and returns the data
    /// planes that still have the plugin. Without a database, the Admin API cannot delete entities,
    /// so any that remain are an error.
    async fn check_can_detach(
        &self,
        plugin: &PluginName,
        entities: &[Entity],
    ) -> Result<Vec<LatePlane>, Failure> {
        let prepared = self.node.read_prepared()?;
        match prepared.home() {
            ConfigHome::Database => {
                self.find_planes_with_plugin(plugin, entities, prepared.push_time())
                    .await
            }
            _ if entities.is_empty() => Ok(Vec::new()),
            _ => Err(self.still_declared_failure(&prepared, plugin, entities)),
        }
    }

    async fn delete_entity(&self, id: &str) -> Result<(), Failure> {
        self.node.detect_version().await?;
        // Just after a reload, Kong's workers could miss the event that announces a write.
        self.wait_for_event_broker().await;
        self.node.entities_api()?.delete(id).await
    }

    async fn put_entity(&self, entity: &Entity) -> Result<(), Failure> {
        self.node.detect_version().await?;
        self.wait_for_event_broker().await;
        let api = self.node.entities_api()?;
        match api.put(entity).await {
            // The entity may have been saved under another release, whose schema had more fields.
            // Retry without those fields.
            Err(refusal) if refusal.code == Code::ENTITY_REFUSED => {
                let fitted = drop_unknown_fields(&api, entity).await.ok_or(refusal)?;
                api.put(&fitted).await
            }
            outcome => outcome,
        }
    }

    /// Writes the baselines to disk, so that a restarted agent still has them.
    async fn record_data_planes(&self) -> Result<(), Failure> {
        let _recording_guard = self.entities.lock_data_planes().await;
        let planes = self.data_planes().await?;
        let baselines = self.read_plane_baselines();
        if planes.iter().all(|plane| baselines.is_up_to_date(plane)) {
            return Ok(());
        }

        // The digest covers the plugin entities that Kong exports to its data planes.
        let entities_digest = self.node.entities_api()?.exported_digest().await?;
        let new_baselines = baselines.before_write(&planes, entities_digest);
        durable::write_json("data-planes", &self.plane_baselines_path(), &new_baselines)
    }

    async fn find_late_data_planes(&self) -> Result<Vec<LatePlane>, Failure> {
        let planes = self.data_planes().await?;
        if planes.is_empty() {
            return Ok(Vec::new());
        }
        Ok(self
            .read_plane_baselines()
            .late(planes, self.node.entities_api()?.exported_digest().await?))
    }
}

/// Returns the entity without the fields that the loaded plugin's schema lacks. Returns `None` if
/// there are no such fields, or if the schema cannot be read.
async fn drop_unknown_fields(api: &AdminApi, entity: &Entity) -> Option<Entity> {
    let mut body: Value = serde_json::from_str(&entity.body).ok()?;
    let default_workspace = "";
    let Ok(Some(schema)) = api.schema(default_workspace, body["name"].as_str()?).await else {
        return None;
    };
    let dropped_values = fit_entity(&schema, &mut body);
    if dropped_values.is_empty() {
        return None;
    }
    Some(Entity {
        body: body.to_string(),
        ..entity.clone()
    })
}
