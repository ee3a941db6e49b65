//! Decides when the node leaves its load balancer and when it returns. The agent does both by
//! running the user's commands in `[hooks]`.
//!
//! A rescue is the rollback of a change that harms clients.

use super::{DrainState, NodeObservation};
use crate::action::{Action, Grants};

/// Whether the node still has to leave its load balancer before a reload. A rescue goes on if the
/// hook for that has failed.
pub(super) fn must_drain_first(observed: &NodeObservation, has_rescue: bool) -> bool {
    let skips_drain = has_rescue && observed.hook_failure.is_some();
    observed.policy.drains && observed.drain_state != DrainState::Out && !skips_drain
}

/// Plans to take the node out of its load balancer. `plugins` are the changes that wait for that.
pub(super) fn plan_drain(observed: &NodeObservation, plugins: Grants) -> Option<Action> {
    is_hook_due(observed, DrainState::Out).then_some(Action::Drain { plugins })
}

/// Plans to bring the node back into its load balancer, once Kong serves.
pub(super) fn plan_undrain(observed: &NodeObservation) -> Option<Action> {
    let is_due = is_hook_due(observed, DrainState::In) && observed.kong.facts.is_healthy();
    is_due.then_some(Action::Undrain)
}

/// Whether a hook should run now to reach `target`. A hook that has just failed pauses first.
fn is_hook_due(observed: &NodeObservation, target: DrainState) -> bool {
    observed.policy.drains && observed.drain_state != target && observed.hook_failure.is_none()
}
