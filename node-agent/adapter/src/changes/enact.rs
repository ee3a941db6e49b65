//! Changes the plugins of the running Kong, and rolls a failed change back.
//!
//! 1. Check everything that can be checked without changing the node.
//! 2. Start plugin servers, and run database migrations.
//! 3. Edit kong.conf, and prepare the prefix from it.
//! 4. Reload Kong, and prove that it runs the wanted plugins.
//!
//! To *prepare* means to render kong.conf into the files that nginx reads, as `kong prepare` does.
//! To *prove* means to verify that Kong's workers run the given releases (`prove.rs`).
//!
//! If a step fails before Kong gets the signal to reload, restoring the files is enough. After the
//! signal, Kong may run the change, so the rollback reloads and proves too.
//!
//! A *repair* takes the same steps to bring Kong back to its last proven state. It has nothing to
//! roll back to. If it fails, the agent tries again, a limited number of times.
//!
//! Each failure is mapped to what the caller should do: `Waiting` means that it retries later, and
//! `Refused` that the change has failed for good while Kong is unchanged.

pub(crate) mod database;
mod plan;
mod rollback;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, Purpose, StepWord};
use kctl_reconcile::gateway::EnactError::{self, Refused, Waiting};
use kctl_reconcile::gateway::Progress;
use kctl_reconcile::wanted::WantedPlugins;

use self::plan::ChangePlan;
use super::reload::ReloadFailure;
use crate::entities::memory_only::IfBroken;
use crate::entities::warn_of_way_back;
use crate::{Kong, entities};

impl Kong {
    /// Takes Kong from `before` to `wanted`. The caller holds the change lock.
    pub(super) async fn change_plugins_locked(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        purpose: Purpose,
        progress: Progress<'_>,
    ) -> Result<(), EnactError> {
        let is_repair = wanted == before;
        if is_repair {
            // It may be enough to start a plugin server again, so do that before the first proof.
            // Any other change starts its servers only after the checks below.
            self.start_servers(wanted).await.map_err(Waiting)?;
        }
        // Kong may already run the change, for example if the agent crashed after the reload.
        // Its workers may still be starting then, so this proof waits for them.
        if self.prove_once_started(wanted).await.is_ok() {
            return Ok(());
        }

        let plan = self.check_and_plan(wanted, before, purpose).await?;

        progress(StepWord::Configuring);
        self.start_servers(wanted).await.map_err(Refused)?;
        // Migrate before kong.conf names the release, so that a Kong that starts in between finds
        // the plugin's tables. A rescue (an urgent return to an earlier release) skips this: that
        // release has run on this database, and open migrations of other plugins must not delay it.
        if purpose != Purpose::Rescue {
            self.migrate(wanted, before, &plan.edited, &plan.cli, &plan.environment)
                .await
                .map_err(wait_or_refuse)?;
        }
        self.write_and_prepare(&plan).await.map_err(Refused)?;

        // If only the files differed from the running Kong, no reload is needed.
        // The first proof has waited for starting workers, so this one checks only once.
        if self.prove_current_state(wanted).await.is_ok() {
            return Ok(());
        }
        self.reload_or_undo(&plan, progress).await
    }

    /// Makes Kong load the files that were written for `plan`. Undoes the change if that fails.
    async fn reload_or_undo(
        &self,
        plan: &ChangePlan<'_>,
        progress: Progress<'_>,
    ) -> Result<(), EnactError> {
        // During the seconds of preparing, a Kong without a database may have received another
        // configuration through `POST /config`. Wait if that uses a plugin that the reload drops,
        // or if the Admin API is too broken to tell.
        if let Err(failure) = entities::check_posted_config_allows(
            &self.node,
            &plan.prepared,
            &plan.names,
            IfBroken::Wait,
        )
        .await
        {
            self.restore_files(plan).await;
            return Err(Waiting(failure));
        }
        let recheck = self.recheck_defaults(plan.wanted, plan.before, &plan.prepared);
        // A rescue ends certain harm, so a missing default must not hold it up.
        if plan.purpose != Purpose::Rescue
            && let Err(failure) = Box::pin(recheck).await
        {
            self.restore_files(plan).await;
            return Err(Refused(failure));
        }

        match self.reload_until_proven_or_given_up(plan, progress).await {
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
        self.notices
            .set_reverted_file(warn_of_way_back(&plan.rewrites));
        entities::save_ways_back(&self.node, &plan.rewrites, plan.before, plan.wanted)?;
        self.write_conf_and_declarative_file(&plan.change, plan.wanted)?;

        // `fast_prepare` avoids `kong prepare` by replacing one Lua path in the rendered files.
        // That is valid only if no other program has edited kong.conf since the plan.
        if let Some(path_replacement) = &plan.replacement
            && self
                .node
                .read_conf()
                .is_ok_and(|conf| conf.text == plan.edited)
            && self.fast_prepare(path_replacement)
        {
            return Ok(());
        }

        let result = self.prepare(&plan.cli, &plan.environment).await;
        if result.is_err() {
            self.restore_files(plan).await;
        }
        result
    }

    /// Reloads and proves, but stops as soon as the agent gives up the proof.
    async fn reload_until_proven_or_given_up(
        &self,
        plan: &ChangePlan<'_>,
        progress: Progress<'_>,
    ) -> Result<(), ReloadFailure> {
        let new_releases = plan.new_go_releases();
        let reload_once = || {
            self.reload(
                plan.wanted,
                &new_releases,
                plan.purpose,
                &plan.cli,
                &plan.environment,
                progress,
            )
        };
        let reload = async {
            // A change repeats a reload that a database outage has spoilt, to avoid a needless
            // rollback. A failed repair is never rolled back, and the agent retries it anyway.
            if plan.is_repair() {
                reload_once().await
            } else {
                self.reload_through_outages(plan.wanted, reload_once).await
            }
        };

        tokio::select! {
            biased;
            result = reload => result,
            // The agent gives up only while the proof runs, which is safe to drop. Kong has the
            // signal by then, so this counts as a reload.
            () = self.changes.proof_given_up() => {
                self.changes.count_reload();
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
        progress: Progress<'_>,
    ) -> EnactError {
        progress(StepWord::RollingBack);
        if let Err(obstacle) = self.roll_back_locked(plan.before, progress).await {
            let message = format!(
                "the rollback is waiting ({obstacle}); the change failed: {}",
                failure.message
            );
            return EnactError::RollbackPending(Failure { message, ..failure });
        }

        if failure.code == Code::IN_USE_NOT_ENABLED
            && entities::is_posted(&self.node, &plan.prepared)
        {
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
