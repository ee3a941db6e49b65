//! Undoes a failed change of Kong's plugins. `before` is the list of plugins to return to.
//!
//! If Kong has not got the signal to reload, restoring the files is enough. Otherwise the rollback
//! also reloads Kong, and *proves* (verifies) that its workers run `before`.
//!
//! The files are kong.conf and the *prepared* configuration, which `kong prepare` renders from it.
//! A *posted* configuration is one that a Kong without a database received through `POST /config`.

use kctl_conf_editor::kong_conf::ConfChange;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::Cli;
use kctl_kong::logs::error_log::ErrorLog;
use kctl_kong::process::ProcessTree;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::spec::{Failure, Purpose, StepWord};
use kctl_reconcile::gateway::Progress;
use kctl_reconcile::wanted::WantedPlugins;

use super::plan::ChangePlan;
use crate::changes::prove::ReloadBaseline;
use crate::changes::reload::ReloadFailure;
use crate::entities::memory_only::IfBroken;
use crate::{Kong, entities};

/// A broken Admin API does not stop a rollback, because the reload may repair it.
const IGNORE_ADMIN_API_5XX: IfBroken = IfBroken::Reload;

impl Kong {
    /// Takes Kong back to `before`. The caller holds the change lock.
    pub(crate) async fn roll_back_locked(
        &self,
        before: &WantedPlugins,
        progress: Progress<'_>,
    ) -> Result<(), Failure> {
        // There is nothing to undo if the files and the workers match `before` already.
        if self.prove_once_started(before).await.is_ok() {
            return Ok(());
        }

        let change = self.rollback_change(before);
        let prepared = self.node.read_prepared()?;
        let processes = ProcessTree::of(self.node.prefix());
        let is_running = processes.is_some();
        let (_, restored_conf) = self.read_and_edit_conf(&change)?;
        let names = self.parse_plugin_names(&restored_conf)?;

        if is_running {
            self.check_can_restore_files(&prepared, &names).await?;
        }

        // Restore the files before requiring a running Kong, so that its next start uses the former
        // configuration.
        let cli = self.node.cli(processes.as_ref())?;
        let master = processes.as_ref().map(|tree| tree.master);
        let environment = self
            .infer_environment(&cli, &restored_conf, &prepared, before, master)
            .await?;
        self.write_conf_and_declarative_file(&change, before)?;
        self.prepare(&cli, &environment).await?;
        self.start_servers(before).await?;

        if !is_running && self.may_be_down_from_own_restart() {
            return self
                .start_and_prove(before, &cli, &prepared, &environment, progress)
                .await;
        }

        self.check_can_reload_restored_files(&prepared, &names)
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

    /// Whether the failed change may have stopped Kong in order to restart it. The rollback starts
    /// Kong only then, and not if others have stopped it.
    fn may_be_down_from_own_restart(&self) -> bool {
        let restarts_for_every_change = self.node.must_restart();
        restarts_for_every_change || self.node.state_file.snapshot().stopped_by_us()
    }

    /// Checks that kong.conf may go back to the plugins `names`. It must keep a plugin that a
    /// posted configuration is known to use, because that configuration outlasts a restart.
    async fn check_can_restore_files(
        &self,
        prepared: &KongEnv,
        names: &[String],
    ) -> Result<(), Failure> {
        let check =
            entities::check_posted_config_allows(&self.node, prepared, names, IGNORE_ADMIN_API_5XX);
        match check.await {
            Err(failure) if failure.code == Code::IN_USE_NOT_ENABLED => Err(failure),
            // A configuration that cannot be read stops only the reload, which checks it again.
            _ => Ok(()),
        }
    }

    /// Checks that Kong runs and would accept the plugins `names`, because a rejected reload leaves
    /// it in a worse state.
    async fn check_can_reload_restored_files(
        &self,
        prepared: &KongEnv,
        names: &[String],
    ) -> Result<(), Failure> {
        let tree = self.node.running_processes()?;
        entities::check_posted_config_allows(&self.node, prepared, names, IGNORE_ADMIN_API_5XX)
            .await?;
        // This check is skipped if the workers do not answer and the reload drops no plugin.
        let check = self.check_used_plugins_are_listed(prepared, &tree, names);
        self.check_if_responsive(prepared, names, check).await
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
        let log = ErrorLog::from_now(&prepared.error_logs(self.node.prefix()));
        let mut baseline = ReloadBaseline::down(log);
        self.node.state_file.record_restart()?;
        self.restart(cli, prepared, environment).await?;
        progress(StepWord::Proving);
        self.prove_reload(plugins, &mut baseline).await
    }

    /// Restores the files after a failure that came before the reload signal. They then match the
    /// running Kong again, so a later reload changes nothing.
    pub(super) async fn restore_files(&self, plan: &ChangePlan<'_>) {
        if let Err(failure) = self.try_restore_files(plan).await {
            tracing::warn!(%failure, "the files could not be restored yet");
        }
    }

    async fn try_restore_files(&self, plan: &ChangePlan<'_>) -> Result<(), Failure> {
        self.write_conf_and_declarative_file(&self.rollback_change(plan.before), plan.before)?;
        self.prepare(&plan.cli, &plan.environment).await?;
        self.node.state_file.clear_pending_edit()
    }

    /// The edit that restores `before`. The state file's `pending` record has the plugin names that
    /// the failed edit added and removed. Those are reverted too, unless that contradicts `before`.
    fn rollback_change(&self, before: &WantedPlugins) -> ConfChange {
        let mut change = self.change_for(before);
        let pending = self.node.state_file.snapshot().pending.unwrap_or_default();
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
