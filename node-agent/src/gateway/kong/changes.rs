//! Tests a change of plugins, makes it, proves it, and rolls it back.

pub(super) mod boot_check;
mod broken_workers;
mod database;
mod dropped_values;
pub(super) mod enact;
mod fast_prepare;
pub(super) mod migrate;
mod next_start;
pub(super) mod prove;
mod reload;
mod render;
mod restart;
mod schema_change;
mod scratch_setup;
pub(super) mod servers;
mod without_spec;

use async_trait::async_trait;
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::spec::Failure;

use super::Kong;
use crate::gateway::logs::error_log::ErrorLog;
use crate::gateway::{
    Changes, ConfigChecks, EnactError, Entities, Intent, Preflight, Progress, WantedPlugins,
};

#[async_trait]
impl Changes for Kong {
    async fn preflight(
        &self,
        wanted: &WantedPlugins,
        how: Preflight,
        plugins: &ConfigChecks,
    ) -> Result<(), Failure> {
        self.unless_stopping(self.run_preflight(wanted, how, plugins).await)
            .await
    }

    async fn preflight_start(
        &self,
        wanted: &WantedPlugins,
        how: Preflight,
        plugin: &PluginName,
    ) -> Result<(), Failure> {
        self.tried_for_start(wanted, plugin, how).await.map(drop)
    }

    async fn arrange_start(
        &self,
        wanted: &WantedPlugins,
        plugin: &PluginName,
    ) -> Result<(), Failure> {
        let prepared = self.prepared().ok();
        self.set_up_servers(wanted).await?;
        if wanted.listed.contains_key(plugin) {
            let (environment, other) = self
                .tried_for_start(wanted, plugin, Preflight::Parse)
                .await?;
            let cli = self.cli(None)?;
            let (_, edited) = self.edited(&self.change_for(wanted))?;
            let obstacle = match self
                .migrate_up(&[plugin], &edited, &cli, &environment)
                .await
            {
                // The owner has to migrate before Kong starts, and Kong's command may need this release for that.
                Err(failure) if failure.code == Code::MIGRATIONS_NOT_OURS => Some(failure),
                migrated => migrated.map(|()| other)?,
            };
            *self.obstacle.lock() = obstacle;
        }

        let logs = prepared
            .map(|prepared| prepared.error_logs(self.prefix()))
            .unwrap_or_default();
        self.record
            .awaiting_start(ErrorLog::from_now(&logs).marks())?;
        self.note_start(self.written()?.1.is_none(), None);
        self.arrange(wanted).await.map(drop)
    }

    async fn enact(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        intent: &Intent,
        progress: Progress<'_>,
    ) -> Result<(), EnactError> {
        let _one = self.changing.lock().await;
        self.ask_version().await.map_err(EnactError::Refused)?;
        // Another schema changes the entities that data planes get, as a write does.
        let planes = tokio::time::timeout(self.patience(intent.purpose), self.remember_planes());
        let (dropped, _unknown_planes) =
            tokio::join!(self.find_dropped(wanted, before, intent), planes);
        self.unless_stopping(
            self.enact_now(wanted, before, intent.purpose, progress)
                .await,
        )
        .await?;
        self.report_dropped(intent, dropped);
        self.learn_running_schemas().await;
        Ok(())
    }

    async fn tend_servers(&self) {
        self.tend_servers_now().await;
    }

    fn give_up_proof(&self) {
        self.proof_given_up.notify_waiters();
    }

    async fn roll_back(
        &self,
        before: &WantedPlugins,
        progress: Progress<'_>,
    ) -> Result<(), Failure> {
        let _one = self.changing.lock().await;
        self.ask_version().await?;
        self.roll_back_now(before, progress).await
    }

    async fn finish_migrations(&self) -> Result<(), Failure> {
        // The request does not hold for what a change in progress brings. The leader repeats it.
        let Ok(_one) = self.changing.try_lock() else {
            return Ok(());
        };
        self.finish_now().await
    }
}
