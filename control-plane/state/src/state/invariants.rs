//! Invariants of every reachable state. Tests, simulation and model check them; no code repairs a
//! violation.
//!
//! An operation's `cursor` is the index of its current step. `open_nodes` are those that have no
//! verdict in a step yet.

use super::batch;
use super::changes::{ChangeRecord, ChangeStep, progress};
use super::model::{ClusterState, Group};
use super::operation::{OnFailure, Operation, OperationKind, Phase, StepKind, StepPhase};
use crate::desired::node_spec;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Short name of the invariant.
    pub invariant: &'static str,
    pub detail: String,
}

/// All invariants that `state` violates.
pub fn check(state: &ClusterState) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut fail = |invariant, detail: String| violations.push(Violation { invariant, detail });
    check_plugins(state, &mut fail);
    for (name, group) in &state.groups {
        for change in &group.changes {
            check_change(state, group, change, &mut |invariant| {
                fail(invariant, format!("change {} of {name}", change.number));
            });
        }
    }

    for operation in state.live_operations() {
        let holder = state
            .plugin(&operation.group, &operation.plugin)
            .and_then(|installed| installed.operation.as_ref());
        if holder != Some(&operation.id) {
            fail("live-operation-holds-lock", operation.id.to_string());
        }
        check_steps(operation, &mut fail);
        check_leaving_nodes(state, operation, &mut fail);
        check_interventions(operation, &mut fail);
        check_specs(state, operation, &mut fail);
    }

    // The operations of a batch succeed or roll back together.
    for operation in state.operations.values() {
        if batch::is_irreversible(operation)
            && let Some(sibling) = batch::rolled_back_sibling(state, operation)
        {
            fail(
                "a-batch-ends-as-one",
                format!("{} goes back, {} cannot", sibling.id, operation.id),
            );
        }
    }
    violations
}

/// A plugin has a release in the catalogue or is locked, and only its own running operation locks
/// it.
fn check_plugins(state: &ClusterState, fail: &mut impl FnMut(&'static str, String)) {
    for (group, record) in &state.groups {
        for (name, plugin) in &record.plugins {
            let is_locked = plugin.operation.is_some();
            if !is_locked && plugin.release.is_none() {
                fail("nothing-at-rest-without-release", format!("{group}/{name}"));
            }
            let has_live_operation = state.running_operation(plugin).is_some_and(|operation| {
                !operation.phase.has_ended()
                    && operation.plugin == *name
                    && operation.group == *group
            });
            if is_locked && !has_live_operation {
                fail(
                    "lock-iff-live",
                    format!("{group}/{name}: {:?}", plugin.operation),
                );
            }
            if let Some(digest) = plugin.release
                && !state.releases.contains_key(&digest)
            {
                fail("release-in-catalogue", format!("{group}/{name}: {digest}"));
            }
        }
    }
}

/// Checks three rules of a change:
///
/// - Its parts still exist: the operations and revisions of configurations that its steps made.
/// - It keeps the file with its steps' requests exactly as long as another step may start.
/// - A step starts only after earlier steps' operations have ended and Kong has their revisions.
fn check_change(
    state: &ClusterState,
    group: &Group,
    change: &ChangeRecord,
    fail: &mut impl FnMut(&'static str),
) {
    let has_all_parts = change
        .operations()
        .all(|id| state.operations.contains_key(id))
        && change
            .revisions()
            .all(|number| group.configs.revision(number).is_some());
    if !has_all_parts {
        fail("parts-of-a-change-exist");
    }

    let may_start_step = change.started < change.steps.len() && change.failure.is_none();
    if change.requests.is_some() != may_start_step {
        fail("requests-iff-a-step-may-start");
    }

    let Some(last_with_parts) = change.steps.iter().rposition(ChangeStep::has_parts) else {
        return;
    };
    let are_former_steps_over = change.steps[..last_with_parts].iter().all(|step| {
        // A revision can harm clients, and go back, before all nodes have it.
        let has_written = step.rollback.is_some()
            || step
                .revision
                .is_none_or(|number| progress::find_written(&group.configs, number).is_some());
        has_written
            && progress::operations_of(state, step).all(|operation| operation.phase.has_ended())
    });
    // `started` counts the started steps. The next one, at that index, may have parts too: it gets
    // them just before the leader records its start.
    if last_with_parts > change.started || !are_former_steps_over {
        fail("steps-of-a-change-start-in-order");
    }
}

/// Exactly the steps before the cursor are over, and every node of a passed step has a verdict.
fn check_steps(operation: &Operation, fail: &mut impl FnMut(&'static str, String)) {
    for (index, step) in operation.steps.iter().enumerate() {
        let is_before_cursor = index < operation.cursor;
        if is_before_cursor != step.is_over() {
            fail(
                "steps-before-the-cursor-are-over",
                format!("{} step {index}", operation.id),
            );
        }
        if step.phase == StepPhase::Done && step.has_open_nodes() {
            fail(
                "barrier-passed-with-open-nodes",
                format!("{} step {index}", operation.id),
            );
        }
    }
}

/// No barrier waits for a node that is leaving or has left.
fn check_leaving_nodes(
    state: &ClusterState,
    operation: &Operation,
    fail: &mut impl FnMut(&'static str, String),
) {
    let mut open_nodes = operation.open_steps().flat_map(|step| step.open_nodes());
    if let Some((node, _)) = open_nodes.find(|(node, _)| !state.is_staying(node)) {
        fail(
            "nobody-waits-for-those-who-leave",
            format!("{} {node}", operation.id),
        );
    }
}

/// The phase agrees with the recorded pause or abort, no step waits for an excused node, and no
/// step has passed with more failures than the policy allows.
fn check_interventions(operation: &Operation, fail: &mut impl FnMut(&'static str, String)) {
    let interventions = &operation.interventions;
    if (operation.phase == Phase::Paused) != interventions.pause.is_some() {
        fail("paused-iff-held", operation.id.to_string());
    }
    if interventions.aborted && operation.phase != Phase::RollingBack {
        fail("aborted-goes-back", operation.id.to_string());
    }

    for step in operation.open_steps() {
        if let Some((node, _)) = step
            .open_nodes()
            .find(|(node, _)| operation.is_excused(node))
        {
            fail(
                "nobody-waits-for-the-excused",
                format!("{} {node}", operation.id),
            );
        }
    }

    for step in operation
        .steps
        .iter()
        .filter(|step| step.phase == StepPhase::Done)
    {
        let are_failures_tolerated = operation.policy.on_failure == OnFailure::Continue;
        if step.failed_nodes().count() > operation.policy.max_failures && !are_failures_tolerated {
            fail(
                "barrier-passed-with-too-many-failures",
                operation.id.to_string(),
            );
        }
    }
}

/// Every node's spec enables the plugin while Kong may have configurations of it: until a removal
/// has deleted them, and while they are being re-created.
fn check_specs(
    state: &ClusterState,
    operation: &Operation,
    fail: &mut impl FnMut(&'static str, String),
) {
    let is_attaching = operation
        .current_step()
        .is_some_and(|step| step.kind == StepKind::Attach);
    let may_have_configurations = is_attaching || is_removal_before_detach(operation);
    if !may_have_configurations {
        return;
    }

    for (node, _) in state.staying_nodes_of(&operation.group) {
        // An excused node may get the plugin back later than its configurations.
        let may_lag = is_attaching && operation.is_excused(node);
        if may_lag || !operation.target.includes(node) {
            continue;
        }
        let spec = node_spec(state, node);
        let plugin_spec = spec.plugins.get(&operation.plugin);
        let is_enabled = plugin_spec.is_some_and(|plugin| plugin.enabled.is_some());
        if !is_enabled {
            fail(
                "enabled-while-configuration-may-refer",
                format!("{node}: {}", operation.plugin),
            );
        }
    }
}

fn is_removal_before_detach(operation: &Operation) -> bool {
    let is_detached = operation
        .steps
        .iter()
        .any(|step| step.kind == StepKind::Detach && step.phase == StepPhase::Done);
    operation.kind == OperationKind::Remove && !is_detached
}
