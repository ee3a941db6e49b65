//! Publishes the node's status: what the main loop has observed, with the reports of the agent's
//! other tasks.

use std::path::PathBuf;

use kctl_net::disk;
use kctl_protocol::configs::ConfigReport;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{EntityReport, NodeSpec, NodeStatus, StepWord};
use kctl_reconcile::reconcile::NodeObservation;
use kctl_reconcile::status;
use tokio::sync::watch;

use crate::ledger::Ledger;
use crate::traffic::Monitor;

/// Borrows single fields of the agent, so that a change can receive specs while it publishes.
pub(super) struct Publisher<'a> {
    pub ledger: &'a Ledger,
    pub directories: &'a [PathBuf],
    pub entities: &'a watch::Receiver<Vec<EntityReport>>,
    pub comparisons: &'a watch::Receiver<Option<ConfigReport>>,
    pub monitor: &'a Monitor,
    pub status: &'a watch::Sender<NodeStatus>,
}

impl Publisher<'_> {
    /// `current_step` tells which plugins the agent works on, and how.
    pub fn publish(
        &self,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
        current_step: Option<(&[PluginName], StepWord)>,
    ) {
        let attempts = &self.ledger.record().attempts;
        let mut status = status::compose(spec, observed, attempts, current_step);
        status.disks = disk::measure_all(self.directories);
        status.conditions.extend(self.ledger.shortage().cloned());
        status.set_entity_reports(self.entities.borrow().clone());
        // This tells the leader that the agent is new enough to write plugin configurations.
        status.configures = true;
        status.configs = self.comparisons.borrow().clone();
        if let Some(report) = &status.configs
            && let Some(task) = self
                .ledger
                .newest_spec()
                .and_then(|spec| spec.configs.as_ref())
        {
            status.conditions.extend(report.conditions(task));
        }
        self.monitor.add_to(&mut status);

        self.status.send_if_modified(|published| {
            let has_changed = *published != status;
            if has_changed {
                *published = status;
            }
            has_changed
        });
    }
}
