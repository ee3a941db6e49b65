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

#[derive(Debug)]
pub struct NodeStatusPublisher {
    pub status: watch::Sender<NodeStatus>,
    /// Progress of deleting or re-creating Kong's plugin entities; see [`crate::entities`].
    pub entities: watch::Receiver<Vec<EntityReport>>,
    /// The last comparison of Kong's plugin configurations with those that kctl manages.
    pub comparisons: watch::Receiver<Option<ConfigReport>>,
    /// The directories whose free disk space the status reports.
    pub directories: Vec<PathBuf>,
}

impl NodeStatusPublisher {
    /// Builds the status, and sends it if it has changed. `ledger` is the agent's state file, and
    /// `monitor` measures Kong's traffic. `current_step` tells which plugins the agent works on,
    /// and how.
    pub(super) fn publish(
        &self,
        ledger: &Ledger,
        monitor: &Monitor,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
        current_step: Option<(&[PluginName], StepWord)>,
    ) {
        let attempts = &ledger.record().attempts;
        let mut status = status::compose(spec, observed, attempts, current_step);
        status.disks = disk::measure_all(&self.directories);
        status.conditions.extend(ledger.disk_full().cloned());
        status.set_entity_reports(self.entities.borrow().clone());
        // Every leader that may still run during an upgrade reads this field.
        status.configures = true;
        status.configs = self.comparisons.borrow().clone();
        // Add the comparison's warnings, such as drift. The task that compares follows the newest
        // spec, which is newer than `spec` while the ledger's disk is full.
        if let Some(report) = &status.configs
            && let Some(task) = ledger.newest_spec().and_then(|spec| spec.configs.as_ref())
        {
            status.conditions.extend(report.conditions(task));
        }
        monitor.add_to(&mut status);

        self.status.send_if_modified(|published| {
            let has_changed = *published != status;
            if has_changed {
                *published = status;
            }
            has_changed
        });
    }
}
