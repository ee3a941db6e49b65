//! Tests new releases in a temporary Kong (the preflight), and sends the same requests through the
//! former and the new release of each upgraded plugin (the rehearsal).
//!
//! That can take long, so the agent accepts newer specs meanwhile. It cancels the test if one of
//! them demands that.

use kctl_protocol::rehearsal_text::describe_failure;
use kctl_protocol::spec::{Failure, NodeSpec};
use kctl_reconcile::gateway::{ConfigChecks, Preflight, RehearsedUpgrades};
use kctl_reconcile::reconcile::NodeObservation;
use kctl_reconcile::reconcile::rehearsals::{PreflightRehearsals, must_cancel};
use kctl_reconcile::wanted::WantedPlugins;
use tokio_util::sync::CancellationToken;

use super::Agent;
use super::preflight::PreflightEnd;

impl Agent {
    /// Tests the list `wanted`, runs the `tasks` of `rehearsals`, and adds to its `reports`. `how`
    /// and `checks` say how thoroughly to test the plugins and their existing configurations.
    ///
    /// # Errors
    /// Those of a preflight, and `REHEARSAL_FAILED`.
    pub(super) async fn rehearse(
        &mut self,
        wanted: &WantedPlugins,
        how: Preflight,
        checks: &ConfigChecks,
        rehearsals: &mut PreflightRehearsals,
        spec: &NodeSpec,
        observed: &NodeObservation,
    ) -> Result<PreflightEnd, Failure> {
        let PreflightRehearsals { tasks, reports } = rehearsals;
        let cancel = CancellationToken::new();
        // An agent that stops drops this future.
        let _cancel_on_drop = cancel.clone().drop_guard();
        let gateway = self.gateway.clone();
        let rehearsal = RehearsedUpgrades {
            // The releases that Kong runs now.
            before: &observed.proven,
            tasks,
            cancel: &cancel,
        };
        let mut preflight = gateway.preflight_with_rehearsal(wanted, how, checks, rehearsal);

        let outcome = loop {
            // The preflight is only borrowed, and `recv` is cancel-safe.
            tokio::select! {
                biased;
                outcome = &mut preflight => break outcome,
                Some(newer) = self.specs.recv() => {
                    // Accept it at once: the task that writes plugin configurations gets its specs
                    // from here, and may have an urgent undo.
                    self.accept(newer);
                    // Read it back from the agent's state file, which may have rejected it.
                    let accepted = self.ledger.record().spec.as_ref();
                    if accepted.is_some_and(|newer| must_cancel(tasks, spec, newer)) {
                        cancel.cancel();
                    }
                }
            }
        };
        if cancel.is_cancelled() {
            tracing::info!("cancelled the rehearsal");
            return Ok(PreflightEnd::Cancelled);
        }

        let (check, new_reports) = outcome?;
        reports.extend(new_reports);
        for (plugin, report) in reports {
            if let Some(failure) = describe_failure(plugin, report) {
                return Err(failure);
            }
        }
        Ok(PreflightEnd::Passed(check))
    }
}
