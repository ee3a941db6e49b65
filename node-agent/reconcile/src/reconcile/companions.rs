//! Finds the companions of a plugin: those that have to change together with it.
//!
//! Plugins may bring the same Lua module, but Kong can load only one version of it. So if a new
//! release changes such a module, the other plugins that bring it must change in the same reload.
//!
//! A plugin's spec (its desired state) has the `enabled` release, which Kong should run, and
//! `staged` releases, whose files the node should have. `wanted` is the list of plugins that Kong
//! will get. A placement is a release with the method that installed it.

use std::collections::BTreeSet;

use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{NodeSpec, Placement, PluginSpec, ReleaseRef};

use super::NodeObservation;
use crate::wanted::WantedPlugins;

/// Pairs of stored releases that bring one module with different content, in both orders.
pub type Conflicts = BTreeSet<[(PluginName, Placement); 2]>;

/// Which release a companion may change to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// The enabled release.
    Enabled,
    /// Also a staged release. This is for the preflight, the test before a release is enabled.
    Staged,
}

/// Changes the companions of `plugin` in `wanted`, and their companions in turn.
///
/// Returns their names including `plugin`, or `None` while the files of one are not on the node. A
/// conflict that no other release resolves stays, and fails when the files are linked.
pub(super) fn add(
    wanted: &mut WantedPlugins,
    plugin: &PluginName,
    choice: Choice,
    spec: &NodeSpec,
    observed: &NodeObservation,
) -> Option<BTreeSet<PluginName>> {
    let mut changed = BTreeSet::from([plugin.clone()]);
    let mut to_visit = vec![plugin.clone()];
    while let Some(current) = to_visit.pop() {
        let Some(placement) = wanted.listed.get(&current).map(ReleaseRef::placement) else {
            // A disabled plugin brings no modules, so it conflicts with nothing.
            continue;
        };
        for (other, present) in wanted.listed.clone() {
            let pair = [
                (current.clone(), placement.clone()),
                (other.clone(), present.placement()),
            ];
            if changed.contains(&other) || !observed.conflicts.contains(&pair) {
                continue;
            }
            let Some(other_spec) = spec.plugins.get(&other) else {
                continue;
            };

            match choose_release(other_spec, &present, choice) {
                // The spec offers no other release, so the conflict remains.
                Some(release) if release.is_same_as(&present) => continue,
                Some(release) if !observed.has_stored(&other, release) => return None,
                release => wanted.change(&other, release),
            }
            changed.insert(other.clone());
            to_visit.push(other);
        }
    }
    Some(changed)
}

/// The release for a companion, if possible another than the `present` one. `None` disables it.
fn choose_release<'a>(
    spec: &'a PluginSpec,
    present: &ReleaseRef,
    choice: Choice,
) -> Option<&'a ReleaseRef> {
    let enabled = spec.enabled.as_ref()?;
    if choice == Choice::Staged && enabled.is_same_as(present) {
        let other = spec.staged.iter().find(|other| !other.is_same_as(present));
        return other.or(Some(enabled));
    }
    Some(enabled)
}
