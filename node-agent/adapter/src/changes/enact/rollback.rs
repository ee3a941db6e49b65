//! Undoes a failed change of Kong's plugins. `before` is the list of plugins to return to.
//!
//! If Kong has not got the signal to reload, it is enough to restore kong.conf, and to run
//! `kong prepare` again. Otherwise the rollback also reloads Kong, and verifies that its workers
//! run `before`.

use kctl_conf_editor::kong_conf::ConfChange;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::logs::error_log::ErrorLog;
use kctl_kong::process::ProcessTree;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, Purpose, StepWord};
use kctl_reconcile::gateway::ProgressCallback;
use kctl_reconcile::wanted::WantedPlugins;

use super::Changer;
use super::plan::ChangePlan;
use crate::changes::preconditions::{check_if_responsive, check_used_plugins_are_listed};
use crate::changes::prove::after_reload::prove_reload;
use crate::changes::prove::before_reload::BeforeReload;
use crate::changes::prove::current_state::prove_once_started;
use crate::changes::reload::ReloadFailure;
use crate::changes::restart::restart;
use crate::conf_edit::{change_for, parse_plugin_names, read_and_edit_conf};
use crate::entities::check_posted_config_allows;
use crate::entities::memory_only::IfBroken;
use crate::node::KongNode;
use crate::render::KongCommand;
use crate::render::prepare::prepare;
use crate::servers::start_servers;

impl Changer {
    /// Takes Kong back to `before`.
    pub(crate) async fn roll_back(
        &self,
        before: &WantedPlugins,
        progress: ProgressCallback<'_>,
    ) -> Result<(), Failure> {
        let node = &self.node;
        // There is nothing to undo if the files and the workers match `before` already.
        if prove_once_started(node, before).await.is_ok() {
            return Ok(());
        }

        let change = rollback_change(node, before);
        let prepared = node.read_prepared()?;
        let processes = ProcessTree::of(node.prefix());
        let is_running = processes.is_some();
        let (_, restored_conf) = read_and_edit_conf(node, &change)?;
        let names = parse_plugin_names(node, &restored_conf)?;

        // A configuration from `POST /config`, or in a data plane's cache, survives a reload. So
        // the rollback must not drop a plugin that it uses. A broken Admin API is no obstacle: the
        // reload may repair it.
        let check_posted = || check_posted_config_allows(node, &prepared, &names, IfBroken::Reload);
        // Only a plugin that is known to be in use keeps kong.conf from being restored. Any other
        // failure of the check stops just the reload, when the check runs again below.
        if is_running
            && let Err(failure) = check_posted().await
            && failure.code == Code::IN_USE_NOT_ENABLED
        {
            return Err(failure);
        }

        // Restore the files before requiring a running Kong, so that its next start uses the former
        // configuration.
        let command = self
            .renderer
            .infer_command(&restored_conf, &prepared, before, processes.as_ref())
            .await?;
        self.write_files(&change, before)?;
        prepare(node, &command).await?;
        start_servers(node, before).await?;

        // Start a Kong that is down only if the agent may have stopped it: this node loads changes
        // by a restart, or a restart by the agent is unfinished.
        let may_have_stopped_kong =
            node.must_restart() || node.state_file.snapshot().stopped_by_us();
        if !is_running && may_have_stopped_kong {
            return start_and_prove(node, before, &command, &prepared, progress).await;
        }

        // A rejected reload leaves Kong in a worse state, so check that it would accept the
        // plugins.
        let tree = node.running_processes()?;
        check_posted().await?;
        // Workers that hang cannot answer this check. It is then skipped, unless a plugin goes.
        let check = check_used_plugins_are_listed(node, &prepared, &tree, &names);
        check_if_responsive(node, &prepared, &names, check).await?;

        let new_releases = [];
        self.reload(before, &new_releases, Purpose::Rescue, &command, progress)
            .await
            .map_err(ReloadFailure::into_failure)
    }

    /// Restores the files after a failure that came before the reload signal. They then match the
    /// running Kong again, so a later reload changes nothing.
    pub(super) async fn restore_files(&self, plan: &ChangePlan<'_>) {
        if let Err(failure) = self.try_restore_files(plan).await {
            tracing::warn!(%failure, "the files could not be restored yet");
        }
    }

    async fn try_restore_files(&self, plan: &ChangePlan<'_>) -> Result<(), Failure> {
        self.write_files(&rollback_change(&self.node, plan.before), plan.before)?;
        prepare(&self.node, &plan.command).await?;
        self.node.state_file.clear_pending_edit()
    }
}

/// Starts a Kong that is down, and verifies that it runs `plugins`.
async fn start_and_prove(
    node: &KongNode,
    plugins: &WantedPlugins,
    command: &KongCommand,
    prepared: &KongEnv,
    progress: ProgressCallback<'_>,
) -> Result<(), Failure> {
    progress(StepWord::Reloading);
    let log = ErrorLog::from_now(&prepared.error_logs(node.prefix()));
    let mut before_start = BeforeReload::down(log);
    node.state_file.record_restart()?;
    restart(node, command, prepared).await?;
    progress(StepWord::Proving);
    prove_reload(node, plugins, &mut before_start).await
}

/// The edit that restores `before`. The state file's `pending` record has the plugin names that
/// the failed edit added and removed. Those are reverted too, unless that contradicts `before`.
fn rollback_change(node: &KongNode, before: &WantedPlugins) -> ConfChange {
    let mut change = change_for(node, before);
    let pending = node.state_file.snapshot().pending.unwrap_or_default();
    change.remove.extend(&pending.added - &change.add);
    change.add.extend(&pending.removed - &change.remove);
    change
}
