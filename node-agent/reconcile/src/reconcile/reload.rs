//! Combines the changes of several plugins into one reload of Kong.
//!
//! `awaiting_reload` has the plugins whose change lacks only the reload. The new list of plugins is
//! the proven one, which Kong was last seen to run, with these changes. A preflight is the test
//! of such a list in a temporary Kong.
//!
//! Companions are plugins that ship the same Lua module. If that module changes, they must all
//! change in one reload. A grant identifies the leader's permission for one plugin's change.

use std::collections::BTreeSet;

use kctl_protocol::spec::NodeSpec;
use kctl_protocol::time::Timestamp;

use super::planner::PluginOnNode;
use super::{NodeObservation, old_workers};
use crate::action::{Action, Grants};
use crate::attempts::Attempts;

/// Drops the plugins that must wait for the workers of earlier reloads to exit. Then drops those
/// with a companion that is not ready for the reload.
pub(super) fn retain_unblocked(
    awaiting_reload: &mut Vec<&PluginOnNode<'_>>,
    spec: &NodeSpec,
    observed: &NodeObservation,
) {
    awaiting_reload
        .retain(|plugin| old_workers::find_obstacle(plugin.name, spec, observed).is_none());
    let ready_plugins: BTreeSet<_> = awaiting_reload
        .iter()
        .map(|plugin| plugin.name.clone())
        .collect();
    awaiting_reload.retain(|plugin| {
        // The companions are `None` while the node lacks the files of one of them.
        plugin
            .companions(spec)
            .is_some_and(|companions| companions.is_subset(&ready_plugins))
    });
}

/// Whether the interval since the last reload has passed. The return to a former release does not
/// wait for it.
pub(super) fn may_reload_now(
    awaiting_reload: &[&PluginOnNode<'_>],
    spec: &NodeSpec,
    observed: &NodeObservation,
    now: Timestamp,
) -> bool {
    let Some(last_reload) = observed.last_reload else {
        return true;
    };
    // An earlier start of the agent may have had a clock that was ahead.
    let has_interval_passed = now.0.abs_diff(last_reload.0) >= observed.policy.reload_interval_ms;
    let goes_back = awaiting_reload
        .iter()
        .any(|plugin| spec.purpose(plugin.name).goes_back());
    has_interval_passed || goes_back
}

/// Chooses the plugins of the next reload, including their companions.
///
/// - Usually the batch has all plugins that wait for a reload.
/// - Plugins whose shared change has failed are retried one at a time, to find the cause.
/// - Kong rejects any list that lacks a plugin which is in use. So such plugins join every usual
///   batch. After a failure, they go first and together.
pub(super) fn choose_reload_batch<'a>(
    awaiting_reload: &[&'a PluginOnNode<'a>],
    plugins: &'a [PluginOnNode<'a>],
    spec: &NodeSpec,
    attempts: &Attempts,
) -> Vec<&'a PluginOnNode<'a>> {
    let in_use = plugins
        .iter()
        .filter(|plugin| plugin.is_in_use_but_unlisted(attempts));
    let first_to_retry = awaiting_reload
        .iter()
        .find(|plugin| attempts.must_go_alone(plugin.name, plugin.spec.grant));

    let awaits_plugin_in_use = awaiting_reload
        .iter()
        .any(|plugin| plugin.is_in_use_but_unlisted(attempts));
    let batch: Vec<&PluginOnNode<'_>> = match first_to_retry {
        // While a plugin in use is missing, Kong would reject the retry of any other plugin.
        Some(_) if awaits_plugin_in_use => in_use.collect(),
        Some(plugin) => vec![*plugin],
        None => awaiting_reload.iter().copied().chain(in_use).collect(),
    };

    // The companions of a plugin include the plugin itself.
    let names: BTreeSet<_> = batch
        .iter()
        .filter_map(|plugin| plugin.companions(spec))
        .flatten()
        .collect();
    plugins
        .iter()
        .filter(|plugin| names.contains(plugin.name))
        .collect()
}

/// Plans one reload for the plugins in `batch`, or the preflight that it still needs.
pub(super) fn plan_reload(
    batch: &[&PluginOnNode<'_>],
    observed: &NodeObservation,
    attempts: &Attempts,
) -> Action {
    let mut grants = Grants::new();
    let mut wanted = observed.proven.clone();
    // Each list has its own directory of links to the plugins' files. The new list has none yet.
    wanted.link_dir = None;
    for plugin in batch {
        grants.insert(plugin.name.clone(), plugin.spec.grant);
        wanted.change(plugin.name, plugin.spec.enabled.as_ref());
        // kctl had replaced the user's own copy of the plugin, and that is being rolled back. So
        // take the name off those to remove from kong.conf, and Kong loads the user's copy again.
        if plugin.returns_to_users_copy() {
            wanted.unlisted.remove(plugin.name);
        }
    }

    // A plugin that has passed a shared preflight may depend on the other plugins of that test. If
    // this reload lacks one of them, test again, as thoroughly as any plugin of the batch needs.
    let preflight = batch
        .iter()
        .filter_map(|plugin| attempts.find_preflight_to_repeat(plugin.name, &wanted))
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
