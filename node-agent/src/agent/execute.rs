//! Executes the [`Action`] that the agent's main loop has chosen. Fetching and deleting files is
//! done here; the other actions have their own modules.
//!
//! Each outcome goes into the agent's state file (the ledger) under the plugin's grant, the
//! leader's permission for this change. A label such as `"ledger.failed"` names the write for the
//! tests that inject faults.

use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, Grant, NodeSpec, Placement, ReleaseRef, StepWord};
use kctl_protocol::time::Timestamp;
use kctl_reconcile::action::{Action, Grants};
use kctl_reconcile::reconcile::NodeObservation;

use super::{Agent, IDLE_INTERVAL, is_transient, link_dirs_in_use};

impl Agent {
    /// Publishes the step that `action` begins, and executes it. The outcome goes into the ledger.
    pub(super) async fn execute(
        &mut self,
        action: Action,
        spec: &NodeSpec,
        observed: &NodeObservation,
    ) {
        if let Some((plugins, step)) = find_first_step(&action) {
            self.publish(Some(spec), observed, Some((&plugins, step)));
        }
        match action {
            Action::Fetch {
                plugin,
                grant,
                release,
            } => self.fetch(&plugin, grant, &release, spec, observed).await,
            // Test the list `wanted` in a temporary Kong.
            Action::Preflight {
                plugins,
                wanted,
                how,
            } => self.preflight(&plugins, wanted, how, spec, observed).await,
            // Make the running Kong load `wanted`.
            Action::Enact { plugins, wanted } => self.enact(&plugins, wanted, spec, observed).await,
            // Kong is down, so make its next start load `wanted`.
            Action::Arrange {
                plugin,
                grant,
                wanted,
            } => self.arrange(&plugin, grant, wanted, spec, observed).await,
            // Kong has started with the plugins that `Arrange` wrote while it was down.
            Action::Confirm => self
                .ledger
                .update("ledger.confirmed", |record| record.next_start.confirm()),
            // Take the node out of its load balancer, or put it back.
            Action::Drain { plugins } => self.drain(&plugins).await,
            Action::Undrain => self.undrain().await,
            // Give up harmful releases, and make `wanted` the target of a rollback.
            Action::Abandon {
                plugins,
                wanted,
                failure,
            } => {
                self.abandon(&plugins, wanted, &failure, spec, observed)
                    .await
            }
            Action::RollBack => self.roll_back(spec, observed).await,
            Action::Delete { plugin, placement } => {
                self.delete(&plugin, &placement, spec, observed).await
            }
            // Kong loads each list of plugins through its own directory of links to their files.
            // The log calls it a generation.
            Action::DeleteIdleLinkDirs => {
                if let Err(failure) = self.delete_idle_link_dirs(observed).await {
                    tracing::warn!(%failure, "could not delete old generations");
                    // The action stays due, so without a pause the loop would spin.
                    tokio::time::sleep(IDLE_INTERVAL).await;
                }
            }
        }
    }

    /// Checks a release's signature, downloads it, unpacks (stages) it, and records the outcome.
    async fn fetch(
        &mut self,
        plugin: &PluginName,
        grant: Grant,
        release: &ReleaseRef,
        spec: &NodeSpec,
        observed: &NodeObservation,
    ) {
        if let Err(fault) = spec.signed.check(&self.signers, plugin, &release.digest) {
            return self.fail(plugin, grant, fault.into());
        }

        let staging_dir = self.packages.staging_dir();
        let outcome = match self.artifacts.fetch(&release.digest, &staging_dir).await {
            Ok(artifact) => {
                let lua_path = observed.kong.lua_path.as_deref();
                self.packages
                    .stage(plugin, release, artifact, lua_path)
                    .await
            }
            Err(fault) if fault.code == Code::DISK_FULL => Err(fault.into()),
            Err(fault) => Err(Failure::new(Code::FETCH_FAILED, fault.to_string())),
        };

        match outcome {
            Ok(()) => self.ledger.update("ledger.worked", |record| {
                record.attempts.succeed(plugin, grant);
                // This download has replaced damaged files. Kong may have loaded those, so the
                // plugin is tainted until the next reload.
                if observed.is_damaged(plugin, release) {
                    record.tainted.insert(plugin.clone());
                }
            }),
            // Network and disk problems may pass, so retry them. Wrong bytes are final.
            Err(failure) if is_transient(&failure) => self.retry_later(plugin, grant, failure),
            Err(failure) => self.fail(plugin, grant, failure),
        }
    }

    /// Deletes `placement`, a release with its install method, and schedules a retry if that fails.
    async fn delete(
        &mut self,
        plugin: &PluginName,
        placement: &Placement,
        spec: &NodeSpec,
        observed: &NodeObservation,
    ) {
        let plugin_spec = spec.plugins.get(plugin);
        // A plugin that the spec does not name has no grant; its retries use the default.
        let grant = plugin_spec.map(|spec| spec.grant).unwrap_or_default();
        let enabled = plugin_spec.and_then(|spec| spec.enabled.as_ref());
        if let Err(failure) = self
            .delete_files(plugin, placement, enabled, observed)
            .await
        {
            self.retry_later(plugin, grant, failure);
        }
    }

    /// Deletes the files of one release. `enabled` is the release of the plugin that stays, if any.
    async fn delete_files(
        &mut self,
        plugin: &PluginName,
        placement: &Placement,
        enabled: Option<&ReleaseRef>,
        observed: &NodeObservation,
    ) -> Result<(), Failure> {
        // Delete the link directories that link to the files first, so that no dangling link
        // remains.
        self.delete_idle_link_dirs(observed).await?;
        // Other plugins may `require` the modules in a shared LuaRocks tree. If no release stays to
        // provide them, first test that Kong loads without them.
        if enabled.is_none() && self.packages.removal_affects_shared_tree(plugin, placement) {
            self.ensure_files_not_required(plugin, placement, observed)
                .await?;
        }
        self.packages.remove(plugin, placement).await
    }

    /// Removes the servers of Go plugins that nothing uses, and then the unused link directories.
    async fn delete_idle_link_dirs(&self, observed: &NodeObservation) -> Result<(), Failure> {
        self.gateway.maintain_servers().await;
        self.packages
            .delete_idle_link_dirs(&link_dirs_in_use(observed))
    }

    /// Records a final failure. Only a new grant lets the agent try again.
    pub(super) fn fail(&mut self, plugin: &PluginName, grant: Grant, failure: Failure) {
        tracing::warn!(%plugin, %grant, %failure, "failed");
        self.ledger.update("ledger.failed", |record| {
            record.attempts.fail(plugin, grant, failure)
        });
    }

    /// Records why the plugin has to wait, and schedules its next try.
    pub(super) fn retry_later(&mut self, plugin: &PluginName, grant: Grant, why: Failure) {
        tracing::info!(%plugin, %grant, %why, "waiting");
        self.ledger.update("ledger.waits", |record| {
            record
                .attempts
                .retry_later(plugin, grant, why, Timestamp::steady())
        });
    }

    pub(super) fn retry_all_later(&mut self, plugins: &Grants, why: &Failure) {
        for (plugin, grant) in plugins {
            self.retry_later(plugin, *grant, why.clone());
        }
    }
}

/// The plugins that `action` works on, and what the node's status shows for them at first.
fn find_first_step(action: &Action) -> Option<(Vec<PluginName>, StepWord)> {
    let names = |plugins: &Grants| plugins.keys().cloned().collect();
    Some(match action {
        Action::Fetch { plugin, .. } => (vec![plugin.clone()], StepWord::Fetching),
        Action::Preflight { plugins, .. } => (names(plugins), StepWord::Preflight),
        Action::Enact { plugins, .. } => (names(plugins), StepWord::Linking),
        Action::Arrange { plugin, .. } => (vec![plugin.clone()], StepWord::Configuring),
        Action::Drain { plugins } => (names(plugins), StepWord::Draining),
        Action::Delete { plugin, .. } => (vec![plugin.clone()], StepWord::Purging),
        Action::Abandon { .. }
        | Action::Confirm
        | Action::Undrain
        | Action::RollBack
        | Action::DeleteIdleLinkDirs => return None,
    })
}
