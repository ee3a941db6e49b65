//! Invariants of nodes that are held, leave, have left, or are not accepted.
//!
//! - **Held** No operation dispatches a held node or any node of a held group. The agent of a held node begins nothing.
//! - **Left** (part of I15) A node that leaves or has left is never dispatched, and nothing waits for it
//!   (`state::invariants`, like I6). A node that was forgotten after it proved to be empty has nothing of kctl's and
//!   gets nothing. A node that has left receives no later decision.

use std::collections::BTreeMap;
use std::ops::Range;

use kctl_control_plane::state::Command;
use kctl_control_plane::state::ephemeral::EphemeralChange;
use kctl_control_plane::state::maintenance::NodeChange;
use kctl_shared::name::{NodeId, PluginName};

use super::agent::Fact;
use super::control::group;
use super::laws::{Judged, Seen, hold};
use super::machine::{FOREIGN, Machine};

/// What was observed of nodes so far.
#[derive(Debug, Default)]
pub struct Standing {
    /// By installation: the generation with which it left, and whether it had proved that it is empty.
    out: BTreeMap<String, (u64, bool)>,
    /// The installation that each node is registered with.
    known: BTreeMap<NodeId, String>,
    /// The generation with which each node's decommission began.
    leaving: BTreeMap<NodeId, u64>,
    /// The generations whose specs told a node to leave, before its decommission was cancelled.
    cancelled: Vec<(NodeId, Range<u64>)>,
}

impl Standing {
    /// The node that this command registers or readmits as a new one, if any.
    pub fn newcomer<'a>(&self, command: &'a Command) -> Option<&'a NodeId> {
        match command {
            Command::RegisterNode { node, nonce, .. } => {
                (self.known.get(node) != Some(nonce)).then_some(node)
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

    /// Checks a command that was accepted.
    pub fn accepted(&mut self, command: &Command, seen: &Seen<'_>) -> Judged {
        let truth = seen.truth;
        if let Command::ChangeNode { node, change, .. } = command {
            match (
                truth
                    .nodes
                    .get(node)
                    .and_then(|record| record.leaves_under()),
                self.leaving.remove(node),
            ) {
                (Some(grant), since) => drop(
                    self.leaving
                        .insert(node.clone(), since.unwrap_or(grant.index)),
                ),
                (None, Some(since)) if *change == NodeChange::Stay => {
                    self.cancelled.push((node.clone(), since..truth.generation));
                }
                (None, _) => {}
            }
        }

        match command {
            Command::RegisterNode { node, nonce, .. } => {
                self.out.remove(nonce);
                self.known.insert(node.clone(), nonce.clone());
            }
            Command::ChangeEphemeral {
                node,
                change: EphemeralChange::Arrive { agent, .. },
            } => {
                self.out.remove(&agent.start.nonce);
                self.known.insert(node.clone(), agent.start.nonce.clone());
            }
            Command::Dispatch {
                operation, nodes, ..
            } => {
                let of_group = truth.groups.get(&group()).is_some_and(|g| g.hold.is_some());
                hold("Held", !of_group, || {
                    format!("{operation} continues although its group is held")
                })?;
                for id in nodes {
                    let record = truth.nodes.get(id);
                    let held = record.is_some_and(|r| r.hold.is_some());
                    hold("Held", !held, || {
                        format!("{operation} dispatches {id}, which is held")
                    })?;
                    hold("Left", truth.stays(id), || {
                        format!("{operation} dispatches {id}, which is leaving or has left")
                    })?;
                }
            }
            Command::ChangeNode {
                node,
                change: NodeChange::Readmit { nonce, .. },
                ..
            } => {
                self.out.remove(nonce);
                if truth.nodes.contains_key(node) {
                    self.known.insert(node.clone(), nonce.clone());
                }
            }
            Command::ChangeNode { node, change, .. } if !truth.nodes.contains_key(node) => {
                let proven = matches!(change, NodeChange::Forget { proof, .. } if proof.starts_with("nothing"));
                let machine = seen.machines.get(node);
                // Plugins that were removed while the machine was away are in no spec, so their files are not found
                // there.
                let empty = machine.is_none_or(|m| m.is_strange || is_empty(m, !m.may_have_more));
                hold("Left", !proven || empty, || {
                    format!(
                        "{node} was forgotten as empty, but has {:?}",
                        machine.map(|m| &m.stored)
                    )
                })?;
                if let Some(nonce) = self.known.remove(node) {
                    self.out.insert(nonce, (truth.generation, proven));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether the spec of this generation told the node to leave. An agent follows it until the cancellation reaches it.
    pub fn was_leaving(&self, node: &NodeId, generation: u64) -> bool {
        self.cancelled
            .iter()
            .any(|(id, generations)| id == node && generations.contains(&generation))
    }

    /// Checks that an agent may follow a spec of this generation.
    pub fn follows(&self, node: &NodeId, nonce: &str, generation: u64) -> Judged {
        let heard = self
            .out
            .get(nonce)
            .is_some_and(|(since, _)| generation > *since);
        hold("Left", !heard, || {
            format!("{node} received generation {generation} after it had left")
        })
    }

    /// Checks what an agent did to its node.
    pub fn did(&self, node: &NodeId, nonce: &str, fact: &Fact) -> Judged {
        let empty = self.out.get(nonce).is_some_and(|(_, proven)| *proven);
        match fact {
            Fact::Fetched(plugin) => hold("Left", !empty, || {
                format!("{node} fetched {plugin} after it had left")
            }),
            Fact::Deleted { plugin, .. } => hold("Left", !empty, || {
                format!("{node} deleted files of {plugin} after it had left")
            }),
            Fact::BegunWhileHeld(action) => hold("Held", false, || {
                format!("{node} began {action:?} although it is held")
            }),
            _ => Ok(()),
        }
    }
}

/// Whether the machine loads and lists only the plugin that was listed by hand and, if `files`, stores no files.
pub fn is_empty(machine: &Machine, files: bool) -> bool {
    let ours = |name: &PluginName| name.as_str() != FOREIGN;
    (!files || machine.stored.is_empty())
        && !machine.loaded.keys().any(ours)
        && !machine.prepared.listed.iter().any(ours)
}

impl Seen<'_> {
    /// Whether the machine is a node of the cluster, in the state that the cluster knows.
    pub fn is_known(&self, node: &NodeId, machine: &Machine) -> bool {
        !machine.is_strange && self.truth.stays(node)
    }

    /// Whether the agent follows the cluster's present decisions: its node is neither leaving nor silent, and its spec is newer than its
    /// acceptance.
    pub fn is_member(&self, node: &NodeId, generation: u64) -> bool {
        let record = self.truth.nodes.get(node);
        record.is_some_and(|r| r.stays() && r.since.index <= generation)
    }
}
