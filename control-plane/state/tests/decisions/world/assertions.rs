//! Assertions about the [`World`]. Tests call the public ones. The world itself runs the others,
//! after each command and after each step of an agent.
//!
//! An *entity* is a plugin configuration in Kong. An agent's `staged` releases are those whose
//! files it has. An operation continues without an *excused* node, and includes only *staying*
//! nodes: those that are neither leaving, nor ephemeral and silent.

use kctl_protocol::audit::verify;
use kctl_protocol::digest::Digest;
use kctl_protocol::method::Method;
use kctl_protocol::name::NodeId;
use kctl_state::state::Command;
use kctl_state::state::operation::{OperationKind, StepKind};
use kctl_state::state::{ClusterState, LogStamp};

use super::agent::Agent;
use super::{World, group, plugin};

/// Verifying the whole audit chain is slow, so it happens only once in this many records.
const AUDIT_CHECK_INTERVAL: u64 = 64;

/// Asserts that nothing of the plugin is left: on no node, not in the state, and after a
/// removal no entity.
pub fn assert_plugin_gone(world: &World) {
    for (node, agent) in &world.agents {
        assert!(
            agent.loaded.is_none(),
            "seed {}: {node} still has it",
            world.seed
        );
        assert!(
            agent.staged.is_empty(),
            "seed {}: {node} still has it",
            world.seed
        );
    }
    assert!(
        world.state.plugin(&group(), &plugin()).is_none(),
        "seed {}",
        world.seed
    );
    if world.operation().kind == OperationKind::Remove {
        assert!(world.entities.is_empty(), "seed {}", world.seed);
    }
}

/// Asserts that every node runs this version, and has the files of no other.
pub fn assert_running_everywhere(world: &World, version: &str) {
    let digest = Digest::of(version.as_bytes());
    for (node, agent) in &world.agents {
        assert_eq!(
            agent.loaded.as_ref().map(|loaded| loaded.digest),
            Some(digest),
            "seed {}: {node}",
            world.seed
        );
        assert_eq!(agent.staged.len(), 1, "seed {}: {node}", world.seed);
    }
}

/// Like [`World::assert_running_everywhere`], but allows nodes that failed outside of an
/// operation.
pub fn assert_converged(world: &World, version: &str) {
    let digest = Digest::of(version.as_bytes());
    for (node, agent) in &world.agents {
        let grant = agent.plugin_spec().map(|spec| spec.grant);
        let failed = grant.is_some_and(|grant| agent.failures.contains_key(&grant));
        let loaded = agent.loaded.as_ref().map(|loaded| loaded.digest);
        assert!(
            loaded == Some(digest) || failed,
            "seed {}: {node}",
            world.seed
        );
    }
}

/// Asserts that every node has the plugin only by `method`.
pub fn assert_method_everywhere(world: &World, method: &Method) {
    let installed = world.state.plugin(&group(), &plugin()).unwrap();
    assert_eq!(&installed.method, method, "seed {}", world.seed);
    for (node, agent) in &world.agents {
        let loaded = agent.loaded.as_ref().map(|loaded| &loaded.method);
        assert_eq!(loaded, Some(method), "seed {}: {node}", world.seed);
        assert!(
            agent.staged.iter().all(|release| &release.method == method),
            "seed {}: {node}",
            world.seed
        );
    }
}

pub fn assert_files_everywhere(world: &World) {
    assert!(
        world.agents.values().all(|agent| !agent.staged.is_empty()),
        "seed {}",
        world.seed
    );
}

/// Asserts that every entity that may have been deleted exists again under its id.
pub fn assert_entities_restored(world: &World) {
    let operation = world.operation();
    for id in operation.entities.keys() {
        let may_be_missing =
            operation.refused.contains_key(id) || world.deleted_by_hand.contains(id);
        assert!(
            world.entities.contains(id) || may_be_missing,
            "seed {}: {id} is not back",
            world.seed
        );
    }
}

#[track_caller]
pub fn assert_waits_for(world: &World, reason: &str) {
    assert!(
        world.is_waiting_for(reason),
        "no {reason} in {:?}",
        world.waiting
    );
}

#[track_caller]
pub fn assert_leader_is_idle(world: &World) {
    let plan = kctl_rollout::plan(&world.state, &world.fleet, world.now);
    assert!(plan.commands.is_empty(), "seed {}: {plan:?}", world.seed);
}

/// Asserts that the command at `at` left one chained audit record if it changed the state, and
/// else none. A revision of configurations has one for each plugin.
pub(super) fn assert_audited(
    world: &World,
    before: &ClusterState,
    at: LogStamp,
    command: &Command,
) {
    let seed = world.seed;
    let old = &before.audit;
    let new = &world.state.audit;
    // Compare the two states without their clocks and audit logs.
    let without_bookkeeping = ClusterState {
        clock: before.clock,
        audit: old.clone(),
        ..world.state.clone()
    };
    let has_changed = without_bookkeeping != *before;
    let records = match command {
        _ if !has_changed => 0,
        Command::SetConfigs { revision, .. } => revision
            .edits
            .as_ref()
            .map_or(1, |edits| edits.by_plugin.len().max(1)),
        _ => 1,
    };
    assert_eq!(
        new.count,
        old.count + records as u64,
        "seed {seed}: one record for each change"
    );

    if has_changed && let Some(record) = new.recent.iter().nth_back(records - 1) {
        assert_eq!(record.seq, old.count + 1);
        assert_eq!(record.index, at.index);
        assert_eq!(record.previous, old.head);
    }
    if new.count.is_multiple_of(AUDIT_CHECK_INTERVAL) {
        let records: Vec<_> = new.recent.iter().map(|record| (**record).clone()).collect();
        assert_eq!(verify(&records).unwrap(), Some(new.head), "seed {seed}");
    }
}

/// Asserts that all nodes that had dropped the plugin have it again, now that `node` has
/// re-created an entity.
pub(super) fn assert_ready_for_entities(world: &World, node: &NodeId, agent: &Agent) {
    let excused = &world.operation().interventions.excused;
    let changed_nodes = world
        .operation()
        .dispatched_nodes(&[StepKind::Disable, StepKind::Enable]);
    // An agent is taken out of `world.agents` while it acts, so add it here.
    for (other, other_agent) in world.agents.iter().chain([(node, agent)]) {
        let needs_plugin = changed_nodes.contains(other)
            && !excused.contains_key(other)
            && world.state.is_staying(other);
        // kctl cannot know of a plugin that is removed from a Kong by hand at the same moment.
        if needs_plugin && !other_agent.lost {
            assert!(
                other_agent.loaded.is_some(),
                "seed {}: {node} re-created an entity, but {other} lacks the plugin",
                world.seed
            );
        }
    }
}

/// Asserts that the node has the files of what it runs, and deletes none while another node
/// runs them.
pub(super) fn assert_files_kept(world: &World, node: &NodeId, agent: &Agent) {
    let seed = world.seed;
    if let Some(loaded) = &agent.loaded {
        assert!(
            agent.staged.contains(loaded),
            "seed {seed}: {node} lost the files of what it runs"
        );
    }

    // A leaving node may delete its files early, because it will not need them again.
    let is_leaving = |id: &NodeId| {
        world
            .state
            .nodes
            .get(id)
            .is_none_or(|record| record.leaving.is_some())
    };
    let has_deleted_files = agent.has_had_files && agent.staged.is_empty();
    let has_finished_removal = world.operation().kind == OperationKind::Remove && has_deleted_files;
    if !has_finished_removal || is_leaving(node) {
        return;
    }
    let excused = &world.operation().interventions.excused;
    for (other, other_agent) in &world.agents {
        if !excused.contains_key(other) && !is_leaving(other) {
            assert!(
                other_agent.loaded.is_none(),
                "seed {seed}: {node} deleted files while {other} runs the plugin"
            );
        }
    }
}
