//! Reads and writes Kong's plugin entities, wherever the node keeps them.

mod data_planes;
pub(super) mod declare;
pub(super) mod detach;
pub(super) mod fileless;
mod posted;

use async_trait::async_trait;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{ConfigHome, Entity, Failure, LatePlane};

use super::Kong;
use crate::gateway::{Entities, POSTED};

#[async_trait]
impl Entities for Kong {
    async fn scan(&self, plugin: &PluginName) -> Result<Vec<Entity>, Failure> {
        self.ask_version().await?;
        match self.declared(&self.armed()?)? {
            Some(declared) => Ok(declared.of(plugin.as_str())),
            None => self.entities_api()?.entities(plugin).await,
        }
    }

    fn declared_in(&self) -> Option<String> {
        let armed = self.armed().ok().filter(|armed| armed.home() != ConfigHome::Database)?;
        let declared = self.declared(&armed).ok().flatten();
        Some(declared.map_or_else(|| POSTED.to_owned(), |declared| declared.place))
    }

    async fn name_of(&self, workspace: &str, kind: &str, id: &str) -> Result<Option<String>, Failure> {
        self.entities_api()?.name_of(workspace, kind, id).await
    }

    async fn may_detach(&self, plugin: &PluginName, entities: &[Entity]) -> Result<Vec<LatePlane>, Failure> {
        self.check_detach(plugin, entities).await
    }

    async fn delete_entity(&self, id: &str) -> Result<(), Failure> {
        self.ask_version().await?;
        self.entities_api()?.delete(id).await
    }

    async fn put_entity(&self, entity: &Entity) -> Result<(), Failure> {
        self.ask_version().await?;
        self.entities_api()?.put(entity).await
    }

    async fn remember_planes(&self) -> Result<(), Failure> {
        self.record_planes().await
    }

    async fn late_planes(&self) -> Result<Vec<LatePlane>, Failure> {
        self.planes_behind().await
    }
}
