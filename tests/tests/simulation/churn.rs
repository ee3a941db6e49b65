//! Invariants of ephemeral nodes. They rest on the commands that were accepted, not on what operations remember.
//!
//! - **Proof** No wave of an install passes unless a node that is still there has proved the release. While nodes wait in
//!   later waves, that node belongs to the wave itself.
//! - **Named** An operation that succeeds names every silent node that it has not reached.
//! - **Goodbye** A goodbye, or a decision about silence, removes no later start and no other installation.
//! - **Task** An agent that takes over a name gets no task while the former agent may work on one.
//!
//! `calm.rs` checks that operations end without a person who attests or approves, and that a node which returns has exactly
//! the group's plugins.

use std::collections::{BTreeMap, BTreeSet};

use kctl_control_plane::state::Command;
use kctl_control_plane::state::ephemeral::{AgentStart, EphemeralAgent, EphemeralChange};
use kctl_control_plane::state::operation::{Operation, Phase, Step, StepKind, Verdict};
use kctl_shared::name::NodeId;
use kctl_shared::operation_id::OperationId;
use kctl_shared::time::Timestamp;

use super::applier::MARGIN_MS;
use super::control::LEASE;
use super::laws::{Judged, Seen, hold};
use super::pods::is_pod;
use super::world::Node;

/// What was observed of ephemeral nodes so far.
#[derive(Debug, Default)]
pub struct Churn {
    /// The registered start of each one.
    starts: BTreeMap<NodeId, AgentStart>,
    /// How often each start has arrived.
    arrivals: BTreeMap<(String, u64), u32>,
    /// The steps in which each node enabled or purged a plugin since it arrived.
    proofs: BTreeMap<NodeId, BTreeSet<(OperationId, usize)>>,
    /// Until when a former agent of each name works on a task.
    displaced: BTreeMap<NodeId, Timestamp>,
    /// Until when leases prove nothing.
    unsure_until: Timestamp,
}

impl Churn {
    /// Checks a command that was accepted.
    pub fn accepted(&mut self, command: &Command, seen: &Seen<'_>) -> Judged {
        let operations = &seen.truth.operations;
        match command {
            Command::ChangeEphemeral { node, change } => self.changed(node, change)?,
            Command::RegisterNode {
                node, nonce, boot, ..
            } if is_pod(node) => {
                self.starts.insert(
                    node.clone(),
                    AgentStart {
                        nonce: nonce.clone(),
                        boot: *boot,
                    },
                );
            }
            Command::Settle {
                operation,
                step,
                verdicts,
                ..
            } if matches!(
                operations[operation].steps[*step].kind,
                StepKind::Enable | StepKind::Purge
            ) =>
            {
                for (node, _) in verdicts
                    .iter()
                    .filter(|(_, verdict)| **verdict == Verdict::Verified)
                {
                    self.proofs
                        .entry(node.clone())
                        .or_default()
                        .insert((operation.clone(), *step));
                }
            }
            Command::AdvanceCursor {
                operation, from, ..
            } => self.passed(&operations[operation], *from, seen)?,
            Command::FinishOperation {
                operation,
                phase: Phase::Succeeded,
                ..
            } => {
                self.succeeded(&operations[operation], seen)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn changed(&mut self, node: &NodeId, change: &EphemeralChange) -> Judged {
        let start = match change {
            EphemeralChange::Arrive {
                agent: EphemeralAgent { start, .. },
                ..
            } => {
                *self
                    .arrivals
                    .entry((start.nonce.clone(), start.boot))
                    .or_default() += 1;
                self.starts.insert(node.clone(), start.clone());
                self.proofs.remove(node);
                return Ok(());
            }
            EphemeralChange::Excuse { start, .. } => start,
            EphemeralChange::Forget { start, .. } => {
                self.proofs.remove(node);
                start
            }
        };

        let known = self.starts.get(node);
        let is_meant =
            known.is_some_and(|known| known.nonce == start.nonce && known.boot <= start.boot);
        hold("Goodbye", is_meant, || {
            format!("the end of {start:?} removed {known:?} of {node}")
        })
    }

    /// Whether this start of the agent has arrived more than once.
    pub fn has_returned(&self, agent: &EphemeralAgent) -> bool {
        self.arrivals
            .get(&(agent.start.nonce.clone(), agent.start.boot))
            .is_some_and(|times| *times > 1)
    }

    /// The steps of the operation that the node has proved.
    fn proved(&self, node: &NodeId, operation: &Operation) -> impl Iterator<Item = usize> {
        self.proofs
            .get(node)
            .into_iter()
            .flatten()
            .filter(|(id, _)| *id == operation.id)
            .map(|(_, step)| *step)
    }

    fn passed(&self, operation: &Operation, from: usize, seen: &Seen<'_>) -> Judged {
        let wave = &operation.steps[from];
        if wave.kind != StepKind::Enable || operation.churn.is_none() {
            return Ok(());
        }

        let is_open = |step: &Step| step.open_nodes().next().is_some();
        let others_wait = operation.steps[from + 1..].iter().any(is_open);
        let there = seen
            .truth
            .nodes
            .iter()
            .filter(|(_, record)| record.silent_since().is_none());
        let mut proofs = there.flat_map(|(node, _)| self.proved(node, operation));
        hold(
            "Proof",
            proofs.any(|step| step == from || !others_wait),
            || {
                format!(
                    "wave {} of {} passed, but no node that proved the release is left",
                    wave.wave, operation.id
                )
            },
        )
    }

    fn succeeded(&self, operation: &Operation, seen: &Seen<'_>) -> Judged {
        let mut named = operation.unserved();
        named.extend(
            operation
                .churn
                .iter()
                .flat_map(|churn| churn.absent.clone()),
        );
        let silent = seen
            .truth
            .nodes
            .iter()
            .filter(|(_, record)| record.silent_since().is_some());
        let mut missed = silent
            .map(|(node, _)| node)
            .filter(|node| self.proved(node, operation).next().is_none());
        let unnamed = missed.find(|node| !named.contains(*node));
        hold("Named", unnamed.is_none(), || {
            format!("{} succeeded and does not name {unnamed:?}", operation.id)
        })
    }

    /// Another agent takes the name while this one runs.
    pub fn displaced(&mut self, id: &NodeId, former: &Node) {
        if let Some(until) = leased_until(former) {
            self.displaced.insert(id.clone(), until);
        }
    }

    /// Leases assume that no clock jumps, and that Raft commits nothing of a deposed leader.
    pub fn doubt_leases(&mut self, now: Timestamp) {
        self.unsure_until = now.plus_ms(LEASE);
    }

    /// Checks an agent after one of its steps.
    pub fn works(&self, id: &NodeId, node: &Node, now: Timestamp) -> Judged {
        let works =
            |until: Option<Timestamp>| until.is_some_and(|until| now.plus_ms(MARGIN_MS) < until);
        let both = works(self.displaced.get(id).copied()) && works(leased_until(node));
        hold("Task", !both || now < self.unsure_until, || {
            format!("two agents work as {id}")
        })
    }
}

/// Until when the agent may write to Kong's database, if it has a task that writes.
fn leased_until(node: &Node) -> Option<Timestamp> {
    let process = node.agent.process.as_ref()?;
    let spec = process.record.spec.as_ref()?;
    let writes = spec.configs.is_some() || spec.task.as_ref().is_some_and(|task| !task.scan_only);
    writes.then_some(process.lease_until)
}
