//! Decides the next step for one plugin, independently of the others.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeSet;

use kctl_shared::method::Method;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{KongState, NodeSpec, Placement, PluginSpec, ReleaseRef};
use kctl_shared::time::Timestamp;

use super::companions::{self, Choice};
use super::{NodeObservation, how, is_ready_to_start, undone};
use crate::action::Action;
use crate::attempts::Attempts;
use crate::gateway::{Preflight, WantedPlugins};

/// The next step for one plugin.
pub(super) enum Next {
    Now(Box<Action>),
    /// Everything is prepared; only the reload is missing.
    Turn,
}

impl Next {
    fn now(action: Action) -> Self {
        Self::Now(Box::new(action))
    }
}

/// The inputs for the decision about one plugin.
pub(super) struct PluginRound<'a> {
    pub(super) plugin: &'a PluginName,
    pub(super) spec: &'a PluginSpec,
    pub(super) observed: &'a NodeObservation,
    pub(super) attempts: &'a Attempts,
    pub(super) now: Timestamp,
}

impl PluginRound<'_> {
    pub(super) fn next(&self) -> Option<Next> {
        if self.is_held() {
            // An operation may prepare another release, but the present state stays.
            return if self.spec.operation.is_empty() || !self.may_try() {
                None
            } else {
                self.work()
            };
        }
        self.towards().or_else(|| self.delete().map(Next::now))
    }

    /// The next step towards the wanted files and list.
    fn towards(&self) -> Option<Next> {
        self.may_try().then(|| {
            self.work()
                .or_else(|| self.arrange())
                .or_else(|| self.list())
        })?
    }

    fn may_try(&self) -> bool {
        self.attempts
            .may_try(self.plugin, self.spec.grant, self.now)
    }

    /// Fetches missing files and runs the preflight that the spec asks for.
    fn work(&self) -> Option<Next> {
        let plugin = self.plugin;
        let grant = self.spec.grant;
        if let Some(release) = self
            .spec
            .staged
            .iter()
            .find(|r| !self.observed.has_stored(plugin, r) || self.is_damaged(r))
        {
            let release = release.clone();
            return Some(Next::now(Action::Fetch {
                plugin: plugin.clone(),
                grant,
                release,
            }));
        }
        let is_due = |release: &&ReleaseRef| {
            !self
                .attempts
                .has_passed_step(plugin, grant, release, how(self.spec))
        };
        let release = self.spec.preflight.as_ref().filter(is_due)?;
        Some(Next::now(self.preflight(Some(release), how(self.spec))))
    }

    /// Changes the release for the next start of a Kong that is down.
    fn arrange(&self) -> Option<Next> {
        let seen = self.observed;
        let enabled = self.spec.enabled.as_ref();
        if seen.kong.facts.state != KongState::Down || self.is_foreign() {
            return None;
        }
        let awaits = seen.next_start.awaits(self.plugin);
        let is_due = match enabled {
            Some(_) => {
                !self.has_release()
                    || (awaits && seen.policy.heal && undone(seen).any(|p| p == self.plugin))
            }
            // Only a name that Kong has never read. Any other removal needs a running Kong as its proof.
            None => awaits && !self.is_named_in(&seen.kong.prepared_plugins),
        };
        let plugin = self.plugin.clone();
        let grant = self.spec.grant;
        is_due.then(|| {
            Next::now(Action::Arrange {
                plugin,
                grant,
                wanted: self.wanted(enabled),
            })
        })
    }

    /// Whether the release to enable is the proven or arranged one.
    fn has_release(&self) -> bool {
        let listed = self.observed.proven.listed.get(self.plugin);
        listed
            .zip(self.spec.enabled.as_ref())
            .is_some_and(|(listed, enabled)| listed.is(enabled))
    }

    /// Whether Kong is down, and both its written and its prepared configuration have the release to enable.
    fn starts_as_wanted(&self) -> bool {
        let kong = &self.observed.kong;
        is_ready_to_start(self.observed)
            && kong.prepared_link_dir == kong.conf_link_dir
            && self.has_release()
    }

    fn list(&self) -> Option<Next> {
        // Kong must run for this; the status says why it does not.
        if self.observed.kong.facts.state != KongState::Running
            || self.is_as_wanted()
            || self.is_foreign()
        {
            return None;
        }
        if self.observed.repairs_stopped.is_some()
            && self.needs_repair()
            && !self.only_conf_differs()
        {
            return None;
        }
        let enabled = self.spec.enabled.as_ref();
        let is_arranged = self.observed.next_start.awaits(self.plugin) && self.has_release();
        if !is_arranged
            && !self.gives_back()
            && !self
                .attempts
                .has_passed(self.plugin, enabled, Preflight::Parse)
        {
            return Some(Next::now(self.preflight(enabled, Preflight::Parse)));
        }
        Some(Next::Turn)
    }

    /// Whether the spec asks for what was proven, but the node differs from it.
    pub(super) fn needs_repair(&self) -> bool {
        self.was_proven() && !self.is_as_wanted() && !self.is_foreign() && !self.is_held()
    }

    fn was_proven(&self) -> bool {
        match self.spec.enabled {
            Some(_) => self.has_release(),
            None => !self.observed.proven.listed.contains_key(self.plugin),
        }
    }

    /// Whether restoring kong.conf is all the repair, so that it takes no reload.
    fn only_conf_differs(&self) -> bool {
        let seen = self.observed;
        seen.proof_holds && seen.tainted.is_empty() && undone(seen).any(|p| p == self.plugin)
    }

    /// Whether the plugin is in use and ready, but not in the directive. Kong rejects every list without it.
    pub(super) fn is_missed(&self) -> bool {
        let kong = &self.observed.kong;
        kong.enabled_in_cluster
            .as_ref()
            .is_some_and(|used| used.contains(self.plugin.as_str()))
            && self.spec.enabled.is_some()
            && !self.is_named_in(&kong.conf_plugins)
            && !self.is_held()
            && self
                .attempts
                .failure(self.plugin, self.spec.grant)
                .is_none()
            && self.work().is_none()
            && matches!(self.list(), Some(Next::Turn))
    }

    fn preflight(&self, release: Option<&ReleaseRef>, how: Preflight) -> Action {
        let plugins = [(self.plugin.clone(), self.spec.grant)].into();
        Action::Preflight {
            plugins,
            wanted: self.wanted(release),
            how,
        }
    }

    /// Whether others changed the release's files and the agent should restore them.
    fn is_damaged(&self, release: &ReleaseRef) -> bool {
        let damaged = self.observed.damaged.get(self.plugin);
        // With method `path`, others own the files.
        let ours = !matches!(release.method, Method::Path { .. });
        ours && self.observed.policy.heal
            && damaged.is_some_and(|d| d.contains(&release.placement()))
    }

    /// The last proven configuration with only this plugin changed, so that a failure is attributed to the right
    /// plugin.
    fn wanted(&self, release: Option<&ReleaseRef>) -> WantedPlugins {
        let mut wanted = self.observed.proven.clone();
        wanted.link_dir = None;
        wanted.change(self.plugin, release);
        wanted
    }

    /// The plugins that a reload for this one has to change, itself included; `None` while files of one are missing.
    pub(super) fn companions(&self, spec: &NodeSpec) -> Option<BTreeSet<PluginName>> {
        let mut wanted = self.wanted(self.spec.enabled.as_ref());
        companions::add(
            &mut wanted,
            self.plugin,
            Choice::Enabled,
            spec,
            self.observed,
        )
    }

    fn is_as_wanted(&self) -> bool {
        let seen = self.observed;
        match &self.spec.enabled {
            Some(_) => {
                let drifted = seen.policy.heal
                    && (seen.tainted.contains(self.plugin)
                        || undone(seen).any(|p| p == self.plugin));
                self.was_proven() && seen.proof_holds && !drifted
            }
            None => {
                self.was_proven() && (self.is_foreign() || (self.is_gone() && !self.is_unsure()))
            }
        }
    }

    /// Whether nothing that the agent started can still load the plugin: neither the directive, nor an edit with an
    /// unknown outcome, nor workers that read such an edit.
    pub(super) fn is_gone(&self) -> bool {
        let kong = &self.observed.kong;
        let ours = self.observed.managed.contains(self.plugin);
        let runs = kong
            .loaded
            .as_ref()
            .is_some_and(|l| l.contains_key(self.plugin.as_str()));
        let settled = kong.facts.old_workers == 0;
        !self.is_listed()
            && !(ours && (kong.unproven.contains(self.plugin.as_str()) || (runs && settled)))
    }

    /// Whether it is unknown what the workers have loaded. Only a reload settles that.
    fn is_unsure(&self) -> bool {
        let kong = &self.observed.kong;
        let ours = self.observed.managed.contains(self.plugin);
        ours && !kong.facts.has_admin_api && kong.loaded.is_none()
    }

    /// Whether the directive names the plugin, in kong.conf or in the prepared configuration.
    fn is_listed(&self) -> bool {
        let kong = &self.observed.kong;
        self.is_named_in(&kong.conf_plugins) || self.is_named_in(&kong.prepared_plugins)
    }

    fn is_named_in(&self, list: &Option<Vec<String>>) -> bool {
        list.iter().flatten().any(|n| n == self.plugin.as_str())
    }

    /// Whether a cluster restored from a backup wants a state that the node does not have. A person decides which is
    /// right.
    pub(super) fn is_held(&self) -> bool {
        let seen = self.observed;
        if seen.held.get(self.plugin) != Some(&self.spec.enabled) {
            return false;
        }
        let wanted: BTreeSet<Placement> =
            self.spec.staged.iter().map(ReleaseRef::placement).collect();
        let stored = seen.stored.get(self.plugin);
        !self.was_proven() || stored.map_or(!wanted.is_empty(), |stored| *stored != wanted)
    }

    /// Whether the plugin is in the directive, but this agent did not add it.
    pub(super) fn is_foreign(&self) -> bool {
        !self.observed.managed.contains(self.plugin)
            && (!self.spec.adopt || self.gives_back())
            && self.is_listed()
    }

    /// Whether the spec rolls a takeover back, so that the plugin stays in the directive.
    pub(super) fn gives_back(&self) -> bool {
        self.observed.takeovers.gives_back(self.plugin, self.spec)
    }

    /// Deletes files that neither the directive, nor a proof, nor a running worker of any age needs.
    fn delete(&self) -> Option<Action> {
        let keep: BTreeSet<_> = self.spec.staged.iter().map(ReleaseRef::placement).collect();
        let proven = self
            .observed
            .proven
            .listed
            .get(self.plugin)
            .map(ReleaseRef::placement);
        let kong = &self.observed.kong;
        let old_workers = kong.facts.old_workers > 0 && !Mutant::OldWorkersIgnored.is_planted();
        if old_workers
            || self
                .attempts
                .is_pausing(self.plugin, self.spec.grant, self.now)
        {
            return None;
        }
        // A plugin that others listed is not loaded from kctl's files, which were never linked.
        if self.spec.enabled.is_none() && !self.is_foreign() {
            // Keep the files while Kong could still load the plugin.
            let running = kong
                .loaded
                .as_ref()
                .is_none_or(|l| l.contains_key(self.plugin.as_str()));
            let unknown = kong.facts.state == KongState::Running && running;
            if self.is_listed() || unknown || proven.is_some() {
                return None;
            }
        } else if self.spec.enabled.is_some() && !self.is_as_wanted() && !self.starts_as_wanted() {
            return None;
        }
        let stored = self.observed.stored.get(self.plugin)?;
        let placement = stored
            .iter()
            .find(|p| !keep.contains(*p) && Some(*p) != proven.as_ref())?;
        Some(Action::Delete {
            plugin: self.plugin.clone(),
            placement: placement.clone(),
        })
    }
}
