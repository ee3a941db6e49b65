//! Decides the next step for one plugin, independently of the others. The first that applies wins:
//!
//! 1. Fetch missing or damaged files.
//! 2. Run the preflight that the spec asks for.
//! 3. If Kong is down, *arrange* the release: test it and put it into kong.conf for the next start.
//! 4. If Kong runs, reload it, after a preflight of the new list.
//! 5. Delete files that nothing needs any more.
//!
//! A plugin is *listed* if Kong's `plugins` setting names it: in kong.conf, or in the *prepared*
//! configuration that `kong prepare` has rendered from it. The *proven* list is the last one that
//! Kong was seen to run, with the releases that were arranged since. A *foreign* plugin is listed,
//! but not by this agent.
//!
//! The plugin's spec names the release to run (`enabled`; `None` removes the plugin), the releases
//! whose files the node needs (`staged`), and a release to test in a scratch Kong (`preflight`).
//! Its `grant` identifies the leader's request, and failed attempts are counted for each grant.
//!
//! With `policy.heal`, the agent undoes changes that others make to its files or to kong.conf. A
//! plugin is *tainted* if Kong may have loaded such changed files.

mod deletion;
mod state;

use std::collections::BTreeSet;

use kctl_protocol::method::Method;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{KongState, NodeSpec, PluginSpec, ReleaseRef};
use kctl_protocol::time::Timestamp;

use super::companions::{self, Choice};
use super::{NodeObservation, preflight_level};
use crate::action::Action;
use crate::attempts::Attempts;
use crate::gateway::Preflight;
use crate::wanted::WantedPlugins;

/// The next step for one plugin.
pub(super) enum NextStep {
    /// An action that needs no reload.
    Now(Box<Action>),
    /// Only the reload is missing. The caller combines it with those of other plugins.
    Reload,
}

impl NextStep {
    fn now(action: Action) -> Self {
        Self::Now(Box::new(action))
    }
}

/// The inputs for the decision about one plugin.
pub(super) struct PluginPlanner<'a> {
    pub(super) plugin: &'a PluginName,
    pub(super) spec: &'a PluginSpec,
    pub(super) observed: &'a NodeObservation,
    pub(super) attempts: &'a Attempts,
    pub(super) now: Timestamp,
}

impl PluginPlanner<'_> {
    /// Returns `None` if the plugin needs nothing, or has to wait.
    pub(super) fn next_step(&self) -> Option<NextStep> {
        if self.is_held_after_restore() {
            // The cluster was restored from a backup, so its spec may be out of date.
            // A running operation may still fetch and test a release, which does not affect Kong.
            let has_operation = !self.spec.operation.is_empty();
            let may_stage = has_operation && self.may_try();
            return if may_stage { self.plan_staging() } else { None };
        }
        self.plan_change()
            .or_else(|| self.plan_delete().map(NextStep::now))
    }

    /// The next step towards the wanted files and list.
    fn plan_change(&self) -> Option<NextStep> {
        if !self.may_try() {
            return None;
        }
        self.plan_staging()
            .or_else(|| self.plan_arrange())
            .or_else(|| self.plan_reload())
    }

    /// False after a final failure, and during the pause before a retry.
    fn may_try(&self) -> bool {
        self.attempts
            .may_try(self.plugin, self.spec.grant, self.now)
    }

    /// Fetches missing files and runs the preflight that the spec asks for.
    fn plan_staging(&self) -> Option<NextStep> {
        let plugin = self.plugin;
        let grant = self.spec.grant;
        let missing_release = self.spec.staged.iter().find(|release| {
            !self.observed.has_stored(plugin, release) || self.must_restore_files(release)
        });
        if let Some(release) = missing_release {
            let release = release.clone();
            return Some(NextStep::now(Action::Fetch {
                plugin: plugin.clone(),
                grant,
                release,
            }));
        }

        let release = self.spec.preflight.as_ref()?;
        let level = preflight_level(self.spec);
        // A pass under an earlier grant does not count: the configurations may have changed since.
        if self
            .attempts
            .has_passed_under_grant(plugin, grant, release, level)
        {
            return None;
        }
        Some(NextStep::now(self.preflight_action(Some(release), level)))
    }

    /// Changes the release for the next start of a Kong that is down.
    fn plan_arrange(&self) -> Option<NextStep> {
        if !self.must_arrange() {
            return None;
        }
        Some(NextStep::now(Action::Arrange {
            plugin: self.plugin.clone(),
            grant: self.spec.grant,
            wanted: self.proven_list_with(self.spec.enabled.as_ref()),
        }))
    }

    fn must_arrange(&self) -> bool {
        let observed = self.observed;
        if observed.kong.facts.state != KongState::Down || self.is_foreign() {
            return false;
        }
        let is_arranged = observed.next_start.awaits(self.plugin);
        if self.spec.enabled.is_none() {
            // While Kong is down, a plugin is removed only if it was arranged and Kong has never
            // prepared it. Any other removal waits until a running Kong can confirm it.
            return is_arranged && !self.is_named_in(&observed.kong.prepared_plugins);
        }
        let is_new_release = !self.is_enabled_release_proven();
        if is_new_release {
            return true;
        }
        let was_undone_by_others = is_arranged && self.is_dropped_from_conf();
        was_undone_by_others && observed.policy.heal
    }

    /// Asks for a reload if the running Kong differs from the spec, or first for its preflight.
    fn plan_reload(&self) -> Option<NextStep> {
        let is_running = self.observed.kong.facts.state == KongState::Running;
        if !is_running || self.is_as_wanted() {
            return None;
        }
        if self.is_foreign() || self.is_repair_blocked() {
            return None;
        }

        if self.needs_preflight() {
            let preflight = self.preflight_action(self.spec.enabled.as_ref(), Preflight::Parse);
            return Some(NextStep::now(preflight));
        }
        Some(NextStep::Reload)
    }

    /// A *repair* brings a node that has drifted back to its proven list. After several reloads
    /// that have not helped, the agent stops reloading Kong for repairs.
    fn is_repair_blocked(&self) -> bool {
        if self.observed.repairs_stopped.is_none() {
            return false;
        }
        // Restoring only kong.conf needs no reload, so it is still allowed.
        self.needs_repair() && !self.only_conf_differs()
    }

    /// Whether the change still has to be tested before the running Kong gets it.
    fn needs_preflight(&self) -> bool {
        // An arranged release was tested when it was arranged.
        if self.observed.next_start.awaits(self.plugin) && self.is_enabled_release_proven() {
            return false;
        }
        // Kong returns to the user's own copy, which it ran before kctl took the plugin over.
        if self.returns_to_users_copy() {
            return false;
        }
        let enabled = self.spec.enabled.as_ref();
        !self
            .attempts
            .has_passed(self.plugin, enabled, Preflight::Parse)
    }

    /// Whether Kong still runs the right files, so that restoring kong.conf repairs the node.
    fn only_conf_differs(&self) -> bool {
        let observed = self.observed;
        let runs_proven_list = observed.proof_holds;
        runs_proven_list && observed.tainted.is_empty() && self.is_dropped_from_conf()
    }

    /// Whether Kong has configurations of the plugin, kong.conf lacks it, and it is ready to be
    /// added. Kong rejects any `plugins` setting that lacks a configured plugin.
    pub(super) fn is_required_but_unlisted(&self) -> bool {
        let kong = &self.observed.kong;
        let has_configurations = kong
            .enabled_in_cluster
            .as_ref()
            .is_some_and(|used| used.contains(self.plugin.as_str()));
        let is_unlisted = self.spec.enabled.is_some() && !self.is_named_in(&kong.conf_plugins);
        has_configurations && is_unlisted && self.is_ready_for_reload()
    }

    /// Whether only the reload is missing. A pause between retries does not count as an obstacle.
    fn is_ready_for_reload(&self) -> bool {
        let has_failed = self
            .attempts
            .failure(self.plugin, self.spec.grant)
            .is_some();
        !self.is_held_after_restore()
            && !has_failed
            && self.plan_staging().is_none()
            && matches!(self.plan_reload(), Some(NextStep::Reload))
    }

    fn preflight_action(&self, release: Option<&ReleaseRef>, how: Preflight) -> Action {
        let plugins = [(self.plugin.clone(), self.spec.grant)].into();
        Action::Preflight {
            plugins,
            wanted: self.proven_list_with(release),
            how,
        }
    }

    /// Whether others changed the release's files and the agent should restore them.
    fn must_restore_files(&self, release: &ReleaseRef) -> bool {
        let damaged = self.observed.damaged.get(self.plugin);
        // With method `path`, others own the files.
        let owns_files = !matches!(release.method, Method::Path { .. });
        owns_files
            && self.observed.policy.heal
            && damaged.is_some_and(|placements| placements.contains(&release.placement()))
    }

    /// The last proven configuration with only this plugin changed, so that a failure is attributed
    /// to the right plugin.
    fn proven_list_with(&self, release: Option<&ReleaseRef>) -> WantedPlugins {
        let mut wanted = self.observed.proven.clone();
        // The changed list will get a new directory of links to its releases.
        wanted.link_dir = None;
        wanted.change(self.plugin, release);
        wanted
    }

    /// The plugins that must change in the same reload because they share a Lua module, including
    /// this one. `None` while the node lacks the files of one of them.
    pub(super) fn companions(&self, spec: &NodeSpec) -> Option<BTreeSet<PluginName>> {
        let mut wanted = self.proven_list_with(self.spec.enabled.as_ref());
        companions::add(
            &mut wanted,
            self.plugin,
            Choice::Enabled,
            spec,
            self.observed,
        )
    }
}
