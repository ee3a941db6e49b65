//! Starts and ends operations.

use std::collections::BTreeMap;

use kctl_shared::codes::Code;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::operation_id::OperationId;
use kctl_shared::probe::Probe;
use kctl_shared::spec::{Failure, Grant};
use kctl_shared::version;

use super::catalogue;
use super::churn::{self, Churn};
use super::command::{Event, LogStamp, Rejection};
use super::grouping;
use super::history;
use super::interning;
use super::leftovers;
use super::maintenance;
use super::model::{
    ClusterState, DETAILED_OPERATIONS, KEPT_OPERATIONS, Plugin, RequestRecord, Target,
};
use super::operation::{Operation, OperationKind, Phase, StepKind};
use super::pin;
use super::registration;
use super::rejections::{id_reused, locked, not_installed, outdated};

/// `in_step`: the plugins that each node changes in the same reload.
pub(super) fn start(
    state: &mut ClusterState,
    at: LogStamp,
    mut operation: Operation,
    in_step: &[PluginName],
) -> Result<Vec<Event>, Rejection> {
    // Recognize a retry before the checks: its own first try may hold the lock on the plugin.
    if let Some(record) = state.requests.get(&operation.request_id) {
        return if record.body == operation.request_body {
            Ok(vec![Event::OperationStarted {
                operation: record.operation.clone(),
            }])
        } else {
            Err(id_reused(&operation.request_id))
        };
    }

    let has_ephemeral = state
        .nodes_of(&operation.group)
        .any(|(_, node)| node.ephemeral.is_some());
    operation.churn = has_ephemeral.then(Churn::default);
    check(state, &operation, in_step)?;
    grouping::check(state, &operation.group)?;

    // The leader expanded the steps from an earlier state. Fit them to the group's current nodes.
    let members: Vec<_> = state
        .staying_in(&operation.group)
        .map(|(id, _)| id.clone())
        .collect();
    registration::admins_first(&mut operation.steps, &state.nodes);
    interning::steps(&state.nodes, &mut operation.steps);
    interning::target(&state.nodes, &mut operation.target);
    for node in &members {
        registration::include(&mut operation, &state.nodes, node);
    }

    operation.phase = Phase::Progressing;
    operation.created_at = at.proposed_at;
    operation.finished_at = None;
    operation.cursor = 0;
    let id = operation.id.clone();
    let record = RequestRecord {
        body: operation.request_body.clone(),
        operation: id.clone(),
    };
    state.requests.insert(operation.request_id.clone(), record);

    // Lock the plugin. A first install needs an entry without a release to hold the lock.
    let group = state.groups.entry(operation.group.clone()).or_default();
    let plugin = group
        .plugins
        .entry(operation.plugin.clone())
        .or_insert_with(|| Plugin {
            release: None,
            target: operation.target.clone(),
            grant: Grant::default(),
            operation: None,
            installed_at: at.proposed_at,
            method: operation.method.clone(),
            set_nginx: operation.set_nginx,
            pinned: None,
        });
    plugin.operation = Some(id.clone());

    // Specs change now if a node is leaving, because it is told to remove every plugin; if the plugin was a leftover,
    // because the search for its configurations ends; and if kctl manages configurations, because those of a plugin that
    // is being removed are left alone.
    let is_told = group.leftovers.contains_key(&operation.plugin)
        || group.configs.current().is_some()
        || state
            .nodes_of(&operation.group)
            .any(|(_, n)| n.leaving.is_some());
    state.operations.insert(id.clone(), operation);
    if is_told {
        state.generation = at.index;
    }
    maintenance::leave_out(state, &id);
    Ok(vec![Event::OperationStarted { operation: id }])
}

fn check(
    state: &ClusterState,
    operation: &Operation,
    in_step: &[PluginName],
) -> Result<(), Rejection> {
    let Operation { plugin, group, .. } = operation;
    if state.operations.contains_key(&operation.id) {
        return Err(Rejection::new(
            Code::REQUEST_ID_REUSED,
            format!("operation {} already exists", operation.id),
        ));
    }

    // The lock comes before the release: while an operation runs, the installed release may be about to change.
    let present = state.plugin(group, plugin);
    if let Some(live) = present.and_then(|p| p.operation.as_ref()) {
        return Err(locked(live, plugin, group));
    }
    let release = present.and_then(|p| p.release);
    match operation.kind {
        OperationKind::Remove if release != Some(operation.release) => {
            return Err(not_installed(plugin, group));
        }
        OperationKind::Install | OperationKind::Upgrade if release != operation.previous => {
            return Err(Rejection::new(
                Code::PLUGIN_BUSY,
                format!("{plugin} has changed in group {group} in the meantime"),
            )
            .hint("try again"));
        }
        _ => {}
    }

    let mut named = [Some(operation.release), operation.previous]
        .into_iter()
        .flatten();
    if let Some(missing) = named.find(|d| !state.releases.contains_key(d)) {
        return Err(Rejection::new(
            Code::ARTIFACT_NOT_FOUND,
            format!("release {missing} is not registered"),
        )
        .hint("upload it again: kctl plugin install PATH"));
    }
    if operation.kind != OperationKind::Remove {
        catalogue::no_conflict(state, group, &operation.release, in_step)?;
        catalogue::is_signed(state, group, plugin, &operation.release, "")?;
        changes_version(state, operation)?;
    }

    if !attaches_what_was_taken(state, operation) {
        let message = format!("the saved configurations of {plugin} have changed in the meantime");
        return Err(outdated(message).hint("try again"));
    }
    if operation.steps.is_empty() || operation.steps.iter().any(super::operation::Step::is_over) {
        return Err(Rejection::new(
            Code::INVALID_OPERATION,
            "an operation must start with steps that are all pending",
        ));
    }
    // An ephemeral node may have gone since the leader expanded the steps.
    let may_have_gone = operation.churn.is_some() && operation.target == Target::AllNodes;
    let is_stranger = |node: &NodeId| {
        state
            .nodes
            .get(node)
            .map_or(!may_have_gone, |r| &r.group != group)
    };
    if let Some(stranger) = operation.nodes().into_iter().find(is_stranger) {
        return Err(Rejection::new(
            Code::NODE_NOT_FOUND,
            format!("node {stranger} is not in group {group}"),
        )
        .hint("kctl node list"));
    }
    Ok(())
}

/// Checks that the new version does not break a pin, and is not lower than the installed one unless that is allowed.
fn changes_version(state: &ClusterState, operation: &Operation) -> Result<(), Rejection> {
    let Operation { plugin, group, .. } = operation;
    let version =
        |d: &kctl_shared::digest::Digest| state.releases.get(d).map(|r| r.version.as_str());
    let Some(new) = version(&operation.release) else {
        return Ok(());
    };
    pin::not_pinned(state, group, plugin, new)?;
    let Some(old) = operation.previous.as_ref().and_then(version) else {
        return Ok(());
    };
    let lower = version::compare(new, old) == Some(std::cmp::Ordering::Less);
    if lower && !operation.allow_downgrade {
        let message =
            format!("version {new} is lower than the installed version {old} of {plugin}");
        return Err(Rejection::new(Code::DOWNGRADE, message)
            .hint("to downgrade on purpose, add --allow-downgrade"));
    }
    Ok(())
}

/// Whether an attach step is allowed. It must be the last step, re-create exactly the entities that the newest removal
/// of the plugin saved, and all nodes of the group must have the plugin by then.
fn attaches_what_was_taken(state: &ClusterState, operation: &Operation) -> bool {
    let attaches = operation.steps.iter().any(|s| s.kind == StepKind::Attach);
    if !attaches {
        return operation.entities.is_empty() && operation.saved.is_empty();
    }
    let taken = state
        .groups
        .get(&operation.group)
        .and_then(|g| history::taken_away(g, &operation.plugin));
    let last = operation
        .steps
        .iter()
        .position(|s| s.kind == StepKind::Attach)
        == Some(operation.steps.len() - 1);
    let covers = state
        .staying_in(&operation.group)
        .all(|(node, _)| operation.target.includes(node));
    let same =
        |r: &history::Revision| r.entities == operation.entities && r.saved == operation.saved;
    operation.kind != OperationKind::Remove && last && covers && taken.is_some_and(same)
}

pub(super) fn finish(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    phase: Phase,
    unserved: BTreeMap<String, Failure>,
) -> Result<Vec<Event>, Rejection> {
    let operation = state.operation(id)?;
    if operation.phase.has_ended() {
        return Err(outdated(format!("operation {id} has ended")));
    }
    let fits = matches!(operation.phase, Phase::Progressing | Phase::RollingBack)
        && phase == operation.final_phase();
    if !fits || operation.cursor < operation.steps.len() {
        return Err(outdated(format!("operation {id} cannot end like that now")));
    }

    super::progress::edit(state, id)?.refused.extend(unserved);
    if phase == Phase::Succeeded {
        churn::excuse_silent(state, at, id);
    }
    Ok(end(state, at, id, phase))
}

/// Ends an operation and releases its lock; the caller has checked that it may end.
pub(super) fn end(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    phase: Phase,
) -> Vec<Event> {
    let Some(operation) = state.operations.get(id).cloned() else {
        return Vec::new();
    };
    settle_plugin(state, at, &operation, phase);
    super::configs::end_operation(state, &operation);
    if let Some(operation) = state.operations.get_mut(id) {
        operation.phase = phase;
        operation.finished_at = Some(at.proposed_at);
        operation.applier = None;
        operation.policy.probes.iter_mut().for_each(Probe::redact);
    }
    state.generation = at.index;
    state.ended.push(id.to_owned());
    catalogue::collect(state, &operation.plugin);
    forget_oldest(state);
    forget_details(state);
    vec![Event::OperationFinished {
        operation: id.to_owned(),
        phase,
    }]
}

/// Records the result of the operation in the group, and releases the lock on the plugin.
fn settle_plugin(state: &mut ClusterState, at: LogStamp, operation: &Operation, phase: Phase) {
    let succeeded = phase == Phase::Succeeded;
    if succeeded && let Some(release) = state.releases.get_mut(&operation.release) {
        release.retained = true;
    }

    let gone = match operation.kind {
        OperationKind::Remove => succeeded,
        OperationKind::Install | OperationKind::Upgrade => {
            !succeeded && operation.previous.is_none()
        }
    };
    let leaving = state.nodes_of(&operation.group).filter(|(_, n)| !n.stays());
    let leaving: Vec<_> = leaving.map(|(id, _)| id.clone()).collect();
    let Some(group) = state.groups.get_mut(&operation.group) else {
        return;
    };

    if gone {
        group.plugins.remove(&operation.plugin);
        let leaving = if Mutant::LeaverKeepsRemoved.is_planted() {
            Vec::new()
        } else {
            leaving
        };
        leftovers::keep(group, at, operation, leaving);
    } else if let Some(plugin) = group.plugins.get_mut(&operation.plugin) {
        plugin.operation = None;
        plugin.grant = at.grant();
        if succeeded {
            plugin.release = Some(operation.release);
            plugin.method = operation.method.clone();
            plugin.set_nginx = operation.set_nginx;
            plugin.target = operation.target.clone();
            plugin.installed_at = at.proposed_at;
            leftovers::supersede(group, operation);
        }
    }

    if succeeded {
        history::record(group, at, operation);
    }
}

fn forget_oldest(state: &mut ClusterState) {
    while state.ended.len() > KEPT_OPERATIONS {
        let oldest = state.ended.remove(0);
        state.operations.remove(&oldest);
        state
            .requests
            .retain(|_, record| record.operation != oldest);
    }
}

/// Drops the details of operations that ended long ago. Calling it again changes nothing.
pub(super) fn forget_details(state: &mut ClusterState) {
    let old = state.ended.len().saturating_sub(DETAILED_OPERATIONS);
    for id in &state.ended[..old] {
        if let Some(operation) = state.operations.get_mut(id) {
            operation.forget_details();
        }
    }
}
