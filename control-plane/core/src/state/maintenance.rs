//! Changes that people make to nodes and groups: hold, decommission and readmit nodes, set windows
//! and other limits.
//!
//! A *hold* keeps kctl from changing a node or group. A *spec* is a node's desired state, and a
//! *grant* is the log position that allows the node to act on it. A *barrier* is the check that
//! ends a step of an operation. A node is *staying* unless it is leaving, or ephemeral and silent.
//!
//! # Leaving
//!
//! 1. A person decommissions the node. From then on, no operation waits for it.
//! 2. Its spec lists every plugin for removal, also those that the group removes meanwhile. If the
//!    node keeps its plugins, the spec names none.
//! 3. Its agent reports that it has followed this spec, or that Kong is down.
//! 4. The leader proposes `Forget`, which deletes the node unless the agent has restarted since. A
//!    *tombstone* remains, so that the node cannot return without approval.
//!
//! # Readmitting
//!
//! An agent names its *installation* by a random `nonce`, and numbers its starts in `boot`. The
//! leader rejects an agent of another installation, of a decommissioned node, or with an older
//! state than the verified one. `Readmit` accepts such an agent, unless a newer one was accepted
//! since that decision. What the node proved before (`Node.since`) no longer counts.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::operation_id::OperationId;
use kctl_shared::signature;
use kctl_shared::spec::Grant;

use super::command::{Event, LogStamp, Rejection};
use super::entities;
use super::model::{ClusterState, Decommissioning, Group, Hold, Node, NodeTombstone, Release};
use super::operation::{NodeStep, Operation, Phase, Verdict};
use super::rejections::{outdated, unknown_group};
use super::step_nodes;
pub use super::stored::maintenance::{GroupChange, NodeChange};

/// Most maintenance windows of a group.
pub const MAX_WINDOWS: usize = 50;

/// The rejection `NODE_NOT_FOUND`.
pub fn unknown_node(node: &NodeId) -> Rejection {
    Rejection::new(Code::NODE_NOT_FOUND, format!("there is no node {node}")).hint("kctl node list")
}

fn node_mut<'a>(state: &'a mut ClusterState, node: &NodeId) -> Result<&'a mut Node, Rejection> {
    state.nodes.get_mut(node).ok_or_else(|| unknown_node(node))
}

fn group_of<'a>(state: &'a ClusterState, node: &NodeId) -> Result<&'a GroupName, Rejection> {
    let record = state.nodes.get(node).ok_or_else(|| unknown_node(node))?;
    Ok(&record.group)
}

/// Whether the node already is as `change` wants it.
pub(super) fn is_already_applied(state: &ClusterState, node: &NodeId, change: &NodeChange) -> bool {
    let Some(record) = state.nodes.get(node) else {
        return false;
    };
    match change {
        NodeChange::Hold { drain } => record
            .hold
            .as_ref()
            .is_some_and(|hold| hold.drain == *drain),
        NodeChange::Unhold => record.hold.is_none(),
        NodeChange::Decommission { attested } => {
            let is_removing_plugins = record.leaving.is_some() && !record.keeps_plugins();
            // Attesting that the machine is gone still has an effect: it deletes the node at once.
            is_removing_plugins && !attested
        }
        NodeChange::LeaveWithPlugins => record.keeps_plugins(),
        NodeChange::Stay => record.leaving.is_none(),
        // These have an effect every time.
        NodeChange::Forget { .. } | NodeChange::Reconcile | NodeChange::Readmit { .. } => false,
    }
}

/// Like [`is_already_applied`], for a group.
pub(super) fn is_already_applied_to_group(
    state: &ClusterState,
    group: &GroupName,
    change: &GroupChange,
) -> bool {
    state.groups.get(group).is_some_and(|record| match change {
        GroupChange::Hold => record.hold.is_some(),
        GroupChange::Unhold => record.hold.is_none(),
        GroupChange::Windows(windows) => record.windows == *windows,
        GroupChange::Expect(nodes) => record.expected_nodes == *nodes,
        GroupChange::SharesDatabase(shares) => record.shares_database == *shares,
        GroupChange::HealConfigs(heal) => record.configs.heal == *heal,
        GroupChange::ConfigsInFiles(in_files) => record.configs.in_files == *in_files,
        GroupChange::SecretFields { plugin, paths } => record
            .configs
            .secrets
            .get(plugin)
            .map_or(paths.is_empty(), |known| known == paths),
        GroupChange::Signers(keys) => record.signers == *keys,
    })
}

/// Applies the command `ChangeNode`.
pub(super) fn change_node(
    state: &mut ClusterState,
    at: LogStamp,
    node: NodeId,
    change: NodeChange,
    reason: String,
) -> Result<Vec<Event>, Rejection> {
    let event = Event::NodeChanged {
        node: node.clone(),
        verb: change.verb().into(),
    };
    if is_already_applied(state, &node, &change) {
        return Ok(vec![event]);
    }

    match change {
        NodeChange::Hold { drain } => {
            node_mut(state, &node)?.hold = Some(Hold {
                reason,
                since: at.proposed_at,
                drain,
            });
        }
        NodeChange::Unhold => node_mut(state, &node)?.hold = None,
        // An agent tries again whatever failed before, once it gets a new grant (log position).
        NodeChange::Reconcile => node_mut(state, &node)?.anew = Some(at.grant()),
        NodeChange::Decommission { attested } => decommission(state, at, &node, attested, reason)?,
        NodeChange::LeaveWithPlugins => {
            // In the middle of an operation, the node might keep a release that is rolled back, or
            // half a removal.
            ensure_no_operation(state, &node, |operation| {
                operation.nodes().contains(&node)
                    && !operation.interventions.excused.contains_key(&node)
            })?;
            begin_leaving(state, at, &node, reason, LeavingPlugins::Keep);
        }
        NodeChange::Stay => {
            // This cancels the decommissioning. Any running operation is in the way, because it has
            // passed its barriers without this node.
            ensure_no_operation(state, &node, |_any_operation| true)?;
            let record = node_mut(state, &node)?;
            record.leaving = None;
            // As for `Reconcile`, a new grant lets the agent repeat changes that have failed.
            record.anew = Some(at.grant());
        }
        NodeChange::Forget { answer, .. } => {
            ensure_report_is_current(state, &node, answer)?;
            remove_with_tombstone(state, at, &node);
        }
        NodeChange::Readmit { nonce, boot, since } => {
            // An agent accepted in the meantime may have started again. An outdated decision must
            // not replace it.
            if since.is_some_and(|since| since != known_since(state, &node)) {
                let message = format!("another agent was accepted as node {node} in the meantime");
                return Err(outdated(message).hint("kctl node list"));
            }
            readmit(state, at, &node, nonce, boot)?;
        }
    }

    state.generation = at.index;
    Ok(vec![event])
}

/// Checks the report on which the leader forgets a leaving node. `answer` has the number of the
/// agent start that sent it, and the grant that it quoted; older logs have none.
fn ensure_report_is_current(
    state: &ClusterState,
    node: &NodeId,
    answer: Option<(u64, Grant)>,
) -> Result<(), Rejection> {
    let record = state.nodes.get(node);
    let expected_answer = record
        .and_then(|record| Some((record.boot, record.leaving_grant()?)))
        .ok_or_else(|| outdated(format!("node {node} is not leaving")))?;
    // An agent that has restarted since may have another disk, which has plugins again.
    if answer.is_some_and(|answer| answer != expected_answer) {
        let message = format!(
            "node {node} got a new grant, or its agent has started again, since it reported this"
        );
        return Err(outdated(message));
    }
    Ok(())
}

/// Lets the node begin to leave. If a person has `attested` that its machine no longer exists, the
/// node is removed at once.
fn decommission(
    state: &mut ClusterState,
    at: LogStamp,
    node: &NodeId,
    attested: bool,
    reason: String,
) -> Result<(), Rejection> {
    let group = group_of(state, node)?;
    if let Some(operation) = state
        .live_operations()
        .find(|operation| operation.group == *group && is_indispensable(state, operation, node))
    {
        let message = format!(
            "{node} is the last node of operation {}; without it, the operation has nothing to do",
            operation.id
        );
        return Err(
            Rejection::new(Code::EXCUSE_LAST_NODE, message).hint(format!(
                "wait until it ends, or kctl operation abort {}",
                operation.id
            )),
        );
    }

    if attested {
        remove_with_tombstone(state, at, node);
        return Ok(());
    }
    begin_leaving(state, at, node, reason, LeavingPlugins::Remove);
    Ok(())
}

/// Whether the operation needs a node, and would have none left without this one.
fn is_indispensable(state: &ClusterState, operation: &Operation, node: &NodeId) -> bool {
    // An operation that rolls back or deletes files may end without nodes, and could not be aborted
    // either.
    if operation.phase == Phase::RollingBack || operation.is_past_point_of_no_return() {
        return false;
    }
    let nodes = operation.nodes();
    nodes.contains(node)
        && !nodes
            .iter()
            .any(|other| other != node && state.is_staying(other))
}

/// What happens to the plugins of a node that leaves.
#[derive(PartialEq, Eq)]
enum LeavingPlugins {
    Keep,
    Remove,
}

fn begin_leaving(
    state: &mut ClusterState,
    at: LogStamp,
    node: &NodeId,
    reason: String,
    plugins: LeavingPlugins,
) {
    if let Some(record) = state.nodes.get_mut(node) {
        // A held node could neither remove its plugins nor return to its load balancer.
        record.hold = None;
        record.leaving = Some(Decommissioning {
            grant: at.grant(),
            since: at.proposed_at,
            reason,
            keeps_plugins: plugins == LeavingPlugins::Keep,
        });
    }
    remove_from_operations(state, at, node);
}

/// Rejects a change of the node while its group runs an operation for which `is_in_the_way` holds.
fn ensure_no_operation(
    state: &ClusterState,
    node: &NodeId,
    is_in_the_way: impl Fn(&Operation) -> bool,
) -> Result<(), Rejection> {
    let group = group_of(state, node)?;
    let Some(operation) = state
        .live_operations()
        .find(|operation| operation.group == *group && is_in_the_way(operation))
    else {
        return Ok(());
    };
    let message = format!(
        "operation {} is changing {} in the group of node {node}",
        operation.id, operation.plugin
    );
    Err(Rejection::new(Code::PLUGIN_BUSY, message).hint(format!(
        "repeat this when it has ended: kctl operation status {} -w",
        operation.id
    )))
}

/// Removes a leaving or removed node from all steps that are not over, so that no barrier waits for
/// it. Steps that are over keep its entries. A leaving node keeps its verified entries. Those of a
/// removed node go, because they would count as proofs of a new node with the same name.
fn remove_from_operations(state: &mut ClusterState, at: LogStamp, node: &NodeId) {
    let is_registered = state.nodes.contains_key(node);
    for operation in state
        .operations
        .values_mut()
        .filter(|operation| !operation.phase.has_ended())
    {
        remove_from_open_steps(operation, at, node, |entry| {
            !is_registered || entry.verdict != Some(Verdict::Verified)
        });
    }
}

/// Removes those of the node's entries that `should_remove` selects from the steps that are not
/// over.
pub(super) fn remove_from_open_steps(
    operation: &mut Operation,
    at: LogStamp,
    node: &NodeId,
    should_remove: impl Fn(&NodeStep) -> bool,
) {
    let was_in_current_step = operation
        .current_step()
        .is_some_and(|step| step.nodes.contains_key(node));
    for step in operation.steps.iter_mut().filter(|step| !step.is_over()) {
        if step
            .nodes
            .get(node)
            .is_some_and(|entry| should_remove(entry))
        {
            step.nodes.remove(node);
        }
    }
    if was_in_current_step {
        // In a removal, people could still configure the plugin through this node. So if the wave
        // is complete without it, Kong must be scanned for such configurations again.
        entities::request_scan_if_wave_complete(operation, at, operation.cursor);
    }
}

/// Removes nodes that are leaving, silent or gone from the steps that are not over. Newly added
/// steps may name such nodes, because the leader built them from an earlier state or from earlier
/// steps.
pub(super) fn drop_non_staying_nodes(state: &mut ClusterState, operation: &OperationId) {
    if let Some(operation) = state.operations.get_mut(operation) {
        for step in operation.steps.iter_mut().filter(|step| !step.is_over()) {
            step.nodes
                .retain(|node, _| state.nodes.get(node).is_some_and(Node::is_staying));
        }
    }
}

/// Removes the node for good: its installation needs approval to return.
pub(super) fn remove_with_tombstone(state: &mut ClusterState, at: LogStamp, node: &NodeId) {
    let Some(record) = erase_record(state, node) else {
        return;
    };
    remove_from_operations(state, at, node);
    state.approved.remove(node);
    state.gone.insert(
        node.clone(),
        NodeTombstone {
            nonce: record.nonce,
            at: at.proposed_at,
            let_in: None,
        },
    );
}

/// Deletes the node's record, and forgets its *leftovers*: plugins that it has yet to remove.
pub(super) fn erase_record(state: &mut ClusterState, node: &NodeId) -> Option<Node> {
    let record = state.nodes.remove(node)?;
    for group in state.groups.values_mut() {
        group.leftovers.retain(|_, nodes| {
            nodes.remove(node);
            !nodes.is_empty()
        });
    }
    Some(record)
}

/// The log entry since which the node has its current installation; zero for an unknown node.
pub fn known_since(state: &ClusterState, node: &NodeId) -> Grant {
    state
        .nodes
        .get(node)
        .map(|record| record.since)
        .unwrap_or_default()
}

/// Accepts a rejected agent. It is assumed to know nothing, so it has to prove again what the
/// former agent proved in steps that are not over.
fn readmit(
    state: &mut ClusterState,
    at: LogStamp,
    node: &NodeId,
    nonce: String,
    boot: u64,
) -> Result<(), Rejection> {
    // A decommissioned node gets a record again only when its agent connects.
    if let Some(gone) = state
        .gone
        .get_mut(node)
        .filter(|tombstone| tombstone.nonce == nonce)
    {
        gone.let_in = Some(boot);
        return Ok(());
    }

    let record = node_mut(state, node)?;
    // Another installation takes over the plugins that the former one placed.
    let is_successor = record.nonce != nonce;
    record.succeeds |= is_successor;
    record.nonce = nonce;
    record.boot = boot;
    record.since = at.grant();
    if record.leaving.is_some() && !Mutant::LeaverWaitedFor.is_planted() {
        // No barrier waits for a leaving node, and its spec already tells the agent to remove
        // everything.
        return Ok(());
    }

    let group = record.group.clone();
    for operation in state.operations.values_mut() {
        if !operation.phase.has_ended() && operation.group == group {
            reset_progress(operation, node);
            step_nodes::add_joining_node(operation, &state.nodes, node);
        }
    }
    Ok(())
}

/// Makes the node start over in each step that is not over, unless it is excused there.
fn reset_progress(operation: &mut Operation, node: &NodeId) {
    for step in operation.steps.iter_mut().filter(|step| !step.is_over()) {
        if let Some(entry) = step.nodes.get_mut(node)
            && entry.verdict != Some(Verdict::Excused)
        {
            *entry = Arc::default();
        }
    }
}

/// Whether the agent follows an older generation than the one with which its node was verified in a
/// running operation. Then its state was restored from an old copy.
pub fn has_outdated_state(state: &ClusterState, node: &NodeId, generation: u64) -> bool {
    let Some(since) = state.nodes.get(node).map(|record| record.since) else {
        return false;
    };
    state
        .live_operations()
        .flat_map(|operation| &operation.steps)
        .filter_map(|step| step.nodes.get(node))
        .filter(|entry| entry.verdict == Some(Verdict::Verified))
        .filter_map(|entry| entry.grant)
        // A generation is a log index too. Grants up to `since` were for a former installation.
        .any(|grant| grant.index > generation && grant > since)
}

/// Applies the command `ChangeGroup`.
pub(super) fn change_group(
    state: &mut ClusterState,
    at: LogStamp,
    name: &GroupName,
    change: GroupChange,
    reason: String,
) -> Result<Vec<Event>, Rejection> {
    let is_unchanged = is_already_applied_to_group(state, name, &change);
    let group = state
        .groups
        .get_mut(name)
        .ok_or_else(|| unknown_group(name))?;
    let event = Event::GroupChanged {
        group: name.clone(),
        verb: change.verb().into(),
    };

    let mut changes_every_spec = false;
    match change {
        _ if is_unchanged => {}
        GroupChange::Hold => {
            group.hold = Some(Hold {
                reason,
                since: at.proposed_at,
                drain: false,
            })
        }
        GroupChange::Unhold => group.hold = None,
        GroupChange::Windows(windows) => {
            if windows.len() > MAX_WINDOWS {
                let message = format!("a group has at most {MAX_WINDOWS} maintenance windows");
                return Err(
                    Rejection::new(Code::WINDOW_INVALID, message).hint("kctl group set --help")
                );
            }
            group.windows = windows;
        }
        GroupChange::Expect(nodes) => group.expected_nodes = nodes,
        GroupChange::SharesDatabase(shares) => group.shares_database = shares,
        GroupChange::HealConfigs(heal) => group.configs.heal = heal,
        GroupChange::ConfigsInFiles(in_files) => group.configs.in_files = in_files,
        GroupChange::SecretFields { plugin, paths } => {
            changes_every_spec = true;
            group.configs.secrets.insert(plugin, paths);
            // An empty list of paths deletes the plugin's entry.
            group.configs.secrets.retain(|_, paths| !paths.is_empty());
        }
        GroupChange::Signers(keys) => {
            ensure_all_signed(group, &state.operations, &state.releases, &keys)?;
            changes_every_spec = true;
            group.signers = keys;
        }
    }

    // If kctl manages configurations in the group, the spec of the node that writes them also
    // depends on the group's hold and settings. A changed spec needs a new generation.
    if changes_every_spec || group.configs.current().is_some() {
        state.generation = at.index;
    }
    Ok(vec![event])
}

/// Checks that one of `keys` has signed each release that the group has, or is installing.
fn ensure_all_signed(
    group: &Group,
    operations: &BTreeMap<OperationId, Operation>,
    releases: &BTreeMap<Digest, Release>,
    keys: &BTreeSet<String>,
) -> Result<(), Rejection> {
    for (plugin, record) in &group.plugins {
        let operation = record.operation.as_ref().and_then(|id| operations.get(id));
        let incoming_release = operation.map(|operation| operation.release);
        for digest in record.release.into_iter().chain(incoming_release) {
            let signatures = releases
                .get(&digest)
                .into_iter()
                .flat_map(|release| &release.signatures);
            signature::check(keys, signatures.map(String::as_str), plugin, &digest)?;
        }
    }
    Ok(())
}
