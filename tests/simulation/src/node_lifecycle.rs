//! Checks the invariants of nodes that are held, leave, have left, or are not accepted.
//!
//! A node keeps its name when it is reinstalled, so the checks identify an *installation* by its
//! nonce. A node is *held* while a person forbids changes on it. To *dispatch* a node is to tell
//! it to act, by a new *spec* (desired state). Specs are numbered by a growing *generation*.
//!
//! - **Held** No operation dispatches a held node or any node of a held group. The agent of a held
//!   node begins nothing.
//! - **Left** (part of I15) A node that leaves or has left is never dispatched, and nothing waits
//!   for it (`state::invariants`, like I6). A node that was forgotten after it proved to be empty
//!   has nothing of kctl's and gets nothing. A node that has left receives no later decision.

use std::collections::BTreeMap;
use std::ops::Range;

use kctl_protocol::name::NodeId;
use kctl_protocol::operation_id::OperationId;
use kctl_rollout::NOTHING_LEFT;
use kctl_state::state::ephemeral::EphemeralChange;
use kctl_state::state::maintenance::NodeChange;
use kctl_state::state::{ClusterState, Command};

use super::agent::AgentEvent;
use super::control::group;
use super::invariants::{CheckResult, Snapshot, require};
use super::machine::Machine;

/// How an installation left the cluster.
#[derive(Debug)]
struct Departure {
    generation: u64,
    /// Whether it had proved that it has nothing of kctl's.
    was_empty: bool,
}

/// What was observed of nodes so far.
#[derive(Debug, Default)]
pub struct LifecycleChecker {
    /// The installations that have left, by nonce.
    departures: BTreeMap<String, Departure>,
    /// The installation that each node is registered with.
    nonces: BTreeMap<NodeId, String>,
    /// The generation with which each node's decommission began.
    leaving: BTreeMap<NodeId, u64>,
    /// The generations whose specs told a node to leave, before its decommission was cancelled.
    cancelled: Vec<(NodeId, Range<u64>)>,
}

impl LifecycleChecker {
    /// The node that this command registers or readmits as a new one, if any.
    pub fn newcomer<'a>(&self, command: &'a Command) -> Option<&'a NodeId> {
        match command {
            Command::RegisterNode { node, nonce, .. } => {
                (self.nonces.get(node) != Some(nonce)).then_some(node)
            }
            Command::ChangeNode {
                node,
                change: NodeChange::Readmit { .. },
                ..
            }
            | Command::ChangeEphemeral {
                node,
                change: EphemeralChange::Arrive { .. },
            } => Some(node),
            _ => None,
        }
    }

    /// Updates the record of installations with an accepted command, and checks dispatches and
    /// departures.
    pub fn check_command(&mut self, command: &Command, snapshot: &Snapshot<'_>) -> CheckResult {
        let cluster = snapshot.cluster;
        if let Command::ChangeNode { node, change, .. } = command {
            self.track_decommission(node, change, cluster);
        }

        match command {
            Command::RegisterNode { node, nonce, .. } => {
                self.departures.remove(nonce);
                self.nonces.insert(node.clone(), nonce.clone());
            }
            Command::ChangeEphemeral {
                node,
                change: EphemeralChange::Arrive { agent, .. },
            } => {
                self.departures.remove(&agent.start.nonce);
                self.nonces.insert(node.clone(), agent.start.nonce.clone());
            }
            Command::Dispatch {
                operation, nodes, ..
            } => check_dispatch(cluster, operation, nodes)?,
            Command::ChangeNode {
                node,
                change: NodeChange::Readmit { nonce, .. },
                ..
            } => {
                self.departures.remove(nonce);
                if cluster.nodes.contains_key(node) {
                    self.nonces.insert(node.clone(), nonce.clone());
                }
            }
            // `cluster` is the state after the command, so this change has removed the node.
            Command::ChangeNode { node, change, .. } if !cluster.nodes.contains_key(node) => {
                self.track_departure(node, change, snapshot)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Notes when a node begins to leave, and when that is cancelled.
    fn track_decommission(&mut self, node: &NodeId, change: &NodeChange, cluster: &ClusterState) {
        let record = cluster.nodes.get(node);
        if let Some(grant) = record.and_then(|record| record.leaving_grant()) {
            self.leaving.entry(node.clone()).or_insert(grant.index);
        } else if let Some(since) = self.leaving.remove(node)
            && *change == NodeChange::Stay
        {
            self.cancelled
                .push((node.clone(), since..cluster.generation));
        }
    }

    /// Records that `change` has removed the node from the cluster. If the leader took the node for
    /// empty, checks that it is.
    fn track_departure(
        &mut self,
        node: &NodeId,
        change: &NodeChange,
        snapshot: &Snapshot<'_>,
    ) -> CheckResult {
        let was_empty = matches!(change, NodeChange::Forget { proof, .. } if proof == NOTHING_LEFT);
        // Skip a machine that was reinstalled or restored since: the proof was about its former
        // state.
        if was_empty
            && let Some(machine) = snapshot.machines.get(node)
            && !machine.is_unaccepted
        {
            // Plugins that were removed while the machine was away are in no spec, so the agent
            // does not find their files.
            let is_empty = if machine.may_have_stale_plugins {
                !machine.uses_managed_plugins()
            } else {
                machine.is_empty()
            };
            require("Left", is_empty, || {
                format!(
                    "{node} was forgotten as empty, but has {:?}",
                    machine.stored
                )
            })?;
        }
        if let Some(nonce) = self.nonces.remove(node) {
            self.departures.insert(
                nonce,
                Departure {
                    generation: snapshot.cluster.generation,
                    was_empty,
                },
            );
        }
        Ok(())
    }

    /// Whether the spec of this generation belongs to a decommission that was cancelled later. The
    /// agent goes on removing plugins until a newer spec reaches it.
    pub fn was_leaving(&self, node: &NodeId, generation: u64) -> bool {
        self.cancelled
            .iter()
            .any(|(id, generations)| id == node && generations.contains(&generation))
    }

    /// Checks that an agent may follow a spec of this generation.
    pub fn check_spec(&self, node: &NodeId, nonce: &str, generation: u64) -> CheckResult {
        let is_after_departure = self
            .departures
            .get(nonce)
            .is_some_and(|departure| generation > departure.generation);
        require("Left", !is_after_departure, || {
            format!("{node} received generation {generation} after it had left")
        })
    }

    /// Checks what an agent did to its node.
    pub fn check_agent_event(&self, node: &NodeId, nonce: &str, event: &AgentEvent) -> CheckResult {
        let left_empty = self
            .departures
            .get(nonce)
            .is_some_and(|departure| departure.was_empty);
        match event {
            AgentEvent::Fetched(plugin) => require("Left", !left_empty, || {
                format!("{node} fetched {plugin} after it had left")
            }),
            AgentEvent::FilesDeleted { plugin, .. } => require("Left", !left_empty, || {
                format!("{node} deleted files of {plugin} after it had left")
            }),
            AgentEvent::BegunWhileHeld(action) => require("Held", false, || {
                format!("{node} began {action:?} although it is held")
            }),
            _ => Ok(()),
        }
    }
}

/// Checks that the operation tells no node to act that is held, leaving or gone.
fn check_dispatch(
    cluster: &ClusterState,
    operation: &OperationId,
    nodes: &[NodeId],
) -> CheckResult {
    let is_group_held = cluster
        .groups
        .get(&group())
        .is_some_and(|record| record.hold.is_some());
    require("Held", !is_group_held, || {
        format!("{operation} continues although its group is held")
    })?;
    for id in nodes {
        require("Held", !cluster.is_held(id), || {
            format!("{operation} dispatches {id}, which is held")
        })?;
        require("Left", cluster.is_staying(id), || {
            format!("{operation} dispatches {id}, which is leaving or has left")
        })?;
    }
    Ok(())
}

impl Snapshot<'_> {
    /// Whether the machine is a node of the cluster, in the state that the cluster knows.
    pub fn is_known(&self, node: &NodeId, machine: &Machine) -> bool {
        !machine.is_unaccepted && self.cluster.is_staying(node)
    }

    /// Whether the agent follows the cluster's present decisions: its node is neither leaving nor
    /// silent, and its spec is newer than its acceptance.
    pub fn is_member(&self, node: &NodeId, generation: u64) -> bool {
        let record = self.cluster.nodes.get(node);
        record.is_some_and(|record| record.is_staying() && record.since.index <= generation)
    }
}
