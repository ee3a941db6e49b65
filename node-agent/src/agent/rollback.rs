//! Continues a rollback that a failed change could not finish. The agent's main loop repeats this
//! action until Kong runs the *proven* plugins again: those that it was last seen to run.

use kctl_protocol::spec::{Failure, NodeSpec, StepWord};
use kctl_reconcile::reconcile::NodeObservation;

use super::{Agent, IDLE_INTERVAL};

impl Agent {
    /// Continues a rollback. The agent may reload Kong only a limited number of times to repair it.
    /// After that (`repairs_stopped`), it only checks whether a person has finished the rollback.
    pub(super) async fn roll_back(&mut self, spec: &NodeSpec, observed: &NodeObservation) {
        let proven = self.ledger.record().proven.clone();
        let ignore_progress = |_: StepWord| {};
        let outcome = match observed.repairs_stopped {
            Some(_) => self.gateway.prove_running(&proven).await,
            None => self.gateway.roll_back(&proven, &ignore_progress).await,
        };
        // The status shows why the last try has failed. That need not survive a restart.
        self.ledger
            .update_in_memory(|record| record.attempts.rollback_obstacle = outcome.clone().err());
        let Err(why) = outcome else {
            // The rollback is done. The string names this write for tests that inject faults.
            return self
                .ledger
                .update("ledger.put-back", |record| record.rollback_due = false);
        };

        // Once the agent only polls, a warning in every turn would flood the log.
        if observed.repairs_stopped.is_none() {
            tracing::warn!(failure = %why, "could not restore the previous configuration yet");
        }
        // If the agent has stopped reloading, that is the reason that users need to know.
        let why = observed.repairs_stopped.as_ref().unwrap_or(&why);
        self.record_blocked_plugins(spec, observed, why);
        // The action stays due, so without a pause the loop would spin.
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
            let was_in_failed_reload = observed.kong.unproven.contains(plugin.as_str());
            let has_operation = !plugin_spec.operation.is_empty();
            if was_in_failed_reload || has_operation {
                self.ledger.update_in_memory(|record| {
                    record
                        .attempts
                        .note_obstacle(plugin, plugin_spec.grant, why.clone())
                });
            }
        }
    }
}
