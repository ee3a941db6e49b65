//! Changes the list of plugins: verifies and links the files, lets the gateway change Kong, and records the outcome.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, Grant, NodeSpec, PluginSpec, StepWord};
use kctl_shared::time::Timestamp;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Agent, IDLE, may_pass, send};
use crate::gateway::{EnactError, Intent, WantedPlugins};
use crate::ledger::LedgerState;
use crate::packages::Links;
use crate::reconcile::{NodeObservation, purpose};
use crate::status;

/// A proof may take so long, even if its change is no longer wanted.
const PROOF_PATIENCE: Duration = Duration::from_secs(2);

impl Agent {
    pub(super) async fn enact(
        &mut self,
        plugins: &BTreeMap<PluginName, Grant>,
        wanted: WantedPlugins,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
    ) {
        let wanted = match self.place(wanted, spec, observed).await {
            Ok(wanted) => wanted,
            Err(error) => return self.failed(plugins, error),
        };

        // Record ownership before kong.conf changes.
        // After a crash, the agent would otherwise take the plugin for a user's.
        self.ledger.update("ledger.managed", |r| {
            plugins
                .keys()
                .for_each(|plugin| manage(r, plugin, spec, observed));
            r.last_reload = Some(Timestamp::now());
        });

        // Read the rollback target only now: placing the files may have moved it to another link directory.
        let before = self.ledger.record().proven.clone();
        let outcome = self
            .change_kong(plugins, &wanted, &before, spec, observed)
            .await;

        // A shared tree holds one release of a plugin, so a failure has to restore the former one there.
        if outcome.is_err() {
            self.deploy_again(&before).await;
        }

        match outcome {
            Ok(()) => self.ledger.update("ledger.proven", |r| {
                r.proven = wanted;
                r.next_start.confirm();
                r.tainted.retain(|p| !plugins.contains_key(p));
                for plugin in plugins.keys() {
                    if spec_of(spec, plugin)
                        .is_some_and(|spec| r.takeovers.gives_back(plugin, spec))
                    {
                        r.managed.remove(plugin);
                    }
                }
                plugins
                    .iter()
                    .for_each(|(plugin, grant)| r.attempts.succeed(plugin, *grant));
            }),
            Err(error) => self.failed(plugins, error),
        }
    }

    /// Lets the gateway change Kong, and reports its steps. It gives up a proof that takes long once a newer spec takes the
    /// change back: the release may keep Kong from answering.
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
        let rolls_back = AtomicBool::new(false);
        let proving = watch::Sender::new(None);
        let progress = |word: StepWord| {
            match word {
                StepWord::RollingBack => rolls_back.store(true, Ordering::Relaxed),
                StepWord::Reloading if rolls_back.load(Ordering::Relaxed) => {
                    self.monitor.reloading(&before.listed, None)
                }
                StepWord::Reloading => self.monitor.reloading(&wanted.listed, spec),
                StepWord::Proving => drop(proving.send_replace(Some(Instant::now()))),
                _ => {}
            }
            let mut status =
                status::compose(spec, observed, &record.attempts, Some((&names, word)));
            status.task = entities.clone();
            self.monitor.add_to(&mut status);
            send(&self.status, status);
        };

        let takes_back = |newer: &NodeSpec| {
            let differs = |plugin| {
                newer
                    .plugins
                    .get(plugin)
                    .is_some_and(|p| p.enabled.as_ref() != wanted.listed.get(plugin))
            };
            record.admits(newer) == Ok(true) && plugins.keys().any(differs)
        };
        let mut arrived = Vec::new();
        let giving_up = async {
            while !arrived.last().is_some_and(takes_back) {
                arrived.push(self.specs.recv().await?);
            }
            let began = (*proving.subscribe().wait_for(Option::is_some).await.ok()?)?;
            tokio::time::sleep_until(began + PROOF_PATIENCE).await;
            self.gateway.give_up_proof();
            None::<Infallible>
        };
        let intent = intent(plugins, spec);
        let outcome = tokio::select! {
            biased;
            outcome = self.gateway.enact(wanted, before, &intent, &progress) => outcome,
            Some(never) = giving_up => match never {},
        };

        arrived.into_iter().for_each(|spec| self.accept(spec));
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
        let wanted = match self.place(wanted, spec, observed).await {
            Ok(wanted) => wanted,
            Err(error) => return self.failed(&[(plugin.clone(), grant)].into(), error),
        };
        self.ledger
            .update("ledger.managed", |r| manage(r, plugin, spec, observed));

        let Err(failure) = self.gateway.arrange_start(&wanted, plugin).await else {
            return self.ledger.update("ledger.arranged", |r| {
                r.next_start
                    .arranged(plugin, grant, &wanted, &mut r.attempts);
                if let Some(spec) = spec {
                    r.next_start
                        .arranged_changes(spec, &r.proven, &wanted, &mut r.attempts);
                }
                r.proven = wanted;
                // The fix replaces what a rollback would have restored.
                r.rollback_due = false;
            });
        };

        self.deploy_again(&observed.proven).await;
        if may_pass(&failure) || failure.code == Code::KONG_RUNNING {
            self.wait(plugin, grant, failure);
        } else {
            self.fail(plugin, grant, failure);
        }
    }

    /// Puts the files of `wanted` where Kong can load them. Returns it with its link directory.
    async fn place(
        &mut self,
        mut wanted: WantedPlugins,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
    ) -> Result<WantedPlugins, EnactError> {
        // Verify the files again right before they get onto the Lua path, not only when they are placed.
        for (name, release) in &wanted.listed {
            let runs = observed.proven.listed.get(name) == Some(release);
            if !runs && let Err(fault) = self.check_signature(spec, name, &release.digest) {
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

        match self.deploy(&wanted).await {
            Ok(()) => {}
            Err(failure) if may_pass(&failure) => return Err(EnactError::Waiting(failure)),
            Err(failure) => return Err(EnactError::Refused(failure)),
        }

        // An interrupted attempt may have left the right link directory in kong.conf. Reuse it.
        wanted.link_dir = match self.reusable(&wanted, observed) {
            Some(link_dir) => Some(link_dir),
            None => self
                .link(&wanted, Links::Placed)
                .map_err(EnactError::Waiting)?,
        };
        Ok(wanted)
    }

    fn failed(&mut self, plugins: &BTreeMap<PluginName, Grant>, error: EnactError) {
        match error {
            EnactError::Waiting(failure) => self.hold(plugins, &failure),
            EnactError::Refused(failure) | EnactError::RolledBack(failure) => {
                self.give_up(plugins, &failure)
            }
            EnactError::RollbackPending(failure) => {
                // What was only arranged may never load. Insisting on it would block the next fix.
                self.ledger.update("ledger.put-back-due", |r| {
                    r.rollback_due = !r.next_start.is_awaited()
                });
                self.give_up(plugins, &failure);
            }
        }
    }

    fn give_up(&mut self, plugins: &BTreeMap<PluginName, Grant>, failure: &Failure) {
        let mut failed = false;
        self.ledger.update("ledger.failed", |r| {
            failed = r.attempts.give_up(plugins, failure)
        });
        tracing::warn!(plugins = crate::action::names(plugins), %failure, "{}", if failed { "failed" } else { "failed together, now trying them one by one" });
    }

    pub(super) fn hold(&mut self, plugins: &BTreeMap<PluginName, Grant>, why: &Failure) {
        plugins
            .iter()
            .for_each(|(plugin, grant)| self.wait(plugin, *grant, why.clone()));
    }

    /// Goes on with a rollback. Once repairs have stopped, it only checks whether a person has finished it.
    pub(super) async fn roll_back(&mut self, spec: Option<&NodeSpec>, observed: &NodeObservation) {
        let before = self.ledger.record().proven.clone();
        let restored = match observed.repairs_stopped {
            Some(_) => self.gateway.proven(&before).await,
            None => self.gateway.roll_back(&before, &|_| {}).await,
        };
        self.ledger
            .remember(|r| r.attempts.rollback_obstacle = restored.clone().err());
        let Err(why) = restored else {
            return self
                .ledger
                .update("ledger.put-back", |r| r.rollback_due = false);
        };

        if observed.repairs_stopped.is_none() {
            tracing::warn!(failure = %why, "could not restore the previous configuration yet");
        }
        let why = observed.repairs_stopped.as_ref().unwrap_or(&why);
        // The plugins of the unproven reload wait, and so do the operations that the rollback holds up.
        for (plugin, wanted) in spec.into_iter().flat_map(|spec| &spec.plugins) {
            if observed.kong.unproven.contains(plugin.as_str()) || !wanted.operation.is_empty() {
                self.ledger
                    .remember(|r| r.attempts.note_obstacle(plugin, wanted.grant, why.clone()));
            }
        }
        tokio::time::sleep(IDLE).await;
    }

    /// Installs files into shared trees. A tree holds one release of a plugin: before a new one replaces the running
    /// one, the running configuration is linked to the agent's own copies, so that a rollback still finds its files.
    async fn deploy(&mut self, wanted: &WantedPlugins) -> Result<(), Failure> {
        let before = self.ledger.record().proven.clone();
        if self.packages.replaces(wanted, &before) {
            let kept = self.link(&before, Links::Kept)?;
            self.ledger
                .update("ledger.kept", |r| r.proven.link_dir = kept);
        }
        let deployed = self.packages.deploy(wanted).await;
        if deployed.is_err() {
            self.deploy_again(&before).await;
        }
        deployed
    }

    async fn deploy_again(&self, before: &WantedPlugins) {
        if let Err(failure) = self.packages.deploy(before).await {
            tracing::warn!(%failure, "could not put the previous release back into a shared tree yet");
        }
    }

    /// An existing link directory that links exactly what is wanted.
    fn reusable(&self, wanted: &WantedPlugins, observed: &NodeObservation) -> Option<PathBuf> {
        // Kong may have loaded changed files from it.
        if wanted
            .listed
            .keys()
            .any(|plugin| observed.tainted.contains(plugin))
        {
            return None;
        }
        // Others may have removed the proven one from kong.conf while Kong still runs it.
        let known = [&observed.kong.conf_link_dir, &observed.proven.link_dir];
        known
            .into_iter()
            .flatten()
            .find(|g| self.packages.links_exactly(g, wanted))
            .cloned()
    }
}

fn intent(plugins: &BTreeMap<PluginName, Grant>, spec: Option<&NodeSpec>) -> Intent {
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
fn manage(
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
    let was_theirs = record.managed.insert(plugin.clone()) && is_listed;
    if let Some(spec) = spec_of(spec, plugin) {
        record.takeovers.changing(plugin, spec, was_theirs);
    }
}
