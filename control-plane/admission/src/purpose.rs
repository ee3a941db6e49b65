//! Classifies an install by its purpose, and lifts the usual limits for a rescue.
//!
//! | Purpose | The install |
//! |---|---|
//! | Rescue | goes back to a release that ran before, while traffic shows harm to clients |
//! | Return | is any other undo or downgrade |
//! | Fix | goes forward while clients are harmed, or right after a rollback |
//! | Change | is anything else |
//!
//! Clients suffer until a rescue is done. So a rescue changes the harmed nodes first, runs only the
//! quickest test of the release, and is not rolled back because of bad traffic.

use std::cmp::Ordering;

use kctl_protocol::change::ChangeKind;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::Purpose;
use kctl_protocol::version;
use kctl_rollout::{runbook, traffic};
use kctl_state::state::changes::ChangeRecord;
use kctl_state::state::changes::effects::ChangePart;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::{
    Accepted, OnFailure, Operation, Preflight, StepKind, TrafficCheck,
};
use kctl_views::ViewSources;

/// Sets the purpose of an install. A rescue also gets a quicker policy, but keeps what `requested`
/// says about its pace, its preflight and failed nodes.
pub(super) fn assign(
    sources: ViewSources<'_>,
    operation: &mut Operation,
    requested: &v1::RolloutPolicy,
) -> Result<(), Fault> {
    if is_step_of_way_back(sources.state, operation) {
        // It passes the checks that a rollback passes. No client waits for it, so it keeps its waves.
        operation.policy.purpose = Purpose::Rescue;
        operation.policy.is_way_back = true;
        relax_policy_for_rescue(operation, requested);
        operation.policy.urgent = false;
        return Ok(());
    }
    let (harmed_nodes, other_nodes) = if is_step_of_rescue(sources.state, operation) {
        // All nodes count as harmed, because an earlier step may have hidden the harm for a moment.
        // All plugins of the step then have the same order of nodes, and can share a reload.
        (Vec::from_iter(operation.nodes()), Vec::new())
    } else {
        split_by_harm(sources, operation)
    };
    let purpose = classify(sources.state, operation, &harmed_nodes);
    operation.policy.purpose = purpose;
    if purpose != Purpose::Rescue {
        return Ok(());
    }

    relax_policy_for_rescue(operation, requested);
    if operation.policy.urgent {
        // Plan the steps again, with the harmed nodes first.
        let waves = &operation.policy.waves;
        operation.steps =
            runbook::install_after(sources.state, &harmed_nodes, &other_nodes, waves)?;
    }
    Ok(())
}

/// Says what the removal's command asks for. That of a harmful plugin passes the maintenance
/// windows, and is not watched, because an abort would bring the harm back.
pub(super) fn assign_to_removal(state: &ClusterState, operation: &mut Operation) {
    let asked: &[_] = match find_starting_change(state, operation).map(|change| change.kind) {
        // Its files only lack the plugin.
        Some(ChangeKind::Apply) => &[],
        Some(ChangeKind::Undo) => &[Accepted::Open, Accepted::Rejections, Accepted::Slower],
        _ => &[Accepted::Open],
    };
    operation.policy.accept.extend(asked);
    operation.policy.is_way_back = is_step_of_way_back(state, operation);
    if operation.policy.is_way_back || is_step_of_rescue(state, operation) {
        operation.policy.purpose = Purpose::Rescue;
        operation.policy.traffic = TrafficCheck::Off;
    }
}

pub(super) fn is_step_of_undo(state: &ClusterState, operation: &Operation) -> bool {
    find_starting_change(state, operation).is_some_and(|change| change.kind == ChangeKind::Undo)
}

/// Whether the operation belongs to the undo of a whole change, and that began as a rescue.
fn is_step_of_rescue(state: &ClusterState, operation: &Operation) -> bool {
    find_starting_change(state, operation).is_some_and(|change| change.is_rescue)
}

fn is_step_of_way_back(state: &ClusterState, operation: &Operation) -> bool {
    find_starting_change(state, operation).is_some_and(|change| !change.way_back().is_empty())
}

/// The change whose next step asks for the operation.
fn find_starting_change<'a>(
    state: &'a ClusterState,
    operation: &Operation,
) -> Option<&'a ChangeRecord> {
    let mut changes = state.groups.get(&operation.group)?.changes.iter();
    changes.find(|change| {
        let step = change.next_step();
        step.is_some_and(|step| step.request_ids.contains(&operation.request_id))
    })
}

/// Replaces the cautious defaults of the policy. An empty field of `requested` means that the user
/// made no choice.
fn relax_policy_for_rescue(operation: &mut Operation, requested: &v1::RolloutPolicy) {
    let policy = &mut operation.policy;

    // Bad traffic must not roll a rescue back, because that would restore the harmful release.
    // This lowers `Enforce` to `Report`, and leaves `Off` as it is.
    policy.traffic = policy.traffic.min(TrafficCheck::Report);

    // A failed node must not roll it back either. The exception is the undo of a removal, which
    // needs the plugin on every node.
    let undoes_removal = operation.previous.is_none();
    if requested.on_failure.is_empty() && !undoes_removal {
        policy.on_failure = OnFailure::Continue;
    }

    // Kong has started with this release before, so the quickest test of it is enough.
    if requested.preflight.is_empty() {
        policy.preflight = Preflight::Parse;
    }

    // The rescue is urgent unless the request sets its own pace.
    policy.urgent = requested.waves.is_empty()
        && requested.canary.is_empty()
        && requested.max_parallel.is_empty()
        && requested.pause_after.is_empty();
}

/// Applies the table in this module's header.
fn classify(state: &ClusterState, operation: &Operation, harmed_nodes: &[NodeId]) -> Purpose {
    let is_downgrade =
        version::compare(&operation.version, &operation.previous_version) == Some(Ordering::Less);
    let goes_back = operation.undo_to.is_some() || is_downgrade;
    let are_clients_harmed = !harmed_nodes.is_empty();

    if goes_back && are_clients_harmed && has_run_before(state, operation) {
        Purpose::Rescue
    } else if goes_back {
        Purpose::Return
    } else if are_clients_harmed || follows_rollback(state, operation) {
        Purpose::Fix
    } else {
        Purpose::Change
    }
}

/// Splits the operation's nodes into those whose traffic shows harm, and the others.
pub(super) fn split_by_harm(
    sources: ViewSources<'_>,
    operation: &Operation,
) -> (Vec<NodeId>, Vec<NodeId>) {
    let mut on_routes = traffic::later::routes::find_caused_by(
        sources.state,
        sources.fleet,
        &operation.group,
        sources.now,
    );
    // Only harm from a release of this plugin counts, because an install changes no configuration.
    on_routes.retain(
        |harm| matches!(harm.part, ChangePart::Release(cause) if cause.plugin == operation.plugin),
    );
    operation.nodes().into_iter().partition(|node| {
        on_routes.iter().any(|harm| harm.nodes.contains(node))
            || traffic::is_harmed(
                sources.state,
                sources.fleet,
                node,
                &operation.plugin,
                sources.now,
            )
    })
}

fn has_run_before(state: &ClusterState, operation: &Operation) -> bool {
    let history = state
        .groups
        .get(&operation.group)
        .and_then(|group| group.history.get(&operation.plugin));
    history
        .into_iter()
        .flatten()
        .any(|revision| revision.release == operation.release)
}

/// Whether the last operation that reloaded Kong for the plugin took a release back.
fn follows_rollback(state: &ClusterState, operation: &Operation) -> bool {
    let last_reloading = state
        .ended
        .iter()
        .rev()
        .filter_map(|id| state.operations.get(id))
        .filter(|other| other.group == operation.group && other.plugin == operation.plugin)
        .find(|other| has_begun_reloading(other));
    let Some(last) = last_reloading else {
        return false;
    };

    let was_rolled_back = last.steps.iter().any(|step| step.kind == StepKind::Restore);
    last.policy.purpose.goes_back() || was_rolled_back
}

fn has_begun_reloading(operation: &Operation) -> bool {
    operation
        .steps
        .iter()
        .any(|step| step.kind.reloads() && step.started_at.is_some())
}
