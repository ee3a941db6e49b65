//! Checks what an agent did to its node: reloads, deleted files, and changes of entities.
//!
//! - I1: files stay while a worker may need them, and a removal deletes none before its unload
//!   barrier.
//! - I2: a removal goes from entities, to nodes with an Admin API, to other nodes. An abort
//!   reverses that.
//! - I8: two specs of one generation are equal.
//! - I9: only recorded and saved entities are deleted or re-created.
//! - I14: plugins that kctl does not manage stay.
//! - I16: a reload loads only requested or verified releases.
//!
//! A removal passes its *detach barrier* when the plugin has no entity left, and its *unload
//! barrier* when no worker runs the plugin. A *grant* is the position in the log at which a node
//! was told to act, so grants show what happened first. The *generation* of a spec and a node's
//! `since` (when it was accepted) are log positions too.
//!
//! An *entity* is a plugin configuration in Kong, the *purge* is the step of a removal that deletes
//! files, and a *pod* is an ephemeral node.

use kctl_kong_model::UNMANAGED_PLUGIN;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::spec::{Placement, ReleaseRef};
use kctl_state::state::operation::{Operation, OperationKind, Phase, StepKind, StepPhase};

use super::{CheckResult, Checker, Snapshot, Violation, require};
use crate::agent::{AgentEvent, Reload};
use crate::control::group;
use crate::pods::is_pod;

impl Checker {
    /// Checks one event on a node. `generation` is that of the spec which its agent follows.
    pub fn check_agent_event(
        &mut self,
        node: &NodeId,
        nonce: &str,
        generation: u64,
        event: &AgentEvent,
        snapshot: &Snapshot<'_>,
    ) -> CheckResult {
        self.node_lifecycle.check_agent_event(node, nonce, event)?;
        self.event_clock += 1;
        match event {
            AgentEvent::EmptyScan(plugin) => {
                self.last_empty_scan
                    .insert(plugin.clone(), self.event_clock);
            }
            AgentEvent::EntitiesSaved { ids } => self.saved_entities.extend(ids.iter().cloned()),
            AgentEvent::EntityAttached { id, plugin } => {
                require("I9", self.is_recorded_and_saved(id), || {
                    format!("{node} re-created {id}, which no removal had recorded and saved")
                })?;
                check_recreated_entity(plugin, snapshot)?;
            }
            AgentEvent::EntityDeleted { id } => {
                require("I9", self.is_recorded_and_saved(id), || {
                    format!("{node} deleted {id}, which was not recorded and saved")
                })?
            }
            AgentEvent::SpecConflict(message) => {
                return Err(Violation::new("I8", format!("{node}: {message}")));
            }
            AgentEvent::FilesDeleted { plugin, placement } => {
                let is_needed = snapshot.machines[node].runs_placement(plugin, placement);
                require("I1", !is_needed, || {
                    format!("{node} deleted files of {plugin} that its workers need")
                })?;
                if must_keep_removal_order(node, generation, snapshot) {
                    check_purge(node, plugin, placement, snapshot)?;
                }
            }
            AgentEvent::Reloaded(reload) => {
                self.check_reload(node, generation, reload, snapshot)?
            }
            AgentEvent::RolledBack
            | AgentEvent::SpecRefused
            | AgentEvent::Fetched(_)
            | AgentEvent::ValuesTakenBack
            | AgentEvent::Abandoned
            | AgentEvent::BegunWhileHeld(_) => {}
        }
        Ok(())
    }

    fn is_recorded_and_saved(&self, entity: &str) -> bool {
        self.recorded_entities.contains(entity) && self.saved_entities.contains(entity)
    }

    fn check_reload(
        &mut self,
        node: &NodeId,
        generation: u64,
        reload: &Reload,
        snapshot: &Snapshot<'_>,
    ) -> CheckResult {
        let Reload { before, after, .. } = reload;
        check_loaded_releases(node, reload)?;
        for plugin in after.keys().filter(|plugin| !before.contains_key(*plugin)) {
            self.check_restore_order(node, plugin, snapshot)?;
        }
        if !must_keep_removal_order(node, generation, snapshot) {
            return Ok(());
        }

        for plugin in before.keys().filter(|plugin| !after.contains_key(*plugin)) {
            if snapshot.machines[node].has_admin_api {
                self.last_admin_drop
                    .insert(plugin.clone(), self.event_clock);
            }
            // A node may drop a plugin at any time to roll back an unverified change, or to leave.
            let was_verified = reload.proven.listed.contains_key(plugin);
            if was_verified && !self.node_lifecycle.was_leaving(node, generation) {
                self.check_drop_order(node, plugin, generation, snapshot)?;
            }
        }
        Ok(())
    }

    /// Checks a reload after which a verified plugin is no longer loaded.
    fn check_drop_order(
        &self,
        node: &NodeId,
        plugin: &PluginName,
        generation: u64,
        snapshot: &Snapshot<'_>,
    ) -> CheckResult {
        let Some(operation) = snapshot.latest_operation(plugin) else {
            return Ok(());
        };
        require("I2", allows_drop(operation, node, generation), || {
            format!("{node} dropped {plugin} before the detach barrier")
        })?;
        if operation.kind != OperationKind::Remove || snapshot.machines[node].has_admin_api {
            return Ok(());
        }

        // This node has no Admin API, so the nodes with one must have dropped the plugin already.
        // Only those count that were known when the removal was requested.
        let mut admin_nodes = self.admin_nodes.get(&operation.id).into_iter().flatten();
        let other = admin_nodes.find(|other| snapshot.has_loaded(other, plugin));
        require("I2", other.is_none(), || {
            format!(
                "{node} dropped {plugin} before {other:?}, whose Admin API still accepts entities \
                 of it"
            )
        })
    }

    /// Checks a plugin that was loaded again. After an aborted removal, nodes with an Admin API get
    /// the plugin last, because they accept entities of it.
    fn check_restore_order(
        &self,
        node: &NodeId,
        plugin: &PluginName,
        snapshot: &Snapshot<'_>,
    ) -> CheckResult {
        let Some(operation) = snapshot.cluster.operation_on(&group(), plugin) else {
            return Ok(());
        };
        let is_admin = self
            .admin_nodes
            .get(&operation.id)
            .is_some_and(|nodes| nodes.contains(node));
        if !super::is_aborted_removal(operation) || !is_admin {
            return Ok(());
        }

        let other = nodes_lacking_plugin(operation, snapshot)
            .find(|other| !snapshot.machines[other].has_admin_api);
        require("I2", other.is_none(), || {
            format!("{node} accepts entities of {plugin} again before {other:?} has it")
        })
    }
}

/// Whether the node has to drop plugins and delete files in the order of a removal. That holds only
/// for a node that takes part in operations, and follows a spec from after its acceptance.
fn must_keep_removal_order(node: &NodeId, generation: u64, snapshot: &Snapshot<'_>) -> bool {
    // While its name still belongs to a former pod, a new pod keeps the spec that it booted with.
    let is_waiting_pod = is_pod(node) && snapshot.machines[node].is_unaccepted;
    let follows_cluster = snapshot.is_member(node, generation);
    follows_cluster && !is_waiting_pod
}

/// Checks that a reload kept the unmanaged plugin, and loaded only requested or verified releases.
fn check_loaded_releases(node: &NodeId, reload: &Reload) -> CheckResult {
    let has_unmanaged = reload
        .after
        .keys()
        .any(|name| name.as_str() == UNMANAGED_PLUGIN);
    require("I14", has_unmanaged, || {
        format!("{node} lost the plugin that was listed by hand")
    })?;

    for (plugin, placement) in &reload.after {
        // Only plugins that kctl manages have a placement.
        if placement.is_none() {
            continue;
        }
        let spec = reload
            .spec
            .as_ref()
            .and_then(|spec| spec.plugins.get(plugin));
        let requested = spec
            .and_then(|spec| spec.enabled.as_ref())
            .map(ReleaseRef::placement);
        let proven = reload.proven.listed.get(plugin).map(ReleaseRef::placement);
        require(
            "I16",
            *placement == requested || *placement == proven,
            || format!("{node} runs a release of {plugin} that was not requested"),
        )?;
    }
    Ok(())
}

/// Whether the operation is in a state in which the node may unload its plugin.
fn allows_drop(operation: &Operation, node: &NodeId, generation: u64) -> bool {
    if operation.kind == OperationKind::Remove {
        let is_detached = operation
            .steps
            .iter()
            .any(|step| step.kind == StepKind::Detach && step.phase == StepPhase::Done);
        return is_detached && operation.phase != Phase::Compensated;
    }
    match operation.phase {
        Phase::RollingBack | Phase::Failed => true,
        // A pod that was silent during the rollback follows when it returns.
        Phase::Aborted if is_pod(node) => true,
        // A reinstalled node starts over, so it may lack the plugin until it is told to enable it.
        _ => is_yet_to_enable(operation, node, generation),
    }
}

/// Whether the node is in a wave of the install that has not dispatched it, or only after the
/// `generation` of the spec that the node follows.
fn is_yet_to_enable(install: &Operation, node: &NodeId, generation: u64) -> bool {
    install
        .steps_of(StepKind::Enable)
        .filter_map(|wave| wave.nodes.get(node))
        .any(|entry| entry.grant.is_none_or(|grant| grant.index > generation))
}

/// Checks files that a node deleted while their release is being removed from the group.
fn check_purge(
    node: &NodeId,
    plugin: &PluginName,
    placement: &Placement,
    snapshot: &Snapshot<'_>,
) -> CheckResult {
    let Some(operation) = snapshot.cluster.operation_on(&group(), plugin) else {
        return Ok(());
    };
    if operation.kind != OperationKind::Remove || operation.release != placement.digest {
        return Ok(());
    }

    let other = snapshot
        .known_machines()
        .find(|(other, machine)| {
            machine.runs_placement(plugin, placement)
                && !joined_during_purge(operation, other, snapshot)
        })
        .map(|(other, _)| other);
    require("I1", other.is_none(), || {
        format!("{node} deleted files of {plugin} while {other:?} runs it")
    })?;
    require("I1", operation.phase != Phase::RollingBack, || {
        format!("{node} deleted files of {plugin} although its removal was aborted")
    })?;
    require("I1", operation.is_past_point_of_no_return(), || {
        format!("{node} deleted files of {plugin} before the unload barrier")
    })
}

/// Whether the node was readmitted after the purge began, or is a pod that arrived after the unload
/// barrier. Such a node runs the plugin until its turn comes.
fn joined_during_purge(removal: &Operation, node: &NodeId, snapshot: &Snapshot<'_>) -> bool {
    let Some(record) = snapshot.cluster.nodes.get(node) else {
        return false;
    };
    let first_purge_grant = removal
        .steps
        .iter()
        .filter(|step| step.kind == StepKind::Purge && !step.is_over())
        .flat_map(|step| step.nodes.values())
        .filter_map(|entry| entry.grant)
        .min();
    let unloaded_at = removal
        .steps
        .iter()
        .rfind(|step| step.kind == StepKind::Disable)
        .and_then(|step| step.finished_at);

    let joined_after_purge_began = first_purge_grant.is_none_or(|grant| record.since > grant);
    let joined_after_unload = unloaded_at.is_some_and(|at| at <= record.joined_at);
    joined_after_purge_began || (is_pod(node) && joined_after_unload)
}

/// Checks an entity that was re-created: every node must run the plugin, or it could accept no
/// further change.
fn check_recreated_entity(plugin: &PluginName, snapshot: &Snapshot<'_>) -> CheckResult {
    let operation = snapshot.cluster.operation_on(&group(), plugin);
    let node = operation.and_then(|operation| nodes_lacking_plugin(operation, snapshot).next());
    require("I2", node.is_none(), || {
        format!("an entity of {plugin} was re-created, but {node:?} lacks the plugin")
    })
}

/// Nodes that the operation dispatched to disable or enable the plugin, and whose Kong runs without
/// it.
fn nodes_lacking_plugin<'a>(
    operation: &'a Operation,
    snapshot: &'a Snapshot<'_>,
) -> impl Iterator<Item = &'a NodeId> {
    let dispatched = operation.dispatched_nodes(&[StepKind::Disable, StepKind::Enable]);
    snapshot
        .known_machines()
        .filter(|(_, machine)| {
            machine.kong.is_up && !machine.kong.loaded.contains_key(&operation.plugin)
        })
        .map(|(node, _)| node)
        .filter(move |node| {
            dispatched.contains(*node) && !joined_after_its_steps(operation, node, snapshot)
        })
}

/// Whether the node was accepted after all steps that would wait for it. It then gets the plugin
/// while entities are being restored.
fn joined_after_its_steps(operation: &Operation, node: &NodeId, snapshot: &Snapshot<'_>) -> bool {
    let Some(record) = snapshot.cluster.nodes.get(node) else {
        return false;
    };
    for step in &operation.steps {
        let Some(entry) = step.nodes.get(node) else {
            continue;
        };
        let was_dispatched_since_joining = entry.grant.is_some_and(|grant| grant >= record.since);
        if !step.is_over() || was_dispatched_since_joining {
            return false;
        }
    }
    true
}
