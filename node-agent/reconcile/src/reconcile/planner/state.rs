//! Compares one plugin on the node with its spec. `spec.enabled` is the release that Kong should
//! run, or `None` to remove the plugin.
//!
//! A plugin is listed if Kong's `plugins` setting names it: in kong.conf, or in the prepared
//! configuration that `kong prepare` has rendered from it. The proven list is the last one that
//! Kong was seen to run, and `proof_holds` is true while Kong still runs it. While Kong is down,
//! a release enters that list as soon as the agent writes it into kong.conf.

use std::collections::BTreeSet;

use kctl_protocol::spec::{Placement, ReleaseRef};

use super::PluginOnNode;
use crate::reconcile::dropped_from_conf;

impl PluginOnNode<'_> {
    /// Whether the node has reached the spec before, has drifted from it since, and the agent
    /// should bring it back.
    pub fn needs_repair(&self) -> bool {
        let has_drifted = self.proven_list_matches_spec() && !self.is_as_wanted();
        // A person decides if others have listed the plugin, or if the spec comes from a backup.
        let is_left_to_person = self.is_foreign() || self.is_held_after_restore();
        has_drifted && !is_left_to_person
    }

    /// Whether the proven list has the plugin as the spec wants it: with that release, or not at
    /// all.
    pub(super) fn proven_list_matches_spec(&self) -> bool {
        match self.spec.enabled {
            Some(_) => self.is_enabled_release_proven(),
            None => !self.observed.proven.listed.contains_key(self.name),
        }
    }

    /// Whether the proven list has the release to enable.
    pub(super) fn is_enabled_release_proven(&self) -> bool {
        let proven = self.observed.proven.listed.get(self.name);
        match (proven, &self.spec.enabled) {
            (Some(proven), Some(enabled)) => proven.is_same_as(enabled),
            _ => false,
        }
    }

    /// Whether others have edited kong.conf so that the next reload would drop the plugin.
    pub fn is_dropped_from_conf(&self) -> bool {
        dropped_from_conf(self.observed).any(|plugin| plugin == self.name)
    }

    /// Whether Kong needs no change for this plugin.
    pub(super) fn is_as_wanted(&self) -> bool {
        if !self.proven_list_matches_spec() {
            return false;
        }
        if self.spec.enabled.is_some() {
            return self.observed.proof_holds && !self.has_edits_to_undo();
        }
        // The spec removes the plugin, but kctl does not remove one that others have listed.
        if self.is_foreign() {
            return true;
        }
        self.is_gone() && !self.is_loaded_state_unknown()
    }

    /// Whether others have changed the plugin's files or kong.conf, and the agent should undo that.
    fn has_edits_to_undo(&self) -> bool {
        let may_run_changed_files = self.observed.tainted.contains(self.name);
        self.observed.policy.heal && (may_run_changed_files || self.is_dropped_from_conf())
    }

    /// Whether the plugin is not listed, and no change by this agent can have left it loaded.
    pub fn is_gone(&self) -> bool {
        if self.is_listed() {
            return false;
        }
        // This agent has never listed the plugin.
        if !self.observed.managed.contains(self.name) {
            return true;
        }

        // The outcome of an earlier change is unknown, so workers may have loaded the plugin.
        let kong = &self.observed.kong;
        if kong.unproven.contains(self.name.as_str()) {
            return false;
        }

        // A worker from before the last reload may answer the Admin API with its outdated list of
        // loaded plugins. So ignore that list while such workers run.
        kong.facts.old_workers > 0 || !kong.has_loaded(self.name.as_str())
    }

    /// Whether this agent has listed the plugin before, and cannot tell if the workers have it
    /// loaded. Only a reload settles that.
    fn is_loaded_state_unknown(&self) -> bool {
        let kong = &self.observed.kong;
        let is_managed = self.observed.managed.contains(self.name);
        // Without an Admin API, `loaded` is set only if the agent knows with which list the workers
        // started.
        let can_tell_loaded_plugins = kong.facts.has_admin_api || kong.loaded.is_some();
        is_managed && !can_tell_loaded_plugins
    }

    /// Whether `plugins` names the plugin, in kong.conf or in the prepared configuration.
    pub(super) fn is_listed(&self) -> bool {
        self.observed.kong.is_in_conf(self.name.as_str()) || self.is_prepared()
    }

    pub(super) fn is_prepared(&self) -> bool {
        let mut names = self.observed.kong.prepared_plugins.iter().flatten();
        names.any(|name| name == self.name.as_str())
    }

    /// Whether a cluster restored from a backup wants a state that the node does not have. A person
    /// decides which is right.
    pub fn is_held_after_restore(&self) -> bool {
        // If the spec has changed since the restore, that is a new decision, which the agent obeys.
        let enabled_at_restore = self.observed.held.get(self.name);
        if enabled_at_restore != Some(&self.spec.enabled) {
            return false;
        }
        !self.proven_list_matches_spec() || !self.stored_releases_match_spec()
    }

    /// Whether the node's disk has exactly the releases that the spec wants there.
    fn stored_releases_match_spec(&self) -> bool {
        let wanted: BTreeSet<Placement> =
            self.spec.staged.iter().map(ReleaseRef::placement).collect();
        match self.observed.stored.get(self.name) {
            Some(stored) => *stored == wanted,
            None => wanted.is_empty(),
        }
    }

    /// Whether the plugin is listed, but this agent has neither added it nor is to adopt it.
    pub fn is_foreign(&self) -> bool {
        let is_managed = self.observed.managed.contains(self.name);
        let is_being_adopted = self.spec.adopt && !self.returns_to_users_copy();
        self.is_listed() && !is_managed && !is_being_adopted
    }

    /// Whether the spec rolls back the operation in which kctl took the plugin over from the user.
    /// The plugin then stays listed.
    pub fn returns_to_users_copy(&self) -> bool {
        self.observed.takeovers.gives_back(self.name, self.spec)
    }
}
