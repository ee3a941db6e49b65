//! Gives up a release that fails every request, if no leader can order the rollback.
//!
//! All releases that the spec lets the agent roll back go together. The agent cannot tell which one
//! does the harm, and the releases of one command may need each other.

use std::collections::BTreeMap;

use kctl_protocol::spec::NodeSpec;
use kctl_protocol::time::Timestamp;

use super::NodeObservation;
use crate::action::Action;
use crate::attempts::Attempts;

/// Plans the return to the former releases, if the agent has seen such harm (`unattended_harm`).
pub(super) fn plan(
    spec: &NodeSpec,
    observed: &NodeObservation,
    attempts: &Attempts,
    now: Timestamp,
) -> Option<Action> {
    let failure = observed.unattended_harm.clone()?;
    let mut plugins = BTreeMap::new();
    // Start from the plugins that Kong runs now. Kong finds their files through the links in
    // `link_dir`, which lead to the harmful releases. The changed list gets a new directory later.
    let mut wanted = observed.proven.clone();
    wanted.link_dir = None;
    for (plugin, plugin_spec) in &spec.plugins {
        let enabled = plugin_spec.enabled.as_ref();
        // During an upgrade, `staged` has the former release and the new, enabled one.
        let former = plugin_spec
            .staged
            .iter()
            .find(|release| Some(*release) != enabled);
        let can_roll_back = former.is_some() && spec.may_roll_back.contains(plugin);
        // The grant identifies the leader's request, and the agent's attempts count under it.
        if can_roll_back && attempts.may_try(plugin, plugin_spec.grant, now) {
            plugins.insert(plugin.clone(), plugin_spec.grant);
            wanted.change(plugin, former);
        }
    }
    (!plugins.is_empty()).then_some(Action::Abandon {
        plugins,
        wanted,
        failure,
    })
}
