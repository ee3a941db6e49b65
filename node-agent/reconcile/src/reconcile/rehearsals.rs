//! Decides which plugins a preflight rehearses, and when a rehearsal has to give way.
//!
//! A preflight tests a list of plugins in a temporary Kong. A rehearsal extends it: it sends the
//! same requests through the former and the new release of a plugin, and compares the answers.
//!
//! The agent does one thing at a time, and a rehearsal takes seconds. So a rollback of any plugin
//! cancels it, as does an undo or a downgrade, and it runs again afterwards.
//!
//! The spec is the node's desired state. A plugin gets a new grant in it whenever the leader
//! asks for another change.

use std::collections::BTreeMap;

use kctl_protocol::method::Method;
use kctl_protocol::name::PluginName;
use kctl_protocol::rehearsal::{RehearsalReport, RehearsalTask};
use kctl_protocol::spec::{KongState, NodeSpec, ReleaseRef};

use super::NodeObservation;
use super::planner::PluginOnNode;
use crate::action::{Action, Grants};
use crate::wanted::WantedPlugins;

/// The rehearsals of one preflight.
#[derive(Debug, Default)]
pub struct PreflightRehearsals {
    /// Those that can run.
    pub tasks: BTreeMap<PluginName, RehearsalTask>,
    /// The results so far. At first, they say why the others cannot run.
    pub reports: BTreeMap<PluginName, RehearsalReport>,
}

/// Selects the rehearsals for one preflight. `wanted` is the whole list that it tests, and
/// `changing_plugins` are the ones that change in it.
pub fn select(
    changing_plugins: &Grants,
    wanted: &WantedPlugins,
    spec: &NodeSpec,
    observed: &NodeObservation,
) -> PreflightRehearsals {
    let mut rehearsals = PreflightRehearsals::default();
    for (plugin, task) in &spec.rehearsals {
        let Some(release) = release_to_test(spec, plugin) else {
            continue;
        };
        let is_under_test =
            changing_plugins.contains_key(plugin) && wanted.listed.get(plugin) == Some(release);
        if !is_under_test {
            continue;
        }
        if let Some(reason) = find_obstacle(plugin, release, observed) {
            // Only a rehearsal that runs counts the plugin's configurations.
            let configuration_count = 0;
            let report = RehearsalReport::not_rehearsed(configuration_count, reason);
            rehearsals.reports.insert(plugin.clone(), report);
        } else {
            rehearsals.tasks.insert(plugin.clone(), task.clone());
        }
    }
    rehearsals
}

/// The release for which the spec asks for a preflight.
fn release_to_test<'a>(spec: &'a NodeSpec, plugin: &PluginName) -> Option<&'a ReleaseRef> {
    spec.plugins.get(plugin)?.preflight.as_ref()
}

/// Why the node cannot compare `release` with the one that it runs.
fn find_obstacle(
    plugin: &PluginName,
    release: &ReleaseRef,
    observed: &NodeObservation,
) -> Option<&'static str> {
    if observed.kong.facts.state == KongState::Down {
        return Some("Kong does not run on the node");
    }
    let running_releases = &observed.proven.listed;
    match running_releases.get(plugin) {
        Some(former) if has_lost_files(plugin, former, release, observed) => {
            Some("the files of the former release were overwritten")
        }
        _ => None,
    }
}

/// Whether the files of the `former` release are no longer intact on the node.
fn has_lost_files(
    plugin: &PluginName,
    former: &ReleaseRef,
    release: &ReleaseRef,
    observed: &NodeObservation,
) -> bool {
    // With `--method path`, the agent has no copy of its own. So a new release at the same path
    // has replaced the former files.
    let is_overwritten =
        matches!(former.method, Method::Path { .. }) && former.method == release.method;
    is_overwritten || observed.is_damaged(plugin, former)
}

/// Whether `newer` ends the `tasks` that began under `spec`: it withdraws one of them, begins a
/// rollback, or adds a plugin with which they have to start over.
pub fn must_cancel(
    tasks: &BTreeMap<PluginName, RehearsalTask>,
    spec: &NodeSpec,
    newer: &NodeSpec,
) -> bool {
    let has_new_grant = |plugin: &PluginName| {
        let grant_in = |spec: &NodeSpec| Some(spec.plugins.get(plugin)?.grant);
        grant_in(spec) != grant_in(newer)
    };
    let is_withdrawn = tasks
        .keys()
        .any(|plugin| has_new_grant(plugin) || !newer.rehearsals.contains_key(plugin));
    let begins_rollback = newer
        .purposes
        .iter()
        .any(|(plugin, purpose)| purpose.goes_back() && has_new_grant(plugin));
    is_withdrawn || begins_rollback || adds_test(spec, newer)
}

/// Whether `newer` asks for another rehearsal or preflight. The plugins of a batch reach the node
/// one after another, but have to be rehearsed together.
fn adds_test(spec: &NodeSpec, newer: &NodeSpec) -> bool {
    let adds_rehearsal = newer
        .rehearsals
        .keys()
        .any(|plugin| !spec.rehearsals.contains_key(plugin));
    let adds_preflight = newer.plugins.keys().any(|plugin| {
        release_to_test(spec, plugin).is_none() && release_to_test(newer, plugin).is_some()
    });
    adds_rehearsal || adds_preflight
}

/// Drops the preflights with a rehearsal from `actions`, while work for a rollback is due.
pub(super) fn postpone_for_rollbacks(
    actions: &mut Vec<Action>,
    awaiting_reload: &[&PluginOnNode<'_>],
    spec: &NodeSpec,
) {
    // A rehearsal could delay the preflight or the reload of a rollback. It cannot delay a
    // download, because the agent runs those first.
    let is_rollback_due = actions
        .iter()
        .flat_map(plugins_under_test)
        .chain(awaiting_reload.iter().map(|plugin| plugin.name))
        .any(|plugin| spec.purpose(plugin).goes_back());
    if is_rollback_due {
        actions.retain(|action| {
            !plugins_under_test(action).any(|plugin| spec.rehearsals.contains_key(plugin))
        });
    }
}

fn plugins_under_test(action: &Action) -> impl Iterator<Item = &PluginName> {
    match action {
        Action::Preflight { plugins, .. } => plugins.keys(),
        // An empty iterator.
        _ => Default::default(),
    }
}
