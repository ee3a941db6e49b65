//! Computes the desired state (*spec*) with which the Kong of an ephemeral node, such as a
//! container, starts.
//!
//! Such a node joins its group's running operations when it registers. If it has not registered
//! yet, that is simulated on a partial copy of the state, to see which plugins it will get.

use std::collections::BTreeMap;

use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::spec::NodeSpec;

use super::{EphemeralAgent, arrive};
use crate::desired::node_spec;
use crate::state::command::LogStamp;
use crate::state::model::{ClusterState, NodeFacts};
use crate::state::operation::StepKind;

/// The spec with which the Kong of an ephemeral node starts, whether the node is registered or not.
pub fn boot_spec(state: &ClusterState, node: &NodeId, agent: EphemeralAgent) -> NodeSpec {
    // The nonce identifies the installation of the agent. Operations go on without a node that has
    // stopped reporting (`silent_since`), so it has to arrive again.
    let is_registered = state
        .nodes
        .get(node)
        .is_some_and(|record| record.nonce == agent.start.nonce && record.silent_since().is_none());
    if is_registered {
        return node_spec(state, node);
    }

    // Leave out the tasks that write Kong's plugin configurations: another agent may still work on
    // them under the same node name.
    NodeSpec {
        task: None,
        more_tasks: Vec::new(),
        configs: None,
        ..node_spec(&simulate_arrival(state, node, agent), node)
    }
}

/// Returns a partial copy of the state in which the agent has arrived.
fn simulate_arrival(state: &ClusterState, node: &NodeId, agent: EphemeralAgent) -> ClusterState {
    let mut copy = copy_excerpt(state, node, &agent.group);
    let at = LogStamp {
        index: state.generation,
        offset: 0,
        proposed_at: state.clock,
    };
    arrive(&mut copy, at, node, agent, NodeFacts::default());
    copy
}

/// Copies what the arrival of `node` and its plugins depend on: the group, its running operations
/// and their releases.
fn copy_excerpt(state: &ClusterState, node: &NodeId, group: &GroupName) -> ClusterState {
    let groups = copy_entries(&state.groups, [group]);
    let plugins = || groups.values().flat_map(|group| group.plugins.values());
    let operations = copy_entries(
        &state.operations,
        plugins().filter_map(|plugin| plugin.operation.as_ref()),
    );

    let installed = plugins().filter_map(|plugin| plugin.release.as_ref());
    let changing = operations
        .values()
        .flat_map(|operation| operation.previous.iter().chain([&operation.release]));
    let releases = copy_entries(&state.releases, installed.chain(changing));

    // In a removal, nodes with an Admin API unload the plugin first. So choosing this node's step
    // needs the records of the other nodes.
    let unload_steps = operations
        .values()
        .flat_map(|operation| &operation.steps)
        .filter(|step| step.kind == StepKind::Disable);
    let nodes = copy_entries(
        &state.nodes,
        unload_steps
            .flat_map(|step| step.nodes.keys())
            .chain([node]),
    );

    ClusterState {
        epoch: state.epoch,
        generation: state.generation,
        clock: state.clock,
        approved: copy_entries(&state.approved, [node]),
        groups,
        operations,
        releases,
        nodes,
        ..ClusterState::default()
    }
}

fn copy_entries<'a, K: Ord + Clone + 'a, V: Clone>(
    from: &BTreeMap<K, V>,
    keys: impl IntoIterator<Item = &'a K>,
) -> BTreeMap<K, V> {
    keys.into_iter()
        .filter_map(|key| Some((key.clone(), from.get(key)?.clone())))
        .collect()
}
