//! Keeps each node in the right step when a group changes under an operation: a node joins, or
//! gains or loses its Admin API.
//!
//! Only steps that are pending or running change. These steps reload Kong in waves: `Enable` in an
//! install, `Disable` in a removal, and `Restore` in a rollback.
//!
//! An Admin API must not accept a configuration that some node cannot run. So in a removal, the
//! nodes with an Admin API drop the plugin first, and after an abort they get it back last. The
//! nodes of one step act in any order, so the two kinds of node need separate steps.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::collections::BTreeMap;
use std::sync::Arc;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;

use super::model::{Node, has_admin_api, has_node_with_admin_api, has_node_without_admin_api};
use super::operation::{Operation, OperationKind, OperationStep, Phase, StepKind};
use super::target::Target;

/// Adds a node that joins during an operation to the last open step of each kind in
/// [`steps_to_join`].
pub(super) fn add_joining_node(
    operation: &mut Operation,
    nodes: &BTreeMap<NodeId, Node>,
    node: &NodeId,
) {
    let is_target = match &operation.target {
        Target::AllNodes => true,
        // A named node is in the steps from the start. But an ephemeral one, such as a container,
        // may have left them and now return.
        Target::Nodes(named) => operation.has_ephemeral_nodes() && named.contains(node),
    };
    if !is_target || operation.is_excused(node) {
        return;
    }

    for &kind in steps_to_join(operation) {
        // Check each kind separately. A returning node may still be listed in `Purge`, which
        // deletes the files, but need `Disable` again because it runs the plugin.
        let is_listed_already = operation
            .steps
            .iter()
            .any(|step| is_open(step, kind) && step.nodes.contains_key(node));
        if is_listed_already {
            continue;
        }
        let Some(last) = operation.steps.iter().rposition(|step| is_open(step, kind)) else {
            continue;
        };

        let step = &mut operation.steps[last];
        let must_wait_for_admin_nodes = kind == StepKind::Disable
            && !has_admin_api(nodes, node)
            && has_node_with_admin_api(nodes, step);
        if must_wait_for_admin_nodes {
            add_after_step(&mut operation.steps, last, node);
        } else {
            step.nodes.insert(node.clone(), Arc::default());
        }
    }
}

/// The kinds of step in which a joining node has to take part. In an install, that is only
/// `Enable`: the agent stages the files and runs the preflight by itself before it enables a
/// release.
fn steps_to_join(operation: &Operation) -> &'static [StepKind] {
    match operation.kind {
        _ if Mutant::JoinersSkipOperations.is_planted() => &[],
        OperationKind::Remove if Mutant::JoinersSkipRemovals.is_planted() => &[],
        // An aborted removal re-creates configurations only when this node has the plugin too.
        OperationKind::Remove if operation.phase == Phase::RollingBack => &[StepKind::Restore],
        OperationKind::Install | OperationKind::Upgrade => &[StepKind::Enable],
        OperationKind::Remove => &[StepKind::Disable, StepKind::Purge],
    }
}

/// Moves a node to the right wave of a removal after it gained or lost its Admin API. That happens
/// when an agent started before its Kong, or when another machine took over the name.
pub(super) fn reorder_node(
    operation: &mut Operation,
    nodes: &BTreeMap<NodeId, Node>,
    node: &NodeId,
) {
    let steps = &mut operation.steps;
    // Nodes with an Admin API drop the plugin early, and the others get it back early.
    move_between_waves(steps, StepKind::Disable, node, |id| {
        has_admin_api(nodes, id)
    });
    move_between_waves(steps, StepKind::Restore, node, |id| {
        !has_admin_api(nodes, id)
    });
}

/// Moves `node` among the waves of `kind`, so that every node that `goes_early` precedes the
/// others. A node that is already dispatched (told to act) stays where it is.
///
/// ```text
/// node goes early:  [early] [late] [late node]   becomes  [early] [node] [late] [late]
/// node goes late:   [early node] [early] [late]  becomes  [early] [early] [late node]
/// ```
fn move_between_waves(
    steps: &mut Vec<OperationStep>,
    kind: StepKind,
    node: &NodeId,
    goes_early: impl Fn(&NodeId) -> bool,
) {
    let Some(node_wave) = steps
        .iter()
        .rposition(|step| is_open(step, kind) && is_undispatched(step, node))
    else {
        return;
    };

    if goes_early(node) {
        // Give the node a wave of its own before the first late node. It cannot overtake a wave
        // that has begun.
        let first_late_wave = steps.iter().position(|step| {
            let has_late_node = !step.nodes.keys().all(&goes_early);
            is_open(step, kind) && step.started_at.is_none() && has_late_node
        });
        if let Some(index) = first_late_wave
            && index <= node_wave
        {
            steps[node_wave].nodes.remove(node);
            steps.insert(
                index,
                OperationStep::new(kind, steps[index].wave, [node.clone()]),
            );
        }
    } else {
        // Move the node behind the last early node.
        let last_early_wave = steps
            .iter()
            .rposition(|step| is_open(step, kind) && step.nodes.keys().any(&goes_early));
        if let Some(index) = last_early_wave
            && node_wave <= index
        {
            steps[node_wave].nodes.remove(node);
            add_after_step(steps, index, node);
        }
    }
}

/// Sorts the waves of a removal that is about to begin, so that nodes with an Admin API drop the
/// plugin first. The leader may have expanded the steps before it knew which nodes have one.
pub(super) fn put_admin_nodes_first(
    steps: &mut Vec<OperationStep>,
    nodes: &BTreeMap<NodeId, Node>,
) {
    if are_admin_nodes_first(steps, nodes) || Mutant::DisableOrderReversed.is_planted() {
        return;
    }

    // Take the waves out, and split each in two.
    let first_index = steps.iter().position(is_disable_wave).unwrap_or_default();
    let mut admin_waves: Vec<Vec<NodeId>> = Vec::new();
    let mut other_waves = Vec::new();
    for wave in steps.extract_if(.., |step| is_disable_wave(step)) {
        let (admin_nodes, other_nodes) = wave
            .nodes
            .into_keys()
            .partition(|id| has_admin_api(nodes, id));
        admin_waves.push(admin_nodes);
        other_waves.push(other_nodes);
    }

    // Put the halves with an Admin API back first, and number all waves anew.
    let waves = admin_waves
        .into_iter()
        .chain(other_waves)
        .filter(|wave| !wave.is_empty());
    let sorted_steps = (1..)
        .zip(waves)
        .map(|(number, wave)| OperationStep::new(StepKind::Disable, number, wave));
    steps.splice(first_index..first_index, sorted_steps);
}

/// Whether each node with an Admin API is in an earlier wave than each node without one.
fn are_admin_nodes_first(steps: &[OperationStep], nodes: &BTreeMap<NodeId, Node>) -> bool {
    let mut has_seen_other_node = false;
    for wave in steps.iter().filter(|step| is_disable_wave(step)) {
        has_seen_other_node |= has_node_without_admin_api(nodes, wave);
        if has_seen_other_node && has_node_with_admin_api(nodes, wave) {
            return false;
        }
    }
    true
}

fn is_disable_wave(step: &OperationStep) -> bool {
    step.kind == StepKind::Disable
}

/// Adds the node to the step after `index` if that is of the same kind, and else to a new step
/// there.
fn add_after_step(steps: &mut Vec<OperationStep>, index: usize, node: &NodeId) {
    let OperationStep { kind, wave, .. } = steps[index];
    match steps.get_mut(index + 1) {
        Some(next) if next.kind == kind => {
            next.nodes.insert(node.clone(), Arc::default());
        }
        _ => steps.insert(
            index + 1,
            OperationStep::new(kind, wave + 1, [node.clone()]),
        ),
    }
}

fn is_open(step: &OperationStep, kind: StepKind) -> bool {
    step.kind == kind && !step.is_over()
}

fn is_undispatched(step: &OperationStep, node: &NodeId) -> bool {
    step.nodes
        .get(node)
        .is_some_and(|entry| entry.grant.is_none() && entry.verdict.is_none())
}
