//! Tests a change of plugins, makes it, proves it, and rolls it back.

mod distress;
mod down;
pub(super) mod enact;
mod load;
pub(super) mod migrate;
pub(super) mod prove;
mod reload;
mod render;
mod restart;
mod trial;

use async_trait::async_trait;
use kctl_shared::name::PluginName;
use kctl_shared::spec::Failure;

use super::Kong;
use crate::gateway::{Changes, EnactError, Preflight, Progress, SecretFields, WantedPlugins};

#[async_trait]
impl Changes for Kong {
    async fn preflight(&self, wanted: &WantedPlugins, how: Preflight) -> Result<(), Failure> {
        self.unless_stopping(self.tried(wanted, how, &[]).await).await
    }

    async fn preflight_upgrade(
        &self,
        wanted: &WantedPlugins,
        how: Preflight,
        plugins: &SecretFields,
    ) -> Result<(), Failure> {
        self.unless_stopping(self.tried_with_configs(wanted, how, plugins).await).await
    }

    async fn preflight_start(
        &self,
        wanted: &WantedPlugins,
        how: Preflight,
        plugin: &PluginName,
    ) -> Result<(), Failure> {
        self.tried_for_start(wanted, plugin, how).await.map(drop)
    }

    async fn arrange_start(&self, wanted: &WantedPlugins, plugin: &PluginName) -> Result<(), Failure> {
        self.arrange_plugin(wanted, plugin).await
    }

    async fn enact(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        progress: Progress<'_>,
    ) -> Result<(), EnactError> {
        let _one = self.changing.lock().await;
        self.ask_version().await.map_err(EnactError::Refused)?;
        self.unless_stopping(self.enact_now(wanted, before, progress).await).await
    }

    fn give_up_proof(&self) {
        self.proof_given_up.notify_waiters();
    }

    async fn roll_back(&self, before: &WantedPlugins, progress: Progress<'_>) -> Result<(), Failure> {
        let _one = self.changing.lock().await;
        self.ask_version().await?;
        self.roll_back_now(before, progress).await
    }

    async fn finish_migrations(&self) -> Result<(), Failure> {
        // The request does not hold for what a change in progress brings. The leader repeats it.
        let Ok(_one) = self.changing.try_lock() else { return Ok(()) };
        self.finish_now().await
    }
}
