//! Finds the plugins that have to change together, because they share a module that changes.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeSet;

use kctl_shared::name::PluginName;
use kctl_shared::spec::{NodeSpec, Placement, ReleaseRef};

use super::NodeObservation;
use crate::gateway::WantedPlugins;

/// Pairs of stored releases that bring one module with different content, in both orders.
pub type Conflicts = BTreeSet<[(PluginName, Placement); 2]>;

/// Which release a companion may change to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// The enabled release.
    Enabled,
    /// For a preflight: also a staged release.
    Staged,
}

/// Also changes the plugins of `wanted` that conflict with its release of `plugin`, and returns their names. `None`: the files
/// of one are not there yet. A conflict that no other release ends stays, and fails when the files are linked.
pub(super) fn add(
    wanted: &mut WantedPlugins,
    plugin: &PluginName,
    choice: Choice,
    spec: &NodeSpec,
    observed: &NodeObservation,
) -> Option<BTreeSet<PluginName>> {
    let mut changed = BTreeSet::from([plugin.clone()]);
    let mut unchecked = vec![plugin.clone()];
    while let Some(one) = unchecked.pop() {
        let Some(own) = wanted.listed.get(&one).map(ReleaseRef::placement) else {
            continue;
        };
        for (other, present) in wanted.listed.clone() {
            let pair = [
                (one.clone(), own.clone()),
                (other.clone(), present.placement()),
            ];
            let conflicts = !changed.contains(&other) && observed.conflicts.contains(&pair);
            let Some(theirs) = spec.plugins.get(&other).filter(|_| conflicts) else {
                continue;
            };

            let stays = theirs
                .enabled
                .as_ref()
                .is_some_and(|enabled| enabled.is(&present));
            let staged = theirs
                .staged
                .iter()
                .find(|r| choice == Choice::Staged && !r.is(&present));
            let next = match staged {
                _ if !stays => theirs.enabled.as_ref(),
                Some(staged) => Some(staged),
                None => continue,
            };
            if next.is_some_and(|next| !observed.has_stored(&other, next)) {
                return None;
            }

            wanted.change(&other, next);
            changed.insert(other.clone());
            unchecked.push(other);
        }
    }
    Some(changed)
}
