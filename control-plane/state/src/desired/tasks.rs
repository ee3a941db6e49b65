//! Derives a node's tasks on Kong's plugin configurations, as part of its spec.
//!
//! - A [`ConfigTask`] writes the configurations that users manage with kctl.
//! - An [`EntityTask`] serves one operation. A removal deletes a plugin's configurations
//!   (`entities`), and its rollback or undo re-creates them.
//!
//! Usually only one node of a group, the *applier*, gets a task. The task's *grant* is the log
//! position of that decision. With a `hold`, a person forbids changes on a node or group.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::collections::BTreeSet;

use kctl_protocol::configs::ConfigTask;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::EntityTask;

use crate::state::configs::suspended_plugins;
use crate::state::entity_queue;
use crate::state::model::{ClusterState, Group, Plugin};
use crate::state::operation::{EntityWork, Operation};

/// The task to write or compare the group's managed configurations. It goes to the applier, or to
/// all nodes if each has its own declarative file.
pub(super) fn config_task(
    state: &ClusterState,
    group: &Group,
    node: &NodeId,
) -> Option<ConfigTask> {
    let revision = group.configs.current()?;
    let (applier, grant) = group.configs.applier.as_ref()?;
    let has_own_file = group.configs.in_files;
    let is_writer = applier == node || has_own_file;
    if !is_writer {
        return None;
    }

    // Once Kong has the revision, the agent only compares.
    let counts_as_applied = revision.applied.is_some()
        || (group.hold.is_some() && Mutant::HeldCountsAsApplied.is_planted());
    Some(ConfigTask {
        grant: *grant,
        revision: revision.number,
        set: revision.set,
        write: !counts_as_applied,
        // To heal is to revert what others change. An agent writes its file only with `heal`,
        // so a file always gets it. If the group does not want healing, `keeps_edits` limits it to
        // adding the configurations that the file lacks.
        heal: group.configs.heal || has_own_file,
        keeps_edits: has_own_file && !group.configs.heal,
        except: suspended_plugins(state, group),
        // An applied revision lists the configurations that Kong has rejected.
        refused: revision.applied.clone().unwrap_or_default(),
        // A hold on one node protects its file, but not the database that the group shares.
        held: group.hold.is_some() || (has_own_file && state.is_held(node)),
    })
}

/// The task of the operation whose turn it is. Among equals, the first of `plugins` gets it.
pub(super) fn choose_entity_task<'a>(
    state: &ClusterState,
    plugins: impl Iterator<Item = &'a Plugin>,
    node: &NodeId,
) -> Option<EntityTask> {
    let tasks = plugins.filter_map(|plugin| {
        let operation = state.running_operation(plugin)?;
        Some((operation, entity_task(operation, node)?))
    });
    let (_, task) = tasks.min_by_key(|(operation, _)| entity_queue::rank(operation))?;
    Some(task)
}

/// The node's tasks besides `first`. It works on all at once, so that their waits for Kong's
/// workers and for traffic overlap.
pub(super) fn list_more_tasks(
    state: &ClusterState,
    group: &Group,
    node: &NodeId,
    first: &EntityTask,
) -> Vec<EntityTask> {
    group
        .plugins
        .values()
        .filter_map(|plugin| state.running_operation(plugin))
        .filter(|operation| operation.id != first.operation)
        .filter_map(|operation| entity_task(operation, node))
        .collect()
}

/// The task to scan, delete or re-create the plugin's entities, if the node is the operation's
/// applier.
fn entity_task(operation: &Operation, node: &NodeId) -> Option<EntityTask> {
    let applier = operation
        .applier
        .as_ref()
        .filter(|applier| &applier.node == node)?;
    let work = operation.entity_work()?;
    let mut task = EntityTask {
        grant: applier.grant,
        operation: operation.id.clone(),
        plugin: operation.plugin.clone(),
        delete: BTreeSet::new(),
        attach: BTreeSet::new(),
        scan_only: false,
    };
    let recorded_ids = operation.entities.keys().cloned();
    match work {
        EntityWork::Detach => task.delete = recorded_ids.collect(),
        EntityWork::Attach => task.attach = recorded_ids.collect(),
        EntityWork::Scan => task.scan_only = true,
    }
    Some(task)
}
