//! Limits an agent that runs for a command with `--local` that must change nothing. Such an
//! agent is passive: it repairs nothing, but still finishes operations that earlier commands began.

use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{NodeSpec, Purpose};
use kctl_protocol::time::Timestamp;

use super::{NodeObservation, plan_plugin_actions};
use crate::action::Action;
use crate::attempts::Attempts;

/// Whether the agent is passive and has no operation to finish. A dry run does not count as one,
/// because it only tests a release in a temporary Kong.
pub(super) fn must_leave_kong_alone(spec: &NodeSpec, observed: &NodeObservation) -> bool {
    let must_finish_operation = spec.plugins.iter().any(|(name, plugin)| {
        !plugin.operation.is_empty() && spec.purpose(name) != Purpose::DryRun
    });
    observed.policy.is_passive && !must_finish_operation
}

/// Plans as usual, but keeps only the actions that leave the running Kong alone: deleting unused
/// files, fetching the releases of a dry run, and the preflights that the spec asks for.
pub(super) fn plan(
    spec: &NodeSpec,
    observed: &NodeObservation,
    attempts: &Attempts,
    now: Timestamp,
) -> Vec<Action> {
    let is_dry_run = |plugin: &PluginName| spec.purpose(plugin) == Purpose::DryRun;
    let is_preflight_requested = |plugin: &PluginName| {
        spec.plugins
            .get(plugin)
            .is_some_and(|wanted| wanted.preflight.is_some())
    };
    let mut observed = observed.clone();
    if spec.plugins.keys().any(is_dry_run) {
        // Plan no repairs. This agent would not carry them out, so the dry run would wait forever.
        observed.policy.heal = false;
    }

    let mut actions = plan_plugin_actions(spec, &observed, attempts, now);
    actions.retain(|action| match action {
        Action::Delete { .. } | Action::DeleteIdleLinkDirs => true,
        Action::Fetch { plugin, .. } => is_dry_run(plugin),
        Action::Preflight { plugins, .. } => plugins.keys().any(is_preflight_requested),
        _ => false,
    });
    actions
}
