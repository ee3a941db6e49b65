//! Merges the preflights of several plugins into one. A preflight tests a list of plugins in a
//! temporary Kong, which takes as long for ten changes as for one.
//!
//! Each list is the proven one, which Kong was last seen to run, with some changes.

use std::collections::BTreeMap;

use kctl_protocol::spec::KongState;

use super::NodeObservation;
use crate::action::{Action, Grants};
use crate::attempts::Attempts;
use crate::gateway::Preflight;
use crate::wanted::WantedPlugins;

/// Merges the preflights among `actions` that are equally thorough. The merged preflights come
/// last in the result; all other actions keep their order.
///
/// Nothing is merged while Kong is down: then other plugins may be broken too, and each has to be
/// judged by itself.
pub(super) fn merge(
    actions: Vec<Action>,
    observed: &NodeObservation,
    attempts: &Attempts,
) -> Vec<Action> {
    if observed.kong.facts.state != KongState::Running {
        return actions;
    }

    let mut merged_actions = Vec::new();
    let mut by_thoroughness: BTreeMap<Preflight, Vec<(Grants, WantedPlugins)>> = BTreeMap::new();
    for action in actions {
        match action {
            Action::Preflight {
                plugins,
                wanted,
                how,
            } if may_share(&plugins, attempts) => by_thoroughness
                .entry(how)
                .or_default()
                .push((plugins, wanted)),
            action => merged_actions.push(action),
        }
    }

    for (how, group) in by_thoroughness {
        merged_actions.push(Action::Preflight {
            wanted: merge_lists(&group, &observed.proven),
            plugins: group.into_iter().flat_map(|(plugins, _)| plugins).collect(),
            how,
        });
    }
    merged_actions
}

/// Whether these plugins may share a preflight with others. After a shared preflight or reload has
/// failed, each is tested alone to find the faulty one. That lasts until the leader requests the
/// plugin's change anew, which gives it a new `grant`.
fn may_share(plugins: &Grants, attempts: &Attempts) -> bool {
    plugins
        .iter()
        .all(|(plugin, grant)| !attempts.must_go_alone(plugin, *grant))
}

/// Applies the changes of all preflights in `group` to the `proven` list.
///
/// In a list, `listed` has the release of each plugin to load, and `unlisted` the plugins to
/// remove. `change` sets a plugin's release, or removes the plugin if the release is `None`.
fn merge_lists(group: &[(Grants, WantedPlugins)], proven: &WantedPlugins) -> WantedPlugins {
    let mut merged = proven.clone();
    // The changed list will get a new directory of links to its releases.
    merged.link_dir = None;

    // Take every difference from `proven`: a preflight may also change other plugins that share a
    // Lua module with the tested one.
    for (_, wanted) in group {
        for plugin in wanted.listed.keys().chain(&wanted.unlisted) {
            let release = wanted.listed.get(plugin);
            if release != proven.listed.get(plugin) {
                merged.change(plugin, release);
            }
        }
    }
    // This comes last, so that a plugin's own preflight decides its release.
    for (tested_plugins, wanted) in group {
        for plugin in tested_plugins.keys() {
            merged.change(plugin, wanted.listed.get(plugin));
        }
    }
    merged
}
