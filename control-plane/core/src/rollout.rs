//! Decides what the leader proposes next, and says why an operation does not move.
//!
//! [`plan`] is pure. Its inputs are the replicated state, the agents' reports and the time. It keeps nothing between
//! two calls, so a new leader needs only these three.

mod applier;
mod attach;
pub mod barrier;
mod batch;
pub mod clones;
pub mod configs;
pub(crate) mod data_planes;
mod database;
pub mod detach;
pub mod ephemeral;
pub mod failed_starts;
pub mod fleet;
mod gate;
pub mod lease;
pub(crate) mod limits;
pub mod migrations;
mod next_start;
mod node_lookup;
mod on_failure;
mod rescue;
pub mod runbook;
mod served;
pub mod traffic;
pub mod waves;

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::codes::Code;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::operation_id::OperationId;
use kctl_shared::spec::{Failure, Grant, PluginStatus};
use kctl_shared::time::Timestamp;

use crate::state::command::Command;
use crate::state::fence;
use crate::state::model::ClusterState;
use crate::state::operation::{Operation, PauseCause, Phase, Step, StepKind, Verdict};
use crate::state::progress::settled;
use barrier::Judgement;
use fleet::Fleet;
use gate::WaveGate;
use kctl_shared::spec::Stage;

/// Why an operation does not move at the moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitingOn {
    /// The node that the operation waits for. `None`: it waits for the control plane, or for time to pass.
    pub node: Option<NodeId>,
    pub reason: Code,
    pub message: String,
    pub since: Timestamp,
}

/// Why each live operation does not move.
pub type WaitingReport = BTreeMap<OperationId, Vec<WaitingOn>>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Plan {
    pub commands: Vec<Command>,
    pub report: WaitingReport,
}

/// One round of decisions: at most one command for each live operation.
pub fn plan(state: &ClusterState, fleet: &Fleet, now: Timestamp) -> Plan {
    // These come first, so that `apply` passes no barrier on the word of a node that is lost.
    let mut plan = Plan {
        commands: ephemeral::expire(state, fleet, now),
        ..Plan::default()
    };
    let mut taken = BusyNodes::of(state);
    for operation in state.live_operations() {
        let mut round = PlanningRound {
            state,
            fleet,
            now,
            operation,
            waiting: Vec::new(),
        };
        let command = round.next(&mut taken);
        plan.commands.extend(command);
        database::merge_waits(&mut round.waiting);
        plan.report.insert(operation.id.clone(), round.waiting);
    }
    plan.commands.extend(configs::plan(state, fleet, now));
    plan.commands.extend(forget_leftovers(state, fleet));
    plan.commands.extend(limits::forget_left(state, fleet));
    plan
}

/// Forgets leftovers on nodes that have removed the plugin after the operation ended without them.
fn forget_leftovers(state: &ClusterState, fleet: &Fleet) -> Vec<Command> {
    let mut commands = Vec::new();
    for (group, record) in &state.groups {
        for (plugin, nodes) in &record.leftovers {
            let rid = nodes.iter().filter(|(node, grant)| {
                let grant = state
                    .nodes
                    .get(*node)
                    .map_or(**grant, |record| record.retried(**grant));
                fleet.answer(node, plugin, grant).is_some_and(|a| {
                    a.stage == Stage::Absent && a.staged.is_empty() && a.loaded.is_none()
                })
            });
            commands.extend(rid.map(|(node, grant)| Command::ForgetLeftover {
                group: group.clone(),
                plugin: plugin.clone(),
                node: node.clone(),
                answer: state.is_ephemeral(node).then_some(*grant),
            }));
        }
    }
    commands
}

/// Nodes that already act for an operation, or will after this round.
struct BusyNodes {
    /// Nodes that may be reloading, by group.
    reloading: BTreeMap<GroupName, BTreeSet<NodeId>>,
    /// Nodes that work on plugin entities.
    appliers: BTreeSet<NodeId>,
}

impl BusyNodes {
    fn of(state: &ClusterState) -> Self {
        let mut reloading: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for operation in state.live_operations() {
            if let Some(step) = operation.current().filter(|s| s.kind.reloads()) {
                let nodes = reloading.entry(operation.group.clone()).or_default();
                nodes.extend(step.acting_nodes().cloned());
            }
        }
        let appliers = state.live_operations().filter_map(|o| o.applier.as_ref());
        Self {
            reloading,
            appliers: appliers.map(|a| a.node.clone()).collect(),
        }
    }
}

/// One operation in one round of planning; shared by the files of this module.
pub(crate) struct PlanningRound<'a> {
    pub state: &'a ClusterState,
    pub fleet: &'a Fleet,
    pub now: Timestamp,
    pub operation: &'a Operation,
    pub waiting: Vec<WaitingOn>,
}

impl<'a> PlanningRound<'a> {
    /// The node's report, if it came from the agent start that is currently registered. Earlier ones prove nothing.
    pub fn heard(&self, node: &NodeId) -> Option<&'a fleet::AgentReport> {
        node_lookup::present(self.state.nodes.get(node), self.fleet.reports.get(node))
    }

    /// The status of the operation's plugin in that report, if it answers `grant`.
    pub fn answer(&self, node: &NodeId, grant: Grant) -> Option<&'a PluginStatus> {
        self.heard(node)?
            .status
            .plugins
            .get(&self.operation.plugin)
            .filter(|p| p.grant == grant)
    }

    /// Decides nothing in this round, for this reason.
    fn wait(&mut self, reason: WaitingOn) -> Option<Command> {
        self.waiting.push(reason);
        None
    }

    /// Like [`Self::wait`], for a node in the current step.
    fn wait_for(&mut self, node: &NodeId, reason: Code, message: String) -> Option<Command> {
        let is_silent = reason == Code::AGENT_UNREACHABLE;
        let since = if is_silent {
            self.fleet.seen(node)
        } else {
            self.step_began()
        };
        self.wait(WaitingOn {
            node: Some(node.clone()),
            reason,
            message,
            since,
        })
    }

    fn step_began(&self) -> Timestamp {
        self.operation
            .current()
            .and_then(|step| step.started_at)
            .unwrap_or(self.now)
    }

    fn advance(&self, summary: String, scanned: Option<Grant>) -> Command {
        let operation = self.operation.id.clone();
        let from = self.operation.cursor;
        Command::AdvanceCursor {
            operation,
            from,
            summary,
            scanned,
        }
    }

    fn reroute(&self, phase: Phase, error: Option<Failure>, steps: Vec<Step>) -> Command {
        let operation = self.operation.id.clone();
        let from = self.operation.cursor;
        Command::Reroute {
            operation,
            from,
            phase,
            error,
            steps,
        }
    }

    fn hold(&self, cause: PauseCause) -> Command {
        Command::Hold {
            operation: self.operation.id.clone(),
            from: self.operation.cursor,
            cause,
        }
    }

    fn next(&mut self, taken: &mut BusyNodes) -> Option<Command> {
        let operation = self.operation;
        let Some(step) = operation.current() else {
            return served::finish(self);
        };

        // A batch rolls back as a whole. This comes before the pause, so that a paused operation follows too.
        if let Some(command) = batch::follow(self) {
            return Some(command);
        }

        if let Some(hold) = &operation.interventions.hold {
            // Nodes that already act may finish; nothing else is decided.
            let verdicts = self.verdicts(step);
            self.waiting.insert(0, gate::held(operation, hold));
            return settled(self.state, operation, verdicts);
        }

        if let Some(abort) = traffic::removal::stop(self) {
            return Some(abort);
        }

        // Entity work. The applier is checked in later steps too, because an entity may appear after detaching.
        if let Some(command) = detach::watch(self, step, &mut taken.appliers) {
            return Some(command);
        }
        if step.kind == StepKind::Detach {
            return detach::plan(self);
        }
        if step.kind == StepKind::Attach {
            return attach::plan(self);
        }

        // Commit new verdicts first: the checks below read only the verdicts in the replicated state.
        let verdicts = self.verdicts(step);
        if let Some(command) = settled(self.state, operation, verdicts) {
            return Some(command);
        }

        // Failures come before progress, so that a failing operation passes no barrier and dispatches no more nodes.
        if let Some(stop) = on_failure::stop(self, step).or_else(|| traffic::stop(self, step)) {
            return Some(stop);
        }

        if let Some(excuse) = rescue::excuse(self, step) {
            return Some(excuse);
        }
        if step.open_nodes().next().is_none() {
            return self.pass(step);
        }
        self.dispatch(step, &mut taken.reloading)
    }

    /// The verdicts that the agents' proofs allow now. Every other acting node adds a reason to wait.
    fn verdicts(&mut self, step: &'a Step) -> BTreeMap<NodeId, Verdict> {
        let proof = barrier::RequiredProof::of(self, step);
        let mut verdicts = Vec::new();
        for place in node_lookup::walk(self, step.nodes.len(), step.open_nodes()) {
            let Some(grant) = place.entry.grant else {
                continue;
            };
            match barrier::judge(self, step, &proof, &place, grant) {
                Judgement::Over(verdict) => verdicts.push((place.node.clone(), verdict)),
                Judgement::Open(reason) => self.waiting.push(reason),
            }
        }
        verdicts.into_iter().collect()
    }

    /// Passes the barrier, once all nodes have their verdict and nothing else is in the way.
    fn pass(&mut self, step: &Step) -> Option<Command> {
        // Gather the evidence before the gate, which may ask a person to approve the wave.
        if let Some(waiting) = barrier::before_passing(self, step) {
            self.waiting.extend(waiting);
            return None;
        }
        if let WaveGate::Closed(command) = database::gate(self, step) {
            return command;
        }
        let doubt = ephemeral::before_passing(self).or_else(|| clones::before_passing(self));
        if let Some(waiting) = doubt.or_else(|| traffic::watching(self, step)) {
            return self.wait(waiting);
        }

        if let WaveGate::Closed(command) = gate::gate(self, step) {
            return command;
        }

        // Wait for the batch after the gate, so that health checks continue while another operation is behind.
        if let Some(waiting) = batch::last_step(self) {
            return self.wait(waiting);
        }

        let summary =
            barrier::summary(self.operation, step) + &traffic::summary::suffix(self, step);
        let scanned =
            fence::grant(self.state, self.operation, self.operation.cursor).unwrap_or_default();
        Some(self.advance(summary, Some(scanned)))
    }

    /// Lets as many nodes act as the policy, holds and windows, and the group's other operations allow.
    fn dispatch(
        &mut self,
        step: &Step,
        reloading: &mut BTreeMap<GroupName, BTreeSet<NodeId>>,
    ) -> Option<Command> {
        let operation = self.operation;
        let closed = || limits::closed(self, step.kind);
        if let Some(waiting) = batch::behind(self, step).or_else(closed) {
            return self.wait(waiting);
        }

        // Leave out held nodes before the limits apply, so that they use up no slot.
        let mut nodes = Vec::new();
        let mut held = Vec::new();
        let again = barrier::dispatch_again(self, step);
        let new = step
            .open_nodes()
            .filter(|(_, n)| n.grant.is_none())
            .map(|(id, _)| id.clone());
        // Usually no node is held. With thousands of nodes it matters to skip the lookups then.
        let any = self.state.nodes.values().any(|n| n.hold.is_some());
        let mut free = |node: &NodeId| {
            let record = if any {
                self.state.nodes.get(node)
            } else {
                None
            };
            let waiting = limits::held(node, record, &operation.id);
            let free = waiting.is_none();
            held.extend(waiting);
            free
        };
        nodes.extend(again.into_iter().filter(&mut free));
        let waiting: Vec<_> = new.filter(&mut free).collect();
        self.waiting.extend(held);

        // Only steps that reload Kong are limited.
        if step.kind.reloads() {
            let busy = reloading.entry(operation.group.clone()).or_default();
            let half = (self.state.nodes_of(&operation.group).count() / 2).max(1);
            let acting = step
                .acting_nodes()
                .filter(|node| rescue::takes_place(self, node))
                .count();
            let stuck = busy
                .iter()
                .filter(|node| !rescue::takes_place(self, node))
                .count();
            let mut own = operation.policy.max_parallel.saturating_sub(acting);
            for node in waiting {
                // At most half of a group's nodes reload at the same time, whatever the policies allow. A node that
                // already reloads for another operation is not counted again.
                let has_room = own > 0 && (busy.contains(&node) || busy.len() - stuck < half);
                if has_room || traffic::is_urgent(self, step, &node) {
                    own = own.saturating_sub(1);
                    busy.insert(node.clone());
                    nodes.push(node);
                }
            }
        } else {
            nodes.extend(waiting);
        }

        (!nodes.is_empty()).then(|| Command::Dispatch {
            operation: operation.id.clone(),
            step: operation.cursor,
            nodes,
        })
    }
}
