//! Reads and writes Kong's plugin entities: its stored configurations of plugins. This file only
//! passes the calls of two traits on. In them, to "declare" is to edit the declarative file.
//!
//! | Kong keeps them | Modules |
//! |---|---|
//! | Anywhere | `stored` and `listings` read them; `removal` says what a plugin's removal waits for |
//! | In a database | `database_writer`; `data_planes` follows a write to the data planes |
//! | In a declarative file | `declared` reads it, `file_writer` edits it, `file_drift` and `rewrites` compare it with Kong |
//! | Only in memory | `memory_only` guards reloads; `posted_watch` observes such a Kong |
//!
//! Of the other modules, `file_records` remembers the agent's edits of the file, and `ways_back`
//! reverts the user's edits when a former release returns. `rebuild` waits until the workers use a
//! new configuration. `lost_planes` reports disconnected data planes. `licence` and
//! `rehearsal_plan` give scratch Kongs the node's licence and entities.

mod data_planes;
mod database_writer;
mod declared;
mod file_drift;
mod file_records;
mod file_writer;
mod licence;
mod listings;
mod lost_planes;
pub(crate) mod memory_only;
mod posted_watch;
mod rebuild;
mod rehearsal_plan;
mod removal;
pub(crate) mod rewrites;
mod stored;
mod ways_back;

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
use kctl_reconcile::config_task::FileProgress;
use kctl_reconcile::gateway::{Configurations, Entities};
use serde_json::Value;

pub(crate) use self::data_planes::DataPlanes;
use self::declared::api_with_load_timeout;
pub(crate) use self::declared::{declarative_file_path, is_posted, read_declared_plugins};
pub(crate) use self::file_drift::check_reload_keeps_entities;
pub(crate) use self::file_records::managed_entries;
pub(crate) use self::file_writer::FileWriter;
pub(crate) use self::licence::add_licence;
pub(crate) use self::listings::Listings;
pub(crate) use self::lost_planes::observe_hybrid_mode;
pub(crate) use self::memory_only::{check_posted_config_allows, check_posted_config_loads};
pub(crate) use self::posted_watch::PostedConfigWatch;
pub(crate) use self::rehearsal_plan::{plan_change_rehearsal, plan_rehearsal};
pub(crate) use self::rewrites::find_edited_configs;
pub(crate) use self::stored::read_stored_entities;
pub(crate) use self::ways_back::{
    forget_finished_reverts, has_due_revert, revert_for, save_reverts, warn_of_revert,
};
use crate::Kong;

#[async_trait]
impl Entities for Kong {
    async fn scan(&self, plugin: &PluginName) -> Result<Vec<Entity>, Failure> {
        Ok(self.scan_each(&[plugin]).await?.pop().unwrap_or_default())
    }

    async fn scan_each(&self, plugins: &[&PluginName]) -> Result<Vec<Vec<Entity>>, Failure> {
        stored::list_entities_of(&self.node, plugins).await
    }

    async fn find_orderings(&self, plugin: &PluginName) -> Result<Vec<Dependent>, Failure> {
        stored::find_orderings(&self.node, plugin).await
    }

    fn declarative_source(&self) -> Option<String> {
        stored::name_declarative_source(&self.node)
    }

    async fn name_of(
        &self,
        workspace: &str,
        kind: &str,
        id: &str,
    ) -> Result<Option<String>, Failure> {
        self.node.entities_api()?.name_of(workspace, kind, id).await
    }

    async fn check_can_detach(
        &self,
        plugin: &PluginName,
        entities: &[Entity],
    ) -> Result<Vec<LatePlane>, Failure> {
        removal::check(&self.node, &self.data_planes, plugin, entities).await
    }

    async fn delete_entity(&self, id: &str) -> Result<(), Failure> {
        database_writer::delete(&self.node, id).await
    }

    async fn write_entity(&self, entity: &Entity, patch: Option<&Value>) -> Result<Value, Failure> {
        database_writer::write(&self.node, entity, patch).await
    }

    async fn record_data_planes(&self) -> Result<(), Failure> {
        self.data_planes.record(&self.node).await
    }

    async fn find_late_data_planes(&self) -> Result<Vec<LatePlane>, Failure> {
        data_planes::find_late(&self.node).await
    }
}

#[async_trait]
impl Configurations for Kong {
    async fn configuration(&self, needs: &RequiredData) -> Result<KongSnapshot, Failure> {
        self.listings.read_snapshot(&self.node, needs).await
    }

    async fn read_entity(&self, id: &str) -> Option<Value> {
        let api = api_with_load_timeout(&self.node).ok()?;
        api.entity(id).await.ok()?
    }

    fn schema_of(&self, release: &Digest) -> Option<Schema> {
        self.node.schemas().get(release)
    }

    async fn configuration_digest(&self) -> Result<u64, Failure> {
        listings::read_digest(&self.node).await
    }

    async fn validate(&self, body: &Value) -> Result<BTreeMap<String, KongText>, Failure> {
        api_with_load_timeout(&self.node)?.validate(body).await
    }

    fn file_progress(&self) -> FileProgress {
        file_records::read_progress(&self.node)
    }

    fn record_file_progress(&self, progress: &FileProgress) -> Result<(), Failure> {
        file_records::write_progress(&self.node, progress)
    }

    async fn check_can_declare(&self, edit: &DeclarativeEdit) -> Result<(), Failure> {
        self.file_writer.check(&self.node, edit).await
    }

    /// `kong_differs` says that Kong runs other values than `edit` has, so that it must load even
    /// an unchanged file.
    async fn declare(
        &self,
        edit: &DeclarativeEdit,
        kong_differs: bool,
    ) -> Result<BTreeMap<String, Failure>, Failure> {
        let _change_guard = self.changer.lock().await;
        self.file_writer
            .write(&self.node, &self.listings, edit, kong_differs)
            .await
    }
}
