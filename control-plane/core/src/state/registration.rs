//! Registration of nodes: their agents present themselves with a group, an installation and the facts of their Kong.

use std::collections::BTreeMap;
use std::sync::Arc;

use kctl_shared::codes::Code;
use kctl_shared::level::Level;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::nonce;
use kctl_shared::spec::KongFacts;

use super::command::{Command, Event, LogStamp, Rejection};
use super::model::{ClusterState, Node, NodeFacts, Target, any_admin_api, has_admin_api};
use super::operation::{Operation, OperationKind, Phase, Step, StepKind};
use super::rejections::outdated;

/// The command that registers what changed about a node that connects or reports; `None` if decisions see no change.
pub fn presented(
    state: &ClusterState,
    node: &NodeId,
    group: &GroupName,
    nonce: &str,
    boot: u64,
    kong: &KongFacts,
) -> Option<Command> {
    let known = state.nodes.get(node);
    let facts = NodeFacts::reported(known, kong);
    let same = known.is_some_and(|k| {
        &k.group == group && k.nonce == nonce && k.boot == boot && k.facts == facts
    });
    (!same).then(|| Command::RegisterNode {
        node: node.clone(),
        group: group.clone(),
        nonce: nonce.to_owned(),
        boot,
        facts,
    })
}

pub(super) fn register_node(
    state: &mut ClusterState,
    at: LogStamp,
    id: NodeId,
    group: GroupName,
    nonce: String,
    boot: u64,
    facts: NodeFacts,
) -> Result<Vec<Event>, Rejection> {
    check_not_gone(state, &id, &nonce)?;
    let known = state.nodes.get(&id);
    let has_to_arrive =
        nonce::group(&nonce).is_some() && known.is_none_or(|k| k.silent_since().is_some());
    if has_to_arrive && state.feature_level >= Level::THREE {
        return Err(outdated(format!("the ephemeral node {id} has gone")));
    }

    // Check the installation before the start number: the numbers of two installations are not comparable.
    let gone = state.gone.get(&id).filter(|g| g.nonce == nonce);
    let latest = known.map(|k| k.boot).or(gone.and_then(|g| g.let_in));
    if let Some(known) = known {
        if known.nonce != nonce {
            return Err(in_use(&id));
        }
        check_group(&id, known, &group)?;
    }
    if latest.is_some_and(|latest| boot < latest) && !Mutant::NoIncarnationCheck.is_planted() {
        return Err(outdated(format!(
            "a newer start of the agent of node {id} is already registered"
        ))
        .hint("stop the older copy of the agent"));
    }

    // Compare with the former record before it is overwritten.
    let joined = known.is_none();
    let turns = known.is_some_and(|k| k.facts.has_admin_api != facts.has_admin_api);
    // Nodes with an Admin API search for configurations of leftover plugins, so the specs may change.
    let looks = turns
        && state
            .groups
            .get(&group)
            .is_some_and(|g| !g.leftovers.is_empty());

    match state.nodes.get_mut(&id) {
        Some(node) => (node.boot, node.facts) = (boot, facts),
        None => drop(state.nodes.insert(
            id.clone(),
            new_node(state, at, group.clone(), nonce, boot, facts),
        )),
    }
    if looks || joined {
        state.generation = at.index;
    }

    // Adjust running operations last, because a node's place in them depends on the facts that were just stored.
    if turns {
        let removals = state
            .operations
            .values_mut()
            .filter(|o| o.kind == OperationKind::Remove);
        removals
            .filter(|o| !o.phase.has_ended())
            .for_each(|o| reorder(o, &state.nodes, &id));
    }
    if joined {
        join(state, &id, &group);
    }
    Ok(vec![Event::NodeRegistered { node: id, joined }])
}

pub(super) fn check_not_gone(
    state: &ClusterState,
    id: &NodeId,
    nonce: &str,
) -> Result<(), Rejection> {
    if state
        .gone
        .get(id)
        .is_some_and(|gone| gone.nonce == nonce && gone.let_in.is_none())
    {
        return Err(Rejection::new(
            Code::NODE_DECOMMISSIONED,
            format!("node {id} was decommissioned"),
        )
        .hint(format!("to accept it again: kctl node approve {id}")));
    }
    Ok(())
}

pub(super) fn in_use(id: &NodeId) -> Rejection {
    Rejection::new(Code::NODE_ID_IN_USE, format!("node {id} is registered with another installation of its agent"))
        .hint(format!(
            "give this node another id, or restore the agent's state directory; if the former installation no longer exists: kctl node approve {id}"
        ))
}

pub(super) fn check_group(id: &NodeId, known: &Node, group: &GroupName) -> Result<(), Rejection> {
    if known.group == *group {
        return Ok(());
    }
    Err(Rejection::new(
        Code::WRONG_GROUPING,
        format!("node {id} belongs to group {}, not {group}", known.group),
    )
    .hint("give the agent the group it was registered with"))
}

pub(super) fn new_node(
    state: &ClusterState,
    at: LogStamp,
    group: GroupName,
    nonce: String,
    boot: u64,
    facts: NodeFacts,
) -> Node {
    // All nodes of a group share one copy of its name.
    let group = state
        .groups
        .get_key_value(&group)
        .map_or(group, |(known, _)| known.clone());
    Node {
        since: at.grant(),
        ..Node::new(group, nonce, boot, at.proposed_at, facts)
    }
}

/// Makes a node that was just stored a part of its group and of the group's running operations.
pub(super) fn join(state: &mut ClusterState, id: &NodeId, group: &GroupName) {
    state.gone.remove(id);
    state.groups.entry(group.clone()).or_default();
    if !state.stays(id) {
        return;
    }
    for operation in state
        .operations
        .values_mut()
        .filter(|o| !o.phase.has_ended() && o.group == *group)
    {
        include(operation, &state.nodes, id);
    }
}

/// Allows the node's agent to move here from a cluster of `epoch`. The files on the node stay as they are.
pub(super) fn approve(
    state: &mut ClusterState,
    at: LogStamp,
    node: NodeId,
    epoch: u64,
) -> Result<Vec<Event>, Rejection> {
    if epoch == state.epoch || epoch == 0 {
        return Err(Rejection::new(
            Code::NOTHING_TO_APPROVE,
            format!("node {node} does not belong to a cluster of another epoch"),
        )
        .hint("kctl node list"));
    }
    if state.approved.insert(node.clone(), epoch) != Some(epoch) {
        state.generation = at.index;
    }
    Ok(vec![Event::NodeApproved { node }])
}

/// Moves a node to the right step of a removal after it gained or lost its Admin API. That happens when an agent
/// started before its Kong, or when another machine took over the name.
///
/// Nodes with an Admin API accept entities of the plugin. So they drop it first, and get it back last. Only steps that
/// have not begun change.
fn reorder(operation: &mut Operation, nodes: &BTreeMap<NodeId, Node>, node: &NodeId) {
    let admin = |id: &NodeId| has_admin_api(nodes, id);
    for (kind, admins_first) in [(StepKind::Disable, true), (StepKind::Restore, false)] {
        let open = |s: &Step| s.kind == kind && !s.is_over();
        let waits = |s: &Step| {
            s.nodes
                .get(node)
                .is_some_and(|n| n.grant.is_none() && n.verdict.is_none())
        };
        let Some(from) = operation.steps.iter().rposition(|s| open(s) && waits(s)) else {
            continue;
        };

        let early = |id: &NodeId| admin(id) == admins_first;
        let others = |s: &Step, wanted| s.nodes.keys().any(|id| id != node && early(id) == wanted);
        if early(node) {
            let begun = |s: &Step| s.started_at.is_some();
            let first = operation
                .steps
                .iter()
                .position(|s| open(s) && !begun(s) && others(s, false));
            if let Some(first) = first.filter(|first| *first <= from) {
                operation.steps[from].nodes.remove(node);
                let own = Step::new(kind, operation.steps[first].wave, [node.clone()]);
                operation.steps.insert(first, own);
            }
        } else {
            let last = operation
                .steps
                .iter()
                .rposition(|s| open(s) && others(s, true));
            if let Some(last) = last.filter(|last| from <= *last) {
                operation.steps[from].nodes.remove(node);
                stand_behind(operation, last, node);
            }
        }
    }
}

/// Sorts the steps of a removal that is about to begin, so that nodes with an Admin API drop the plugin first. The
/// leader may have expanded them before it knew which nodes have one.
pub(super) fn admins_first(steps: &mut Vec<Step>, nodes: &BTreeMap<NodeId, Node>) {
    let disables = |s: &Step| s.kind == StepKind::Disable;
    let Some(first) = steps
        .iter()
        .position(|s| disables(s) && any_admin_api(nodes, s, false))
    else {
        return;
    };
    let mixed = steps[first..]
        .iter()
        .any(|s| disables(s) && any_admin_api(nodes, s, true));
    if !mixed || Mutant::DisableOrderReversed.is_planted() {
        return;
    }
    let at = steps.iter().position(disables).unwrap_or_default();
    let (mixed, rest): (Vec<_>, Vec<_>) = std::mem::take(steps).into_iter().partition(disables);
    let half = |admin| {
        let of = move |s: &Step| {
            let ids = s
                .nodes
                .keys()
                .filter(|id| has_admin_api(nodes, id) == admin);
            ids.cloned().collect::<Vec<_>>()
        };
        mixed.iter().map(of).filter(|ids| !ids.is_empty())
    };
    let waves = half(true).chain(half(false)).zip(1..);
    let ordered: Vec<_> = waves
        .map(|(ids, wave)| Step::new(StepKind::Disable, wave, ids))
        .collect();
    *steps = rest;
    drop(steps.splice(at..at, ordered));
}

/// Adds the node after the step `at`: to the next step if that is of the same kind, else to a new one.
fn stand_behind(operation: &mut Operation, at: usize, node: &NodeId) {
    let kind = operation.steps[at].kind;
    let wave = operation.steps[at].wave;
    match operation
        .steps
        .get_mut(at + 1)
        .filter(|next| next.kind == kind)
    {
        Some(next) => drop(next.nodes.insert(node.clone(), Arc::default())),
        None => operation
            .steps
            .insert(at + 1, Step::new(kind, wave + 1, [node.clone()])),
    }
}

/// Adds a node that joins during an operation to the last step that changes what runs and is not over. Its agent stages
/// and preflights on its own before it enables.
pub(super) fn include(operation: &mut Operation, nodes: &BTreeMap<NodeId, Node>, node: &NodeId) {
    // An ephemeral node that the operation names may have gone and returned.
    let is_target = operation.target == Target::AllNodes
        || operation.churn.is_some() && operation.target.includes(node);
    if !is_target || operation.interventions.excused.contains_key(node) {
        return;
    }

    let kinds: &[StepKind] = match operation.kind {
        _ if Mutant::JoinersSkipOperations.is_planted() => &[],
        OperationKind::Remove if Mutant::JoinersSkipRemovals.is_planted() => &[],
        // An aborted removal: entities are re-created only when this node has the plugin too.
        OperationKind::Remove if operation.phase == Phase::RollingBack => &[StepKind::Restore],
        OperationKind::Install | OperationKind::Upgrade => &[StepKind::Enable],
        OperationKind::Remove => &[StepKind::Disable, StepKind::Purge],
    };

    let admin = |id: &NodeId| has_admin_api(nodes, id);
    for kind in kinds {
        // A readmitted node may be named in the purge step already, but run the plugin that its wave has dropped.
        let named = |s: &Step| s.kind == *kind && !s.is_over() && s.nodes.contains_key(node);
        let last = operation
            .steps
            .iter()
            .rposition(|s| s.kind == *kind && !s.is_over());
        let Some(at) = last.filter(|_| !operation.steps.iter().any(named)) else {
            continue;
        };
        let step = &operation.steps[at];
        // Nodes of a step act in any order, and nodes with an Admin API must drop the plugin before the others.
        if *kind == StepKind::Disable && !admin(node) && step.nodes.keys().any(admin) {
            stand_behind(operation, at, node);
        } else {
            operation.steps[at]
                .nodes
                .insert(node.clone(), Arc::default());
        }
    }
}
