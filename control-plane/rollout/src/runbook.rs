//! Expands an operation into its steps. The leader does this before proposing, so that members of
//! different versions cannot expand the same request differently.
//!
//! | Operation        | Steps                               | Steps that take it back  |
//! |------------------|-------------------------------------|--------------------------|
//! | Install, upgrade | stage, preflight, enable (in waves) | restore, unstage         |
//! | Removal          | detach, disable (in waves), purge   | restore (waves), attach  |
//!
//! [`StepKind`] says what each step does. Waves are steps that each reach a part of the nodes.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use kctl_protocol::fault::Fault;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_state::state::model::{ClusterState, has_admin_api};
use kctl_state::state::operation::{
    NodeVerdict, Operation, OperationKind, OperationStep, StepKind,
};
use kctl_state::state::target::Target;

use super::waves;

/// The wave number of a step that does not run in waves. Waves count from 1.
const NO_WAVE: u32 = 0;

/// Steps of an install: stage and preflight everywhere, then enable in waves. Nodes without an
/// Admin API go first, because an Admin API must not accept configuration that some node cannot
/// run. Otherwise `nodes` keep their order.
///
/// # Errors
/// `INVALID_ROLLOUT`.
pub fn install(
    state: &ClusterState,
    nodes: &[NodeId],
    waves: &[String],
) -> Result<Vec<OperationStep>, Fault> {
    install_after(state, &[], nodes, waves)
}

/// Like [`install`], with a wave of the nodes `first` before the waves of the `others`.
///
/// # Errors
/// `INVALID_ROLLOUT`.
pub fn install_after(
    state: &ClusterState,
    first: &[NodeId],
    others: &[NodeId],
    waves: &[String],
) -> Result<Vec<OperationStep>, Fault> {
    let mut enable_steps = Vec::new();
    if !first.is_empty() {
        let first_wave = OperationStep::new(StepKind::Enable, 1, first.iter().cloned());
        enable_steps.push(first_wave);
    }
    let mut order = others.to_vec();
    order.sort_by_key(|node| has_admin_api(&state.nodes, node));
    enable_steps.extend(build_waves(state, StepKind::Enable, &order, waves)?);

    let all_nodes = first.iter().chain(others).cloned();
    let mut steps = vec![
        OperationStep::new(StepKind::Stage, NO_WAVE, all_nodes.clone()),
        OperationStep::new(StepKind::Preflight, NO_WAVE, all_nodes),
    ];
    // Number the waves again, because the wave of `first` shifts the others.
    for (wave, step) in (1..).zip(enable_steps) {
        steps.push(OperationStep { wave, ..step });
    }
    Ok(steps)
}

/// Steps that only rehearse an upgrade on one node, and then delete its files there.
pub fn rehearse(node: &NodeId) -> Vec<OperationStep> {
    [StepKind::Stage, StepKind::Preflight, StepKind::Unstage]
        .map(|kind| OperationStep::new(kind, NO_WAVE, [node.clone()]))
        .into()
}

/// Steps of a removal: detach once per group, disable in waves (nodes with an Admin API first),
/// purge everywhere.
///
/// # Errors
/// `INVALID_ROLLOUT`.
pub fn remove(
    state: &ClusterState,
    nodes: &[NodeId],
    waves: &[String],
) -> Result<Vec<OperationStep>, Fault> {
    // This step lists no nodes, because one node does it for the whole group.
    let mut steps = vec![OperationStep::new(StepKind::Detach, NO_WAVE, [])];
    let mut order = nodes.to_vec();
    order.sort_by_key(|node| Reverse(has_admin_api(&state.nodes, node)));
    if Mutant::DisableOrderReversed.is_planted() {
        order.sort_by_key(|node| has_admin_api(&state.nodes, node));
    }
    steps.extend(build_waves(state, StepKind::Disable, &order, waves)?);
    steps.push(OperationStep::new(
        StepKind::Purge,
        NO_WAVE,
        nodes.iter().cloned(),
    ));
    Ok(steps)
}

/// Steps that roll an install back: first the plugin that runs, then the files.
pub fn rollback(operation: &Operation) -> Vec<OperationStep> {
    let enabled = operation.dispatched_nodes(&[StepKind::Enable]);
    let staged =
        operation.dispatched_nodes(&[StepKind::Stage, StepKind::Preflight, StepKind::Enable]);
    let mut steps = Vec::new();
    if !enabled.is_empty() {
        steps.push(OperationStep::new(StepKind::Restore, NO_WAVE, enabled));
    }
    steps.push(OperationStep::new(StepKind::Unstage, NO_WAVE, staged));
    steps
}

/// Steps that undo an unfinished removal, in reverse order. Nodes that may have dropped the plugin
/// get it back, and then its configurations are re-created. Empty if the removal has taken nothing
/// away yet.
pub fn compensate_removal(state: &ClusterState, operation: &Operation) -> Vec<OperationStep> {
    let mut steps = Vec::new();
    for (wave, nodes) in (1..).zip(list_restore_waves(state, operation)) {
        steps.push(OperationStep::new(StepKind::Restore, wave, nodes));
    }
    if state.must_recreate_entities(operation) {
        steps.push(OperationStep::new(StepKind::Attach, NO_WAVE, []));
    }
    steps
}

/// Groups the nodes that were told to drop the plugin into waves: those of the removal in reverse
/// order, but with all nodes that have an Admin API last.
fn list_restore_waves(state: &ClusterState, removal: &Operation) -> Vec<Vec<NodeId>> {
    // A removal that started over names a node in several waves, but restores it only once.
    let mut seen_nodes = BTreeSet::new();
    let mut waves = Vec::new();
    let mut admin_waves = Vec::new();
    for step in removal.steps_of(StepKind::Disable).rev() {
        let mut admin_nodes = Vec::new();
        let mut other_nodes = Vec::new();
        for (node, entry) in step.entries() {
            let was_dispatched = entry.grant.is_some();
            if !was_dispatched || !seen_nodes.insert(node) {
                continue;
            }
            if has_admin_api(&state.nodes, node) {
                admin_nodes.push(node.clone());
            } else {
                other_nodes.push(node.clone());
            }
        }
        waves.push(other_nodes);
        admin_waves.push(admin_nodes);
    }

    waves.extend(admin_waves);
    waves.retain(|nodes| !nodes.is_empty());
    waves
}

/// Steps that abort an operation.
pub fn abort(state: &ClusterState, operation: &Operation) -> Vec<OperationStep> {
    match operation.kind {
        OperationKind::Remove => compensate_removal(state, operation),
        OperationKind::Install | OperationKind::Upgrade => rollback(operation),
    }
}

/// Steps of a retry: the interrupted step again, and all that follow it. With `failed_only`, only
/// nodes that failed start over; otherwise all nodes without a verdict do too. Verified and excused
/// nodes keep their verdict.
pub fn retry(operation: &Operation, failed_only: bool) -> Vec<OperationStep> {
    let remaining_steps = operation.steps.get(operation.cursor..).unwrap_or_default();
    let fresh_steps = remaining_steps
        .iter()
        .map(|step| OperationStep::new(step.kind, step.wave, step.nodes.keys().cloned()));
    let mut steps: Vec<_> = fresh_steps.collect();

    // In the interrupted step, copy the entries of the nodes that do not start over.
    if let Some(first) = steps.first_mut()
        && let Some(interrupted) = remaining_steps.first()
    {
        for (node, entry) in &interrupted.nodes {
            let starts_over = match &entry.verdict {
                Some(NodeVerdict::Failed(_)) => true,
                Some(NodeVerdict::Verified | NodeVerdict::Excused) => false,
                None => !failed_only,
            };
            if !starts_over {
                first.nodes.insert(node.clone(), entry.clone());
            }
        }
    }
    steps
}

/// Steps that repeat the whole removal, because a configuration of the plugin has appeared after
/// the detach step. Nodes that have already dropped the plugin only report that again, without a
/// reload.
pub fn detach_again(state: &ClusterState, operation: &Operation) -> Vec<OperationStep> {
    let mut nodes: BTreeSet<_> = operation.nodes();
    // Include nodes that have joined since, unless they are leaving or silent.
    if operation.target == Target::AllNodes {
        let staying = state.staying_nodes_of(&operation.group);
        nodes.extend(staying.map(|(id, _)| id.clone()));
    }
    let nodes: Vec<_> = nodes.into_iter().collect();
    // `remove` fails only for invalid sizes of waves, and these were checked when the operation
    // began. Should it fail anyway, disable all nodes in one wave.
    remove(state, &nodes, &operation.policy.waves).unwrap_or_else(|_| {
        vec![
            OperationStep::new(StepKind::Detach, NO_WAVE, []),
            OperationStep::new(StepKind::Disable, 1, nodes.iter().cloned()),
            OperationStep::new(StepKind::Purge, NO_WAVE, nodes.iter().cloned()),
        ]
    })
}

/// Splits `nodes` into steps of the sizes in `waves`. A wave that would have nodes both with and
/// without an Admin API is split further, because the nodes of one step act in any order.
fn build_waves(
    state: &ClusterState,
    kind: StepKind,
    nodes: &[NodeId],
    waves: &[String],
) -> Result<Vec<OperationStep>, Fault> {
    let split = waves::split(nodes, waves)?;
    let unmixed_waves = split.iter().flat_map(|wave| {
        wave.chunk_by(|a, b| has_admin_api(&state.nodes, a) == has_admin_api(&state.nodes, b))
    });
    Ok(unmixed_waves
        .zip(1..)
        .map(|(nodes, wave)| OperationStep::new(kind, wave, nodes.iter().cloned()))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kctl_state::state::model::{Node, NodeFacts};

    #[test]
    fn no_wave_mixes_nodes_with_and_without_an_admin_api() {
        // n0, n2 and n4 have an Admin API.
        let mut state = ClusterState::default();
        let nodes: Vec<_> = (0..5)
            .map(|n| NodeId::parse(&format!("n{n}")).unwrap())
            .collect();
        for (n, id) in nodes.iter().enumerate() {
            let facts = NodeFacts {
                has_admin_api: n % 2 == 0,
                ..NodeFacts::default()
            };
            let group = kctl_protocol::name::GroupName::parse("default").unwrap();
            let record = Node::new(group, String::new(), 1, Default::default(), facts);
            state.nodes.insert(id.clone(), record);
        }
        let waves = |steps: Vec<OperationStep>, kind| -> Vec<String> {
            let of_kind = steps.into_iter().filter(|step| step.kind == kind);
            of_kind
                .map(|step| {
                    step.nodes
                        .keys()
                        .map(NodeId::as_str)
                        .collect::<Vec<_>>()
                        .join(" ")
                })
                .collect()
        };

        let all = ["100%".to_owned()];
        assert_eq!(
            waves(remove(&state, &nodes, &all).unwrap(), StepKind::Disable),
            ["n0 n2 n4", "n1 n3"]
        );
        assert_eq!(
            waves(install(&state, &nodes, &all).unwrap(), StepKind::Enable),
            ["n1 n3", "n0 n2 n4"]
        );

        // The second wave would have n4 and n1, so it is split.
        let few = ["2".to_owned(), "4".to_owned()];
        assert_eq!(
            waves(remove(&state, &nodes, &few).unwrap(), StepKind::Disable),
            ["n0 n2", "n4", "n1", "n3"]
        );
    }
}
