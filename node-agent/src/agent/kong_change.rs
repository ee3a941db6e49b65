//! Changes the running Kong. Meanwhile publishes each step, and watches for a newer spec (the
//! node's desired state) that reverts the change.
//!
//! `before` and `wanted` are the whole lists of plugins before and after the change. `plugins` are
//! those that change, each with the leader's *grant* (permission) for it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{NodeSpec, StepWord};
use kctl_reconcile::action::Grants;
use kctl_reconcile::gateway::{EnactError, Intent};
use kctl_reconcile::ledger_state::LedgerState;
use kctl_reconcile::reconcile::{NodeObservation, purpose};
use kctl_reconcile::wanted::WantedPlugins;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::Agent;
use crate::traffic::Monitor;

/// The final check of a change, its proof, gets at least this long, even if the change is reverted.
const PROOF_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Follows the steps of one change.
struct StepTracker<'a> {
    /// Counts Kong's traffic by release, so it has to know which releases each reload loads.
    monitor: &'a Monitor,
    before: &'a WantedPlugins,
    wanted: &'a WantedPlugins,
    spec: &'a NodeSpec,
    /// The change has failed, so the next reload loads `before`.
    is_rolling_back: AtomicBool,
    /// `None` until the proof begins.
    proof_start: watch::Sender<Option<Instant>>,
}

impl StepTracker<'_> {
    fn record(&self, step: StepWord) {
        match step {
            StepWord::RollingBack => self.is_rolling_back.store(true, Ordering::Relaxed),
            StepWord::Reloading => self.announce_reload(),
            StepWord::Proving => {
                self.proof_start.send_replace(Some(Instant::now()));
            }
            _ => {}
        }
    }

    fn announce_reload(&self) {
        if self.is_rolling_back.load(Ordering::Relaxed) {
            // The spec describes the failed change, not the return to `before`.
            let no_spec = None;
            self.monitor.announce_reload(&self.before.listed, no_spec);
        } else {
            self.monitor
                .announce_reload(&self.wanted.listed, Some(self.spec));
        }
    }
}

impl Agent {
    /// Lets the gateway change Kong, and publishes each of its steps.
    ///
    /// The last step, the proof, checks that Kong runs `wanted`. It can take long if the release
    /// keeps Kong from answering. So once a newer spec reverts the change, the proof is cut short.
    pub(super) async fn change_kong(
        &mut self,
        plugins: &Grants,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        spec: &NodeSpec,
        observed: &NodeObservation,
    ) -> Result<(), EnactError> {
        let saved_state = self.ledger.record();
        let names: Vec<PluginName> = plugins.keys().cloned().collect();

        let steps = StepTracker {
            monitor: &self.monitor,
            before,
            wanted,
            spec,
            is_rolling_back: AtomicBool::new(false),
            proof_start: watch::Sender::new(None),
        };
        // The gateway calls this at the start of each step.
        let progress = |step: StepWord| {
            steps.record(step);
            self.publisher.publish(
                &self.ledger,
                &self.monitor,
                Some(spec),
                observed,
                Some((&names, step)),
            );
        };

        // This future runs beside the change, and can only ask the gateway to stop waiting. It
        // never ends, because `select!` would then drop the change halfway.
        let mut newer_specs = Vec::new();
        let give_up_if_reverted = async {
            let is_reverted = wait_for_revert(
                &mut self.specs,
                &mut newer_specs,
                saved_state,
                plugins,
                wanted,
            )
            .await;
            if is_reverted {
                wait_for_grace_period(&steps.proof_start).await;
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
}

/// Tells the gateway why the plugins change, and for which operations.
fn build_intent(plugins: &Grants, spec: &NodeSpec) -> Intent {
    let operations = plugins
        .keys()
        .filter_map(|plugin| Some((plugin.clone(), spec.plugins.get(plugin)?.operation.clone())));
    Intent {
        purpose: purpose(plugins, spec),
        operations: operations.collect(),
    }
}

/// Moves specs from `queue` to `received` until one reverts the change of `plugins`. Returns false
/// if the queue closes first.
async fn wait_for_revert(
    queue: &mut mpsc::Receiver<NodeSpec>,
    received: &mut Vec<NodeSpec>,
    saved_state: &LedgerState,
    plugins: &Grants,
    wanted: &WantedPlugins,
) -> bool {
    while let Some(spec) = queue.recv().await {
        let is_reverted = reverts_change(&spec, saved_state, plugins, wanted);
        received.push(spec);
        if is_reverted {
            return true;
        }
    }
    false
}

/// Whether `newer_spec` asks for another release of one of `plugins` than `wanted` has. A disabled
/// plugin has no release.
fn reverts_change(
    newer_spec: &NodeSpec,
    saved_state: &LedgerState,
    plugins: &Grants,
    wanted: &WantedPlugins,
) -> bool {
    // Ignore a spec that the agent follows already (`Ok(false)`), or will reject.
    if saved_state.admits(newer_spec) != Ok(true) {
        return false;
    }
    plugins.keys().any(|plugin| {
        let plugin_spec = newer_spec.plugins.get(plugin);
        plugin_spec.is_some_and(|spec| spec.enabled.as_ref() != wanted.listed.get(plugin))
    })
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
