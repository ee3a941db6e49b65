//! Implements [`Changes`]: tests a change of plugins, makes it, proves it, and rolls it back.
//!
//! A change passes through `scratch_setup` (the preflight), `enact` (checks, edit, rollback),
//! `reload` and `prove`. The other modules each handle one special case on that way.

pub(super) mod boot_check;
mod broken_workers;
mod conf_files;
mod database;
mod dropped_values;
mod enact;
mod fast_prepare;
pub(super) mod migrate;
mod next_start;
pub(super) mod preconditions;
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
use kctl_shared::spec::{Failure, PreflightCheck};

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
        mode: Preflight,
        plugins: &ConfigChecks,
    ) -> Result<PreflightCheck, Failure> {
        self.unless_stopping(self.run_preflight(wanted, mode, plugins).await)
            .await
    }

    async fn preflight_start(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        plugin: &PluginName,
    ) -> Result<PreflightCheck, Failure> {
        self.preflight_for_next_start(wanted, plugin, mode)
            .await
            .map(|start| start.check)
    }

    async fn arrange_start(
        &self,
        wanted: &WantedPlugins,
        plugin: &PluginName,
    ) -> Result<(), Failure> {
        let prepared = self.read_prepared().ok();
        self.set_up_servers(wanted).await?;

        // A plugin that is added or upgraded needs a test and its migrations. A removal does not.
        if wanted.listed.contains_key(plugin) {
            let start = self
                .preflight_for_next_start(wanted, plugin, Preflight::Parse)
                .await?;
            let cli = self.cli(None)?;
            let (_, edited) = self.read_and_edit_conf(&self.change_for(wanted))?;
            let obstacle = match self
                .migrate_up(&[plugin], &edited, &cli, &start.environment)
                .await
            {
                // The owner has to migrate before Kong starts, and Kong's command may need this
                // release for that.
                Err(failure) if failure.code == Code::MIGRATIONS_NOT_OURS => Some(failure),
                Err(failure) => return Err(failure),
                Ok(()) => start.other_plugins_failure,
            };
            *self.start_obstacle.lock() = obstacle;
        }

        // The proof of the next start must not read the errors of earlier starts.
        let logs = prepared
            .map(|prepared| prepared.error_logs(self.prefix()))
            .unwrap_or_default();
        self.state_file
            .record_log_ends(ErrorLog::from_now(&logs).marks())?;

        let (_, link_dir) = self.read_configured_plugins()?;
        let is_first_change = link_dir.is_none();
        self.record_start_visibility(is_first_change, None);
        self.configure_next_start(wanted).await.map(drop)
    }

    async fn enact(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        intent: &Intent,
        progress: Progress<'_>,
    ) -> Result<(), EnactError> {
        let _change_guard = self.change_lock.lock().await;
        self.detect_version().await.map_err(EnactError::Refused)?;

        // Two things must be read while the old release runs: the values that its successor drops,
        // and what the data planes run. Another schema changes the entities that they get, as a
        // write does. The change goes on even if the data planes stay unknown.
        let remember_planes = tokio::time::timeout(
            self.optional_request_timeout(intent.purpose),
            self.record_data_planes(),
        );
        let (dropped, _planes_result) =
            tokio::join!(self.find_dropped(wanted, before, intent), remember_planes);

        let result = self
            .enact_locked(wanted, before, intent.purpose, progress)
            .await;
        self.unless_stopping(result).await?;

        self.report_dropped(intent, dropped);
        self.learn_running_schemas().await;
        Ok(())
    }

    async fn maintain_servers(&self) {
        self.keep_or_remove_servers().await;
    }

    fn give_up_proof(&self) {
        self.proof_given_up.notify_waiters();
    }

    async fn roll_back(
        &self,
        before: &WantedPlugins,
        progress: Progress<'_>,
    ) -> Result<(), Failure> {
        let _change_guard = self.change_lock.lock().await;
        self.detect_version().await?;
        self.roll_back_locked(before, progress).await
    }

    async fn finish_migrations(&self) -> Result<(), Failure> {
        // A change in progress may bring migrations that this request is not about. Skip it; the
        // leader asks again.
        let Ok(_change_guard) = self.change_lock.try_lock() else {
            return Ok(());
        };
        self.finish_migrations_if_due().await
    }
}
