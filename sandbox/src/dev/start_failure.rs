//! Passes on why a process of a development cluster does not start.
//!
//! The supervisor, which starts the processes, writes the reason to a file. `kctl dev`, which may
//! be another process, reads that file while it waits for the cluster, and then gives up.

use std::fs;
use std::path::Path;

use super::plan::DevPlan;

const FILE: &str = "log/start-failure.txt";
/// One failure may be chance, such as a port that was in use for a moment.
const MAX_FAILURES: usize = 2;
/// The end of a log has the reason for an exit.
const QUOTED_LINES: usize = 3;

/// Counts how often one process has failed.
#[derive(Default)]
pub(super) struct Failures {
    count: usize,
}

impl Failures {
    /// Counts a failure. Records its `reason` when the count reaches [`MAX_FAILURES`], or at once
    /// if the cluster restarts no processes.
    pub(super) fn add(&mut self, plan: &DevPlan, reason: impl FnOnce() -> String) {
        self.count += 1;
        if self.count == MAX_FAILURES || !plan.restart {
            record(plan, &reason());
        }
    }
}

pub(super) fn record(plan: &DevPlan, reason: &str) {
    if let Err(error) = fs::write(plan.dir.join(FILE), reason) {
        tracing::warn!(%error, reason, "cannot record a failed start");
    }
}

pub(super) fn read(plan: &DevPlan) -> Option<String> {
    let reason = fs::read_to_string(plan.dir.join(FILE)).ok()?;
    // The file is empty for a moment while it is written.
    (!reason.is_empty()).then_some(reason)
}

pub(super) fn describe_exit(name: &str, log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let mut lines: Vec<_> = text.lines().rev().take(QUOTED_LINES).collect();
    lines.reverse();
    format!("{name} has exited: {}", lines.join("\n"))
}
