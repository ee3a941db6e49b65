//! Derives the spec of each node from the replicated decisions. Specs are never stored.

use kctl_shared::configs::ConfigTask;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::spec::{
    EntityTask, Grant, HoldSpec, NodeSpec, PluginSpec, Purpose, SignaturePolicy,
};

use crate::state::configs::suspended;
use crate::state::ephemeral::{self, EphemeralAgent};
use crate::state::model::{ClusterState, Group, Node, Plugin};
use crate::state::operation::{
    EntityWork, Operation, OperationKind, Phase, Step, StepKind, StepPhase,
};
use crate::state::{conflict, leftovers};

/// The spec of `node`; empty for a node that is not registered.
pub fn node_spec(state: &ClusterState, node: &NodeId) -> NodeSpec {
    let mut spec = NodeSpec::empty(node.clone(), state.epoch, state.generation);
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
    spec.hold = record.hold.as_ref().map(|h| HoldSpec { drain: h.drain });
    if let Some(grant) = record.leaves_under() {
        // A leaving node removes everything that kctl put there.
        let nothing = |name: &PluginName| {
            (
                name.clone(),
                PluginSpec {
                    grant,
                    ..PluginSpec::default()
                },
            )
        };
        let left = group
            .leftovers
            .iter()
            .filter(|(_, nodes)| nodes.contains_key(node));
        spec.plugins = group
            .plugins
            .keys()
            .chain(left.map(|(name, _)| name))
            .map(nothing)
            .collect();
        spec.task = group
            .plugins
            .values()
            .find_map(|p| entity_task(state.operations.get(p.operation.as_ref()?)?, node));
        return spec;
    }

    spec.configs = config_task(state, group, node);
    if spec.configs.is_some() {
        spec.finishing.clone_from(&group.configs.finishing);
    }
    spec.secrets.clone_from(&group.configs.secrets);

    // Leftovers come first, so that the group's entry for the same plugin replaces them.
    for (name, nodes) in &group.leftovers {
        if let Some(grant) = nodes.get(node) {
            // Neither listed nor staged: the result that the operation would have had on this node.
            spec.plugins.insert(
                name.clone(),
                PluginSpec {
                    grant: record.retried(*grant),
                    ..PluginSpec::default()
                },
            );
        }
    }
    for (name, plugin) in &group.plugins {
        let operation = plugin
            .operation
            .as_ref()
            .and_then(|id| state.operations.get(id));
        if let Some(plugin_spec) = plugin_spec(state, node, plugin, operation) {
            if let Some(operation) = operation.filter(|o| is_watched(o, node, plugin_spec.grant)) {
                spec.watch
                    .insert(name.clone(), operation.policy.probes.clone());
            }
            let purpose =
                operation.map_or(Purpose::Change, |operation| purpose_on(operation, node));
            if !purpose.is_change() {
                spec.purposes.insert(name.clone(), purpose);
            }
            spec.plugins.insert(name.clone(), plugin_spec);
        }
        if let Some(task) = operation.and_then(|o| entity_task(o, node)) {
            spec.task = Some(task);
        }
    }

    hold_back_conflicts(state, group, &mut spec);

    // Signatures follow the staged releases, so the plugins must be complete by now.
    let named = spec.plugins.values().flat_map(|plugin| &plugin.staged);
    let signatures = named.filter_map(|release| {
        let signatures = &state.releases.get(&release.digest)?.signatures;
        (!signatures.is_empty()).then(|| (release.digest, signatures.clone()))
    });
    spec.signed = SignaturePolicy {
        keys: group.signers.clone(),
        signatures: signatures.collect(),
    };

    // A node has one entity task. An operation's task takes precedence over the search for leftovers.
    if spec.task.is_none() && !group.leftovers.is_empty() {
        spec.task = leftovers::watch(state, &record.group, group, node);
    }
    spec
}

/// The spec with which the Kong of an ephemeral node starts, whether the node is registered or not.
pub fn boot_spec(state: &ClusterState, node: &NodeId, agent: EphemeralAgent) -> NodeSpec {
    let known = state.nodes.get(node);
    if known.is_some_and(|known| known.nonce == agent.start.nonce && known.silent_since().is_none())
    {
        return node_spec(state, node);
    }
    // Tasks are addressed to a name, which may still belong to another agent.
    NodeSpec {
        task: None,
        configs: None,
        ..node_spec(&ephemeral::as_if_arrived(state, node, agent), node)
    }
}

fn plugin_spec(
    state: &ClusterState,
    node: &NodeId,
    plugin: &Plugin,
    operation: Option<&Operation>,
) -> Option<PluginSpec> {
    let record = state.nodes.get(node);
    let anew = record.and_then(|n| n.anew).unwrap_or_default();
    let joined = record.map(|n| n.joined_at);
    let mut spec = PluginSpec {
        grant: plugin.grant.max(anew),
        // Take over what the former installation of this node's agent had listed.
        adopt: record.is_some_and(|n| n.succeeds && plugin.grant < n.since),
        ..PluginSpec::default()
    };

    // Start from the installed release. A running operation overrides it below.
    let at_rest = plugin
        .installed()
        .filter(|_| plugin.target.includes(node) && !comes_late(state, node, operation));
    let at_rest = at_rest.and_then(|installed| state.release_ref(installed));
    let mut named = at_rest.is_some();
    spec.staged.extend(at_rest.clone());
    spec.enabled = at_rest;
    let Some(operation) = operation else {
        return named.then_some(spec);
    };

    // A node that joins while an undo re-creates entities is named by no step, but needs the plugin for those entities.
    let joins = operation
        .current()
        .is_some_and(|s| s.kind == StepKind::Attach)
        && operation.kind != OperationKind::Remove
        && operation.target.includes(node);
    let joins_under = operation
        .applier
        .as_ref()
        .filter(|_| joins)
        .map(|applier| applier.grant);
    // Neither does a step name an ephemeral node that arrives after the last wave. It must not drop what the group now has.
    let has_succeeded = operation.current().is_none()
        && operation.phase == Phase::Progressing
        && operation.kind != OperationKind::Remove
        && operation.target.includes(node);
    let arrived = record.and_then(Node::arrived);
    if let Some(grant) = joins_under.or(arrived.filter(|_| has_succeeded)) {
        spec.grant = grant;
        spec.enabled = state.release_ref(operation.subject());
        spec.staged.extend(spec.enabled.clone());
        named = true;
    }

    // Each step that was dispatched to the node changes its spec; the last one decides.
    let release = state.release_ref(operation.subject());
    let previous = operation.before().filter(|_| plugin.target.includes(node));
    let previous = previous.and_then(|installed| state.release_ref(installed));
    for step in &operation.steps {
        // A node that left and joined again starts over: ignore earlier dispatches.
        // An ephemeral one may return before the clock has moved.
        let entry = step
            .nodes
            .get(node)
            .filter(|n| n.dispatched_at >= joined && n.grant > arrived);
        let Some(grant) = entry.and_then(|n| n.grant) else {
            continue;
        };
        named = true;
        spec.grant = grant;
        spec.operation = operation.id.clone();
        (spec.preflight, spec.boot, spec.force_config) = (None, false, false);

        match step.kind {
            StepKind::Stage => spec.staged.extend(release.clone()),
            StepKind::Preflight => {
                spec.staged.extend(release.clone());
                spec.preflight = release.clone();
                spec.boot = operation.boots_on(node);
                spec.force_config = operation.force_config;
            }
            StepKind::Enable => {
                spec.staged.extend(release.clone());
                spec.enabled = release.clone();
                spec.adopt |= operation.adopt;
            }
            StepKind::Detach | StepKind::Attach => {}
            StepKind::Disable => {
                // Files stay until no node runs them, including files that a node already had when it joined.
                spec.staged.extend(release.clone());
                spec.enabled = None;
            }
            StepKind::Purge => {
                spec.enabled = None;
                spec.staged.clear();
            }
            StepKind::Restore => spec.enabled = previous.clone(),
            StepKind::Unstage => {
                spec.enabled = previous.clone();
                spec.staged = previous.iter().cloned().collect();
            }
        }
    }
    named.then_some(spec)
}

/// The operations of a batch reach a node one after another. A release that shares a module with another plugin is enabled only
/// while that plugin's release has the same module, so that Kong can load every spec.
fn hold_back_conflicts(state: &ClusterState, group: &Group, spec: &mut NodeSpec) {
    let enabled = |plugin: &PluginSpec| state.releases.get(&plugin.enabled.as_ref()?.digest);
    let is_early = |spec: &NodeSpec, name: &PluginName, plugin: &Plugin| {
        state
            .operations
            .get(plugin.operation.as_ref()?)?
            .batch
            .as_ref()?;
        let new = enabled(spec.plugins.get(name)?).filter(|r| Some(r.digest) != plugin.release)?;
        let mut others = spec
            .plugins
            .values()
            .filter_map(enabled)
            .filter(|other| other.plugin != *name);
        others.find_map(|other| conflict(new, other))
    };

    while let Some((name, plugin)) = group
        .plugins
        .iter()
        .find(|(n, p)| is_early(spec, n, p).is_some())
    {
        let former = plugin
            .installed()
            .filter(|_| plugin.target.includes(&spec.node));
        let former = former.and_then(|installed| state.release_ref(installed));
        spec.plugins
            .entry(name.clone())
            .and_modify(|held| held.enabled = former);
    }
}

/// The purpose of the last step that was dispatched to the node. So it changes only with the node's grant.
fn purpose_on(operation: &Operation, node: &NodeId) -> Purpose {
    let is_dispatched = |step: &&Step| {
        step.nodes
            .get(node)
            .is_some_and(|entry| entry.grant.is_some())
    };
    match operation
        .steps
        .iter()
        .rfind(is_dispatched)
        .map(|step| step.kind)
    {
        None => Purpose::Change,
        Some(StepKind::Restore | StepKind::Unstage) => Purpose::Rescue,
        Some(_) => operation.policy.purpose,
    }
}

/// Whether `grant` lets the node enable a release that the operation watches on traffic.
fn is_watched(operation: &Operation, node: &NodeId, grant: Grant) -> bool {
    let enables = |s: &Step| {
        s.kind == StepKind::Enable && s.nodes.get(node).is_some_and(|n| n.grant == Some(grant))
    };
    operation.policy.watches() && operation.steps.iter().any(enables)
}

/// Whether the node joined a removal after the detach step. It does not get the plugin any more. Files that it already
/// had stay until a step removes them or the removal is aborted.
fn comes_late(state: &ClusterState, node: &NodeId, operation: Option<&Operation>) -> bool {
    let Some(joined) = state.nodes.get(node).map(|n| n.joined_at) else {
        return false;
    };
    let detached = |s: &Step| {
        s.kind == StepKind::Detach && s.phase == StepPhase::Done && s.finished_at <= Some(joined)
    };
    let removal =
        operation.filter(|o| o.kind == OperationKind::Remove && o.phase != Phase::RollingBack);
    removal.is_some_and(|o| o.steps.iter().any(detached))
}

fn config_task(state: &ClusterState, group: &Group, node: &NodeId) -> Option<ConfigTask> {
    let revision = group.configs.current()?;
    let works = |applier: &NodeId| applier == node || group.configs.in_files;
    let (_, grant) = group
        .configs
        .applier
        .as_ref()
        .filter(|(applier, _)| works(applier))?;
    Some(ConfigTask {
        grant: *grant,
        revision: revision.number,
        set: revision.set,
        write: revision.applied.is_none()
            && !(group.hold.is_some() && Mutant::HeldCountsAsApplied.is_planted()),
        heal: group.configs.heal || group.configs.in_files,
        except: suspended(state, group),
        refused: revision.applied.clone().unwrap_or_default(),
        held: group.hold.is_some() || (group.configs.in_files && state.is_held(node)),
    })
}

fn entity_task(operation: &Operation, node: &NodeId) -> Option<EntityTask> {
    let applier = operation.applier.as_ref().filter(|a| &a.node == node)?;
    let work = operation.entity_work()?;
    let recorded = |wanted| {
        operation
            .entities
            .keys()
            .filter(move |_| work == wanted)
            .cloned()
            .collect()
    };
    Some(EntityTask {
        grant: applier.grant,
        operation: operation.id.clone(),
        plugin: operation.plugin.clone(),
        delete: recorded(EntityWork::Detach),
        attach: recorded(EntityWork::Attach),
        scan_only: work == EntityWork::Watch,
    })
}
