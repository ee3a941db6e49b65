//! Stores what agents report on their streams: heartbeats, statuses, certificates and libraries.
//!
//! Each stream holds a [`SessionHandle`]. Once a newer stream of the same node has replaced it, its
//! reports are ignored. A change wakes the planner of rollouts and the views.
//!
//! Many nodes report equal lists. They share one copy in memory.

use kctl_protocol::certificate::CertificateReport;
use kctl_protocol::spec::{KongLibraries, KongState, NodeStatus};
use kctl_protocol::time::Timestamp;
use kctl_rollout::lease::LEASE_MS;

use crate::{Inventory, SessionHandle};

/// Limit for the names of one Kong's rocks and modules. Those of Kong 3.9 take about 50 KiB.
const MAX_SHIPPED_BYTES: usize = 512 << 10;

impl Inventory {
    /// Stores an agent's status as its node's latest report.
    pub fn ingest(&self, handle: &SessionHandle, mut status: NodeStatus, now: Timestamp) {
        let mut guard = self.inner.lock();
        let inner = &mut *guard;
        status.plugins = inner.interners.plugins.share(status.plugins);
        // A replaced stream may deliver reports that are older than those of its successor.
        let Some(agent_start) = inner.current_session(handle).map(|session| session.boot) else {
            return;
        };
        if status.kong.state == KongState::Running {
            inner.fleet.failed_starts.clear(&handle.node);
        }
        let report = inner.report_mut(&handle.node);
        report.boot = agent_start;
        report.note_sign_of_life(now);

        let changed = report.status != status;
        report.set_status(status, now);
        drop(guard);
        if changed {
            self.notify_watchers();
        }
    }

    /// Handles a heartbeat: the node is alive, and its lease to write to Kong for its group is
    /// renewed.
    pub fn record_heartbeat(&self, handle: &SessionHandle, now: Timestamp) {
        let mut inner = self.inner.lock();
        if inner.current_session(handle).is_none() {
            return;
        }
        let Some(report) = inner.fleet.reports.get_mut(&handle.node) else {
            return;
        };
        let was_long_silent = now.since(report.last_seen) >= kctl_rollout::fleet::SUSPECT_MS;
        report.note_sign_of_life(now);
        report.lease_until = now.plus_ms(LEASE_MS);
        drop(inner);

        // Most heartbeats change nothing for the watchers. But an operation may be waiting for a
        // silent node, and should see its return at once.
        if was_long_silent {
            self.notify_watchers();
        }
    }

    /// Records how far the cluster's clock is ahead of the node's wall clock.
    pub fn report_clock_lead(&self, handle: &SessionHandle, seconds: i64) {
        if let Some(report) = self.inner.lock().fleet.reports.get_mut(&handle.node) {
            report.clock_lead_seconds = Some(seconds);
        }
    }

    /// Records what the node's agent says about its certificate.
    pub fn report_certificate(
        &self,
        handle: &SessionHandle,
        certificate: Option<CertificateReport>,
    ) {
        let mut inner = self.inner.lock();
        if inner.current_session(handle).is_some() {
            inner.report_mut(&handle.node).certificate = certificate;
        }
    }

    /// Records the Lua libraries that come with the node's Kong. An implausibly long list is stored
    /// as unknown.
    pub fn report_shipped(&self, handle: &SessionHandle, shipped: KongLibraries) {
        let is_plausible = shipped.size() <= MAX_SHIPPED_BYTES;
        let mut inner = self.inner.lock();
        if inner.current_session(handle).is_some() {
            let shipped = is_plausible.then(|| inner.interners.shipped.share(shipped.into()));
            inner.report_mut(&handle.node).shipped = shipped;
        }
    }
}
