//! Passes findings from changes to observations.

use std::sync::atomic::{AtomicBool, Ordering};

use kctl_protocol::configs::DroppedValues;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::Intent;
use parking_lot::Mutex;

/// Findings of earlier changes and preflights, which later observations report to users.
#[derive(Debug, Default)]
pub(crate) struct Notices {
    /// What still keeps Kong from starting after the last fix.
    start_obstacle: Mutex<Option<Failure>>,
    /// What the last preflight could not check.
    skipped_checks: Mutex<Option<Failure>>,
    /// Says that the last change has reverted edits of the declarative file, or that its undo would.
    reverted_file: Mutex<Option<Failure>>,
    /// The configured values for which the latest releases have no field, to report to users.
    dropped_values: Mutex<Vec<DroppedValues>>,
    /// The last change was the first on this node, and Kong's start command was not visible. The
    /// agent then warns that a `KONG_PLUGINS` in that command could override kong.conf.
    start_unseen: AtomicBool,
}

impl Notices {
    pub fn set_start_obstacle(&self, obstacle: Option<Failure>) {
        *self.start_obstacle.lock() = obstacle;
    }

    pub fn skipped_checks(&self) -> Option<Failure> {
        self.skipped_checks.lock().clone()
    }

    pub fn set_skipped_checks(&self, warning: Option<Failure>) {
        *self.skipped_checks.lock() = warning;
    }

    pub fn set_reverted_file(&self, warning: Option<Failure>) {
        *self.reverted_file.lock() = warning;
    }

    /// The obstacle to Kong's start, the skipped checks, and a reverted file.
    pub fn warnings(&self) -> impl Iterator<Item = Failure> {
        let start_obstacle = self.start_obstacle.lock().clone();
        let reverted_file = self.reverted_file.lock().clone();
        start_obstacle
            .into_iter()
            .chain(self.skipped_checks())
            .chain(reverted_file)
    }

    /// Replaces the reports about the plugins that `intent` changes.
    pub fn replace_dropped_values(&self, intent: &Intent, reports: Vec<DroppedValues>) {
        let mut reported = self.dropped_values.lock();
        for plugin in intent.operations.keys() {
            reported.retain(|values| values.plugin != plugin.as_str());
        }
        reported.extend(reports);
    }

    pub fn dropped_values(&self) -> Vec<DroppedValues> {
        self.dropped_values.lock().clone()
    }

    pub fn set_start_unseen(&self, is_unseen: bool) {
        self.start_unseen.store(is_unseen, Ordering::Relaxed);
    }

    pub fn is_start_unseen(&self) -> bool {
        self.start_unseen.load(Ordering::Relaxed)
    }
}
