//! Executes the actions that change Kong's list of plugins.
//!
//! - `enact` changes a running Kong.
//! - `arrange` changes what a stopped Kong loads at its next start.
//! - `roll_back` restores the *proven* list: the last one that Kong was seen to run.
//!
//! A change has three steps: verify and link the files, let the gateway change Kong, and record the
//! outcome in the ledger.
//!
//! Throughout, `wanted` is the whole list after the change, and `plugins` are those that change,
//! each with the *grant* that allows it. The *proof* is the check that Kong runs `wanted`.
//!
//! The *ledger* is the agent's state file; a label such as `"ledger.proven"` names a write for the
//! tests that inject faults. Kong loads the releases through a *link directory*, which has a
//! symbolic link to each. A *takeover* makes kctl manage a plugin that the user had listed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kctl_agent_core::action::join_names;
use kctl_agent_core::gateway::{EnactError, Intent};
use kctl_agent_core::ledger_state::LedgerState;
use kctl_agent_core::reconcile::{NodeObservation, purpose};
use kctl_agent_core::status;
use kctl_agent_core::wanted::WantedPlugins;
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, Grant, NodeSpec, PluginSpec, StepWord};
use kctl_shared::time::Timestamp;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::{Agent, IDLE_INTERVAL, is_transient, send_if_changed};
use crate::packages::LinkTargets;

/// How long a proof may go on although its change is no longer wanted.
const PROOF_GRACE_PERIOD: Duration = Duration::from_secs(2);

impl Agent {
    /// Makes the running Kong load `wanted`, which changes `plugins`.
    pub(super) async fn enact(
        &mut self,
        plugins: &BTreeMap<PluginName, Grant>,
        wanted: WantedPlugins,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
    ) {
        let wanted = match self.place_files(wanted, spec, observed).await {
            Ok(wanted) => wanted,
            Err(error) => return self.record_error(plugins, error),
        };

        // Record the plugins as kctl's before kong.conf changes. After a crash, the agent would
        // otherwise assume that the user has listed them.
        self.ledger.update("ledger.managed", |record| {
            for plugin in plugins.keys() {
                record_ownership(record, plugin, spec, observed);
            }
            record.last_reload = Some(Timestamp::now());
        });

        // Read the rollback target only now: placing the files may have moved it to another link
        // directory.
        let before = self.ledger.record().proven.clone();
        let outcome = self
            .change_kong(plugins, &wanted, &before, spec, observed)
            .await;

        // A LuaRocks tree that kctl shares with others holds only one release of a plugin. After a
        // failure, the former release has to be installed there again.
        if outcome.is_err() {
            self.restore_shared_trees(&before).await;
        }

        match outcome {
            Ok(()) => self.ledger.update("ledger.proven", |record| {
                record_proof(record, plugins, wanted, spec)
            }),
            Err(error) => self.record_error(plugins, error),
        }
    }

    /// Lets the gateway change Kong, and publishes each of its steps.
    ///
    /// The last step, the *proof*, checks that Kong runs `wanted`. It can take long if the release
    /// keeps Kong from answering. So once a newer spec reverts the change, the proof is cut short.
    async fn change_kong(
        &mut self,
        plugins: &BTreeMap<PluginName, Grant>,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
    ) -> Result<(), EnactError> {
        let record = self.ledger.record();
        let entities = self.entities.borrow().clone();
        let names: Vec<PluginName> = plugins.keys().cloned().collect();

        // The gateway calls `progress` at the start of each step.
        let is_rolling_back = AtomicBool::new(false);
        let proof_start = watch::Sender::new(None);
        let progress = |step: StepWord| {
            match step {
                // The traffic monitor has to know which releases each reload loads.
                StepWord::RollingBack => is_rolling_back.store(true, Ordering::Relaxed),
                StepWord::Reloading if is_rolling_back.load(Ordering::Relaxed) => {
                    self.monitor.announce_reload(&before.listed, None)
                }
                StepWord::Reloading => self.monitor.announce_reload(&wanted.listed, spec),
                // The grace period below counts from here.
                StepWord::Proving => {
                    proof_start.send_replace(Some(Instant::now()));
                }
                _ => {}
            }
            let mut status =
                status::compose(spec, observed, &record.attempts, Some((&names, step)));
            status.task = entities.clone();
            self.monitor.add_to(&mut status);
            send_if_changed(&self.status, status);
        };

        // This future runs beside the change, and can only ask the gateway to stop waiting. It
        // never ends, because `select!` would then drop the change halfway.
        let mut newer_specs = Vec::new();
        let give_up_if_reverted = async {
            if wait_for_revert(&mut self.specs, &mut newer_specs, record, plugins, wanted).await {
                wait_for_grace_period(&proof_start).await;
                self.gateway.give_up_proof();
            }
            std::future::pending::<()>().await;
        };
        let intent = build_intent(plugins, spec);
        let outcome = tokio::select! {
            biased;
            outcome = self.gateway.enact(wanted, before, &intent, &progress) => outcome,
            () = give_up_if_reverted => unreachable!(),
        };

        // These specs have left the queue, so the main loop would not see them.
        for spec in newer_specs {
            self.accept(spec);
        }
        outcome
    }

    /// Changes one plugin for the next start of a Kong that is down.
    pub(super) async fn arrange(
        &mut self,
        plugin: &PluginName,
        grant: Grant,
        wanted: WantedPlugins,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
    ) {
        let wanted = match self.place_files(wanted, spec, observed).await {
            Ok(wanted) => wanted,
            Err(error) => return self.record_error(&[(plugin.clone(), grant)].into(), error),
        };
        self.ledger.update("ledger.managed", |record| {
            record_ownership(record, plugin, spec, observed)
        });

        if let Err(failure) = self.gateway.arrange_start(&wanted, plugin).await {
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
            let next_start = &mut record.next_start;
            next_start.record_arranged(plugin, grant, &wanted, &mut record.attempts);
            // `wanted` may change other plugins too.
            if let Some(spec) = spec {
                next_start.record_arranged_changes(
                    spec,
                    &record.proven,
                    &wanted,
                    &mut record.attempts,
                );
            }
            record.proven = wanted;
            // Kong will start with `wanted`, so the former list no longer has to be restored.
            record.rollback_due = false;
        });
    }

    /// Puts the files of `wanted` where Kong can load them. Returns it with its link directory.
    async fn place_files(
        &mut self,
        mut wanted: WantedPlugins,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
    ) -> Result<WantedPlugins, EnactError> {
        // Verify the files again right before they get onto the Lua path, not only when they are
        // placed.
        for (name, release) in &wanted.listed {
            // A release that Kong already runs needs no new check of its signature.
            let is_running = observed.proven.listed.get(name) == Some(release);
            if !is_running && let Err(fault) = self.check_signature(spec, name, &release.digest) {
                return Err(EnactError::Refused(fault.into()));
            }
            if !self.packages.verify(name, &release.placement()) {
                let message = format!(
                    "the files of {name} {} changed after they were placed",
                    release.version
                );
                return Err(EnactError::Refused(Failure::new(
                    Code::FILES_CHANGED,
                    message,
                )));
            }
        }

        match self.install_into_shared_trees(&wanted).await {
            Ok(()) => {}
            Err(failure) if is_transient(&failure) => return Err(EnactError::Waiting(failure)),
            Err(failure) => return Err(EnactError::Refused(failure)),
        }

        // An interrupted attempt may have left the right link directory in kong.conf. Reuse it.
        wanted.link_dir = match self.find_reusable_link_dir(&wanted, observed) {
            Some(link_dir) => Some(link_dir),
            None => self
                .link(&wanted, LinkTargets::Placed)
                .map_err(EnactError::Waiting)?,
        };
        Ok(wanted)
    }

    /// Records why the change of `plugins` did not succeed, and whether it will be retried.
    fn record_error(&mut self, plugins: &BTreeMap<PluginName, Grant>, error: EnactError) {
        match error {
            EnactError::Waiting(failure) => self.retry_all_later(plugins, &failure),
            EnactError::Refused(failure) | EnactError::RolledBack(failure) => {
                self.give_up(plugins, &failure)
            }
            EnactError::RollbackPending(failure) => {
                // Skip the rollback if its target has releases that no Kong has run yet. They may
                // never load, and the pending rollback would then block the next fix.
                self.ledger.update("ledger.put-back-due", |record| {
                    let has_untried_releases = record.next_start.is_awaited();
                    record.rollback_due = !has_untried_releases;
                });
                self.give_up(plugins, &failure);
            }
        }
    }

    /// Records a failure. If several plugins failed together, each is first retried alone.
    fn give_up(&mut self, plugins: &BTreeMap<PluginName, Grant>, failure: &Failure) {
        let mut is_final = false;
        self.ledger.update("ledger.failed", |record| {
            is_final = record.attempts.give_up(plugins, failure)
        });
        let outcome = if is_final {
            "failed"
        } else {
            "failed together, now trying them one by one"
        };
        tracing::warn!(plugins = join_names(plugins), %failure, "{outcome}");
    }

    pub(super) fn retry_all_later(&mut self, plugins: &BTreeMap<PluginName, Grant>, why: &Failure) {
        for (plugin, grant) in plugins {
            self.retry_later(plugin, *grant, why.clone());
        }
    }

    /// Continues a rollback. The agent may reload Kong only a limited number of times to repair it.
    /// After that (`repairs_stopped`), it only checks whether a person has finished the rollback.
    pub(super) async fn roll_back(&mut self, spec: Option<&NodeSpec>, observed: &NodeObservation) {
        let before = self.ledger.record().proven.clone();
        let ignore_progress = |_: StepWord| {};
        let outcome = match observed.repairs_stopped {
            Some(_) => self.gateway.prove_running(&before).await,
            None => self.gateway.roll_back(&before, &ignore_progress).await,
        };
        self.ledger
            .update_in_memory(|record| record.attempts.rollback_obstacle = outcome.clone().err());
        let Err(why) = outcome else {
            return self
                .ledger
                .update("ledger.put-back", |record| record.rollback_due = false);
        };

        if observed.repairs_stopped.is_none() {
            tracing::warn!(failure = %why, "could not restore the previous configuration yet");
        }
        let why = observed.repairs_stopped.as_ref().unwrap_or(&why);
        if let Some(spec) = spec {
            self.record_blocked_plugins(spec, observed, why);
        }
        tokio::time::sleep(IDLE_INTERVAL).await;
    }

    /// Records `why` the rollback is stuck for each plugin that waits for it: the plugins of the
    /// failed reload, and those with a running operation.
    fn record_blocked_plugins(
        &mut self,
        spec: &NodeSpec,
        observed: &NodeObservation,
        why: &Failure,
    ) {
        for (plugin, plugin_spec) in &spec.plugins {
            let is_unproven = observed.kong.unproven.contains(plugin.as_str());
            if is_unproven || !plugin_spec.operation.is_empty() {
                self.ledger.update_in_memory(|record| {
                    record
                        .attempts
                        .note_obstacle(plugin, plugin_spec.grant, why.clone())
                });
            }
        }
    }

    /// Installs the releases of `wanted` into their shared LuaRocks trees.
    ///
    /// A tree holds one release of a plugin, so an upgrade overwrites the files that a rollback
    /// needs. The proven list therefore first gets links to the agent's own copies of these files.
    async fn install_into_shared_trees(&mut self, wanted: &WantedPlugins) -> Result<(), Failure> {
        let before = self.ledger.record().proven.clone();
        if self.packages.replaces_loaded_files(wanted, &before) {
            let link_dir_of_copies = self.link(&before, LinkTargets::Staged)?;
            self.ledger.update("ledger.kept", |record| {
                record.proven.link_dir = link_dir_of_copies
            });
        }
        let outcome = self.packages.deploy(wanted).await;
        if outcome.is_err() {
            self.restore_shared_trees(&before).await;
        }
        outcome
    }

    async fn restore_shared_trees(&self, before: &WantedPlugins) {
        if let Err(failure) = self.packages.deploy(before).await {
            tracing::warn!(
                %failure,
                "could not put the previous release back into a shared tree yet"
            );
        }
    }

    /// An existing link directory that links exactly what is wanted.
    fn find_reusable_link_dir(
        &self,
        wanted: &WantedPlugins,
        observed: &NodeObservation,
    ) -> Option<PathBuf> {
        // Kong may have loaded damaged files through the existing directory.
        if wanted
            .listed
            .keys()
            .any(|plugin| observed.tainted.contains(plugin))
        {
            return None;
        }
        // Others may have removed the proven one from kong.conf while Kong still runs it.
        let candidates = [&observed.kong.conf_link_dir, &observed.proven.link_dir];
        candidates
            .into_iter()
            .flatten()
            .find(|link_dir| self.packages.links_exactly(link_dir, wanted))
            .cloned()
    }
}

/// Moves specs from `queue` to `received` until one reverts the change of `plugins`. Returns false
/// if the queue closes first.
async fn wait_for_revert(
    queue: &mut mpsc::Receiver<NodeSpec>,
    received: &mut Vec<NodeSpec>,
    record: &LedgerState,
    plugins: &BTreeMap<PluginName, Grant>,
    wanted: &WantedPlugins,
) -> bool {
    while let Some(spec) = queue.recv().await {
        let is_reverted = reverts_change(&spec, record, plugins, wanted);
        received.push(spec);
        if is_reverted {
            return true;
        }
    }
    false
}

/// Waits until the proof has begun and has lasted for [`PROOF_GRACE_PERIOD`].
async fn wait_for_grace_period(proof_start: &watch::Sender<Option<Instant>>) {
    let mut receiver = proof_start.subscribe();
    // This cannot fail while the sender is borrowed.
    let started_at = receiver
        .wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|at| *at);
    if let Some(started_at) = started_at {
        tokio::time::sleep_until(started_at + PROOF_GRACE_PERIOD).await;
    }
}

/// Whether a newer, valid spec no longer wants the change of one of `plugins`.
fn reverts_change(
    newer_spec: &NodeSpec,
    record: &LedgerState,
    plugins: &BTreeMap<PluginName, Grant>,
    wanted: &WantedPlugins,
) -> bool {
    let is_new_and_valid = record.admits(newer_spec) == Ok(true);
    if !is_new_and_valid {
        return false;
    }
    plugins.keys().any(|plugin| {
        let plugin_spec = newer_spec.plugins.get(plugin);
        plugin_spec.is_some_and(|spec| spec.enabled.as_ref() != wanted.listed.get(plugin))
    })
}

/// Records that Kong runs `wanted` now, which completes the change of `plugins`.
fn record_proof(
    record: &mut LedgerState,
    plugins: &BTreeMap<PluginName, Grant>,
    wanted: WantedPlugins,
    spec: Option<&NodeSpec>,
) {
    record.proven = wanted;
    // Kong runs, so no plugin waits for its next start any more.
    record.next_start.confirm();
    // A plugin is *tainted* if Kong may have loaded damaged files of it. The reload ends that.
    record
        .tainted
        .retain(|plugin| !plugins.contains_key(plugin));
    for (plugin, grant) in plugins {
        // After the rollback of a takeover, the plugin belongs to the user again.
        if spec_of(spec, plugin).is_some_and(|spec| record.takeovers.gives_back(plugin, spec)) {
            record.managed.remove(plugin);
        }
        record.attempts.succeed(plugin, *grant);
    }
}

/// Tells the gateway why the plugins change, and for which operations.
fn build_intent(plugins: &BTreeMap<PluginName, Grant>, spec: Option<&NodeSpec>) -> Intent {
    let operations = plugins
        .keys()
        .filter_map(|plugin| Some((plugin.clone(), spec_of(spec, plugin)?.operation.clone())));
    Intent {
        purpose: purpose(plugins, spec),
        operations: operations.collect(),
        secrets: spec.map(|spec| spec.secrets.clone()).unwrap_or_default(),
    }
}

fn spec_of<'a>(spec: Option<&'a NodeSpec>, plugin: &PluginName) -> Option<&'a PluginSpec> {
    spec?.plugins.get(plugin)
}

/// Records that the plugin is the agent's from now on, and whether it is taken over from others.
fn record_ownership(
    record: &mut LedgerState,
    plugin: &PluginName,
    spec: Option<&NodeSpec>,
    observed: &NodeObservation,
) {
    let is_listed = observed
        .kong
        .conf_plugins
        .iter()
        .flatten()
        .any(|name| name == plugin.as_str());
    let is_newly_managed = record.managed.insert(plugin.clone());
    let is_takeover = is_newly_managed && is_listed;
    if let Some(spec) = spec_of(spec, plugin) {
        record.takeovers.record_change(plugin, spec, is_takeover);
    }
}
