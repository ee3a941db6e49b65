//! Remembers which releases have passed a preflight, the test of a list of plugins in a scratch
//! Kong, so that the agent does not repeat it.
//! - A preflight tests the change of one plugin alone, or several changes together.
//! - It is requested at one of two levels: `Parse` loads the plugins, and `Boot` also starts Kong.
//! - Wherever a tested release is an `Option`, `None` stands for the plugin's removal.
//!
//! A grant is the position in the Raft log that allowed the node to change a plugin. An
//! [`Attempt`] is the record of one plugin: `passed` lists the releases that have passed alone, and
//! `booted` those of them that did so at the level `Boot`.

use std::collections::BTreeMap;

use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Grant, PreflightCheck, ReleaseRef};

use super::{Attempt, Attempts};
use crate::action::Grants;
use crate::gateway::Preflight;
use crate::wanted::WantedPlugins;

/// How many passed preflights a plugin keeps. The release to test and the one to run may differ.
const KEPT_PASSES: usize = 2;

/// A passed preflight that tested changes of several plugins at once.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct SharedPass {
    level: Preflight,
    /// The changes that were tried; `None`: the list was without the plugin.
    releases: BTreeMap<PluginName, Option<ReleaseRef>>,
}

impl Attempt {
    fn has_passed_alone(&self, release: Option<&ReleaseRef>, level: Preflight) -> bool {
        let releases = if level == Preflight::Boot {
            &self.booted
        } else {
            &self.passed
        };
        releases.iter().any(|tested| tested.as_ref() == release)
    }

    /// The last shared preflight, if it tested this release of the plugin.
    fn shared_pass(
        &self,
        plugin: &PluginName,
        release: Option<&ReleaseRef>,
    ) -> Option<&SharedPass> {
        let shared = self.shared.as_ref()?;
        let tested_release = shared.releases.get(plugin)?;
        (tested_release.as_ref() == release).then_some(shared)
    }
}

impl Attempts {
    /// Whether the list with this release, or without the plugin, passed the preflight recently.
    /// The grant does not matter, because the files of a release do not change.
    pub fn has_passed(
        &self,
        plugin: &PluginName,
        release: Option<&ReleaseRef>,
        level: Preflight,
    ) -> bool {
        let Some(attempt) = self.plugins.get(plugin) else {
            return false;
        };
        if attempt.has_passed_alone(release, level) {
            return true;
        }
        let shared = attempt.shared_pass(plugin, release);
        shared.is_some_and(|shared| shared.level >= level)
    }

    /// Returns the level at which the plugin has to be tested again before Kong gets `wanted`.
    ///
    /// That is necessary if its release has passed only a shared preflight, and `wanted` lacks
    /// another change of that preflight. The plugin may depend on that change.
    pub fn find_preflight_to_repeat(
        &self,
        plugin: &PluginName,
        wanted: &WantedPlugins,
    ) -> Option<Preflight> {
        let attempt = self.plugins.get(plugin)?;
        let release = wanted.listed.get(plugin);
        let shared = attempt.shared_pass(plugin, release)?;
        if attempt.has_passed_alone(release, shared.level) {
            return None;
        }

        let lacks_tested_change = shared
            .releases
            .iter()
            .any(|(other, tried)| wanted.listed.get(other) != tried.as_ref());
        lacks_tested_change.then_some(shared.level)
    }

    /// Like [`Self::has_passed`], but also needs a preflight under this grant. Since an earlier
    /// grant, the plugin's configurations may have changed, or they were not checked then.
    pub fn has_passed_under_grant(
        &self,
        plugin: &PluginName,
        grant: Grant,
        release: &ReleaseRef,
        level: Preflight,
    ) -> bool {
        self.get(plugin, grant)
            .is_some_and(|attempt| attempt.has_passed_under_grant)
            && self.has_passed(plugin, Some(release), level)
    }

    /// Records that a temporary Kong loaded `wanted`, which changes `plugins`.
    pub fn record_passed_preflight(
        &mut self,
        plugins: &Grants,
        wanted: &WantedPlugins,
        level: Preflight,
    ) {
        let release = |plugin: &PluginName| wanted.listed.get(plugin).cloned();
        if plugins.len() == 1
            && let Some((plugin, grant)) = plugins.first_key_value()
        {
            return self.pass(plugin, *grant, release(plugin), level);
        }

        let shared = SharedPass {
            level,
            releases: plugins
                .keys()
                .map(|plugin| (plugin.clone(), release(plugin)))
                .collect(),
        };
        for (plugin, grant) in plugins {
            let attempt = self.mark_as_passed(plugin, *grant);
            attempt.shared = Some(shared.clone());
        }
    }

    /// Records that a preflight of this plugin alone has passed.
    pub fn pass(
        &mut self,
        plugin: &PluginName,
        grant: Grant,
        release: Option<ReleaseRef>,
        level: Preflight,
    ) {
        let attempt = self.mark_as_passed(plugin, grant);

        // Move the release to the end of the list, and drop the oldest one if that is too long.
        attempt.passed.retain(|other| *other != release);
        attempt.passed.push(release.clone());
        if attempt.passed.len() > KEPT_PASSES {
            attempt.passed.remove(0);
        }

        // `booted` stays a subset of `passed`.
        if level == Preflight::Boot {
            attempt.booted.retain(|other| *other != release);
            attempt.booted.push(release);
        }
        let Attempt { passed, booted, .. } = attempt;
        booted.retain(|other| passed.contains(other));
    }

    /// Ends the plugin's pause between retries, and notes that it has passed under `grant`.
    fn mark_as_passed(&mut self, plugin: &PluginName, grant: Grant) -> &mut Attempt {
        self.succeed(plugin, grant);
        let attempt = self.attempt_for_grant(plugin, grant);
        attempt.has_passed_under_grant = true;
        attempt
    }

    /// Forgets the plugin's passed preflights, and any failure or pause. Call it after a change
    /// while Kong is down, because another version of Kong may start next.
    pub fn reset(&mut self, plugin: &PluginName, grant: Grant) {
        let attempt = Attempt {
            grant,
            ..Attempt::default()
        };
        self.plugins.insert(plugin.clone(), attempt);
    }

    /// Records which check a passed preflight of `wanted` really ran, for the node's status. It
    /// may differ from the requested level, for example if the node lacks the memory to start Kong.
    pub fn record_check(
        &mut self,
        plugins: &Grants,
        wanted: &WantedPlugins,
        check: PreflightCheck,
    ) {
        for (plugin, grant) in plugins {
            if let Some(release) = wanted.listed.get(plugin) {
                self.attempt_for_grant(plugin, *grant)
                    .checks
                    .insert(release.clone(), check);
            }
        }
    }

    /// The check that `release` passed under this grant.
    pub fn passed_check(
        &self,
        plugin: &PluginName,
        grant: Grant,
        release: &ReleaseRef,
    ) -> Option<PreflightCheck> {
        self.get(plugin, grant)?.checks.get(release).copied()
    }
}
