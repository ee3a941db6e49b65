//! Checks the invariants of ephemeral nodes. The checks keep their own record of accepted commands,
//! and do not trust what operations remember.
//!
//! An ephemeral node (a *pod*) *arrives* when it joins, and sends a *goodbye* when it ends. It is
//! *silent* while the leader does not hear from it. A *start* is one run of its agent.
//!
//! - **Proof** No wave of an install passes unless a node that is still there has proved the
//!   release. While nodes wait in later waves, that node belongs to the wave itself.
//! - **Named** An operation that succeeds names every silent node that it has not reached.
//! - **Goodbye** A goodbye, or the leader's decision that a node is silent, never removes an agent
//!   that has restarted or taken over the name since.
//! - **Task** Two agents never write to Kong under the same node name at the same time.
//!
//! `recovery.rs` checks that operations end without a person who attests or approves, and that a
//! node which returns has exactly the group's plugins.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::NodeId;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::time::Timestamp;
use kctl_rollout::lease::LEASE_MS;
use kctl_state::state::Command;
use kctl_state::state::ephemeral::{AgentStart, EphemeralAgent, EphemeralChange};
use kctl_state::state::operation::{NodeVerdict, Operation, Phase, StepKind};

use super::applier::LEASE_MARGIN_MS;
use super::invariants::{CheckResult, Snapshot, require};
use super::pods::is_pod;
use super::world::Node;

/// What was observed of ephemeral nodes so far.
#[derive(Debug, Default)]
pub struct ChurnChecker {
    /// The registered start of each ephemeral node's agent.
    starts: BTreeMap<NodeId, AgentStart>,
    /// How often each start (nonce and boot number) has arrived.
    arrivals: BTreeMap<(String, u64), u32>,
    /// The steps in which each node enabled or purged a plugin since it arrived.
    proofs: BTreeMap<NodeId, BTreeSet<(OperationId, usize)>>,
    /// For each name that another pod has taken over: when the lease of the former agent ends.
    former_lease_ends: BTreeMap<NodeId, Timestamp>,
    /// See [`Self::suspend_lease_check`].
    lease_check_suspended_until: Timestamp,
}

impl ChurnChecker {
    /// Adds an accepted command to the checker's record, and checks the invariants that it
    /// concerns.
    pub fn check_command(&mut self, command: &Command, snapshot: &Snapshot<'_>) -> CheckResult {
        let operations = &snapshot.cluster.operations;
        match command {
            Command::ChangeEphemeral { node, change } => self.check_change(node, change)?,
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
            } => {
                let kind = operations[operation].steps[*step].kind;
                if !matches!(kind, StepKind::Enable | StepKind::Purge) {
                    return Ok(());
                }
                let verified = verdicts
                    .iter()
                    .filter(|(_, verdict)| **verdict == NodeVerdict::Verified);
                for (node, _) in verified {
                    self.proofs
                        .entry(node.clone())
                        .or_default()
                        .insert((operation.clone(), *step));
                }
            }
            Command::AdvanceCursor {
                operation, from, ..
            } => self.check_wave(&operations[operation], *from, snapshot)?,
            Command::FinishOperation {
                operation,
                phase: Phase::Succeeded,
                ..
            } => {
                self.check_success(&operations[operation], snapshot)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Records an arrival, or checks the invariant "Goodbye" for a departure.
    fn check_change(&mut self, node: &NodeId, change: &EphemeralChange) -> CheckResult {
        match change {
            EphemeralChange::Arrive { agent, .. } => {
                let start = &agent.start;
                *self
                    .arrivals
                    .entry((start.nonce.clone(), start.boot))
                    .or_default() += 1;
                self.starts.insert(node.clone(), start.clone());
                self.proofs.remove(node);
                Ok(())
            }
            // The leader marks the node as silent, and goes on without it.
            EphemeralChange::Excuse { start, .. } => self.check_goodbye(node, start),
            // The leader deletes the node.
            EphemeralChange::Forget { start, .. } => {
                self.proofs.remove(node);
                self.check_goodbye(node, start)
            }
        }
    }

    /// Checks that no later run of an agent than `start` is registered for the node.
    fn check_goodbye(&self, node: &NodeId, start: &AgentStart) -> CheckResult {
        let registered = self.starts.get(node);
        let is_same_start = registered.is_some_and(|registered| {
            registered.nonce == start.nonce && registered.boot <= start.boot
        });
        require("Goodbye", is_same_start, || {
            format!("the end of {start:?} removed {registered:?} of {node}")
        })
    }

    /// Whether this start of the agent has arrived more than once.
    pub fn has_returned(&self, agent: &EphemeralAgent) -> bool {
        self.arrivals
            .get(&(agent.start.nonce.clone(), agent.start.boot))
            .is_some_and(|times| *times > 1)
    }

    /// The steps of the operation that the node has proved.
    fn proven_steps(&self, node: &NodeId, operation: &Operation) -> impl Iterator<Item = usize> {
        self.proofs
            .get(node)
            .into_iter()
            .flatten()
            .filter(|(id, _)| *id == operation.id)
            .map(|(_, step)| *step)
    }

    /// Checks the invariant "Proof" for a wave that has passed.
    fn check_wave(
        &self,
        operation: &Operation,
        from: usize,
        snapshot: &Snapshot<'_>,
    ) -> CheckResult {
        let wave = &operation.steps[from];
        let has_ephemeral_nodes = operation.churn.is_some();
        if wave.kind != StepKind::Enable || !has_ephemeral_nodes {
            return Ok(());
        }

        let has_waiting_nodes = operation.steps[from + 1..]
            .iter()
            .any(|step| step.open_nodes().next().is_some());
        let present_nodes = snapshot
            .cluster
            .nodes
            .iter()
            .filter(|(_, record)| record.silent_since().is_none());
        let mut proofs = present_nodes.flat_map(|(node, _)| self.proven_steps(node, operation));
        let is_proven = if has_waiting_nodes {
            // The wave clears the way for more nodes, so it needs a proof of its own.
            proofs.any(|step| step == from)
        } else {
            proofs.next().is_some()
        };
        require("Proof", is_proven, || {
            format!(
                "wave {} of {} passed, but no node that proved the release is left",
                wave.wave, operation.id
            )
        })
    }

    /// Checks the invariant "Named" for an operation that has succeeded.
    fn check_success(&self, operation: &Operation, snapshot: &Snapshot<'_>) -> CheckResult {
        // The result names a node as failed, excused or absent.
        let mut named_nodes = operation.missed_nodes();
        if let Some(churn) = &operation.churn {
            named_nodes.extend(churn.absent.iter().cloned());
        }

        let mut unnamed = None;
        for (node, record) in &snapshot.cluster.nodes {
            let is_silent = record.silent_since().is_some();
            let was_reached = self.proven_steps(node, operation).next().is_some();
            if is_silent && !was_reached && !named_nodes.contains(node) {
                unnamed = Some(node);
                break;
            }
        }
        require("Named", unnamed.is_none(), || {
            format!("{} succeeded and does not name {unnamed:?}", operation.id)
        })
    }

    /// Notes that another agent takes the name of `former`, which is still running.
    pub fn note_replacement(&mut self, id: &NodeId, former: &Node) {
        if let Some(until) = leased_until(former) {
            self.former_lease_ends.insert(id.clone(), until);
        }
    }

    /// Suspends the invariant "Task" for the length of a lease. Leases assume that no clock jumps,
    /// and that Raft commits nothing of a deposed leader.
    pub fn suspend_lease_check(&mut self, now: Timestamp) {
        self.lease_check_suspended_until = now.plus_ms(LEASE_MS);
    }

    pub fn can_rely_on_leases(&self, now: Timestamp) -> bool {
        now >= self.lease_check_suspended_until
    }

    /// Checks the invariant "Task" after a step of an agent.
    pub fn check_single_writer(&self, id: &NodeId, node: &Node, now: Timestamp) -> CheckResult {
        if !self.can_rely_on_leases(now) {
            return Ok(());
        }
        // An agent begins a write only if its lease outlasts the request.
        let request_end = now.plus_ms(LEASE_MARGIN_MS);
        let former_writes = self
            .former_lease_ends
            .get(id)
            .is_some_and(|until| request_end < *until);
        let both_write =
            former_writes && leased_until(node).is_some_and(|until| request_end < until);
        require("Task", !both_write, || format!("two agents work as {id}"))
    }
}

/// Until when the agent may write to Kong's database, if it has a task that writes.
fn leased_until(node: &Node) -> Option<Timestamp> {
    let process = node.agent.process.as_ref()?;
    let spec = process.ledger.spec.as_ref()?;
    let writes = spec.configs.is_some() || spec.entity_tasks().any(|task| !task.scan_only);
    writes.then_some(process.lease_until)
}
