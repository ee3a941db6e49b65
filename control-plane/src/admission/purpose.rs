//! Finds out whether a change goes back or ends harm, and clears its way (I24).

use std::cmp::Ordering;

use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::name::NodeId;
use kctl_shared::proto::v1;
use kctl_shared::spec::Purpose;
use kctl_shared::version;

use crate::rollout::{runbook, traffic};
use crate::state::model::ClusterState;
use crate::state::operation::{OnFailure, Operation, Preflight, StepKind, TrafficCheck};
use crate::views::ViewSources;

/// Gives an install its purpose. `asked`: the policy of the request, whose explicit choices stay.
pub(super) fn assign(
    s: ViewSources<'_>,
    operation: &mut Operation,
    asked: &v1::RolloutPolicy,
) -> Result<(), Fault> {
    let (harmed, others) = split_by_harm(s, operation);
    let is_downgrade =
        version::compare(&operation.version, &operation.previous_version) == Some(Ordering::Less);
    let goes_back = operation.undo_to.is_some() || is_downgrade;
    let purpose = if goes_back && !harmed.is_empty() && has_run_before(s.state, operation) {
        Purpose::Rescue
    } else if goes_back {
        Purpose::Return
    } else if !harmed.is_empty() || follows_rollback(s.state, operation) {
        Purpose::Fix
    } else {
        Purpose::Change
    };

    let policy = &mut operation.policy;
    if s.state.feature_level >= Level::FIVE {
        policy.purpose = purpose;
    }
    if purpose != Purpose::Rescue || s.state.feature_level < Level::THREE {
        return Ok(());
    }

    // Neither traffic nor one failed node takes a rescue back, because that would restore the harmful release. The undo of a
    // removal needs every node.
    policy.traffic = policy.traffic.min(TrafficCheck::Report);
    if asked.on_failure.is_empty() && operation.previous.is_some() {
        policy.on_failure = OnFailure::Continue;
    }
    // Kong has started with this release before.
    if asked.preflight.is_empty() {
        policy.preflight = Preflight::Parse;
    }
    policy.urgent = asked.waves.is_empty()
        && asked.canary.is_empty()
        && asked.max_parallel.is_empty()
        && asked.pause_after.is_empty();
    if policy.urgent {
        operation.steps = runbook::install_after(s.state, &harmed, &others, &policy.waves)?;
    }
    Ok(())
}

/// The operation's nodes whose clients suffer, and the others.
pub(super) fn split_by_harm(
    s: ViewSources<'_>,
    operation: &Operation,
) -> (Vec<NodeId>, Vec<NodeId>) {
    operation
        .nodes()
        .into_iter()
        .partition(|node| traffic::is_harmed(s.state, s.fleet, node, &operation.plugin, s.now))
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
    let ended = state
        .ended
        .iter()
        .rev()
        .filter_map(|id| state.operations.get(id));
    let mut own =
        ended.filter(|other| other.group == operation.group && other.plugin == operation.plugin);
    let last = own.find(|other| {
        other
            .steps
            .iter()
            .any(|step| step.kind.reloads() && step.started_at.is_some())
    });
    last.is_some_and(|last| {
        last.policy.purpose.goes_back()
            || last.steps.iter().any(|step| step.kind == StepKind::Restore)
    })
}
