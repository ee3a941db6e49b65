//! Derives the *spec* of each node, the state that its agent should reach, from the replicated
//! decisions. Specs are never stored.
//!
//! For each plugin, a spec says which releases' files the node keeps (`staged`) and which release
//! Kong loads (`enabled`). The *grant* is the log position of that decision; the agent quotes it in
//! its report.
//!
//! A plugin with an empty spec is to be removed. A plugin that the spec does not name is left
//! alone.
//!
//! A spec may also have a task on Kong's plugin configurations (`EntityTask`). Usually only one
//! node of a group, the *applier*, gets such a task.

mod plugin;
mod tasks;

use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::rehearsal::RehearsalTask;
use kctl_protocol::routes::revision_key;
use kctl_protocol::spec::{
    Grant, HoldSpec, NodeSpec, PluginSpec, Purpose, ReleaseRef, SignaturePolicy,
};

use self::plugin::{installed_release, plugin_spec};
use self::tasks::{choose_entity_task, config_task, list_more_tasks};
use crate::state::changes::progress;
use crate::state::model::{ClusterState, Group, Node, Plugin, Release};
use crate::state::operation::{Accepted, Operation, StepKind};
use crate::state::{find_conflict, leftovers};

/// The spec of `node`; empty for a node that is not registered.
pub fn node_spec(state: &ClusterState, node: &NodeId) -> NodeSpec {
    let mut spec = NodeSpec::empty(node.clone(), state.epoch, state.generation);
    // If a person has approved that the node moves here, name its former cluster, so that its agent
    // may leave that one.
    spec.supersedes = state.approved.get(node).copied();
    let Some(record) = state.nodes.get(node) else {
        return spec;
    };
    let Some(group) = state.groups.get(&record.group) else {
        return spec;
    };

    // A node that leaves the cluster either keeps its plugins or removes them all.
    if record.keeps_plugins() {
        // `released` tells the agent to stop managing the plugins. So the spec names none.
        return NodeSpec {
            released: true,
            ..spec
        };
    }
    spec.hold = record
        .hold
        .as_ref()
        .map(|hold| HoldSpec { drain: hold.drain });
    if let Some(grant) = record.leaving_grant() {
        add_removal_of_all_plugins(state, group, node, grant, &mut spec);
        return spec;
    }

    add_group_state(state, group, node, record, &mut spec);
    spec
}

/// Gives a node that stays in the cluster its group's configurations, plugins and tasks.
fn add_group_state(
    state: &ClusterState,
    group: &Group,
    node: &NodeId,
    record: &Node,
    spec: &mut NodeSpec,
) {
    spec.configs = config_task(state, group, node);
    if spec.configs.is_some() {
        // Name the plugins whose operations lack only a last comparison of their configurations.
        spec.finishing.clone_from(&group.configs.finishing);
        let unsettled = progress::list_unsettled(group).map(|revision| revision.number);
        let with_keys = unsettled.map(|number| (number, revision_key(&record.group, number)));
        spec.may_take_back = with_keys.collect();
    }
    spec.secrets = group.configs.list_secret_fields();

    // Leftovers are plugins that the group has removed without this node. They come first, so that
    // the group's entry for the same plugin replaces them.
    for (name, grant) in leftovers_on(group, node) {
        spec.plugins
            .insert(name.clone(), removal_spec(record.latest_grant(grant)));
    }
    for (name, plugin) in &group.plugins {
        add_plugin(state, node, record, name, plugin, spec);
    }
    postpone_conflicting_releases(state, group, spec);

    // Signatures follow the staged releases, so the plugins must be complete by now.
    let staged = spec.plugins.values().flat_map(|plugin| &plugin.staged);
    spec.signed = signature_policy(state, group, staged);

    // Several operations may have a task for the node, and one comes first. A tie goes to the
    // last plugin here, and to the first on a leaving node. Neither order may change, because
    // members of the control plane with different versions must derive the same spec.
    spec.task = choose_entity_task(state, group.plugins.values().rev(), node);
    if let Some(first) = &spec.task {
        spec.more_tasks = list_more_tasks(state, group, node, first);
    }
    // Without such a task, the node may search Kong for entities of the leftovers.
    if spec.task.is_none() && !group.leftovers.is_empty() {
        spec.task = leftovers::scan_task(state, &record.group, group, node);
    }
}

/// Makes a leaving node remove everything that kctl put there. If it is an applier, it keeps its
/// task.
fn add_removal_of_all_plugins(
    state: &ClusterState,
    group: &Group,
    node: &NodeId,
    grant: Grant,
    spec: &mut NodeSpec,
) {
    let leftovers = leftovers_on(group, node).map(|(name, _)| name);
    for name in group.plugins.keys().chain(leftovers) {
        spec.plugins.insert(name.clone(), removal_spec(grant));
    }
    spec.task = choose_entity_task(state, group.plugins.values(), node);
}

/// The plugins that were removed from the group but not yet from this node, each with its grant.
fn leftovers_on<'a>(
    group: &'a Group,
    node: &NodeId,
) -> impl Iterator<Item = (&'a PluginName, Grant)> {
    group
        .leftovers
        .iter()
        .filter_map(move |(name, nodes)| Some((name, *nodes.get(node)?)))
}

/// The spec of a plugin that is neither enabled nor staged.
fn removal_spec(grant: Grant) -> PluginSpec {
    PluginSpec {
        grant,
        ..PluginSpec::default()
    }
}

/// Adds one of the group's plugins to the spec, with what its running operation asks of the node.
fn add_plugin(
    state: &ClusterState,
    node: &NodeId,
    record: &Node,
    name: &PluginName,
    plugin: &Plugin,
    spec: &mut NodeSpec,
) {
    let operation = state.running_operation(plugin);
    let Some(plugin_spec) = plugin_spec(state, node, record, plugin, operation) else {
        return;
    };

    if let Some(operation) = operation {
        let mut waves = operation.steps_of(StepKind::Enable);
        // The grants are equal only while a wave is the latest step that the node was told to do.
        if waves.any(|wave| wave.grant_of(node) == Some(plugin_spec.grant)) {
            add_wave_options(operation, spec);
        }
        if let Some(task) = rehearsal_task(operation, node, plugin_spec.grant) {
            spec.rehearsals.insert(name.clone(), task);
        }
        // Tell the test of the new release that configurations may lose the values for which its
        // schema has no field.
        if operation.policy.drops_values && plugin_spec.preflight.is_some() {
            spec.may_drop_values.insert(name.clone());
        }
        let purpose = purpose_on(operation, node);
        // An ordinary change is the default, so the spec leaves it out.
        if !purpose.is_change() {
            spec.purposes.insert(name.clone(), purpose);
        }
    }
    spec.plugins.insert(name.clone(), plugin_spec);
}

/// The group's keys, and the signatures of `releases`.
pub fn signature_policy<'a>(
    state: &ClusterState,
    group: &Group,
    releases: impl IntoIterator<Item = &'a ReleaseRef>,
) -> SignaturePolicy {
    let signatures = releases.into_iter().filter_map(|release| {
        let signatures = &state.releases.get(&release.digest)?.signatures;
        (!signatures.is_empty()).then(|| (release.digest, signatures.clone()))
    });
    SignaturePolicy {
        keys: group.signers.clone(),
        signatures: signatures.collect(),
    }
}

/// Keeps the former release enabled where the new one would conflict with another plugin.
///
/// The operations of a batch reach a node one after another. Suppose that two plugins bring the
/// same Lua module, and both upgrades change it. Kong can load only one copy of the module, so the
/// first upgrade is postponed until the second has reached the node.
fn postpone_conflicting_releases(state: &ClusterState, group: &Group, spec: &mut NodeSpec) {
    // Postponing one release may put another one in conflict, so repeat until none is left.
    while let Some((name, plugin)) = group
        .plugins
        .iter()
        .find(|(name, plugin)| is_enabled_too_early(state, spec, name, plugin))
    {
        let former = installed_release(state, plugin, &spec.node);
        spec.plugins
            .entry(name.clone())
            .and_modify(|plugin_spec| plugin_spec.enabled = former);
    }
}

/// Whether `spec` enables a new release of a batch that conflicts with another enabled release.
fn is_enabled_too_early(
    state: &ClusterState,
    spec: &NodeSpec,
    name: &PluginName,
    plugin: &Plugin,
) -> bool {
    let is_in_batch = state
        .running_operation(plugin)
        .is_some_and(|operation| operation.batch.is_some());
    if !is_in_batch {
        return false;
    }
    let Some(release) = spec
        .plugins
        .get(name)
        .and_then(|plugin_spec| enabled_release(state, plugin_spec))
    else {
        return false;
    };

    let is_new = Some(release.digest) != plugin.release;
    let mut other_releases = spec
        .plugins
        .values()
        .filter_map(|other| enabled_release(state, other))
        .filter(|other| other.plugin != *name);
    is_new && other_releases.any(|other| find_conflict(release, other).is_some())
}

fn enabled_release<'a>(state: &'a ClusterState, spec: &PluginSpec) -> Option<&'a Release> {
    state.releases.get(&spec.enabled.as_ref()?.digest)
}

/// Why the node gets its release: as an ordinary change, or for example as a rescue. This follows
/// the last step that was dispatched to the node, so it changes only with the node's grant.
fn purpose_on(operation: &Operation, node: &NodeId) -> Purpose {
    let last_dispatched = operation
        .steps
        .iter()
        .rfind(|step| step.grant_of(node).is_some());
    match last_dispatched.map(|step| step.kind) {
        None => Purpose::Change,
        Some(_) if operation.policy.rehearsal_only => Purpose::DryRun,
        Some(StepKind::Restore | StepKind::Unstage) => Purpose::Rescue,
        Some(_) => operation.policy.purpose,
    }
}

/// Adds what the node does in the wave in which it loads the operation's release.
fn add_wave_options(operation: &Operation, spec: &mut NodeSpec) {
    let Operation { plugin, policy, .. } = operation;
    spec.enabling.insert(plugin.clone());
    if policy.is_watched() {
        spec.watch.insert(plugin.clone(), policy.probes.clone());
    }
    if policy.rolls_back_harm() {
        spec.may_roll_back.insert(plugin.clone());
    }
}

/// The task to compare both releases on test requests. Only the chosen node gets it, and only until
/// a later step gives that node a new `grant`.
fn rehearsal_task(operation: &Operation, node: &NodeId, grant: Grant) -> Option<RehearsalTask> {
    let rehearser = operation.rehearsal.as_ref()?.rehearser()?;
    let policy = &operation.policy;
    (rehearser.grant == grant && rehearser.node == *node).then(|| RehearsalTask {
        probes: policy.probes.clone(),
        intended: Accepted::collect_effects(&policy.accept),
    })
}
