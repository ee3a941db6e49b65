//! Implements [`PluginListChanges`], through which the agent's main loop changes Kong's plugins.
//!
//! A change passes through these modules:
//!
//! - `preflight` tests the new plugins with `kong config parse`, or in a temporary Kong.
//! - `rehearse` compares the former and the new release in temporary Kongs, on the same requests.
//! - `enact` checks the node, edits kong.conf, and rolls back after a failure.
//! - `reload` makes Kong load the edited file.
//! - `prove` checks that Kong's new workers run the wanted releases.
//!
//! `wanted` is the whole list of plugins after a change, and `before` is the list to roll back to.
//!
//! `unless_stopping` holds a result back while Kong's container shuts down, so that the agent
//! reports no failure that the shutdown has caused. `secrets.read` learns the secret values in
//! Kong, so that an error which quotes one is masked.

pub(crate) mod after_return;
pub(crate) mod dropped_values;
pub(crate) mod enact;
pub(crate) mod preconditions;
pub(crate) mod prove;
mod reload;
pub(crate) mod restart;
pub(crate) mod schema_change;

use async_trait::async_trait;
use kctl_protocol::name::PluginName;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::spec::{Failure, PreflightCheck};
use kctl_reconcile::gateway::{
    ChangeRehearsal, ConfigChecks, EnactError, Intent, PluginListChanges, Preflight,
    ProgressCallback, RehearsalReports, RehearsedUpgrades,
};
use kctl_reconcile::wanted::{PreviewedPlugins, ProvenPlugins, WantedPlugins};

use crate::Kong;
use crate::rehearse::sides::read_proven_plugins;

#[async_trait]
impl PluginListChanges for Kong {
    /// Tests whether Kong can load `wanted`, and checks the configurations of the plugins in
    /// `config_checks`. `mode` says whether the test always starts a temporary Kong.
    async fn preflight(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        config_checks: &ConfigChecks,
    ) -> Result<PreflightCheck, Failure> {
        let preflight = self.tester.preflight(wanted, mode, config_checks);
        let (_, result) = tokio::join!(self.secrets.read(), preflight);
        self.node.unless_stopping(result).await
    }

    async fn preflight_with_rehearsal(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        config_checks: &ConfigChecks,
        rehearsal: RehearsedUpgrades<'_>,
    ) -> Result<(PreflightCheck, RehearsalReports), Failure> {
        // The rehearsal's plan takes a copy of the known secrets.
        self.secrets.read().await;
        let preflight =
            self.tester
                .preflight_with_rehearsal(wanted, mode, config_checks, rehearsal);
        self.node.unless_stopping(preflight.await).await
    }

    fn proven_plugins(&self) -> Option<ProvenPlugins> {
        read_proven_plugins(&self.node)
    }

    /// Rehearses a change outside an operation. Both temporary Kongs run the `proven` plugins,
    /// which the real Kong was seen to run. If the change would alter the plugins too, `previewed`
    /// has those for the Kong with the change.
    async fn rehearse_change(
        &self,
        change: &ChangeRehearsal,
        proven: &ProvenPlugins,
        previewed: Option<&PreviewedPlugins>,
    ) -> RehearsalReport {
        let report = self.tester.rehearse_change(change, proven, previewed).await;
        report.unwrap_or_else(|obstacle| change.report_obstacle(obstacle.to_string()))
    }

    /// Tests whether Kong's next start would succeed with `wanted`.
    async fn preflight_start(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        plugin: &PluginName,
    ) -> Result<PreflightCheck, Failure> {
        let start = self.tester.test_next_start(wanted, plugin, mode).await?;
        Ok(start.check)
    }

    /// Writes the change of `plugin` for the next start of a Kong that is down.
    async fn arrange_start(
        &self,
        wanted: &WantedPlugins,
        plugin: &PluginName,
    ) -> Result<(), Failure> {
        self.tester
            .test_and_set_up_start(&self.migrator, wanted, plugin)
            .await?;
        self.configure_next_start(wanted).await.map(drop)
    }

    /// Makes the running Kong load `wanted`.
    async fn enact(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        intent: &Intent,
        progress: ProgressCallback<'_>,
    ) -> Result<(), EnactError> {
        let mut changer = self.changer.lock().await;
        changer
            .enact(wanted, before, intent, progress, &self.data_planes)
            .await
    }

    /// Keeps the processes of plugins in Go running while workers use them, and removes the others.
    async fn maintain_servers(&self) {
        self.servers.keep_or_remove().await;
    }

    /// Makes an `enact` that is waiting for `prove` roll back at once.
    fn give_up_proof(&self) {
        self.proof_given_up.notify_waiters();
    }

    async fn roll_back(
        &self,
        before: &WantedPlugins,
        progress: ProgressCallback<'_>,
    ) -> Result<(), Failure> {
        let changer = self.changer.lock().await;
        self.node.detect_version().await?;
        changer.roll_back(before, progress).await
    }

    /// Finishes the plugins' database migrations, if that is due.
    async fn finish_migrations(&self) -> Result<(), Failure> {
        // A change in progress may bring migrations that this request is not about. Skip it; the
        // leader asks again.
        let Ok(_changer) = self.changer.try_lock() else {
            return Ok(());
        };
        self.secrets.read().await;
        self.migrator.finish_if_due().await
    }
}
