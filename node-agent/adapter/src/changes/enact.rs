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
//!
//! A *posted* configuration is one that a Kong without a database received through `POST /config`.
//! A reload must not drop a plugin that it uses. [`IfBroken`] says whether to wait or to reload
//! anyway if the Admin API answers that check with 5xx.

use kctl_agent_core::gateway::EnactError::{self, Refused, Waiting};
use kctl_agent_core::gateway::Progress;
use kctl_agent_core::wanted::WantedPlugins;
use kctl_conf_editor::kong_conf::ConfChange;
use kctl_host::durable::{self, ensure_free};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::Cli;
use kctl_kong::logs::error_log::ErrorLog;
use kctl_kong::process::ProcessTree;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::spec::{Failure, Purpose, StepWord};

use super::fast_prepare::PathReplacement;
use super::prove::ReloadBaseline;
use super::reload::ReloadFailure;
use crate::Kong;
use crate::entities::memory_only::IfBroken;

/// Bytes for the files that one reload writes. Other changes need much more free space, so that
/// this much is left for their rollback.
const ROLLBACK_DISK_SPACE: u64 = 256 << 10;

/// A change that has passed its checks, with everything that the later steps need.
struct ChangePlan<'a> {
    wanted: &'a WantedPlugins,
    /// The last proven state.
    before: &'a WantedPlugins,
    purpose: Purpose,
    change: ConfChange,
    /// The text of kong.conf after `change`.
    edited: Vec<u8>,
    /// The plugins that `edited` lists.
    names: Vec<String>,
    /// The prepared configuration before the change.
    prepared: KongEnv,
    /// A shortcut in place of `kong prepare`, if one is possible.
    replacement: Option<PathReplacement>,
    cli: Cli,
    environment: Environment,
}

impl ChangePlan<'_> {
    fn is_repair(&self) -> bool {
        self.wanted == self.before
    }

    fn new_go_releases(&self) -> Vec<Digest> {
        self.wanted
            .go_releases()
            .map(|(_, release)| release.digest)
            .filter(|digest| {
                self.before
                    .go_releases()
                    .all(|(_, old)| old.digest != *digest)
            })
            .collect()
    }
}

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
            // It may be enough to start a plugin server again.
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
        // Repeat this check: during the seconds of preparing, a Kong without a database may have
        // received another configuration through `POST /config`.
        if let Err(failure) = self
            .check_posted_config_allows(&plan.prepared, &plan.names, IfBroken::Wait)
            .await
        {
            self.restore_files(&plan).await;
            return Err(Waiting(failure));
        }

        match self.reload_unless_cancelled(&plan, progress).await {
            Ok(()) => Ok(()),
            Err(ReloadFailure::NotSent(failure)) => {
                self.restore_files(&plan).await;
                Err(wait_or_refuse(failure))
            }
            Err(ReloadFailure::Sent(failure)) if plan.is_repair() => Err(Waiting(failure)),
            Err(ReloadFailure::Sent(failure)) => {
                Err(self.roll_back_after(failure, &plan, progress).await)
            }
        }
    }

    /// Runs all checks before the first write, so that a failed one leaves nothing to roll back.
    async fn check_and_plan<'a>(
        &self,
        wanted: &'a WantedPlugins,
        before: &'a WantedPlugins,
        purpose: Purpose,
    ) -> Result<ChangePlan<'a>, EnactError> {
        let tree = self.running_processes().map_err(Waiting)?;
        let prepared = self.read_prepared().map_err(Refused)?;
        let change = self.change_for(wanted);
        let (conf, edited) = self.read_and_edit_conf(&change).map_err(Refused)?;

        // Refuse if the disk is full, a needed restart is impossible, or variables override the
        // edit.
        self.check_disk_space(purpose).map_err(Refused)?;
        self.check_can_restart(&prepared, Some(&tree))
            .map_err(Refused)?;
        self.check_conf_is_in_effect(&conf, &prepared, wanted)
            .map_err(Refused)?;

        // Kong's database and entities must allow the reload.
        let names = self.parse_plugin_names(&edited).map_err(Refused)?;
        self.check_posted_config_allows(&prepared, &names, IfBroken::Wait)
            .await
            .map_err(Waiting)?;
        let preconditions = async {
            // If the workers hang, a change skips these checks, because its new release may fix the
            // workers. A repair brings no new release, so it waits for their answers.
            let checks = self.check_reload_preconditions(&prepared, &tree, &names);
            let is_repair = wanted == before;
            if is_repair {
                checks.await
            } else {
                self.check_if_responsive(&prepared, &names, checks).await
            }
        };
        // To save time, look for a shortcut in place of `kong prepare` while those checks run.
        let (replacement, preconditions) = tokio::join!(
            self.plan_fast_prepare(&conf, &edited, &prepared, &tree),
            preconditions
        );
        preconditions.map_err(Waiting)?;
        let entities_check = self.check_reload_keeps_entities(&prepared, &wanted.unlisted);
        self.check_if_responsive(&prepared, &names, entities_check)
            .await
            .map_err(Refused)?;

        // Find the `KONG_*` variables with which `kong prepare` keeps all other running settings.
        let cli = self.cli(Some(&tree)).map_err(Refused)?;
        let environment = self
            .infer_environment(&cli, &edited, &prepared, wanted, Some(tree.master))
            .await
            .map_err(Refused)?;
        self.check_keeps_nginx_conf(&cli, &tree).map_err(Refused)?;

        // The first change on a node warns if the agent cannot see the command that starts Kong.
        let is_first_change = before.listed.is_empty() && !wanted.listed.is_empty();
        self.record_start_visibility(is_first_change, Some(&tree));
        Ok(ChangePlan {
            wanted,
            before,
            purpose,
            change,
            edited,
            names,
            prepared,
            replacement,
            cli,
            environment,
        })
    }

    fn check_disk_space(&self, purpose: Purpose) -> Result<(), Failure> {
        let bytes = if purpose.goes_back() {
            ROLLBACK_DISK_SPACE
        } else {
            durable::HEADROOM
        };
        ensure_free(&[self.prefix(), &self.config.state_dir], bytes)
    }

    /// Edits kong.conf, and renders the prefix from it. Restores both if Kong rejects the file.
    async fn write_and_prepare(&self, plan: &ChangePlan<'_>) -> Result<(), Failure> {
        self.write_conf_and_declarative_file(&plan.change, plan.wanted)?;

        // The shortcut is valid only if no other program has edited kong.conf since the plan.
        if let Some(replacement) = &plan.replacement
            && self.read_conf().is_ok_and(|conf| conf.text == plan.edited)
            && self.fast_prepare(replacement)
        {
            return Ok(());
        }

        let result = self.prepare(&plan.cli, &plan.environment).await;
        if result.is_err() {
            self.restore_files(plan).await;
        }
        result
    }

    /// Reloads and proves, but stops as soon as the agent cancels the change.
    async fn reload_unless_cancelled(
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
            // The reload was sent and only its proof is running, which is safe to drop.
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

        if failure.code == Code::IN_USE_NOT_ENABLED && self.is_posted(&plan.prepared) {
            // During the reload, Kong received a configuration that uses a removed plugin. Retry
            // later, because the next configuration may not use the plugin.
            return Waiting(failure);
        }
        EnactError::RolledBack(failure)
    }

    /// Takes Kong back to `before`. The caller holds the change lock.
    pub(super) async fn roll_back_locked(
        &self,
        before: &WantedPlugins,
        progress: Progress<'_>,
    ) -> Result<(), Failure> {
        // There is nothing to undo if the files and the workers match `before` already.
        if self.prove_once_started(before).await.is_ok() {
            return Ok(());
        }

        let change = self.rollback_change(before);
        let prepared = self.read_prepared()?;
        let tree = ProcessTree::of(self.prefix());
        let (_, edited) = self.read_and_edit_conf(&change)?;
        let names = self.parse_plugin_names(&edited)?;

        // A configuration from `POST /config` survives a restart. If it uses a plugin that the
        // rollback removes, stop before kong.conf is edited.
        if tree.is_some()
            && let Err(failure) = self
                .check_posted_config_allows(&prepared, &names, IfBroken::Reload)
                .await
            && failure.code == Code::IN_USE_NOT_ENABLED
        {
            return Err(failure);
        }

        // Restore the files before requiring a running Kong, so that its next start uses the former
        // configuration.
        let cli = self.cli(tree.as_ref())?;
        let master = tree.as_ref().map(|tree| tree.master);
        let environment = self
            .infer_environment(&cli, &edited, &prepared, before, master)
            .await?;
        self.write_conf_and_declarative_file(&change, before)?;
        self.prepare(&cli, &environment).await?;
        self.start_servers(before).await?;

        // Start a Kong that the agent's own restart has left down: either the new configuration did
        // not start, or the agent ended during the restart.
        let is_down_after_restart =
            tree.is_none() && (self.must_restart() || self.state_file.snapshot().stopped_by_us());
        if is_down_after_restart {
            return self
                .start_and_prove(before, &cli, &prepared, &environment, progress)
                .await;
        }

        let tree = self.running_processes()?;
        // A rejected reload leaves Kong in a worse state, so check first that Kong will accept it.
        self.check_posted_config_allows(&prepared, &names, IfBroken::Reload)
            .await?;
        self.check_if_responsive(
            &prepared,
            &names,
            self.check_used_plugins_are_listed(&prepared, &tree, &names),
        )
        .await?;
        let new_go_releases: &[Digest] = &[];
        self.reload(
            before,
            new_go_releases,
            Purpose::Rescue,
            &cli,
            &environment,
            progress,
        )
        .await
        .map_err(ReloadFailure::into_failure)
    }

    /// Starts a Kong that is down, and verifies that it runs `plugins`.
    async fn start_and_prove(
        &self,
        plugins: &WantedPlugins,
        cli: &Cli,
        prepared: &KongEnv,
        environment: &Environment,
        progress: Progress<'_>,
    ) -> Result<(), Failure> {
        progress(StepWord::Reloading);
        let log = ErrorLog::from_now(&prepared.error_logs(self.prefix()));
        let mut baseline = ReloadBaseline::down(log);
        self.state_file.record_restart()?;
        self.restart(cli, prepared, environment).await?;
        progress(StepWord::Proving);
        self.prove_reload(plugins, &mut baseline).await
    }

    /// Restores the files after a failure that came before the reload signal. They then match the
    /// running Kong again, so a later reload changes nothing.
    async fn restore_files(&self, plan: &ChangePlan<'_>) {
        let restored = match self
            .write_conf_and_declarative_file(&self.rollback_change(plan.before), plan.before)
        {
            Ok(()) => self.prepare(&plan.cli, &plan.environment).await,
            Err(failure) => Err(failure),
        };
        if let Err(failure) = restored.and_then(|()| self.state_file.clear_pending_edit()) {
            tracing::warn!(%failure, "the files could not be restored yet");
        }
    }

    /// The edit that restores `before`. The state file's `pending` record has the plugin names that
    /// the failed edit added and removed. Those are reverted too, unless that contradicts `before`.
    fn rollback_change(&self, before: &WantedPlugins) -> ConfChange {
        let mut change = self.change_for(before);
        let pending = self.state_file.snapshot().pending.unwrap_or_default();
        for name in pending.added {
            if !change.add.contains(&name) {
                change.remove.insert(name);
            }
        }
        for name in pending.removed {
            if !change.remove.contains(&name) {
                change.add.insert(name);
            }
        }
        change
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
