//! Two timers that run while the agent polls Kong after a reload: one for an Admin API that keeps
//! failing, and one for old workers that hang. The *baseline* is Kong's state before the reload.

use std::time::Duration;

use kctl_kong::process::{self, ProcessTree};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use tokio::time::Instant;

use super::ReloadBaseline;

/// If all workers are new and the Admin API still fails after this time, it is broken and not just
/// starting.
const BROKEN_AFTER: Duration = Duration::from_secs(1);
/// An old worker that still ignores the reload after this time beside new workers is killed.
const HUNG_AFTER: Duration = Duration::from_secs(10);
/// The same for workers that crashed or hung before the reload.
const HUNG_AFTER_IF_BROKEN: Duration = Duration::from_millis(1500);

/// Measures for how long the Admin API of the new workers has failed without interruption.
#[derive(Default)]
pub(super) struct AdminApiWatch {
    failing_since: Option<Instant>,
}

impl AdminApiWatch {
    /// Records why the new workers failed their latest check.
    pub fn record(&mut self, failure: &Failure) {
        if failure.code == Code::ADMIN_API_BROKEN {
            self.failing_since.get_or_insert_with(Instant::now);
        } else {
            self.reset();
        }
    }

    pub fn reset(&mut self) {
        self.failing_since = None;
    }

    pub fn stays_broken(&self) -> bool {
        self.failing_since
            .is_some_and(|since| since.elapsed() > BROKEN_AFTER)
    }
}

/// Kills the old workers that keep taking connections beside new ones, because they hang.
pub(super) struct HungWorkerWatch {
    timeout: Duration,
    new_workers_since: Option<Instant>,
    has_killed: bool,
}

impl HungWorkerWatch {
    pub fn new(baseline: &ReloadBaseline) -> Self {
        let timeout = if baseline.has_broken_workers {
            HUNG_AFTER_IF_BROKEN
        } else {
            HUNG_AFTER
        };
        Self {
            timeout,
            new_workers_since: None,
            has_killed: false,
        }
    }

    pub fn kill_if_overdue(&mut self, tree: &ProcessTree, baseline: &ReloadBaseline) {
        let (old, new): (Vec<_>, Vec<_>) = tree
            .serving()
            .partition(|worker| baseline.has_worker(*worker));
        if self.has_killed || new.is_empty() {
            return;
        }
        let waiting_since = self.new_workers_since.get_or_insert_with(Instant::now);
        if waiting_since.elapsed() > self.timeout {
            old.into_iter().for_each(process::kill_hung);
            self.has_killed = true;
        }
    }
}
