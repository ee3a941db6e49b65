//! The inputs and outputs that all rules share while the leader plans one operation.
//!
//! A rule reads the [`PlanningRound`], and either builds a command with it or records a reason to
//! wait. This file has no rules of its own.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::level::Level;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{Failure, Grant, NodeStatus, PluginStatus};
use kctl_protocol::time::Timestamp;
use kctl_state::state::command::Command;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::{Operation, PauseCause, Phase, Step, TRAFFIC_SEPARATOR};

use super::fleet::{self, Fleet};
use super::waiting::WaitingOn;
use crate::traffic::summary::TrafficSummary;

/// One operation in one round of planning.
pub(crate) struct PlanningRound<'a> {
    pub state: &'a ClusterState,
    pub fleet: &'a Fleet,
    pub now: Timestamp,
    pub operation: &'a Operation,
    /// The reasons to wait that this round has found so far.
    pub waiting: Vec<WaitingOn>,
}

impl<'a> PlanningRound<'a> {
    /// The node's report, if it came from the agent start that is currently registered. Earlier
    /// ones prove nothing.
    pub fn current_report(&self, node: &NodeId) -> Option<&'a fleet::AgentReport> {
        fleet::current_report(self.state.nodes.get(node), self.fleet.reports.get(node))
    }

    /// The status of the operation's plugin in the node's current report, if it quotes `grant`,
    /// the leader's permission to act.
    pub fn answer(&self, node: &NodeId, grant: Grant) -> Option<&'a PluginStatus> {
        self.current_report(node)?
            .status
            .plugins
            .get(&self.operation.plugin)
            .filter(|status| status.grant == grant)
    }

    /// The latest status of each node of the operation's group that has reported.
    pub fn group_statuses(&self) -> impl Iterator<Item = &'a NodeStatus> + use<'a> {
        let fleet = self.fleet;
        self.state
            .nodes_of(&self.operation.group)
            .filter_map(move |(node, _)| fleet.status(node))
    }

    /// Records a reason to wait. Always returns `None`, so that a planner can return the result.
    pub fn wait(&mut self, reason: WaitingOn) -> Option<Command> {
        self.waiting.push(reason);
        None
    }

    /// Like [`Self::wait`], for a node in the current step.
    pub fn wait_for(&mut self, node: &NodeId, reason: Code, message: String) -> Option<Command> {
        let is_silent = reason == Code::AGENT_UNREACHABLE;
        let since = if is_silent {
            self.fleet.last_seen(node)
        } else {
            self.step_started_at()
        };
        self.wait(WaitingOn {
            node: Some(node.clone()),
            reason,
            message,
            since,
        })
    }

    pub fn step_started_at(&self) -> Timestamp {
        self.operation
            .current_step()
            .and_then(|step| step.started_at)
            .unwrap_or(self.now)
    }

    /// Leaves out a field of a command that members below feature level 5 would drop.
    pub fn omit_below_level_five<T>(&self, field: Option<T>) -> Option<T> {
        if self.state.feature_level < Level::FIVE {
            return None;
        }
        field
    }

    /// The command that ends the current step. `traffic` says what the
    /// step has checked. `scanned` identifies the search for the plugin's configurations in Kong,
    /// if the decision rests on one.
    pub fn advance_command(
        &self,
        summary: String,
        traffic: Option<TrafficSummary>,
        scanned: Option<Grant>,
    ) -> Command {
        let checked = traffic.as_ref().map(TrafficSummary::to_sentence);
        // The summary repeats the sentence, because older members drop the field `checked`.
        let summary = match &checked {
            Some(sentence) => summary + TRAFFIC_SEPARATOR + sentence,
            None => summary,
        };
        let operation = self.operation.id.clone();
        let from = self.operation.cursor;
        Command::AdvanceCursor {
            operation,
            from,
            summary,
            checked: self.omit_below_level_five(checked),
            traffic_notes: traffic.and_then(|traffic| traffic.into_notes(self.state)),
            scanned,
        }
    }

    /// The command that replaces the remaining steps, for example by those of a rollback.
    pub fn reroute_command(
        &self,
        phase: Phase,
        error: Option<Failure>,
        steps: Vec<Step>,
    ) -> Command {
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

    pub fn pause_command(&self, cause: PauseCause, failed_node: Option<&NodeId>) -> Command {
        Command::Hold {
            operation: self.operation.id.clone(),
            from: self.operation.cursor,
            cause,
            failed_node: self.omit_below_level_five(failed_node.cloned()),
        }
    }

    /// The command that fails nodes which were already verified in the current step.
    pub fn fail_verified_nodes_command(&self, failures: BTreeMap<NodeId, Failure>) -> Command {
        Command::Relapse {
            operation: self.operation.id.clone(),
            step: self.operation.cursor,
            failures,
        }
    }
}

/// Whether a step may end, once all its nodes have a verdict.
#[expect(clippy::large_enum_variant, reason = "the caller unpacks it at once")]
pub(crate) enum WaveGate {
    /// This rule has no objection.
    Pass,
    /// Not yet. The reasons are in [`PlanningRound::waiting`].
    Wait,
    /// Propose this command instead, for example to fail nodes or to pause.
    Propose(Command),
}
