//! Combines the changes of several plugins into one reload of Kong.
//!
//! Each plugin of the spec has a *planner*, and `awaiting_reload` has those whose change lacks only
//! the reload. The new list of plugins is the *proven* one, which Kong was last seen to run, with
//! these changes. A *preflight* is the test of such a list in a temporary Kong.
//!
//! *Companions* are plugins that ship the same Lua module. If that module changes, they must all
//! change in one reload. A *grant* identifies the leader's permission for one plugin's change.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::spec::NodeSpec;
use kctl_protocol::time::Timestamp;

use super::planner::PluginPlanner;
use super::{NodeObservation, old_workers};
use crate::action::Action;

/// Drops the plugins that must wait for the workers of earlier reloads to exit. Then drops those
/// with a companion that is not ready for the reload.
pub(super) fn retain_unblocked(
    awaiting_reload: &mut Vec<&PluginPlanner<'_>>,
    spec: &NodeSpec,
    observed: &NodeObservation,
) {
    awaiting_reload
        .retain(|planner| old_workers::find_obstacle(planner.plugin, spec, observed).is_none());
    let ready_plugins: BTreeSet<_> = awaiting_reload
        .iter()
        .map(|planner| planner.plugin.clone())
        .collect();
    awaiting_reload.retain(|planner| {
        // The companions are `None` while the node lacks the files of one of them.
        planner
            .companions(spec)
            .is_some_and(|companions| companions.is_subset(&ready_plugins))
    });
}

/// Whether the interval since the last reload has passed. The return to a former release does not
/// wait for it.
pub(super) fn may_reload_now(
    awaiting_reload: &[&PluginPlanner<'_>],
    spec: &NodeSpec,
    observed: &NodeObservation,
    now: Timestamp,
) -> bool {
    let Some(last_reload) = observed.last_reload else {
        return true;
    };
    let has_interval_passed = now.since(last_reload) >= observed.policy.reload_interval_ms;
    let goes_back = awaiting_reload
        .iter()
        .any(|planner| spec.purpose(planner.plugin).goes_back());
    has_interval_passed || goes_back
}

/// Chooses the plugins of the next reload, including their companions.
///
/// - Usually the batch has all plugins that wait for a reload.
/// - Plugins whose shared change has failed are retried one at a time, to find the cause.
/// - A *required* plugin has configurations in Kong but is not listed. Kong rejects any list that
///   lacks one, so they join every usual batch. After a failure, they go first and together.
pub(super) fn choose_reload_batch<'a>(
    awaiting_reload: &[&'a PluginPlanner<'a>],
    planners: &'a [PluginPlanner<'a>],
    spec: &NodeSpec,
) -> Vec<&'a PluginPlanner<'a>> {
    let required = planners
        .iter()
        .filter(|planner| planner.is_required_but_unlisted());
    let first_failed = awaiting_reload.iter().find(|planner| {
        planner
            .attempts
            .must_go_alone(planner.plugin, planner.spec.grant)
    });

    let is_required_plugin_due = awaiting_reload
        .iter()
        .any(|planner| planner.is_required_but_unlisted());
    let batch: Vec<&PluginPlanner<'_>> = match first_failed {
        // Without them, the lone retry of a sound plugin would fail.
        Some(_) if is_required_plugin_due => required.collect(),
        Some(planner) => vec![*planner],
        None => awaiting_reload.iter().copied().chain(required).collect(),
    };

    // The companions of a plugin include the plugin itself.
    let names: BTreeSet<_> = batch
        .iter()
        .filter_map(|planner| planner.companions(spec))
        .flatten()
        .collect();
    planners
        .iter()
        .filter(|planner| names.contains(planner.plugin))
        .collect()
}

/// Plans one reload for the plugins in `batch`, or the preflight that it still needs.
pub(super) fn plan_reload(batch: &[&PluginPlanner<'_>], observed: &NodeObservation) -> Action {
    let mut grants = BTreeMap::new();
    let mut wanted = observed.proven.clone();
    // Each list has its own directory of links to the plugins' files. The new list has none yet.
    wanted.link_dir = None;
    for planner in batch {
        grants.insert(planner.plugin.clone(), planner.spec.grant);
        wanted.change(planner.plugin, planner.spec.enabled.as_ref());
        // kctl had replaced the user's own copy of the plugin, and that is being rolled back. So
        // take the name off those to remove from kong.conf, and Kong loads the user's copy again.
        if planner.returns_to_users_copy() {
            wanted.unlisted.remove(planner.plugin);
        }
    }

    // A plugin that has passed a shared preflight may depend on the other plugins of that test. If
    // this reload lacks one of them, test again, as thoroughly as any plugin of the batch needs.
    let preflight = batch
        .iter()
        .filter_map(|planner| {
            planner
                .attempts
                .find_preflight_to_repeat(planner.plugin, &wanted)
        })
        .max();
    match preflight {
        Some(how) => Action::Preflight {
            plugins: grants,
            wanted,
            how,
        },
        None => Action::Enact {
            plugins: grants,
            wanted,
        },
    }
}
