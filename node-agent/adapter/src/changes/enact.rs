//! Changes the plugins of the running Kong, and rolls a failed change back.
//!
//! 1. Check everything that can be checked without changing the node.
//! 2. Start plugin servers, and run database migrations.
//! 3. Edit kong.conf, and render nginx's files from it, as `kong prepare` does.
//! 4. Reload Kong, and prove that its workers run the wanted releases.
//!
//! If a step fails before Kong gets the signal to reload, restoring the files is enough. After the
//! signal, Kong may run the change, so the rollback reloads and proves too.
//!
//! If `wanted` equals `before`, the change repairs a Kong that has drifted, and has nothing to roll
//! back to. If it fails, the agent tries again, a limited number of times.
//!
//! `Waiting` tells the caller to retry later. `Refused` says that the change has failed for good,
//! and that Kong is unchanged.

mod database;
mod direct;
mod plan;
mod rollback;

use std::sync::Arc;

use kctl_net::timeline::StepSpan;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, Purpose, StepWord};
use kctl_reconcile::gateway::EnactError::{self, Refused, Waiting};
use kctl_reconcile::gateway::{Intent, ProgressCallback};
use kctl_reconcile::migrated_releases::MigratedReleases;
use kctl_reconcile::wanted::WantedPlugins;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use self::database::reload_through_outages;
use self::plan::ChangePlan;
use super::after_return::complete_return;
use super::dropped_values::{find_dropped_values, optional_request_timeout};
use super::prove::current_state::{prove_current_state, prove_once_started};
use super::reload::ReloadFailure;
use crate::entities::memory_only::IfBroken;
use crate::entities::{
    DataPlanes, check_posted_config_allows, is_posted, save_reverts, warn_of_revert,
};
use crate::migrate::Migrator;
use crate::node::KongNode;
use crate::notices::Notices;
use crate::preflight::ScratchTester;
use crate::render::ConfRenderer;
use crate::render::fast_prepare::fast_prepare;
use crate::render::prepare::prepare;
use crate::secrets::SecretReader;
use crate::servers::{PluginServers, start_servers};

/// Writes Kong's files, and reloads Kong.
#[derive(Debug)]
pub(crate) struct Changer {
    pub(super) node: Arc<KongNode>,
    secrets: Arc<SecretReader>,
    renderer: Arc<ConfRenderer>,
    tester: Arc<ScratchTester>,
    pub(super) servers: Arc<PluginServers>,
    migrator: Arc<Migrator>,
    pub(super) notices: Arc<Mutex<Notices>>,
    migrated_releases: MigratedReleases,
    /// Notified when the change is cancelled while it waits for the new workers. It rolls back.
    pub proof_given_up: Arc<Notify>,
}

impl Changer {
    pub fn new(
        node: &Arc<KongNode>,
        secrets: &Arc<SecretReader>,
        renderer: &Arc<ConfRenderer>,
        tester: &Arc<ScratchTester>,
        servers: &Arc<PluginServers>,
        migrator: &Arc<Migrator>,
        notices: &Arc<Mutex<Notices>>,
    ) -> Self {
        Self {
            node: node.clone(),
            secrets: secrets.clone(),
            renderer: renderer.clone(),
            tester: tester.clone(),
            servers: servers.clone(),
            migrator: migrator.clone(),
            notices: notices.clone(),
            migrated_releases: MigratedReleases::default(),
            proof_given_up: Arc::default(),
        }
    }

    /// Takes Kong from `before` to `wanted`, and reports the values that this takes out of effect.
    pub async fn enact(
        &mut self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        intent: &Intent,
        progress: ProgressCallback<'_>,
        data_planes: &DataPlanes,
    ) -> Result<(), EnactError> {
        let _span = StepSpan::begin("change");
        self.node.detect_version().await.map_err(Refused)?;

        // Read three things while the old release still runs:
        // - The secrets that a failure may quote.
        // - The configured values for which the new release has no field.
        // - The configuration that each data plane runs, to tell later which ones are behind: a new
        //   schema changes what they receive. The change continues even if this request fails.
        let reads = async { tokio::join!(data_planes.record(&self.node), self.secrets.read()) };
        let reads = timeout(optional_request_timeout(&self.node, intent.purpose), reads);
        let dropped_values = find_dropped_values(&self.node, &self.secrets, wanted, before, intent);
        let (dropped_values, _planes_result) = tokio::join!(dropped_values, reads);

        let result = self
            .change_plugins(wanted, before, intent.purpose, progress)
            .await;
        // This blocks while Kong's container shuts down, which may be what made the change fail.
        self.node.unless_stopping(result).await?;

        self.notices
            .lock()
            .replace_dropped_values(intent, dropped_values);
        self.node.learn_running_schemas().await;
        if intent.purpose.goes_back() {
            Box::pin(complete_return(&self.node, before, wanted)).await;
        }
        Ok(())
    }

    async fn change_plugins(
        &mut self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        purpose: Purpose,
        progress: ProgressCallback<'_>,
    ) -> Result<(), EnactError> {
        let is_repair = wanted == before;
        if is_repair {
            // It may be enough to start a plugin server again, so do that before the first proof.
            // Any other change starts its servers only after the checks below.
            start_servers(&self.node, wanted).await.map_err(Waiting)?;
        }
        // Kong may already run the change, for example if the agent crashed after the reload.
        // Its workers may still be starting then, so this proof waits for them.
        if prove_once_started(&self.node, wanted).await.is_ok() {
            return Ok(());
        }

        let plan = self.check_and_plan(wanted, before, purpose).await?;

        progress(StepWord::Configuring);
        start_servers(&self.node, wanted).await.map_err(Refused)?;
        // Migrate before kong.conf names the release, so that a Kong that starts in between finds
        // the plugin's tables. A rescue (an urgent return to an earlier release) skips this: that
        // release has run on this database, and open migrations of other plugins must not delay it.
        if purpose != Purpose::Rescue {
            let is_fully_migrated = !self.node.state_file.snapshot().migrating;
            let plugins_to_migrate =
                self.migrated_releases
                    .begin_change(wanted, before, is_fully_migrated);
            self.migrator
                .up(&plugins_to_migrate, &plan.edited, &plan.command)
                .await
                .map_err(wait_or_refuse)?;
        }
        self.write_and_prepare(&plan).await.map_err(Refused)?;

        // If only the files differed from the running Kong, no reload is needed.
        // The first proof has waited for starting workers, so this one checks only once.
        if prove_current_state(&self.node, wanted).await.is_ok() {
            return Ok(());
        }
        self.reload_or_undo(&plan, progress).await
    }

    /// Makes Kong load the files that were written for `plan`. Undoes the change if that fails.
    async fn reload_or_undo(
        &self,
        plan: &ChangePlan<'_>,
        progress: ProgressCallback<'_>,
    ) -> Result<(), EnactError> {
        // During the seconds of preparing, a Kong without a database may have received another
        // configuration through `POST /config`. Wait if that uses a plugin that the reload drops,
        // or if the Admin API is too broken to tell.
        if let Err(failure) =
            check_posted_config_allows(&self.node, &plan.prepared, &plan.names, IfBroken::Wait)
                .await
        {
            self.restore_files(plan).await;
            return Err(Waiting(failure));
        }
        // Such a configuration may also lack a default that the new release relies on.
        let recheck = self
            .tester
            .recheck_defaults(plan.wanted, plan.before, &plan.prepared);
        // A rescue ends certain harm, so a missing default must not hold it up.
        if plan.purpose != Purpose::Rescue
            && let Err(failure) = Box::pin(recheck).await
        {
            self.restore_files(plan).await;
            return Err(Refused(failure));
        }

        match self.reload_until_given_up(plan, progress).await {
            Ok(()) => Ok(()),
            Err(ReloadFailure::NotSent(failure)) => {
                self.restore_files(plan).await;
                Err(wait_or_refuse(failure))
            }
            Err(ReloadFailure::Sent(failure)) if plan.is_repair() => Err(Waiting(failure)),
            Err(ReloadFailure::Sent(failure)) => {
                Err(self.roll_back_after(failure, plan, progress).await)
            }
        }
    }

    /// Edits kong.conf, and renders the prefix from it. Restores both if Kong rejects the file.
    async fn write_and_prepare(&self, plan: &ChangePlan<'_>) -> Result<(), Failure> {
        // The user may have edited the declarative file in ways that the former releases reject.
        // A rollback must revert these edits, so save them, and warn the user.
        let edits_to_revert = &plan.rewrites;
        self.notices.lock().reverted_file = warn_of_revert(edits_to_revert);
        save_reverts(&self.node, edits_to_revert, plan.before, plan.wanted)?;
        self.write_files(&plan.change, plan.wanted)?;

        // `fast_prepare` avoids `kong prepare` by editing the rendered files.
        // That is valid only if no other program has edited kong.conf since the plan.
        if let Some(prefix_edit) = &plan.prefix_edit
            && self
                .node
                .read_conf()
                .is_ok_and(|conf| conf.text == plan.edited)
            && fast_prepare(&self.node, prefix_edit)
        {
            return Ok(());
        }

        let result = prepare(&self.node, &plan.command).await;
        if result.is_err() {
            self.restore_files(plan).await;
        }
        result
    }

    /// Reloads and proves, but stops as soon as the agent gives up the proof.
    async fn reload_until_given_up(
        &self,
        plan: &ChangePlan<'_>,
        progress: ProgressCallback<'_>,
    ) -> Result<(), ReloadFailure> {
        let new_releases = plan.new_go_releases();
        let reload_once = || {
            self.reload(
                plan.wanted,
                &new_releases,
                plan.purpose,
                &plan.command,
                progress,
            )
        };
        let reload = async {
            // A change repeats a reload that a database outage has spoilt, to avoid a needless
            // rollback. A failed repair is never rolled back, and the agent retries it anyway.
            if plan.is_repair() {
                reload_once().await
            } else {
                reload_through_outages(&self.node, plan.wanted, reload_once).await
            }
        };

        tokio::select! {
            biased;
            result = reload => result,
            // The agent gives up only while the proof runs, which is safe to drop. Kong has the
            // signal by then, so this counts as a reload.
            () = self.proof_given_up.notified() => {
                self.notices.lock().reloads += 1;
                let message = "the change was taken back during its proof";
                Err(ReloadFailure::Sent(Failure::new(Code::SUPERSEDED, message)))
            }
        }
    }

    /// Rolls back a change whose proof ended with `failure`, and returns the error to report.
    async fn roll_back_after(
        &self,
        failure: Failure,
        plan: &ChangePlan<'_>,
        progress: ProgressCallback<'_>,
    ) -> EnactError {
        progress(StepWord::RollingBack);
        if let Err(obstacle) = self.roll_back(plan.before, progress).await {
            let message = format!(
                "the rollback is waiting ({obstacle}); the change failed: {}",
                failure.message
            );
            return EnactError::RollbackPending(Failure { message, ..failure });
        }
        Box::pin(complete_return(&self.node, plan.wanted, plan.before)).await;

        if failure.code == Code::IN_USE_NOT_ENABLED && is_posted(&self.node, &plan.prepared) {
            // During the reload, `POST /config` brought a configuration that uses a removed plugin.
            // Retry later, because the next configuration may not use the plugin.
            return Waiting(failure);
        }
        EnactError::RolledBack(failure)
    }
}

/// The outcome of a failure that left the running Kong as it was.
fn wait_or_refuse(failure: Failure) -> EnactError {
    match failure.code {
        Code::DATABASE_UNREACHABLE | Code::KONG_DOWN | Code::KONG_STOPPED => {
            EnactError::Waiting(failure)
        }
        _ => EnactError::Refused(failure),
    }
}
