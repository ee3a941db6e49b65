//! Implements [`Changes`], through which the agent's main loop changes Kong's plugins.
//!
//! A change passes through these modules:
//!
//! - `scratch_setup` runs the *preflight*: a test of the new plugins in a temporary prefix.
//! - `rehearse` compares the former and the new release there, on the same requests.
//! - `enact` checks the node, edits kong.conf, and rolls back after a failure.
//! - `reload` makes Kong load the edited file.
//! - `prove` runs the *proof*: a check that Kong's new workers run the wanted releases.
//!
//! If Kong is down, `next_start` writes the change for Kong's next start instead. The other modules
//! each handle one special case, such as the *servers*: the processes that run plugins in Go.
//!
//! `wanted` is the whole list of plugins after a change, and `before` is the list to roll back to.
//! `unless_stopping` holds a result back while Kong's container shuts down, so that the agent
//! reports no failure that the shutdown has caused.

pub(crate) mod boot_check;

mod conf_files;
mod database;
mod dropped_values;
mod enact;
mod fast_prepare;
mod late_defaults;
mod migrate;
mod next_start;
mod nginx_test;
pub(crate) mod preconditions;
pub(crate) mod prove;
mod rehearse;
mod reload;
mod render;
mod restart;
mod schema_change;
mod scratch_setup;
mod self_contained;
mod server_groups;
mod servers;
pub(crate) mod state;
mod without_spec;

use async_trait::async_trait;
use kctl_kong::logs::error_log::ErrorLog;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::spec::{Failure, PreflightCheck};
use kctl_reconcile::gateway::{
    ChangeRehearsal, Changes, ConfigChecks, EnactError, Entities, Intent, Preflight, Progress,
    Rehearsal, RehearsalReports,
};
use kctl_reconcile::wanted::{PreviewedPlugins, ProvenPlugins, WantedPlugins};

use crate::Kong;

#[async_trait]
impl Changes for Kong {
    async fn preflight(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        plugins: &ConfigChecks,
    ) -> Result<PreflightCheck, Failure> {
        let preflight = self.run_preflight(wanted, mode, plugins);
        let (_, result) = tokio::join!(self.read_secrets(), preflight);
        self.node.unless_stopping(result).await
    }

    async fn preflight_with_rehearsal(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        plugins: &ConfigChecks,
        rehearsal: Rehearsal<'_>,
    ) -> Result<(PreflightCheck, RehearsalReports), Failure> {
        let preflight = self.run_preflight_and_rehearsal(wanted, mode, plugins, rehearsal);
        let (_, result) = tokio::join!(self.read_secrets(), preflight);
        self.node.unless_stopping(result).await
    }

    fn proven_plugins(&self) -> Option<ProvenPlugins> {
        self.read_proven_plugins()
    }

    async fn rehearse_change(
        &self,
        change: &ChangeRehearsal,
        proven: &ProvenPlugins,
        previewed: Option<&PreviewedPlugins>,
    ) -> RehearsalReport {
        self.compare_gateways(change, proven, previewed).await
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

    /// Writes the change of `plugin` for the next start of a Kong that is down.
    async fn arrange_start(
        &self,
        wanted: &WantedPlugins,
        plugin: &PluginName,
    ) -> Result<(), Failure> {
        // A Kong that has never started has no output of `kong prepare`.
        let prepared = self.node.read_prepared().ok();
        self.set_up_servers(wanted).await?;

        // A plugin that is added or upgraded needs a test and its migrations. A removal does not.
        if wanted.listed.contains_key(plugin) {
            self.test_and_migrate_for_next_start(wanted, plugin).await?;
        }

        // Note where the error logs end now, so the proof of the next start skips older errors.
        let logs = prepared
            .map(|prepared| prepared.error_logs(self.node.prefix()))
            .unwrap_or_default();
        self.node
            .state_file
            .record_log_ends(ErrorLog::from_now(&logs).marks())?;

        self.warn_if_start_command_is_hidden()?;
        self.configure_next_start(wanted).await.map(drop)
    }

    /// Makes the running Kong load `wanted`.
    async fn enact(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        intent: &Intent,
        progress: Progress<'_>,
    ) -> Result<(), EnactError> {
        let _change_guard = self.changes.lock().await;
        self.node
            .detect_version()
            .await
            .map_err(EnactError::Refused)?;

        // Read three things while the old release still runs:
        // - The secrets that a failure may quote.
        // - The configured values for which the new release has no field.
        // - The configuration that each data plane runs, to tell later which ones are behind: a new
        //   schema changes what they receive. The change continues even if this request fails.
        let record_planes =
            tokio::time::timeout(self.optional_request_timeout(intent.purpose), async {
                tokio::join!(self.record_data_planes(), self.read_secrets())
            });
        let (dropped_values, _planes_result) = tokio::join!(
            self.find_dropped_values(wanted, before, intent),
            record_planes
        );

        let result = self
            .change_plugins_locked(wanted, before, intent.purpose, progress)
            .await;
        self.node.unless_stopping(result).await?;

        self.notices.replace_dropped_values(intent, dropped_values);
        self.learn_running_schemas().await;
        Ok(())
    }

    async fn maintain_servers(&self) {
        self.keep_or_remove_servers().await;
    }

    fn give_up_proof(&self) {
        self.changes.give_up_proof();
    }

    async fn roll_back(
        &self,
        before: &WantedPlugins,
        progress: Progress<'_>,
    ) -> Result<(), Failure> {
        let _change_guard = self.changes.lock().await;
        self.node.detect_version().await?;
        self.roll_back_locked(before, progress).await
    }

    async fn finish_migrations(&self) -> Result<(), Failure> {
        // A change in progress may bring migrations that this request is not about. Skip it; the
        // leader asks again.
        let Some(_change_guard) = self.changes.try_lock() else {
            return Ok(());
        };
        self.read_secrets().await;
        self.finish_migrations_if_due().await
    }
}

impl Kong {
    /// Records a warning if this is kctl's first change on the node, and the agent cannot see the
    /// command that starts Kong. That command might set `KONG_PLUGINS`, which overrides kong.conf.
    fn warn_if_start_command_is_hidden(&self) -> Result<(), Failure> {
        // The first change adds kctl's directory of links to releases to kong.conf.
        let (_, link_dir) = self.read_configured_plugins()?;
        let is_first_change = link_dir.is_none();
        let running_processes = None;
        self.record_start_visibility(is_first_change, running_processes);
        Ok(())
    }

    /// Tests and migrates `plugin` while Kong is down. If another problem will still keep Kong from
    /// starting, records that problem for the node's status.
    async fn test_and_migrate_for_next_start(
        &self,
        wanted: &WantedPlugins,
        plugin: &PluginName,
    ) -> Result<(), Failure> {
        let start = self
            .preflight_for_next_start(wanted, plugin, Preflight::Parse)
            .await?;
        let running_processes = None;
        let cli = self.node.cli(running_processes)?;
        let (_, edited) = self.read_and_edit_conf(&self.change_for(wanted))?;
        let migration = self
            .migrate_up(&[plugin], &edited, &cli, &start.environment)
            .await;

        let obstacle = match migration {
            Ok(()) => start.other_plugins_failure,
            // The user has to run the migrations by hand. Install the release anyway, because `kong
            // migrations` may need it.
            Err(failure) if failure.code == Code::MIGRATIONS_NOT_OURS => Some(failure),
            Err(failure) => return Err(failure),
        };
        self.notices.set_start_obstacle(obstacle);
        Ok(())
    }
}
