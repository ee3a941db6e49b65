//! Decides what the leader proposes next, and says why an operation does not move.
//!
//! [`plan`] is pure. Its inputs are the replicated state, the agents' reports and the time. It
//! keeps nothing between two calls, so a new leader needs only these three.
//!
//! An operation is a list of *steps*, and its *cursor* is the current one. In a step, the leader
//!
//! 1. *dispatches* nodes: it gives each a *grant*, the log position that allows it to act,
//! 2. *settles* them: it turns each report that answers the grant into a *verdict*, and
//! 3. passes the step's *barrier*, which moves the cursor, once all nodes have a verdict.
//!
//! A node is *open* until it has a verdict. A *wave* is a step in which a set of nodes reloads. A
//! *batch* is several operations, the *siblings*, that succeed or roll back together.
//!
//! In this crate, a function named `plan_…` returns the command to propose, and one named
//! `check_…` returns a reason to wait. `None` means that there is no such command or reason.
//!
//! May use: `kctl-protocol`, `kctl-state`.
#![deny(clippy::disallowed_methods)]

mod applier;
mod attach;
pub mod barrier;
mod batch;
pub mod clones;
pub mod configs;
pub(crate) mod data_planes;
mod database;
pub mod detach;
mod dispatch;
pub mod ephemeral;
pub mod failed_starts;
pub mod fleet;
mod gate;
pub mod lease;
pub mod limits;
pub mod migrations;
mod next_start;
mod node_lookup;
mod older_releases;
mod on_failure;
mod preflight;
mod proof;
mod propagation;
pub mod rehearsal;
mod rescue;
mod round;
pub mod route_watches;
pub mod runbook;
mod served;
pub mod traffic;
pub mod undo;
pub mod waiting;
pub mod waves;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::spec::{Grant, PluginStatus, Stage};
use kctl_protocol::time::Timestamp;
use kctl_state::state::command::Command;
use kctl_state::state::fence;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::{Step, StepKind, Verdict};
use kctl_state::state::progress::settle_command;

use barrier::Judgement;
use fleet::Fleet;
use proof::RequiredProof;
use round::{PlanningRound, WaveGate};
use traffic::watch::PartWatch;
use waiting::WaitingReport;

pub use self::limits::NOTHING_LEFT;

/// The result of [`plan`]: the commands to propose, and the reasons to wait that users see.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Plan {
    pub commands: Vec<Command>,
    pub report: WaitingReport,
}

/// Makes one round of decisions: at most one command for each live operation.
pub fn plan(state: &ClusterState, fleet: &Fleet, now: Timestamp) -> Plan {
    // Expire lost ephemeral nodes (such as pods) first. Commands are applied in order, so their
    // last reports then cannot let a step end.
    let mut plan = Plan {
        commands: ephemeral::plan_expiry(state, fleet, now),
        ..Plan::default()
    };

    let mut busy_nodes = BusyNodes::of(state);
    for operation in state.live_operations() {
        let mut round = PlanningRound {
            state,
            fleet,
            now,
            operation,
            waiting: Vec::new(),
        };
        let command = round.plan_next_command(&mut busy_nodes);
        plan.commands.extend(command);
        database::merge_waits(&mut round.waiting);
        plan.report.insert(operation.id.clone(), round.waiting);
    }

    plan.commands.extend(configs::plan(state, fleet, now));
    plan.commands
        .extend(plan_forgetting_leftovers(state, fleet));
    plan.commands
        .extend(limits::plan_forgetting_nodes(state, fleet));
    plan
}

/// Forgets the *leftovers* that agents have removed by now: plugins that stayed on a node because
/// their removal ended without it.
fn plan_forgetting_leftovers(state: &ClusterState, fleet: &Fleet) -> Vec<Command> {
    let mut commands = Vec::new();
    for (group, record) in &state.groups {
        for (plugin, nodes) in &record.leftovers {
            for (node, leftover_grant) in nodes {
                // If a person has made the node try again, its report quotes that later grant.
                let latest_grant = match state.nodes.get(node) {
                    Some(record) => record.latest_grant(*leftover_grant),
                    None => *leftover_grant,
                };
                if fleet
                    .answer(node, plugin, latest_grant)
                    .is_some_and(is_fully_removed)
                {
                    commands.push(Command::ForgetLeftover {
                        group: group.clone(),
                        plugin: plugin.clone(),
                        node: node.clone(),
                        // A new ephemeral node may take this name before the command is applied.
                        // The grant tells its leftover from this one.
                        answer: state.is_ephemeral(node).then_some(*leftover_grant),
                    });
                }
            }
        }
    }
    commands
}

fn is_fully_removed(plugin: &PluginStatus) -> bool {
    plugin.stage == Stage::Absent && plugin.staged.is_empty() && plugin.loaded.is_none()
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
            if let Some(step) = operation.current_step().filter(|step| step.kind.reloads()) {
                let nodes = reloading.entry(operation.group.clone()).or_default();
                nodes.extend(step.acting_nodes().cloned());
            }
        }

        let appliers = state
            .live_operations()
            .filter_map(|operation| operation.applier.as_ref());
        Self {
            reloading,
            appliers: appliers.map(|applier| applier.node.clone()).collect(),
        }
    }
}

impl<'a> PlanningRound<'a> {
    /// Plans the operation's next command. The first rule that has one wins.
    fn plan_next_command(&mut self, busy_nodes: &mut BusyNodes) -> Option<Command> {
        let operation = self.operation;
        let Some(step) = operation.current_step() else {
            return served::plan_finish(self);
        };

        // A rehearsal tests the release in a temporary Kong. Store its report before anything can
        // end its step.
        if let Some(command) = rehearsal::plan_storing_report(self, step) {
            return Some(command);
        }

        // While a person holds (freezes) its node or group, a dry run would keep its plugin locked.
        if let Some(abort) = rehearsal::plan_abort_of_held_dry_run(self, step) {
            return Some(abort);
        }

        // A batch rolls back as a whole. This comes before the pause, so that a paused operation
        // follows too.
        if let Some(command) = batch::plan_rollback_with_sibling(self) {
            return Some(command);
        }

        if let Some(pause) = &operation.interventions.hold {
            // The operation is paused. Nodes that already act may finish; nothing else is decided.
            let verdicts = self.collect_verdicts(step);
            self.waiting
                .insert(0, gate::describe_pause(operation, pause));
            return settle_command(self.state, operation, verdicts);
        }

        // Abort a removal that harms traffic.
        if let Some(abort) = traffic::removal::plan_abort(self) {
            return Some(abort);
        }

        // One node, the applier, works on the plugin's configurations in Kong (entities). It is
        // checked in later steps too, because an entity may appear after detaching.
        if let Some(command) = detach::plan_entity_work(self, step, &mut busy_nodes.appliers) {
            return Some(command);
        }
        match step.kind {
            StepKind::Detach => detach::plan(self),
            StepKind::Attach => attach::plan(self),
            _ => self.plan_node_step(step, busy_nodes),
        }
    }

    /// Plans a step in which each node acts for itself, unlike detach and attach.
    fn plan_node_step(&mut self, step: &'a Step, busy_nodes: &mut BusyNodes) -> Option<Command> {
        // Commit new verdicts first: the checks below read only the verdicts in the replicated
        // state.
        let verdicts = self.collect_verdicts(step);
        if let Some(command) = settle_command(self.state, self.operation, verdicts) {
            return Some(command);
        }

        // Failures come before progress, so that a failing operation passes no barrier and
        // dispatches no more nodes.
        if let Some(stop) = on_failure::plan_stop(self, step) {
            return Some(stop);
        }
        let watch = traffic::wave::watch(self, step);
        if let Some(watch) = &watch
            && let Some(stop) = traffic::wave::plan_stop(self, watch, step)
        {
            return Some(stop);
        }

        // Continue without (*excuse*) a node that cannot act, if the others need not wait for it.
        if let Some(excuse) = rescue::plan_excuse(self, step) {
            return Some(excuse);
        }
        // Roll back after a failed rehearsal, or choose the node that rehearses.
        if let Some(command) =
            rehearsal::plan_rollback(self, step).or_else(|| rehearsal::plan_assignment(self, step))
        {
            return Some(command);
        }
        if !step.has_open_nodes() {
            return self.plan_barrier(step, watch.as_ref());
        }
        self.plan_dispatch(step, &mut busy_nodes.reloading)
    }

    /// The verdicts that the agents' proofs allow now. Every other acting node adds a reason to
    /// wait.
    fn collect_verdicts(&mut self, step: &'a Step) -> BTreeMap<NodeId, Verdict> {
        let proof = RequiredProof::of(self, step);
        let mut verdicts = Vec::new();
        for open_node in node_lookup::join_nodes(self, step.nodes.len(), step.open_nodes()) {
            let Some(grant) = open_node.entry.grant else {
                // The node has not been dispatched yet.
                continue;
            };
            match barrier::judge(self, step, &proof, &open_node, grant) {
                Judgement::Decided(verdict) => verdicts.push((open_node.node.clone(), verdict)),
                Judgement::Waiting(reason) => self.waiting.push(reason),
            }
        }
        verdicts.into_iter().collect()
    }

    /// Passes the barrier, once all nodes have their verdict and nothing else is in the way.
    /// A *gate* is a check that may also propose a command of its own, such as a pause.
    fn plan_barrier(&mut self, step: &Step, watch: Option<&PartWatch<'_>>) -> Option<Command> {
        // The automatic checks come first, because `gate::evaluate` below may ask a person to
        // approve the wave.
        let removal_waits = barrier::check_removal_barrier(self, step);
        if !removal_waits.is_empty() {
            self.waiting.extend(removal_waits);
            return None;
        }
        // A node whose database is down cannot show that the release is healthy.
        match database::evaluate_gate(self, step) {
            WaveGate::Pass => {}
            WaveGate::Wait => return None,
            WaveGate::Propose(command) => return Some(command),
        }
        // Wait if no node is left to verify the release, if two machines claim to be the same node,
        // or if traffic is still being watched.
        let missing_evidence = ephemeral::check_nodes_remain(self)
            .or_else(|| clones::check_operation(self))
            .or_else(|| traffic::wave::check_watches(self, watch, step));
        if let Some(waiting) = missing_evidence {
            return self.wait(waiting);
        }

        match traffic::wave::evaluate_gate(self, step) {
            WaveGate::Pass => {}
            WaveGate::Wait => return None,
            WaveGate::Propose(command) => return Some(command),
        }
        match rehearsal::evaluate_gate(self, step) {
            WaveGate::Pass => {}
            WaveGate::Wait => return None,
            WaveGate::Propose(command) => return Some(command),
        }
        // The wave must stay healthy for the time that the policy sets, and may need approval.
        match gate::evaluate(self, step) {
            WaveGate::Pass => {}
            WaveGate::Wait => return None,
            WaveGate::Propose(command) => return Some(command),
        }

        // Wait for the batch after the gate, so that health checks continue while another operation
        // is behind.
        if let Some(waiting) = batch::check_siblings_ready(self) {
            return self.wait(waiting);
        }

        Some(self.end_step_command(step))
    }

    /// The command that moves the cursor, with the summary of the step that users see.
    fn end_step_command(&self, step: &Step) -> Command {
        let summary =
            rehearsal::extend_summary(self.operation, step, barrier::summarize(self, step));
        let traffic_summary = traffic::summary::describe_step(self, step);
        // Some barriers of a removal rest on a scan for entities. The command names that scan's
        // grant, so that members reject the command if the scan is out of date.
        // If no scan is needed, it names the zero grant, because `None` would turn that check off.
        let no_scan = Grant::default();
        let scan_grant = fence::required_scan(self.state, self.operation, self.operation.cursor)
            .unwrap_or(no_scan);
        self.advance_command(summary, traffic_summary, Some(scan_grant))
    }
}
