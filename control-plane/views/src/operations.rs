//! The view of an operation: its steps, each node's progress in them, and what it waits for.
//!
//! A node has a grant once the leader has told it to act in a step, and a verdict once it is done.

use std::cmp::Reverse;
use std::sync::Arc;

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::operation::NodeResult;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::{PluginStatus, StepWord};
use kctl_rollout::fleet::Liveness;
use kctl_rollout::traffic::summary;
use kctl_state::state::changes::ChangeStep;
use kctl_state::state::intervene::can_excuse;
use kctl_state::state::operation::{
    NodeStep, NodeVerdict, Operation, OperationStep, Phase, StepKind, StepPhase,
};

use crate::rehearsal;
use crate::{ViewSources, error, interventions};

impl ViewSources<'_> {
    /// All operations, running or ended, newest first.
    pub fn newest_operations(&self) -> impl Iterator<Item = &Operation> {
        let mut all: Vec<_> = self.state.operations.values().collect();
        all.sort_by_key(|operation| Reverse((operation.created_at, &operation.id)));
        all.into_iter()
    }

    pub fn operation(&self, operation: &Operation) -> v1::OperationView {
        self.build_operation_view(operation, |step| {
            self.step(operation, step, step.nodes.iter())
        })
    }

    /// Like [`Self::operation`], but the steps list only the node `only`, or no node. So the view
    /// stays small in a large fleet.
    pub fn operation_outline(
        &self,
        operation: &Operation,
        only: Option<&NodeId>,
    ) -> v1::OperationView {
        self.build_operation_view(operation, |step| {
            let node = only.and_then(|id| step.nodes.get_key_value(id));
            self.step(operation, step, node.into_iter())
        })
    }

    /// Lists what the operation waits for. The first wait for a silent agent also says how to
    /// excuse its node, which is to go on without it. An outage may affect thousands of nodes, so
    /// the others do not.
    fn list_waits(&self, operation: &Operation) -> Vec<v1::WaitingOn> {
        let Some(waits) = self.report.get(&operation.id) else {
            return Vec::new();
        };
        let mut views: Vec<_> = waits.iter().map(|wait| self.waiting_on(wait)).collect();
        for (wait, view) in waits.iter().zip(&mut views) {
            if wait.reason == Code::AGENT_UNREACHABLE
                && let Some(node) = &wait.node
                // The operation goes on without an ephemeral node by itself.
                && !self.state.is_ephemeral(node)
                && can_excuse(operation, node)
            {
                let excuse = self.state.label(operation).suggest_excuse(node);
                let told_to_load = operation.dispatched_nodes(&[StepKind::Enable]);
                if told_to_load.contains(node) {
                    view.message += "; it may still serve the release";
                }
                view.message += &format!("; to go on without it: {excuse}");
                break;
            }
        }
        views
    }

    /// Whether the operation's rollback alone does not restore everything.
    fn leaves_effects(&self, operation: &Operation) -> bool {
        let group = self.state.groups.get(&operation.group);
        let change = group.and_then(|group| group.change_of_operation(&operation.id));
        let steps = change.into_iter().flat_map(|change| &change.steps);
        let mut earlier = steps.take_while(|step| !step.operations.contains(&operation.id));
        earlier.any(ChangeStep::has_parts)
            || !operation.unrestored_nodes().is_empty()
            || self.has_incomplete_return(operation)
    }

    /// Whether the operation was the last to go back, and a node still has something of the release
    /// that it has left.
    fn has_incomplete_return(&self, operation: &Operation) -> bool {
        let has_gone_back = operation.purpose().goes_back() || operation.phase != Phase::Succeeded;
        let is_incomplete = |node: &NodeId| {
            let mut conditions = self
                .fleet
                .status(node)
                .into_iter()
                .flat_map(|status| &status.conditions);
            conditions.any(|condition| condition.code == Code::RETURN_INCOMPLETE)
        };
        has_gone_back
            && self.state.ended.iter().next_back() == Some(&operation.id)
            && operation.nodes().iter().any(is_incomplete)
    }

    fn build_operation_view(
        &self,
        operation: &Operation,
        step_view: impl Fn(&OperationStep) -> v1::StepView,
    ) -> v1::OperationView {
        let traffic = self.traffic(operation).unwrap_or_default();
        v1::OperationView {
            id: operation.id.to_string(),
            migrations_left: crate::migrations::list_left(operation),
            kind: if operation.policy.rehearsal_only {
                v1::OperationView::REHEARSAL_KIND.into()
            } else {
                operation.kind.into()
            },
            plugins: vec![operation.plugin.to_string()],
            group: operation.group.to_string(),
            phase: operation.phase.into(),
            created_at: Some(self.show_time(operation.created_at)),
            finished_at: operation.finished_at.map(|at| self.show_time(at)),
            error: operation.error.as_ref().map(error),
            waiting_on: self.list_waits(operation),
            steps: operation.steps.iter().map(step_view).collect(),
            version: operation.version.clone(),
            previous_version: operation.previous_version.clone(),
            reason: operation.reason.clone(),
            digest: operation.release.to_string(),
            method: operation.method.name().into(),
            place: operation.method.directory().into(),
            set_nginx: operation.set_nginx,
            partial: operation.is_partial()
                || (operation.phase == Phase::Succeeded && self.has_incomplete_return(operation)),
            leaves_effects: self.leaves_effects(operation),
            excused: interventions::excuse_views(self, operation),
            notes: interventions::note_views(self, operation),
            policy: Some(interventions::policy_view(&operation.policy)),
            refused: interventions::refused_entity_views(operation),
            // Revisions count from 1, so 0 says that this is no undo.
            undo_to: operation.undo_to.unwrap_or_default(),
            batch: operation.batch.clone().unwrap_or_default(),
            // `churn` tracks the ephemeral nodes that came and went during the operation.
            departed: operation
                .churn
                .iter()
                .flat_map(|churn| &churn.departed)
                .map(ToString::to_string)
                .collect(),
            absent: operation
                .churn
                .iter()
                .flat_map(|churn| &churn.absent)
                .map(ToString::to_string)
                .collect(),
            configurations: u32::try_from(operation.entities.len()).unwrap_or(u32::MAX),
            // What the last check of traffic found, such as "212 requests, no errors".
            checked: summary::latest(operation).into(),
            traffic_notes: summary::latest_notes(operation).map(Into::into),
            old_traffic: traffic.old,
            new_traffic: traffic.new,
            routes: traffic.routes,
            rehearsal: operation.rehearsal.as_ref().map(rehearsal::build_view),
            change: self.state.label(operation).change.unwrap_or_default(),
        }
    }

    fn step<'n>(
        &self,
        operation: &Operation,
        step: &OperationStep,
        nodes: impl Iterator<Item = (&'n NodeId, &'n Arc<NodeStep>)>,
    ) -> v1::StepView {
        v1::StepView {
            name: step.kind.into(),
            wave: step.wave,
            phase: step.phase.into(),
            started_at: step.started_at.map(|at| self.show_time(at)),
            finished_at: step.finished_at.map(|at| self.show_time(at)),
            nodes: nodes
                .map(|(id, entry)| self.node_step(operation, step, id, entry))
                .collect(),
            summary: step.summary.clone(),
            checked: step.checked.clone().unwrap_or_default(),
            // An old operation no longer lists the nodes on which nothing went wrong. This is their
            // number.
            forgotten: u32::try_from(step.forgotten).unwrap_or(u32::MAX),
        }
    }

    fn node_step(
        &self,
        operation: &Operation,
        step: &OperationStep,
        id: &NodeId,
        node: &NodeStep,
    ) -> v1::NodeStepView {
        let mut view = v1::NodeStepView {
            node: id.to_string(),
            started_at: node.started_at.map(|at| self.show_time(at)),
            finished_at: node.finished_at.map(|at| self.show_time(at)),
            ..Default::default()
        };

        match (&node.verdict, node.grant) {
            (Some(NodeVerdict::Verified), _) => view.status = NodeResult::Verified.into(),
            (Some(NodeVerdict::Failed(failure)), _) => {
                view.status = NodeResult::Failed.into();
                view.code = failure.code.to_string();
                view.message = failure.message.clone();
            }
            (Some(NodeVerdict::Excused), _) => {
                view.status = NodeResult::Excused.into();
                // An excuse without a recorded reason means that the node's Kong was down, so the
                // leader has deferred its reload.
                let has_recorded_reason = operation.interventions.excused.contains_key(id);
                if step.kind.reloads() && !has_recorded_reason {
                    (view.code, view.message) =
                        interventions::describe_deferral(operation, step.kind);
                }
            }
            (None, Some(grant)) if step.phase == StepPhase::Running => {
                if self.fleet.liveness(id, self.now) == Liveness::Live {
                    let answer = self.fleet.answer(id, &operation.plugin, grant);
                    show_progress(step.kind, answer, &mut view);
                } else {
                    view.status = StepWord::Unreachable.into();
                }
            }
            _ => view.status = StepWord::Pending.into(),
        }
        view
    }
}

/// Shows a node that is at work. `answer` is its latest report on this step's grant.
fn show_progress(kind: StepKind, answer: Option<&PluginStatus>, view: &mut v1::NodeStepView) {
    view.status = progress_word(kind, answer).into();
    let Some(answer) = answer else { return };
    if let Some(obstacle) = answer.failure.as_ref().or(answer.waiting.as_ref()) {
        view.code = obstacle.code.to_string();
        view.message = obstacle.message.clone();
    }
}

/// The word that shows what a node is doing in a running step.
fn progress_word(kind: StepKind, answer: Option<&PluginStatus>) -> StepWord {
    match kind {
        StepKind::Restore | StepKind::Unstage => StepWord::RollingBack,
        _ => answer.map_or(StepWord::Pending, |answer| answer.word),
    }
}
