//! Finds the reason that a plugin's status gives for why the node waits.
//!
//! `spec.enabled` is the release that Kong should run. `observed.proven` has the one that Kong was
//! last seen to run, or an arranged one: a release that the agent put into kong.conf while Kong
//! was down.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, KongState, ReleaseRef};

use super::PluginReport;

impl PluginReport<'_> {
    /// `on_disk` has the releases whose files are on the node.
    pub(super) fn find_reason_to_wait(&self, on_disk: &BTreeSet<ReleaseRef>) -> Option<Failure> {
        self.find_wait_for_start()
            .or_else(|| self.find_kept_release())
            .or_else(|| self.find_obstacle(on_disk))
    }

    /// Finds why the work on the plugin does not go on.
    fn find_obstacle(&self, on_disk: &BTreeSet<ReleaseRef>) -> Option<Failure> {
        if self.is_done(on_disk) {
            return None;
        }
        // Only tries under the current grant count: the leader's permission to change the plugin.
        let reason_of_last_try = self.attempts.waiting(self.plugin, self.spec.grant).cloned();
        // Kong's state is a reason to wait only while the agent still has to change Kong.
        if self.runs_as_specified() || self.failure().is_some() {
            return reason_of_last_try;
        }

        match self.observed.kong.facts.state {
            KongState::Down => reason_of_last_try
                .or_else(|| Some(Failure::new(Code::KONG_DOWN, "Kong is not running"))),
            KongState::Stopped => Some(Failure::new(
                Code::KONG_STOPPED,
                "Kong's master process is stopped",
            )),
            KongState::Running | KongState::Unknown => reason_of_last_try,
        }
    }

    /// Whether nothing is left to do, so that an earlier reason to wait is out of date.
    fn is_done(&self, on_disk: &BTreeSet<ReleaseRef>) -> bool {
        if self.observed.rollback_due || self.is_drift_repair_stuck() {
            return false;
        }
        // `staged` has the releases whose files must be on the node. A placement identifies such
        // files by the release's digest and its install method.
        let wanted_files = self.spec.staged.iter().map(ReleaseRef::placement);
        let has_wanted_files = on_disk.iter().map(ReleaseRef::placement).eq(wanted_files);
        self.runs_as_specified() && has_wanted_files
    }

    /// Whether the running Kong has drifted from a spec that it had reached, and the agent's tries
    /// to bring it back have had to wait more than once in a row.
    fn is_drift_repair_stuck(&self) -> bool {
        let keeps_waiting = self
            .attempts
            .repeated_wait(self.plugin, self.spec.grant)
            .is_some();
        self.is_kong_running() && keeps_waiting && self.on_node().needs_repair()
    }

    /// Reports `AWAITS_START` if the wanted release is arranged, and Kong only has to start.
    fn find_wait_for_start(&self) -> Option<Failure> {
        let proven = self.observed.proven.listed.get(self.plugin)?;
        let wanted = self.spec.enabled.as_ref()?;
        let is_down = self.observed.kong.facts.state == KongState::Down;
        let is_wanted = proven.is_same_as(wanted);
        if !is_down || !is_wanted {
            return None;
        }
        let is_arranged = self.observed.next_start.awaits(self.plugin);
        // An edit of kong.conf may have removed the plugin again.
        if !is_arranged || self.on_node().is_dropped_from_conf() {
            return None;
        }
        let version = &proven.version;
        let message = format!("Kong is not running; {version} is in place for its next start");
        Some(Failure::new(Code::AWAITS_START, message))
    }

    /// Reports `FIX_KEPT` if the node keeps an arranged release, because the wanted one has failed.
    fn find_kept_release(&self) -> Option<Failure> {
        let proven = self.observed.proven.listed.get(self.plugin)?;
        let wanted = self.spec.enabled.as_ref()?;
        let has_change_failed = !proven.is_same_as(wanted) && self.failure().is_some();
        let was_arranged =
            self.observed.next_start.last_arranged(self.plugin) == Some(proven.digest);
        if !has_change_failed || !was_arranged {
            return None;
        }
        let version = &proven.version;
        let message = format!(
            "the node keeps {version}, because {} does not load there",
            wanted.version
        );
        Some(Failure::new(Code::FIX_KEPT, message))
    }
}
