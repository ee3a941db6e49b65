//! Executes the actions that change Kong's list of plugins.
//!
//! - `enact` changes a running Kong.
//! - `arrange` changes what a stopped Kong loads at its next start.
//! - `abandon` gives up releases that do harm, so that the main loop rolls Kong back.
//!
//! A change has three steps: verify and link the files, change Kong, and record the outcome in the
//! ledger. The first step may overwrite the former release in a LuaRocks tree that kctl shares with
//! others. So after a failure, `restore_shared_trees` installs that release again.
//!
//! Throughout, `wanted` is the whole list after the change, and `plugins` are those that change,
//! each with the leader's *grant* (permission) for it. `spec` is the desired state, if the leader
//! has sent one.
//!
//! The *ledger* is the agent's state file; a label such as `"ledger.proven"` names a write for the
//! tests that inject faults. Its `proven` is the list that Kong runs or will start with, and so the
//! target of a rollback.

use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, Grant, NodeSpec};
use kctl_protocol::time::Timestamp;
use kctl_reconcile::action::{Grants, join_names};
use kctl_reconcile::gateway::EnactError;
use kctl_reconcile::ledger_state::LedgerState;
use kctl_reconcile::reconcile::NodeObservation;
use kctl_reconcile::wanted::WantedPlugins;

use super::{Agent, is_transient};

impl Agent {
    /// Makes the running Kong load `wanted`, which changes `plugins`.
    pub(super) async fn enact(
        &mut self,
        plugins: &Grants,
        wanted: WantedPlugins,
        spec: &NodeSpec,
        observed: &NodeObservation,
    ) {
        let wanted = match self.place_files(wanted, spec, observed).await {
            Ok(wanted) => wanted,
            Err(error) => return self.record_error(plugins, error),
        };

        // Record the plugins as kctl's before kong.conf changes. After a crash, the agent would
        // otherwise assume that the user has listed them.
        let recorded = self.ledger.try_update("ledger.managed", |record| {
            for plugin in plugins.keys() {
                record_ownership(record, plugin, spec, observed);
            }
            record.last_reload = Some(Timestamp::steady());
        });
        if let Err(failure) = recorded {
            self.restore_shared_trees(&observed.proven).await;
            return self.retry_all_later(plugins, &failure);
        }

        // Read the ledger again, because `place_files` may have pointed `proven` to copies of the
        // files that it has overwritten.
        let rollback_target = self.ledger.record().proven.clone();
        let outcome = self
            .change_kong(plugins, &wanted, &rollback_target, spec, observed)
            .await;

        match outcome {
            Ok(()) => self.ledger.update("ledger.proven", |record| {
                record_proof(record, plugins, wanted, spec)
            }),
            Err(error) => {
                self.restore_shared_trees(&rollback_target).await;
                self.record_error(plugins, error);
            }
        }
    }

    /// Changes one plugin for the next start of a Kong that is down.
    pub(super) async fn arrange(
        &mut self,
        plugin: &PluginName,
        grant: Grant,
        wanted: WantedPlugins,
        spec: &NodeSpec,
        observed: &NodeObservation,
    ) {
        let wanted = match self.place_files(wanted, spec, observed).await {
            Ok(wanted) => wanted,
            Err(error) => return self.record_error(&[(plugin.clone(), grant)].into(), error),
        };
        let recorded = self.ledger.try_update("ledger.managed", |record| {
            record_ownership(record, plugin, spec, observed)
        });

        let outcome = match recorded {
            Ok(()) => self.gateway.arrange_start(&wanted, plugin).await,
            Err(failure) => Err(failure),
        };
        if let Err(failure) = outcome {
            self.restore_shared_trees(&observed.proven).await;
            // If Kong has started meanwhile, the next try changes it with a reload.
            if is_transient(&failure) || failure.code == Code::KONG_RUNNING {
                self.retry_later(plugin, grant, failure);
            } else {
                self.fail(plugin, grant, failure);
            }
            return;
        }

        self.ledger.update("ledger.arranged", |record| {
            record_next_start(record, plugin, grant, wanted, spec)
        });
    }

    /// Gives up the releases of `plugins`. The next turn of the loop rolls Kong back to `former`.
    pub(super) async fn abandon(
        &mut self,
        plugins: &Grants,
        former: WantedPlugins,
        failure: &Failure,
        spec: &NodeSpec,
        observed: &NodeObservation,
    ) {
        match self.place_files(former, spec, observed).await {
            Ok(former) => self.ledger.update("ledger.put-back-due", |record| {
                record.abandon(plugins, former, failure)
            }),
            Err(error) => self.record_error(plugins, error),
        }
    }

    /// Records why the change of `plugins` did not succeed, and whether it will be retried.
    fn record_error(&mut self, plugins: &Grants, error: EnactError) {
        match error {
            EnactError::Waiting(failure) => self.retry_all_later(plugins, &failure),
            EnactError::Refused(failure) | EnactError::RolledBack(failure) => {
                self.record_failed_attempt(plugins, &failure)
            }
            EnactError::RollbackPending(failure) => {
                // `rollback_due` makes the main loop retry the rollback. But while `next_start` is
                // awaited, `proven` has releases that no Kong has run yet. They may never load, and
                // an endless rollback to them would block the next fix.
                self.ledger.update("ledger.put-back-due", |record| {
                    record.rollback_due = !record.next_start.is_awaited()
                });
                self.record_failed_attempt(plugins, &failure);
            }
        }
    }

    /// Records a failure. If several plugins failed together, each is first retried alone.
    fn record_failed_attempt(&mut self, plugins: &Grants, failure: &Failure) {
        let is_final = self.ledger.update("ledger.failed", |record| {
            record.attempts.give_up(plugins, failure)
        });
        let outcome = if is_final {
            "failed"
        } else {
            "failed together, now trying them one by one"
        };
        tracing::warn!(plugins = join_names(plugins), %failure, "{outcome}");
    }
}

/// Records that Kong runs `wanted` now, which completes the change of `plugins`.
fn record_proof(
    record: &mut LedgerState,
    plugins: &Grants,
    wanted: WantedPlugins,
    spec: &NodeSpec,
) {
    record.proven = wanted;
    // Kong runs, so no plugin waits for its next start any more.
    record.next_start.confirm();
    // A plugin is tainted while Kong may run damaged files of it. The reload has ended that.
    record
        .tainted
        .retain(|plugin| !plugins.contains_key(plugin));
    for (plugin, grant) in plugins {
        // After a rollback, a plugin that kctl had taken over belongs to the user again.
        if let Some(plugin_spec) = spec.plugins.get(plugin)
            && record.takeovers.gives_back(plugin, plugin_spec)
        {
            record.managed.remove(plugin);
        }
        record.attempts.succeed(plugin, *grant);
    }
}

/// Records that the stopped Kong will start with `wanted`, which changes `plugin`.
fn record_next_start(
    record: &mut LedgerState,
    plugin: &PluginName,
    grant: Grant,
    wanted: WantedPlugins,
    spec: &NodeSpec,
) {
    let next_start = &mut record.next_start;
    next_start.record_arranged(plugin, grant, &wanted, &mut record.attempts);
    // `wanted` may change other plugins too.
    next_start.record_arranged_changes(spec, &record.proven, &wanted, &mut record.attempts);
    record.proven = wanted;
    // Kong will start with `wanted`, so the former list no longer has to be restored.
    record.rollback_due = false;
}

/// Records that kctl manages the plugin from now on. If the user had listed it in kong.conf before,
/// that is a takeover, which a rollback has to give back.
fn record_ownership(
    record: &mut LedgerState,
    plugin: &PluginName,
    spec: &NodeSpec,
    observed: &NodeObservation,
) {
    let is_newly_managed = record.managed.insert(plugin.clone());
    let is_takeover = is_newly_managed && observed.kong.is_in_conf(plugin.as_str());
    if let Some(plugin_spec) = spec.plugins.get(plugin) {
        record
            .takeovers
            .record_change(plugin, plugin_spec, is_takeover);
    }
}
