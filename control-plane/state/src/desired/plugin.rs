//! Derives what one node should do with one plugin: which releases' files it keeps (`staged`), and
//! which release its Kong loads (`enabled`).
//!
//! Both start as the installed release. Then each step of the running operation that was dispatched
//! to the node changes them. The *grant* is the log position of the latest such decision.
//!
//! [`StepKind`] says what each step does.

use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{Grant, PluginSpec, ReleaseRef};

use crate::state::model::{ClusterState, Node, Plugin};
use crate::state::operation::{
    Operation, OperationKind, OperationStep, Phase, StepKind, StepPhase,
};

/// The node's spec for one plugin. Returns `None` if the plugin does not concern this node.
pub(super) fn plugin_spec(
    state: &ClusterState,
    node: &NodeId,
    record: &Node,
    plugin: &Plugin,
    operation: Option<&Operation>,
) -> Option<PluginSpec> {
    let mut spec = base_spec(state, node, record, plugin, operation);
    let is_installed = spec.enabled.is_some();
    let Some(operation) = operation else {
        return is_installed.then_some(spec);
    };

    let release = state.release_ref(operation.subject_release());
    let previous = match operation.former_release() {
        Some(installed) if plugin.target.includes(node) => state.release_ref(installed),
        _ => None,
    };

    let mut is_in_operation = false;
    if let Some(grant) = grant_after_last_wave(operation, node, record) {
        is_in_operation = true;
        spec.grant = grant;
        spec.enabled = release.clone();
        spec.staged.extend(release.clone());
    }
    // Each step that was dispatched to the node changes its spec; the last one decides.
    for step in &operation.steps {
        let Some(grant) = grant_in_step(step, node, record) else {
            continue;
        };
        is_in_operation = true;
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
    (is_installed || is_in_operation).then_some(spec)
}

/// The spec before any step of `operation` changes it: the node runs the installed release.
fn base_spec(
    state: &ClusterState,
    node: &NodeId,
    record: &Node,
    plugin: &Plugin,
    operation: Option<&Operation>,
) -> PluginSpec {
    // A reinstalled agent takes over the plugins that were installed before it came.
    let is_plugin_older_than_agent = plugin.grant < record.since;
    let mut spec = PluginSpec {
        grant: record.latest_grant(plugin.grant),
        adopt: record.replaces_former_agent && is_plugin_older_than_agent,
        ..PluginSpec::default()
    };
    if let Some(operation) = operation
        && has_joined_after_detach(record, operation)
    {
        return spec;
    }
    spec.enabled = installed_release(state, plugin, node);
    spec.staged.extend(spec.enabled.clone());
    spec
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
        // These change only the plugin's configurations in Kong.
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
pub(super) fn installed_release(
    state: &ClusterState,
    plugin: &Plugin,
    node: &NodeId,
) -> Option<ReleaseRef> {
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
        // This install undoes a removal, and is re-creating configurations that need the plugin.
        // The node shares the grant of the node that writes them, once there is one.
        Some(step) if step.kind == StepKind::Attach => {
            let applier = operation.applier.as_ref();
            Some(applier.map_or(record.since, |applier| applier.grant))
        }
        // All steps are over, so the group is about to have the release. An ephemeral node, such as
        // a pod, that arrives now must not drop it. Only such nodes have an `arrival_grant`.
        None if operation.phase == Phase::Progressing => record.arrival_grant(),
        _ => None,
    }
}

/// The grant with which the step was dispatched to the node. A node that left and joined again
/// starts over, so earlier dispatches do not count.
fn grant_in_step(step: &OperationStep, node: &NodeId, record: &Node) -> Option<Grant> {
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

/// Whether the node joined a removal after the detach step. It does not get the plugin any more.
/// Files that it already had stay until a step removes them or the removal is aborted.
fn has_joined_after_detach(record: &Node, operation: &Operation) -> bool {
    if operation.kind != OperationKind::Remove || operation.phase == Phase::RollingBack {
        return false;
    }
    operation
        .steps_of(StepKind::Detach)
        .any(|step| step.phase == StepPhase::Done && step.finished_at <= Some(record.joined_at))
}
