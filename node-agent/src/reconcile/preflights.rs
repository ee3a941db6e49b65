//! Lets plugins share a scratch Kong, which takes as long for ten of them as for one.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;

use kctl_shared::spec::KongState;

use super::NodeObservation;
use crate::action::Action;
use crate::attempts::Attempts;

/// Merges the preflights among `actions` that are equally thorough. Those of plugins that must go alone come first.
///
/// Nothing is merged while Kong is down: then other plugins may be broken too, and each has to be judged by itself.
pub(super) fn shared(
    actions: Vec<Action>,
    observed: &NodeObservation,
    attempts: &Attempts,
) -> Vec<Action> {
    let (mut others, mut groups) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
    for action in actions {
        match action {
            Action::Preflight {
                plugins,
                wanted,
                how,
            } if observed.kong.facts.state == KongState::Running
                && plugins
                    .iter()
                    .all(|(plugin, grant)| !attempts.must_go_alone(plugin, *grant)) =>
            {
                groups.entry(how).or_default().push((plugins, wanted));
            }
            action => others.push(action),
        }
    }

    for (how, group) in groups {
        let mut wanted = observed.proven.clone();
        wanted.link_dir = None;

        // Companions first, so that a plugin's own preflight decides its release.
        for (_, part) in &group {
            let named = part.listed.keys().chain(&part.unlisted);
            let changed = named
                .filter(|plugin| part.listed.get(*plugin) != observed.proven.listed.get(*plugin));
            changed.for_each(|plugin| wanted.change(plugin, part.listed.get(plugin)));
        }
        for (plugins, part) in &group {
            plugins
                .keys()
                .for_each(|plugin| wanted.change(plugin, part.listed.get(plugin)));
        }

        let plugins = group.into_iter().flat_map(|(plugins, _)| plugins).collect();
        others.push(Action::Preflight {
            plugins,
            wanted,
            how,
        });
    }
    others
}
