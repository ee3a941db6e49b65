//! Decides the next step for one plugin, independently of the others. The first that applies wins:
//!
//! 1. Fetch missing or damaged files.
//! 2. Run the preflight that the spec asks for.
//! 3. If Kong is down, test the release and put it into kong.conf for the next start (`Arrange`).
//! 4. If Kong runs, reload it (`Enact`), after a preflight of the new list.
//! 5. Delete files that nothing needs any more.
//!
//! A plugin is listed if Kong's `plugins` setting names it: in kong.conf, or in the prepared
//! configuration that `kong prepare` has rendered from it. The proven list is the last one that
//! Kong was seen to run, with the releases that were arranged since.
//!
//! The plugin's spec names the release to run (`enabled`; `None` removes the plugin), the releases
//! whose files the node needs (`staged`), and a release to test in a temporary Kong (`preflight`).
//! Its `grant` identifies the leader's request, and failed attempts are counted for each grant.
//!
//! With `policy.heal`, the agent undoes changes that others make to its files or to kong.conf.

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

/// One plugin: what its spec asks for, and what the node has.
pub(crate) struct PluginOnNode<'a> {
    pub name: &'a PluginName,
    pub spec: &'a PluginSpec,
    pub observed: &'a NodeObservation,
}

impl<'a> PluginOnNode<'a> {
    pub fn new(name: &'a PluginName, spec: &'a PluginSpec, observed: &'a NodeObservation) -> Self {
        Self {
            name,
            spec,
            observed,
        }
    }

    /// Returns `None` if the plugin needs nothing, or has to wait.
    pub(super) fn next_action(&self, attempts: &Attempts, now: Timestamp) -> Option<Action> {
        if attempts.is_pausing(self.name, self.spec.grant, now) {
            return None;
        }
        if self.is_held_after_restore() {
            // The cluster was restored from a backup, so its spec may be out of date. A running
            // operation may still fetch and test a release, which does not affect Kong.
            if self.spec.operation.is_empty() || self.has_failed(attempts) {
                return None;
            }
            return self.plan_staging(attempts);
        }
        if self.has_failed(attempts) {
            return self.plan_delete();
        }
        self.plan_staging(attempts)
            .or_else(|| self.plan_arrange())
            .or_else(|| self.plan_reload(attempts))
            .or_else(|| self.plan_delete())
    }

    fn has_failed(&self, attempts: &Attempts) -> bool {
        attempts.failure(self.name, self.spec.grant).is_some()
    }

    /// Fetches missing files and runs the preflight that the spec asks for.
    fn plan_staging(&self, attempts: &Attempts) -> Option<Action> {
        let grant = self.spec.grant;
        let mut releases = self.spec.staged.iter();
        if let Some(release) = releases.find(|release| self.must_fetch(release)) {
            return Some(Action::Fetch {
                plugin: self.name.clone(),
                grant,
                release: release.clone(),
            });
        }

        let release = self.spec.preflight.as_ref()?;
        let level = preflight_level(self.spec);
        // A pass under an earlier grant does not count: the configurations may have changed since.
        if attempts.has_passed_under_grant(self.name, grant, release, level) {
            return None;
        }
        Some(self.preflight_action(Some(release), level))
    }

    /// Changes the release for the next start of a Kong that is down.
    fn plan_arrange(&self) -> Option<Action> {
        self.must_arrange().then(|| Action::Arrange {
            plugin: self.name.clone(),
            grant: self.spec.grant,
            wanted: self.proven_list_with(self.spec.enabled.as_ref()),
        })
    }

    fn must_arrange(&self) -> bool {
        let observed = self.observed;
        // A foreign plugin is one that the user has listed, so kctl leaves it alone.
        if observed.kong.facts.state != KongState::Down || self.is_foreign() {
            return false;
        }
        if self.spec.enabled.is_none() {
            // While Kong is down, a plugin is removed only if it has got no further than kong.conf.
            // Any other removal waits until a running Kong can confirm it.
            return self.awaits_first_start() && !self.is_prepared();
        }
        let was_undone_by_others = self.awaits_first_start() && self.is_dropped_from_conf();
        !self.proven_list_matches_spec() || (was_undone_by_others && observed.policy.heal)
    }

    /// Whether a release was put into kong.conf while Kong was down, and no Kong has run it yet.
    fn awaits_first_start(&self) -> bool {
        self.observed.next_start.awaits(self.name)
    }

    /// Asks for a reload if the running Kong differs from the spec, or first for its preflight.
    fn plan_reload(&self, attempts: &Attempts) -> Option<Action> {
        let is_running = self.observed.kong.facts.state == KongState::Running;
        if !is_running || self.is_as_wanted() {
            return None;
        }
        if self.is_foreign() || self.is_repair_blocked() {
            return None;
        }

        let enabled = self.spec.enabled.as_ref();
        if self.needs_preflight(attempts) {
            return Some(self.preflight_action(enabled, Preflight::Parse));
        }
        Some(Action::Enact {
            plugins: [(self.name.clone(), self.spec.grant)].into(),
            wanted: self.proven_list_with(enabled),
        })
    }

    /// A repair brings a node that has drifted back to its proven list. After several reloads that
    /// have not helped, the agent stops reloading Kong for repairs.
    fn is_repair_blocked(&self) -> bool {
        if self.observed.repairs_stopped.is_none() {
            return false;
        }
        // Restoring only kong.conf needs no reload, so it is still allowed.
        self.needs_repair() && !self.only_conf_differs()
    }

    /// Whether the change still has to be tested before the running Kong gets it.
    fn needs_preflight(&self, attempts: &Attempts) -> bool {
        // An arranged release was tested when it was arranged.
        if self.awaits_first_start() && self.is_enabled_release_proven() {
            return false;
        }
        // Kong returns to the user's own copy, which it ran before kctl took the plugin over.
        if self.returns_to_users_copy() {
            return false;
        }
        let enabled = self.spec.enabled.as_ref();
        !attempts.has_passed(self.name, enabled, Preflight::Parse)
    }

    /// Whether Kong still runs the right files, so that restoring kong.conf repairs the node.
    fn only_conf_differs(&self) -> bool {
        let runs_proven_list = self.observed.proof_holds;
        let may_run_changed_files = !self.observed.tainted.is_empty();
        runs_proven_list && !may_run_changed_files && self.is_dropped_from_conf()
    }

    /// Whether Kong has configurations of the plugin, kong.conf lacks it, and it is ready to be
    /// added. Kong rejects any `plugins` setting that lacks a configured plugin.
    pub(super) fn is_in_use_but_unlisted(&self, attempts: &Attempts) -> bool {
        let kong = &self.observed.kong;
        let has_configurations = kong
            .enabled_in_cluster
            .as_ref()
            .is_some_and(|used| used.contains(self.name.as_str()));
        let is_unlisted = self.spec.enabled.is_some() && !kong.is_in_conf(self.name.as_str());
        has_configurations && is_unlisted && self.is_ready_for_reload(attempts)
    }

    /// Whether only the reload is missing. A pause between retries does not count as an obstacle.
    fn is_ready_for_reload(&self, attempts: &Attempts) -> bool {
        !self.is_held_after_restore()
            && !self.has_failed(attempts)
            && self.plan_staging(attempts).is_none()
            && matches!(self.plan_reload(attempts), Some(Action::Enact { .. }))
    }

    fn preflight_action(&self, release: Option<&ReleaseRef>, how: Preflight) -> Action {
        Action::Preflight {
            plugins: [(self.name.clone(), self.spec.grant)].into(),
            wanted: self.proven_list_with(release),
            how,
        }
    }

    /// Whether the release's files are missing, or were changed and should be restored.
    fn must_fetch(&self, release: &ReleaseRef) -> bool {
        let observed = self.observed;
        // With method `path`, others own the files.
        let may_restore = observed.policy.heal && !matches!(release.method, Method::Path { .. });
        !observed.has_stored(self.name, release)
            || (may_restore && observed.is_damaged(self.name, release))
    }

    /// The proven list with only this plugin changed, so that a failure is blamed on this plugin.
    fn proven_list_with(&self, release: Option<&ReleaseRef>) -> WantedPlugins {
        let mut wanted = self.observed.proven.clone();
        // The changed list will get a new directory of links to its releases.
        wanted.link_dir = None;
        wanted.change(self.name, release);
        wanted
    }

    /// The plugins that must change in the same reload because they share a Lua module, including
    /// this one. `None` while the node lacks the files of one of them.
    pub(super) fn companions(&self, spec: &NodeSpec) -> Option<BTreeSet<PluginName>> {
        let mut wanted = self.proven_list_with(self.spec.enabled.as_ref());
        companions::add(&mut wanted, self.name, Choice::Enabled, spec, self.observed)
    }
}
