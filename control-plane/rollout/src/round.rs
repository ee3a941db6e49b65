//! The input and the output of the rules that plan one operation: a [`PlanningRound`], and a
//! [`Decision`]. This file has no rules of its own.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{Failure, Grant, NodeStatus, PluginStatus};
use kctl_protocol::time::Timestamp;
use kctl_state::state::batch;
use kctl_state::state::command::Command;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::{
    Operation, OperationStep, PauseCause, Phase, TRAFFIC_SEPARATOR,
};

use super::fleet::{self, Fleet};
use super::waiting::WaitingOn;
use crate::traffic::summary::TrafficSummary;

/// One operation in one round of planning.
#[derive(Clone, Copy)]
pub(crate) struct PlanningRound<'a> {
    pub state: &'a ClusterState,
    pub fleet: &'a Fleet,
    pub now: Timestamp,
    pub operation: &'a Operation,
}

impl<'a> PlanningRound<'a> {
    /// The same round for each other operation of the batch.
    pub fn siblings(self) -> impl Iterator<Item = Self> {
        batch::siblings(self.state, self.operation).map(move |operation| Self { operation, ..self })
    }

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

    /// A wait for a node in the current step.
    pub fn waiting_on(&self, node: &NodeId, reason: Code, message: String) -> WaitingOn {
        let since = if reason == Code::AGENT_UNREACHABLE {
            self.fleet.last_seen(node)
        } else {
            self.step_started_at()
        };
        WaitingOn::new(Some(node), reason, message, since)
    }

    pub fn wait_for(&self, node: &NodeId, reason: Code, message: String) -> Decision {
        Decision::wait([self.waiting_on(node, reason, message)])
    }

    pub fn step_started_at(&self) -> Timestamp {
        self.operation
            .current_step()
            .and_then(|step| step.started_at)
            .unwrap_or(self.now)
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
        // The summary repeats the sentence, because the audit log has only the summary.
        let summary = match &checked {
            Some(sentence) => summary + TRAFFIC_SEPARATOR + sentence,
            None => summary,
        };
        Command::AdvanceCursor {
            operation: self.operation.id.clone(),
            from: self.operation.cursor,
            summary,
            checked,
            traffic_notes: traffic.map(TrafficSummary::into_notes),
            scanned,
        }
    }

    /// The command that replaces the remaining steps, for example by those of a rollback.
    pub fn reroute_command(
        &self,
        phase: Phase,
        error: Option<Failure>,
        steps: Vec<OperationStep>,
    ) -> Command {
        Command::Reroute {
            operation: self.operation.id.clone(),
            from: self.operation.cursor,
            phase,
            error,
            steps,
        }
    }

    pub fn pause_command(&self, cause: PauseCause, failed_node: Option<&NodeId>) -> Command {
        Command::Pause {
            operation: self.operation.id.clone(),
            from: self.operation.cursor,
            cause,
            failed_node: failed_node.cloned(),
        }
    }

    /// The command that fails nodes which were already verified in the current step.
    pub fn fail_verified_nodes_command(&self, failures: BTreeMap<NodeId, Failure>) -> Command {
        Command::FailVerifiedNodes {
            operation: self.operation.id.clone(),
            step: self.operation.cursor,
            failures,
        }
    }
}

/// What the leader does next for an operation. By default, nothing.
#[derive(Default)]
#[must_use]
pub(crate) struct Decision {
    pub command: Option<Command>,
    /// The reasons to wait that users see. Some nodes may wait while a command moves others on.
    pub waits: Vec<WaitingOn>,
}

impl Decision {
    pub fn propose(command: Command) -> Self {
        Self {
            command: Some(command),
            waits: Vec::new(),
        }
    }

    pub fn wait(waits: impl IntoIterator<Item = WaitingOn>) -> Self {
        Self {
            command: None,
            waits: waits.into_iter().collect(),
        }
    }

    /// Asks the `next` rule unless there is a command. The result has the waits of both.
    pub fn or_else(mut self, next: impl FnOnce() -> Self) -> Self {
        if self.command.is_none() {
            let next = next();
            self.command = next.command;
            self.waits.extend(next.waits);
        }
        self
    }
}
