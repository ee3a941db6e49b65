//! An agent's latest report, as the leader keeps it in memory.
//!
//! An agent talks to the leader over one gRPC stream. It may scan, delete or re-create a plugin's
//! configurations in Kong only while it has a lease.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use kctl_protocol::certificate::CertificateReport;
use kctl_protocol::name::PluginName;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::{KongLibraries, NodeStatus, PluginStatus};
use kctl_protocol::time::Timestamp;

use crate::lease::{LEASE_MARGIN_MS, LEASE_MS};
use crate::traffic::node_traffic::MAX_REPORT_AGE_MS;

/// An agent's latest status, and what the leader has noted about the agent over time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AgentReport {
    pub status: NodeStatus,
    /// Number of the agent start that sent the report.
    pub boot: u64,
    /// Latest sign of life on the node's stream.
    pub last_seen: Timestamp,
    /// When the agent last connected, or was heard again after its lease may have ended or its
    /// report on traffic was overdue.
    pub returned_at: Timestamp,
    /// When the node's latest stream ended.
    pub closed_at: Option<Timestamp>,
    /// The end of the agent's lease for writing to Kong, assuming that the last renewal reached it.
    pub lease_until: Timestamp,
    /// For each operation whose scans prove that its entities are gone: since when they do.
    pub empty_since: BTreeMap<OperationId, Timestamp>,
    /// Since when its Kong has been down or not ready. A database outage does not count.
    pub unhealthy_since: Option<Timestamp>,
    /// When its Kong last lost its database, or got it back.
    pub database_changed_at: Timestamp,
    /// When the newest traffic figures arrived, by this member's clock.
    pub measured_at: Timestamp,
    /// How far the cluster's clock is ahead of the node's wall clock.
    pub clock_lead_seconds: Option<i64>,
    pub build: AgentBuild,
    pub certificate: Option<CertificateReport>,
    /// The Lua libraries that come with its Kong. Nodes with the same version of Kong share one
    /// copy.
    pub shipped: Option<Arc<KongLibraries>>,
    /// The version that its Kong reported last, while the status has none.
    pub former_kong_version: Option<Box<str>>,
}

/// The version of an agent, as it introduced itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AgentBuild {
    /// Shared: thousands of agents have the same.
    pub version: Arc<str>,
    /// The agent runs in Kong's container, so an agent that stays away means that Kong is not
    /// running.
    pub is_supervised: bool,
}

impl AgentReport {
    pub fn note_sign_of_life(&mut self, now: Timestamp) {
        if now.since(self.last_seen) >= LEASE_MS - LEASE_MARGIN_MS {
            self.returned_at = now;
        }
        self.last_seen = now;
    }

    /// The last known version of the node's Kong. A status has none while the Admin API does not
    /// answer, as during a restart.
    pub fn kong_version(&self) -> &str {
        self.former_kong_version
            .as_deref()
            .unwrap_or(&self.status.kong.version)
    }

    /// Stores a new status, and since when the node's Kong has not been serving.
    pub fn set_status(&mut self, status: NodeStatus, now: Timestamp) {
        let has_database = status.database_outage().is_none();
        let had_database = self.status.database_outage().is_none();
        if has_database != had_database {
            self.database_changed_at = now;
        }

        // A Kong without its database is not ready, but that does not count as unhealthy.
        if has_database && !status.kong.is_healthy() {
            self.unhealthy_since.get_or_insert(now);
        } else {
            self.unhealthy_since = None;
        }

        self.former_kong_version = if status.kong.version.is_empty() {
            Some(self.kong_version().into())
        } else {
            None
        };

        if traffic_measured_until(&status) != traffic_measured_until(&self.status) {
            let was_busy = self.status.traffic.as_ref().is_some_and(|own| own.busy);
            if was_busy && now.since(self.measured_at) >= MAX_REPORT_AGE_MS {
                self.returned_at = now;
            }
            self.measured_at = now;
        }
        self.empty_since = self.date_empty_scans(&status, now);
        self.status = status;
    }

    /// Computes `empty_since` for a new status. The time starts over with each new task.
    fn date_empty_scans(
        &self,
        status: &NodeStatus,
        now: Timestamp,
    ) -> BTreeMap<OperationId, Timestamp> {
        let mut empty_since = BTreeMap::new();
        for scan in status
            .entity_reports()
            .filter(|scan| scan.proves_deletion())
        {
            let is_same_task = self
                .status
                .entity_reports()
                .any(|former| former.is_for_same_task(scan));
            let since = match self.empty_since.get(&scan.operation) {
                Some(since) if is_same_task => *since,
                _ => now,
            };
            empty_since.insert(scan.operation.clone(), since);
        }
        empty_since
    }
}

fn traffic_measured_until(status: &NodeStatus) -> Option<Timestamp> {
    Some(status.traffic.as_ref()?.timeline.until)
}

/// Keeps one copy of equal reports: in a large fleet, most nodes report the same at any time.
#[derive(Debug, Default)]
pub struct ReportInterner<T = PluginStatuses> {
    recent: VecDeque<Weak<T>>,
}

type PluginStatuses = BTreeMap<PluginName, PluginStatus>;

/// How many different reports are kept for comparison; during a rollout, nodes differ in a few ways
/// at once.
const MAX_INTERNED_REPORTS: usize = 16;

impl<T: PartialEq> ReportInterner<T> {
    /// The shared copy of an equal recent report if there is one, else the given report.
    pub fn share(&mut self, report: Arc<T>) -> Arc<T> {
        for index in 0..self.recent.len() {
            if let Some(existing) = self.recent[index].upgrade()
                && existing == report
            {
                // The latest report is the most likely one to come again.
                self.recent.swap(0, index);
                return existing;
            }
        }
        self.recent.push_front(Arc::downgrade(&report));
        self.recent.truncate(MAX_INTERNED_REPORTS);
        report
    }
}
