//! The leader's table of connected agents and their latest reports.
//!
//! The tasks that serve the agents' streams write to it. The planner of rollouts and the status
//! views read the reports, which together are the [`Fleet`]. Nothing here is replicated: every new
//! leader rebuilds the table as agents reconnect.
//!
//! Each agent's stream holds a [`SessionHandle`]. Once a newer stream of the same node replaces it,
//! its reports are ignored. The table also notices clones: two agents under one node id, for
//! example on a copied machine.
//!
//! May use: `kctl-protocol`, `kctl-state`, `kctl-rollout`.

mod reports;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::proto::agent as pb;
use kctl_protocol::spec::KongLibraries;
use kctl_protocol::time::Timestamp;
use kctl_rollout::changes::DueStep;
use kctl_rollout::clones;
use kctl_rollout::failed_starts::FailedStart;
use kctl_rollout::fleet::{AgentBuild, AgentReport, Fleet, RejectedAgent, ReportInterner};
use kctl_state::state::ClusterState;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

/// Requests queued for one agent.
const REQUEST_QUEUE_CAPACITY: usize = 4;

#[derive(Debug, Default)]
pub struct Inventory {
    inner: Mutex<Inner>,
    changed: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The reports, in the form that the planner reads.
    fleet: Fleet,
    sessions: BTreeMap<NodeId, SessionEntry>,
    /// The certificate authority that signed the certificate which each agent showed last.
    authorities_by_node: BTreeMap<NodeId, Digest>,
    /// The releases that agents were asked to upload. An agent may upload no others.
    expected_uploads: BTreeSet<(NodeId, Digest)>,
    /// One shared copy of values that thousands of nodes report alike.
    interners: Interners,
    last_session_id: u64,
}

#[derive(Debug, Default)]
struct Interners {
    plugins: ReportInterner,
    /// The Lua libraries that come with a Kong.
    shipped: ReportInterner<KongLibraries>,
    versions: BTreeSet<Arc<str>>,
}

impl Interners {
    fn intern_version(&mut self, version: &str) -> Arc<str> {
        if let Some(interned) = self.versions.get(version) {
            return interned.clone();
        }
        let new: Arc<str> = version.into();
        self.versions.insert(new.clone());
        new
    }
}

impl Inner {
    /// The session of `handle`, unless it has ended or was replaced.
    fn current_session(&self, handle: &SessionHandle) -> Option<&SessionEntry> {
        self.sessions
            .get(&handle.node)
            .filter(|session| session.id == handle.id)
    }

    /// The node's report, which is empty at first.
    fn report_mut(&mut self, node: &NodeId) -> &mut AgentReport {
        self.fleet.reports.entry(node.clone()).or_default()
    }
}

#[derive(Debug)]
struct SessionEntry {
    id: u64,
    /// Counts the starts of the agent.
    boot: u64,
    /// Identifies the agent's process.
    instance: u64,
    /// Ends the stream's task, which holds this token as [`SessionHandle::replaced`].
    replaced: CancellationToken,
    /// Boxed, because the channel of each of thousands of agents has room for dozens of requests.
    requests: mpsc::Sender<Box<AgentRequest>>,
}

/// A one-time request to an agent. The node's desired state does not travel this way.
#[derive(Debug)]
pub enum AgentRequest {
    /// Upload the files that the node has under this name.
    Collect { plugin: PluginName, digest: Digest },
    /// Find the configurations that refer to the plugin. Dropped without an answer if the stream
    /// ends.
    References {
        plugin: PluginName,
        answer: oneshot::Sender<pb::References>,
    },
    /// Answer the question about plugin configurations that has this id.
    Configs { question: u64 },
}

/// A node's current stream. A later stream of the same node ends it.
#[derive(Clone, Debug)]
pub struct SessionHandle {
    pub node: NodeId,
    id: u64,
    /// Cancelled when another stream replaces this one, or when the inventory is reset.
    pub replaced: CancellationToken,
}

impl Inventory {
    /// Counts changes in the nodes' reports; heartbeats do not count.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    fn notify_watchers(&self) {
        self.changed.send_modify(|n| *n += 1);
    }

    /// Ends all sessions and forgets all reports: a new leader knows only what agents report to it.
    pub fn reset(&self, now: Timestamp) {
        let mut inner = self.inner.lock();
        for (_, session) in std::mem::take(&mut inner.sessions) {
            session.replaced.cancel();
        }
        inner.fleet = Fleet {
            leader_since: now,
            ..Fleet::default()
        };
        inner.interners = Interners::default();
        drop(inner);
        self.notify_watchers();
    }

    pub fn with_fleet<R>(&self, read: impl FnOnce(&Fleet) -> R) -> R {
        read(&self.inner.lock().fleet)
    }

    /// Rejects a connecting agent that is a clone of the connected one, and records the clone.
    ///
    /// `boot` counts the agent's starts, and `instance` identifies its process. Compared with the
    /// connected agent:
    ///
    /// - A higher `boot` is a restart, and replaces the session.
    /// - The same `boot` is a reconnect if `instance` is equal too, and otherwise a clone.
    /// - A lower `boot` shows that the former agent still runs, so the "restart" was a clone.
    ///
    /// # Errors
    /// `NODE_ID_IN_USE`; the node then counts as cloned for a while.
    pub fn check_clone(
        &self,
        node: &NodeId,
        boot: u64,
        instance: u64,
        now: Timestamp,
    ) -> Result<(), Fault> {
        let has_other_agent = self.inner.lock().sessions.get(node).is_some_and(|session| {
            let is_older_start = session.boot > boot;
            let is_other_process = session.boot == boot && session.instance != instance;
            is_older_start || is_other_process
        });
        if !has_other_agent {
            return Ok(());
        }
        self.record_clone(node, now);
        Err(clones::fault(node))
    }

    /// Records how the leader's requests for a step of a change have ended.
    pub fn record_attempt(&self, step: DueStep, result: Result<(), Fault>, now: Timestamp) {
        self.inner.lock().fleet.record_attempt(step, result, now);
        self.notify_watchers();
    }

    /// Records that a second agent runs under the name of a connected one.
    pub fn record_clone(&self, node: &NodeId, now: Timestamp) {
        self.inner.lock().fleet.clones.insert(node.clone(), now);
        self.notify_watchers();
    }

    /// Ends the lease of an agent that has stopped. The lease is the time in which it may write to
    /// Kong for its group, so another agent can now take over without waiting.
    pub fn end_lease(&self, node: &NodeId) {
        if let Some(report) = self.inner.lock().fleet.reports.get_mut(node) {
            let long_ago = Timestamp::default();
            report.lease_until = long_ago;
        }
        self.notify_watchers();
    }

    /// Drops what is known about nodes that have left the cluster.
    pub fn prune(&self, state: &ClusterState, now: Timestamp) {
        let Inner {
            fleet,
            authorities_by_node,
            expected_uploads,
            ..
        } = &mut *self.inner.lock();
        fleet.prune(state, now);
        authorities_by_node
            .retain(|node, _| fleet.reports.contains_key(node) || state.nodes.contains_key(node));
        expected_uploads.retain(|(node, _)| state.nodes.contains_key(node));
    }

    /// Opens a node's stream and ends its previous one. `boot` and `instance` are as in
    /// [`Self::check_clone`].
    ///
    /// # Errors
    /// `SUPERSEDED` if a later start of the same agent is connected.
    pub fn open(
        &self,
        node: NodeId,
        boot: u64,
        instance: u64,
        build: AgentBuild,
        now: Timestamp,
    ) -> Result<(SessionHandle, mpsc::Receiver<Box<AgentRequest>>), Fault> {
        let mut inner = self.inner.lock();
        if let Some(session) = inner.sessions.get(&node) {
            // A mutant is a bug that tests plant, to prove that they detect it.
            if session.boot > boot && !Mutant::NoIncarnationCheck.is_planted() {
                return Err(Fault::new(
                    Code::SUPERSEDED,
                    format!("a newer start of node {node}'s agent is connected"),
                )
                .hint("stop the older copy of the agent"));
            }
            session.replaced.cancel();
        }

        inner.last_session_id += 1;
        let id = inner.last_session_id;
        let replaced = CancellationToken::new();
        let (requests, receiver) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        inner.sessions.insert(
            node.clone(),
            SessionEntry {
                id,
                boot,
                instance,
                replaced: replaced.clone(),
                requests,
            },
        );

        let build = AgentBuild {
            version: inner.interners.intern_version(&build.version),
            ..build
        };
        let report = inner.report_mut(&node);
        report.last_seen = now;
        report.build = build;
        report.returned_at = now;
        report.closed_at = None;
        inner.fleet.refused.remove(&node);
        drop(inner);
        self.notify_watchers();
        Ok((SessionHandle { node, id, replaced }, receiver))
    }

    /// Records the authority of the certificate that the node's agent showed, if it showed one.
    pub fn record_authority(&self, node: &NodeId, authority: Option<Digest>) {
        let authorities = &mut self.inner.lock().authorities_by_node;
        match authority {
            Some(authority) => authorities.insert(node.clone(), authority),
            None => authorities.remove(node),
        };
    }

    pub fn authorities_by_node(&self) -> BTreeMap<NodeId, Digest> {
        self.inner.lock().authorities_by_node.clone()
    }

    /// Number of connected agents.
    pub fn session_count(&self) -> usize {
        self.inner.lock().sessions.len()
    }

    /// Sends a request to a node's agent.
    ///
    /// # Errors
    /// `AGENT_UNREACHABLE` if the agent is not connected or its queue is full.
    pub fn send_request(&self, node: &NodeId, request: AgentRequest) -> Result<(), Fault> {
        let mut inner = self.inner.lock();
        if let AgentRequest::Collect { digest, .. } = &request {
            inner.expected_uploads.insert((node.clone(), *digest));
        }
        let sent = inner
            .sessions
            .get(node)
            .is_some_and(|session| session.requests.try_send(Box::new(request)).is_ok());
        if sent {
            return Ok(());
        }
        Err(Fault::new(
            Code::AGENT_UNREACHABLE,
            format!("the agent of node {node} is not connected"),
        )
        .hint(format!("kctl node get {node}")))
    }

    /// Whether the node's agent was asked to upload this.
    pub fn is_upload_expected(&self, node: &NodeId, digest: &Digest) -> bool {
        self.inner
            .lock()
            .expected_uploads
            .contains(&(node.clone(), *digest))
    }

    /// Whether the node's agent is connected to this member.
    pub fn is_connected(&self, node: &NodeId) -> bool {
        self.inner.lock().sessions.contains_key(node)
    }

    /// Identifies the present stream of the node's agent.
    pub fn session_id(&self, node: &NodeId) -> Option<u64> {
        Some(self.inner.lock().sessions.get(node)?.id)
    }

    /// The version of the desired state that the node last reported; 0 if it never reported.
    pub fn observed_generation(&self, node: &NodeId) -> u64 {
        self.inner
            .lock()
            .fleet
            .status(node)
            .map_or(0, |status| status.observed_generation)
    }

    /// Forgets a node's rejection after a person has approved it. Its agent reconnects by itself.
    pub fn clear_rejection(&self, node: &NodeId) {
        self.inner.lock().fleet.refused.remove(node);
        self.inner.lock().fleet.clones.remove(node);
        self.notify_watchers();
    }

    /// Records that the node's agent was rejected.
    pub fn record_rejection(&self, node: &NodeId, refused: RejectedAgent) {
        let mut inner = self.inner.lock();
        // The mark of a cloned node expires. Renew it while one of its two agents is being
        // rejected: the stored report is from the other agent, and describes only that machine.
        if inner.fleet.is_cloned(node, refused.last_attempt_at) {
            inner
                .fleet
                .clones
                .insert(node.clone(), refused.last_attempt_at);
        }
        let earlier_rejection = inner.fleet.refused.insert(node.clone(), refused);
        drop(inner);

        // A rejected agent tries again every few seconds, which is no news.
        if earlier_rejection.is_none() {
            self.notify_watchers();
        }
    }

    /// Records that a node's Kong could not start.
    pub fn report_failed_start(&self, node: NodeId, start: FailedStart, now: Timestamp) {
        self.inner
            .lock()
            .fleet
            .failed_starts
            .record(node, start, now);
        self.notify_watchers();
    }

    /// Ends a session, unless a newer one has replaced it. The node's last report stays.
    pub fn close(&self, handle: &SessionHandle, now: Timestamp) {
        let mut inner = self.inner.lock();
        if inner.current_session(handle).is_some() {
            inner.sessions.remove(&handle.node);
            if let Some(report) = inner.fleet.reports.get_mut(&handle.node) {
                report.closed_at = Some(now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kctl_protocol::spec::NodeStatus;

    use super::*;

    #[test]
    fn reports_on_a_replaced_stream_are_ignored() {
        let inventory = Inventory::default();
        let node = NodeId::parse("n1").unwrap();
        let status = |generation| NodeStatus {
            observed_generation: generation,
            ..NodeStatus::default()
        };
        let open = |boot| {
            inventory
                .open(node.clone(), boot, 0, AgentBuild::default(), Timestamp(1))
                .unwrap()
                .0
        };
        let old = open(1);
        let new = open(2);
        inventory.ingest(&new, status(7), Timestamp(2));
        inventory.ingest(&old, status(6), Timestamp(3));
        inventory.record_heartbeat(&old, Timestamp(4));
        inventory.with_fleet(|fleet| {
            let report = &fleet.reports[&node];
            assert_eq!(report.boot, 2);
            assert_eq!(report.status.observed_generation, 7);
            assert_eq!(report.last_seen, Timestamp(2));
        });
    }

    #[test]
    fn the_version_of_kong_is_kept_until_a_report_has_another() {
        let inventory = Inventory::default();
        let node = NodeId::parse("n1").unwrap();
        let session = inventory
            .open(node.clone(), 1, 0, AgentBuild::default(), Timestamp(1))
            .unwrap()
            .0;
        for (reported, expected) in [
            ("", ""),
            ("3.4.2", "3.4.2"),
            ("", "3.4.2"),
            ("", "3.4.2"),
            ("3.9.1", "3.9.1"),
        ] {
            let mut status = NodeStatus::default();
            status.kong.version = reported.into();
            inventory.ingest(&session, status, Timestamp(2));
            inventory.with_fleet(|fleet| assert_eq!(fleet.reports[&node].kong_version(), expected));
        }
    }
}
