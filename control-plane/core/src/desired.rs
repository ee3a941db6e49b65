//! Derives the *spec* of each node, the state that its agent should reach, from the replicated
//! decisions. Specs are never stored.
//!
//! For each plugin, a spec says which releases' files the node keeps (`staged`) and which release
//! Kong loads (`enabled`). That starts as the installed release, and each step of a running
//! operation that was dispatched to the node changes it. The *grant* is the log position of the
//! decision; the agent quotes it in its report.
//!
//! A plugin with an empty spec is to be removed. A plugin that the spec does not name is left
//! alone.
//!
//! A spec may also have a task on Kong's plugin configurations (*entities*). Usually only one node
//! of a group, the *applier*, gets such a task. A removal deletes the entities in its *detach*
//! step, and an *attach* step re-creates them.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::collections::BTreeSet;

use kctl_shared::configs::ConfigTask;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::rehearsal::{IntendedEffects, RehearsalTask};
use kctl_shared::spec::{
    EntityTask, Grant, HoldSpec, NodeSpec, PluginSpec, Purpose, ReleaseRef, SignaturePolicy,
};

use crate::state::configs::suspended_plugins;
use crate::state::model::{ClusterState, Group, Node, Plugin, Release};
use crate::state::operation::{
    Accepted, EntityWork, Operation, OperationKind, Phase, Step, StepKind, StepPhase,
};
use crate::state::{entity_queue, find_conflict, leftovers};

/// The spec of `node`; empty for a node that is not registered.
pub fn node_spec(state: &ClusterState, node: &NodeId) -> NodeSpec {
    let mut spec = NodeSpec::empty(node.clone(), state.epoch, state.generation);
    // A node that was approved to move here may leave its former cluster, which has this epoch.
    spec.supersedes = state.approved.get(node).copied();
    let Some(record) = state.nodes.get(node) else {
        return spec;
    };
    let Some(group) = state.groups.get(&record.group) else {
        return spec;
    };

    // Nodes that leave the cluster get none of the group's releases or configurations.
    if record.keeps_plugins() {
        // Agents of every version leave the plugins alone that a spec does not name.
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

    spec.configs = config_task(state, group, node);
    if spec.configs.is_some() {
        // The operations of these plugins wait for the result of the task.
        spec.finishing.clone_from(&group.configs.finishing);
    }
    spec.secrets.clone_from(&group.configs.secrets);

    // Leftovers are plugins that the group has removed without this node. They come first, so that
    // the group's entry for the same plugin replaces them.
    for (name, grant) in leftovers_on(group, node) {
        spec.plugins
            .insert(name.clone(), removal_spec(record.latest_grant(grant)));
    }
    for (name, plugin) in &group.plugins {
        add_plugin(state, node, record, name, plugin, &mut spec);
    }
    postpone_conflicting_releases(state, group, &mut spec);

    // Signatures follow the staged releases, so the plugins must be complete by now.
    spec.signed = signature_policy(state, group, &spec);

    // A node has one entity task. An operation's task takes precedence over the search for
    // leftovers.
    // The order is reversed to agree with older members, which give the task to the last plugin.
    spec.task = choose_entity_task(state, group.plugins.values().rev(), node);
    if spec.task.is_none() && !group.leftovers.is_empty() {
        spec.task = leftovers::scan_task(state, &record.group, group, node);
    }
    spec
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
        if is_checked_on_traffic(operation, node, plugin_spec.grant) {
            spec.watch
                .insert(name.clone(), operation.policy.probes.clone());
        }
        if let Some(task) = rehearsal_task(operation, node, plugin_spec.grant) {
            spec.rehearsals.insert(name.clone(), task);
        }
        if operation.policy.drops_values && plugin_spec.preflight.is_some() {
            spec.may_drop_values.insert(name.clone());
        }
        let purpose = purpose_on(operation, node);
        if !purpose.is_change() {
            spec.purposes.insert(name.clone(), purpose);
        }
    }
    spec.plugins.insert(name.clone(), plugin_spec);
}

/// The group's keys, and the signatures of all releases that `spec` stages.
fn signature_policy(state: &ClusterState, group: &Group, spec: &NodeSpec) -> SignaturePolicy {
    let staged_releases = spec.plugins.values().flat_map(|plugin| &plugin.staged);
    let signatures = staged_releases.filter_map(|release| {
        let signatures = &state.releases.get(&release.digest)?.signatures;
        (!signatures.is_empty()).then(|| (release.digest, signatures.clone()))
    });
    SignaturePolicy {
        keys: group.signers.clone(),
        signatures: signatures.collect(),
    }
}

/// The node's spec for one plugin. Returns `None` if the plugin does not concern this node.
fn plugin_spec(
    state: &ClusterState,
    node: &NodeId,
    record: &Node,
    plugin: &Plugin,
    operation: Option<&Operation>,
) -> Option<PluginSpec> {
    // An agent that has replaced another installation takes over the plugins from before its time.
    let replaces_former_agent = record.succeeds;
    let is_plugin_older_than_agent = plugin.grant < record.since;
    let mut spec = PluginSpec {
        grant: record.latest_grant(plugin.grant),
        adopt: replaces_former_agent && is_plugin_older_than_agent,
        ..PluginSpec::default()
    };

    // Start from the installed release. A running operation overrides it below.
    if !operation.is_some_and(|operation| has_joined_after_detach(record, operation)) {
        spec.enabled = installed_release(state, plugin, node);
        spec.staged.extend(spec.enabled.clone());
    }
    let mut is_concerned = spec.enabled.is_some();
    let Some(operation) = operation else {
        return is_concerned.then_some(spec);
    };

    let release = state.release_ref(operation.subject_release());
    if let Some(grant) = grant_after_last_wave(operation, node, record) {
        spec.grant = grant;
        spec.enabled = release.clone();
        spec.staged.extend(release.clone());
        is_concerned = true;
    }

    // Each step that was dispatched to the node changes its spec; the last one decides.
    let previous = match operation.former_release() {
        Some(installed) if plugin.target.includes(node) => state.release_ref(installed),
        _ => None,
    };
    for step in &operation.steps {
        let Some(grant) = grant_in_step(step, node, record) else {
            continue;
        };
        is_concerned = true;
        spec.grant = grant;
        apply_step(
            &mut spec,
            operation,
            node,
            step.kind,
            release.as_ref(),
            previous.as_ref(),
        );
    }
    is_concerned.then_some(spec)
}

/// Changes `spec` as a step of this `kind` asks. The operation installs or removes `release`, and a
/// rollback returns the node to `previous`.
fn apply_step(
    spec: &mut PluginSpec,
    operation: &Operation,
    node: &NodeId,
    kind: StepKind,
    release: Option<&ReleaseRef>,
    previous: Option<&ReleaseRef>,
) {
    spec.operation = operation.id.clone();
    // Clear the options of a preflight (the test of a release before Kong gets it). They apply only
    // while that is the node's latest step.
    spec.preflight = None;
    spec.boot = false;
    spec.force_config = false;

    match kind {
        StepKind::Stage => spec.staged.extend(release.cloned()),
        StepKind::Preflight => {
            spec.staged.extend(release.cloned());
            spec.preflight = release.cloned();
            spec.boot = operation.needs_scratch_kong_on(node);
            spec.force_config = operation.force_config;
        }
        StepKind::Enable => {
            spec.staged.extend(release.cloned());
            spec.enabled = release.cloned();
            spec.adopt |= operation.adopt;
        }
        // These change only entities.
        StepKind::Detach | StepKind::Attach => {}
        StepKind::Disable => {
            // Files stay until no node runs them, including files that a node already had when it
            // joined.
            spec.staged.extend(release.cloned());
            spec.enabled = None;
        }
        StepKind::Purge => {
            spec.enabled = None;
            spec.staged.clear();
        }
        StepKind::Restore => spec.enabled = previous.cloned(),
        StepKind::Unstage => {
            spec.enabled = previous.cloned();
            spec.staged = previous.into_iter().cloned().collect();
        }
    }
}

/// The release that the node runs while no operation changes it.
fn installed_release(state: &ClusterState, plugin: &Plugin, node: &NodeId) -> Option<ReleaseRef> {
    if !plugin.target.includes(node) {
        return None;
    }
    state.release_ref(plugin.installed()?)
}

/// The grant under which a node enables the release if it joins too late for any wave.
fn grant_after_last_wave(operation: &Operation, node: &NodeId, record: &Node) -> Option<Grant> {
    let installs = operation.kind != OperationKind::Remove && !operation.policy.rehearsal_only;
    if !installs || !operation.target.includes(node) {
        return None;
    }
    match operation.current_step() {
        // An undo is re-creating entities, and the node needs the plugin for them.
        Some(step) if step.kind == StepKind::Attach => Some(operation.applier.as_ref()?.grant),
        // All steps are over, so the group is about to have the release. An ephemeral node that
        // arrives now must not drop it.
        None if operation.phase == Phase::Progressing => record.arrival_grant(),
        _ => None,
    }
}

/// The grant with which the step was dispatched to the node. A node that left and joined again
/// starts over, so earlier dispatches do not count.
fn grant_in_step(step: &Step, node: &NodeId, record: &Node) -> Option<Grant> {
    let entry = step.nodes.get(node)?;
    let grant = entry.grant?;
    let is_before_join = entry.dispatched_at? < record.joined_at;
    // An ephemeral node may return before the clock has moved, so compare log positions too.
    let is_before_arrival = record
        .arrival_grant()
        .is_some_and(|arrival| grant <= arrival);
    if is_before_join || is_before_arrival {
        return None;
    }
    Some(grant)
}

/// Keeps the former release enabled where the new one would conflict with another plugin.
///
/// The operations of a batch reach a node one after another. A release that shares a module with
/// another plugin is enabled only while that plugin's release has the same module, so that Kong can
/// load every spec.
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
    if state
        .running_operation(plugin)
        .is_none_or(|operation| operation.batch.is_none())
    {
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

/// Whether `grant` lets the node enable a release that the operation watches on traffic.
fn is_checked_on_traffic(operation: &Operation, node: &NodeId, grant: Grant) -> bool {
    operation.policy.is_watched()
        && operation
            .steps_of(StepKind::Enable)
            .any(|wave| wave.grant_of(node) == Some(grant))
}

/// The task to rehearse the upgrade, if the node got it with `grant`.
fn rehearsal_task(operation: &Operation, node: &NodeId, grant: Grant) -> Option<RehearsalTask> {
    let rehearser = operation.rehearsal.as_ref()?.rehearser()?;
    let policy = &operation.policy;
    (rehearser.grant == grant && rehearser.node == *node).then(|| RehearsalTask {
        probes: policy.probes.clone(),
        intended: IntendedEffects {
            open: policy.accept.contains(&Accepted::Open),
            rejections: policy.accept.contains(&Accepted::Rejections),
            slower: policy.accept.contains(&Accepted::Slower),
        },
    })
}

/// Whether the node joined a removal after the detach step. It does not get the plugin any more.
/// Files that it already had stay until a step removes them or the removal is aborted.
fn has_joined_after_detach(record: &Node, operation: &Operation) -> bool {
    operation.kind == OperationKind::Remove
        && operation.phase != Phase::RollingBack
        && operation
            .steps_of(StepKind::Detach)
            .any(|step| step.phase == StepPhase::Done && step.finished_at <= Some(record.joined_at))
}

/// The task to write or compare the group's managed configurations. It goes to the applier, or to
/// all nodes if each has its own declarative file.
fn config_task(state: &ClusterState, group: &Group, node: &NodeId) -> Option<ConfigTask> {
    let revision = group.configs.current()?;
    let (applier, grant) = group.configs.applier.as_ref()?;
    if applier != node && !group.configs.in_files {
        return None;
    }

    // Once Kong has the revision, the task is only to compare, and with `heal` to undo the changes
    // of others. `applied` then holds the configurations that Kong has refused.
    let counts_as_applied = revision.applied.is_some()
        || (group.hold.is_some() && Mutant::HeldCountsAsApplied.is_planted());
    Some(ConfigTask {
        grant: *grant,
        revision: revision.number,
        set: revision.set,
        write: !counts_as_applied,
        heal: group.configs.heal || group.configs.in_files,
        except: suspended_plugins(state, group),
        refused: revision.applied.clone().unwrap_or_default(),
        held: group.hold.is_some() || (group.configs.in_files && state.is_held(node)),
    })
}

/// The task of the operation whose turn it is. Among equals, the first of `plugins` gets it.
fn choose_entity_task<'a>(
    state: &ClusterState,
    plugins: impl Iterator<Item = &'a Plugin>,
    node: &NodeId,
) -> Option<EntityTask> {
    let mut tasks = plugins.filter_map(|plugin| {
        let operation = state.running_operation(plugin)?;
        Some((operation, entity_task(operation, node)?))
    });
    // Older members go by the order of `plugins` alone, and all members must derive the same spec.
    let (_, task) = if entity_queue::is_ordered(state) {
        tasks.min_by_key(|(operation, _)| entity_queue::rank(operation))?
    } else {
        tasks.next()?
    };
    Some(task)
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
        EntityWork::Watch => task.scan_only = true,
    }
    Some(task)
}
