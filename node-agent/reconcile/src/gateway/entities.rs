//! Reads and writes Kong's plugin entities. An entity is one configuration of a plugin, as Kong
//! stores it: in its database, or in its declarative configuration.

use std::collections::BTreeMap;

use async_trait::async_trait;
use kctl_kong_config::declarative::DeclarativeEdit;
use kctl_kong_config::exchange::{KongSnapshot, RequiredData};
use kctl_kong_config::ordering::Dependent;
use kctl_kong_config::schema::Schema;
use kctl_kong_config::secret::KongText;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Entity, Failure, LatePlane};
use serde_json::Value;

use crate::config_task::FileProgress;

/// Name, for messages, of a declarative configuration that is in no file.
pub const POSTED_CONFIG_NAME: &str = "the configuration that was posted to this node's /config";

/// Reads and writes Kong's plugin entities one by one.
#[async_trait]
pub trait Entities: Send + Sync {
    /// All entities of `plugin`, every page, every workspace.
    async fn scan(&self, plugin: &PluginName) -> Result<Vec<Entity>, Failure>;

    /// The entities of each of `plugins`, in that order. A gateway may read them in one pass.
    async fn scan_each(&self, plugins: &[&PluginName]) -> Result<Vec<Vec<Entity>>, Failure> {
        let mut scans = Vec::new();
        for plugin in plugins {
            scans.push(self.scan(plugin).await?);
        }
        Ok(scans)
    }

    /// Describes the entities of other plugins whose `ordering` names `plugin`.
    async fn find_orderings(&self, _plugin: &PluginName) -> Result<Vec<Dependent>, Failure> {
        Ok(Vec::new())
    }

    /// Where [`Self::scan`] reads entities on a node without a database; `None` where it asks Kong.
    fn declarative_source(&self) -> Option<String>;

    /// The name of a service, route, consumer or consumer group (`kind`, in the singular); `None`
    /// when it has none. For display only.
    async fn name_of(
        &self,
        workspace: &str,
        kind: &str,
        id: &str,
    ) -> Result<Option<String>, Failure>;

    /// Checks that a removal may go on after a scan that found `entities`. It may not while a
    /// declarative configuration has them. Returns the data planes that may still run a
    /// configuration with the plugin.
    ///
    /// # Errors
    /// `DECLARED_IN_FILE`, `DATA_PLANE_BEHIND`; both may be temporary, so retry.
    async fn check_can_detach(
        &self,
        plugin: &PluginName,
        entities: &[Entity],
    ) -> Result<Vec<LatePlane>, Failure>;

    /// Deletes one entity by id. A missing entity counts as success.
    async fn delete_entity(&self, id: &str) -> Result<(), Failure>;

    /// Creates or replaces an entity, or changes only the fields in `patch`. Returns the entity as
    /// Kong has stored it.
    ///
    /// # Errors
    /// `ENTITY_REFUSED` when Kong rejects the entity for good; other errors may be temporary.
    async fn write_entity(&self, entity: &Entity, patch: Option<&Value>) -> Result<Value, Failure>;

    /// Records what the data planes run, if this Kong is a control plane. Call it before writing
    /// entities.
    async fn record_data_planes(&self) -> Result<(), Failure>;

    /// The data planes that do not run the present plugin entities yet.
    async fn find_late_data_planes(&self) -> Result<Vec<LatePlane>, Failure>;
}

/// Compares all of Kong's plugin entities with the configurations that kctl manages.
#[async_trait]
pub trait Configurations: Entities {
    /// All plugin entities with their bodies, and what is needed to compare them with
    /// configurations.
    ///
    /// # Errors
    /// As [`Entities::scan`].
    async fn configuration(&self, needs: &RequiredData) -> Result<KongSnapshot, Failure>;

    /// One plugin entity of the default workspace; `None` if Kong lacks it or does not answer.
    async fn read_entity(&self, id: &str) -> Option<Value>;

    /// The schema of a release that this node has run or tested.
    fn schema_of(&self, release: &Digest) -> Option<Schema>;

    /// A number that changes when any plugin entity changes. Reads them page by page and keeps
    /// none.
    async fn configuration_digest(&self) -> Result<u64, Failure>;

    /// Runs Kong's validator on the body of a plugin entity. Returns its errors by the path of the
    /// field.
    async fn validate(&self, body: &Value) -> Result<BTreeMap<String, KongText>, Failure>;

    /// Which revision of configurations kctl has written to the declarative file, and which plugins
    /// it has taken out of it. [`Self::record_file_progress`] stores this.
    fn file_progress(&self) -> FileProgress;

    fn record_file_progress(&self, progress: &FileProgress) -> Result<(), Failure>;

    /// Checks that [`Self::declare`] would change nothing but what the edit names.
    ///
    /// # Errors
    /// `CONFIG_UNSUPPORTED`, `DECLARATIVE_CONFIG_INVALID`, `DECLARATIVE_CONFIG_DIFFERS`.
    async fn check_can_declare(&self, edit: &DeclarativeEdit) -> Result<(), Failure>;

    /// On a node without a database, edits the declarative file and loads it. Returns the entries
    /// that Kong rejects, by id.
    ///
    /// Set `differs` if the running Kong lacks a part of the edit. The file is then loaded even if
    /// its text stays the same.
    async fn declare(
        &self,
        edit: &DeclarativeEdit,
        differs: bool,
    ) -> Result<BTreeMap<String, Failure>, Failure>;
}
