//! Decides the next step for one plugin, independently of the others. The first that applies wins:
//!
//! 1. Fetch missing or damaged files.
//! 2. Run the preflight that the spec asks for.
//! 3. If Kong is down, *arrange* the release: write it into kong.conf for Kong's next start.
//! 4. If Kong runs, reload it, after a preflight of the new list.
//! 5. Delete files that nothing needs any more.
//!
//! A plugin is *listed* if Kong's `plugins` setting names it: in kong.conf, or in the *prepared*
//! configuration that `kong prepare` has rendered from it. The *proven* list is the last one that
//! Kong was seen to run. A *foreign* plugin is listed, but not by this agent.
//!
//! The plugin's spec names the release to run (`enabled`; `None` removes the plugin), the releases
//! whose files the node needs (`staged`), and a release to test in a scratch Kong (`preflight`).
//! Its `grant` identifies the leader's request, and failed attempts are counted for each grant.
//!
//! With `policy.heal`, the agent undoes changes that others make to its files or to kong.conf. A
//! plugin is *tainted* if Kong may have loaded such changed files.

use std::collections::BTreeSet;

use kctl_shared::method::Method;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{KongState, NodeSpec, Placement, PluginSpec, ReleaseRef};
use kctl_shared::time::Timestamp;

use super::companions::{self, Choice};
use super::{NodeObservation, dropped_from_conf, is_down_with_proven_conf, preflight_level};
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
        let missing_release =
            self.spec.staged.iter().find(|release| {
                !self.observed.has_stored(plugin, release) || self.is_damaged(release)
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
        let observed = self.observed;
        let enabled = self.spec.enabled.as_ref();
        if observed.kong.facts.state != KongState::Down || self.is_foreign() {
            return None;
        }
        let awaits_start = observed.next_start.awaits(self.plugin);
        let is_due = match enabled {
            Some(_) => {
                let was_undone_by_others = awaits_start && self.is_dropped_from_conf();
                !self.is_enabled_release_proven() || (was_undone_by_others && observed.policy.heal)
            }
            // While Kong is down, a plugin is removed only if it was arranged and Kong has never
            // prepared it. Any other removal waits until a running Kong can confirm it.
            None => awaits_start && !self.is_named_in(&observed.kong.prepared_plugins),
        };
        if !is_due {
            return None;
        }
        Some(NextStep::now(Action::Arrange {
            plugin: self.plugin.clone(),
            grant: self.spec.grant,
            wanted: self.proven_list_with(enabled),
        }))
    }

    /// Whether the release to enable is the proven or arranged one.
    fn is_enabled_release_proven(&self) -> bool {
        match (
            self.observed.proven.listed.get(self.plugin),
            &self.spec.enabled,
        ) {
            (Some(proven), Some(enabled)) => proven.is_same_as(enabled),
            _ => false,
        }
    }

    /// Whether others have edited kong.conf so that the next reload would drop the plugin.
    fn is_dropped_from_conf(&self) -> bool {
        dropped_from_conf(self.observed).any(|plugin| plugin == self.plugin)
    }

    /// Whether Kong is down, and both its written and its prepared configuration have the release
    /// to enable.
    fn starts_as_wanted(&self) -> bool {
        let kong = &self.observed.kong;
        is_down_with_proven_conf(self.observed)
            && kong.prepared_link_dir == kong.conf_link_dir
            && self.is_enabled_release_proven()
    }

    /// Asks for a reload if the running Kong differs from the spec, or first for its preflight.
    fn plan_reload(&self) -> Option<NextStep> {
        if self.observed.kong.facts.state != KongState::Running
            || self.is_as_wanted()
            || self.is_foreign()
        {
            return None;
        }
        if self.is_repair_blocked() {
            return None;
        }

        if self.needs_preflight() {
            let preflight = self.preflight_action(self.spec.enabled.as_ref(), Preflight::Parse);
            return Some(NextStep::now(preflight));
        }
        Some(NextStep::Reload)
    }

    /// Whether the plugin needs a repair, but the agent has stopped reloading Kong for repairs; see
    /// `repairs.rs`. It may still restore kong.conf, because that needs no reload.
    fn is_repair_blocked(&self) -> bool {
        self.observed.repairs_stopped.is_some() && self.needs_repair() && !self.only_conf_differs()
    }

    /// Whether the change still has to be tested before the running Kong gets it.
    fn needs_preflight(&self) -> bool {
        // An arranged release was tested when it was arranged.
        if self.observed.next_start.awaits(self.plugin) && self.is_enabled_release_proven() {
            return false;
        }
        // Kong returns to the user's own copy, which it ran before kctl took the plugin over.
        if self.gives_back() {
            return false;
        }
        let enabled = self.spec.enabled.as_ref();
        !self
            .attempts
            .has_passed(self.plugin, enabled, Preflight::Parse)
    }

    /// Whether the spec asks for what was proven, but the node differs from it.
    pub(super) fn needs_repair(&self) -> bool {
        self.proven_list_matches_spec()
            && !self.is_as_wanted()
            && !self.is_foreign()
            && !self.is_held_after_restore()
    }

    /// Whether the proven list has the plugin as the spec wants it: with that release, or not at
    /// all.
    fn proven_list_matches_spec(&self) -> bool {
        match self.spec.enabled {
            Some(_) => self.is_enabled_release_proven(),
            None => !self.observed.proven.listed.contains_key(self.plugin),
        }
    }

    /// Whether Kong still runs the right files, so that restoring kong.conf repairs the node.
    fn only_conf_differs(&self) -> bool {
        let observed = self.observed;
        observed.proof_holds && observed.tainted.is_empty() && self.is_dropped_from_conf()
    }

    /// Whether the plugin is in use and ready for its reload, but not listed in kong.conf. Kong
    /// rejects every list without it.
    pub(super) fn is_required_but_unlisted(&self) -> bool {
        let kong = &self.observed.kong;
        let is_in_use = kong
            .enabled_in_cluster
            .as_ref()
            .is_some_and(|used| used.contains(self.plugin.as_str()));
        let is_unlisted = self.spec.enabled.is_some() && !self.is_named_in(&kong.conf_plugins);
        is_in_use && is_unlisted && self.is_ready_for_reload()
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
    fn is_damaged(&self, release: &ReleaseRef) -> bool {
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

    /// Whether Kong needs no change for this plugin.
    fn is_as_wanted(&self) -> bool {
        let observed = self.observed;
        match &self.spec.enabled {
            Some(_) => {
                let has_drifted = observed.policy.heal
                    && (observed.tainted.contains(self.plugin) || self.is_dropped_from_conf());
                self.proven_list_matches_spec() && observed.proof_holds && !has_drifted
            }
            None => {
                let is_surely_gone = self.is_gone() && !self.is_loaded_state_unknown();
                // kctl does not remove a plugin that others have listed.
                self.proven_list_matches_spec() && (self.is_foreign() || is_surely_gone)
            }
        }
    }

    /// Whether the plugin is not listed, and no change by this agent can have left it loaded.
    pub(super) fn is_gone(&self) -> bool {
        if self.is_listed() {
            return false;
        }
        // This agent has never listed the plugin.
        if !self.observed.managed.contains(self.plugin) {
            return true;
        }

        // The outcome of an earlier change is unknown, so workers may have loaded the plugin.
        let kong = &self.observed.kong;
        if kong.unproven.contains(self.plugin.as_str()) {
            return false;
        }

        // A worker from before the last reload may answer the Admin API with its outdated list of
        // loaded plugins. So ignore that list while such workers run.
        if kong.facts.old_workers > 0 {
            return true;
        }
        let is_reported_as_loaded = kong
            .loaded
            .as_ref()
            .is_some_and(|loaded| loaded.contains_key(self.plugin.as_str()));
        !is_reported_as_loaded
    }

    /// Whether it is unknown what the workers have loaded. Only a reload settles that.
    fn is_loaded_state_unknown(&self) -> bool {
        let kong = &self.observed.kong;
        let is_managed = self.observed.managed.contains(self.plugin);
        is_managed && !kong.facts.has_admin_api && kong.loaded.is_none()
    }

    /// Whether `plugins` names the plugin, in kong.conf or in the prepared configuration.
    fn is_listed(&self) -> bool {
        let kong = &self.observed.kong;
        self.is_named_in(&kong.conf_plugins) || self.is_named_in(&kong.prepared_plugins)
    }

    fn is_named_in(&self, list: &Option<Vec<String>>) -> bool {
        list.iter()
            .flatten()
            .any(|name| name == self.plugin.as_str())
    }

    /// Whether a cluster restored from a backup wants a state that the node does not have. A person
    /// decides which is right.
    pub(super) fn is_held_after_restore(&self) -> bool {
        let observed = self.observed;
        let Some(enabled_at_restore) = observed.held.get(self.plugin) else {
            return false;
        };
        // The cluster has made a new decision since it was restored.
        if *enabled_at_restore != self.spec.enabled {
            return false;
        }
        let wanted: BTreeSet<Placement> =
            self.spec.staged.iter().map(ReleaseRef::placement).collect();
        let stored = observed.stored.get(self.plugin);
        let has_other_files = match stored {
            Some(stored) => *stored != wanted,
            None => !wanted.is_empty(),
        };
        !self.proven_list_matches_spec() || has_other_files
    }

    /// Whether the plugin is listed, but this agent has neither added it nor is to adopt it.
    pub(super) fn is_foreign(&self) -> bool {
        let is_managed = self.observed.managed.contains(self.plugin);
        let is_being_adopted = self.spec.adopt && !self.gives_back();
        self.is_listed() && !is_managed && !is_being_adopted
    }

    /// Whether the spec rolls back the operation in which kctl took the plugin over from the user.
    /// The plugin then stays listed.
    pub(super) fn gives_back(&self) -> bool {
        self.observed.takeovers.gives_back(self.plugin, self.spec)
    }

    /// Plans to delete one stored release that neither the spec nor Kong needs (invariant I1 in
    /// ARCHITECTURE.md).
    fn plan_delete(&self) -> Option<Action> {
        let is_pausing = self
            .attempts
            .is_pausing(self.plugin, self.spec.grant, self.now);
        if is_pausing || self.may_kong_need_old_files() {
            return None;
        }

        let proven = self.observed.proven.listed.get(self.plugin);
        let needed: BTreeSet<_> = self
            .spec
            .staged
            .iter()
            .chain(proven)
            .map(ReleaseRef::placement)
            .collect();
        let stored = self.observed.stored.get(self.plugin)?;
        let placement = stored
            .iter()
            .find(|placement| !needed.contains(*placement))?;
        Some(Action::Delete {
            plugin: self.plugin.clone(),
            placement: placement.clone(),
        })
    }

    /// Whether Kong could still load files of the plugin that the spec no longer names.
    fn may_kong_need_old_files(&self) -> bool {
        let kong = &self.observed.kong;
        // Workers from before a reload may load any file. A mutant is a bug that tests switch on.
        if kong.facts.old_workers > 0 && !Mutant::OldWorkersIgnored.is_planted() {
            return true;
        }
        if self.spec.enabled.is_some() {
            let has_switched_release = self.is_as_wanted() || self.starts_as_wanted();
            return !has_switched_release;
        }
        // A plugin that others listed is not loaded from kctl's files, which were never linked.
        if self.is_foreign() {
            return false;
        }

        let may_be_loaded = kong.facts.state == KongState::Running
            && kong
                .loaded
                .as_ref()
                .is_none_or(|loaded| loaded.contains_key(self.plugin.as_str()));
        self.is_listed() || may_be_loaded || self.observed.proven.listed.contains_key(self.plugin)
    }
}
