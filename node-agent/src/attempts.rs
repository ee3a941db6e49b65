//! Records what was tried under which grant, and when to retry.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;

use crate::gateway::{Preflight, WantedPlugins};
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, Grant, ReleaseRef};
use kctl_shared::time::Timestamp;
use serde::{Deserialize, Serialize};

/// Shortest and longest pause before a retry.
const PAUSE_MS: (u64, u64) = (500, 5_000);
/// Longest pause while the database is away: the next try may be a rollback.
const DATABASE_PAUSE_MS: u64 = 1_000;

const KEPT_PASSES: usize = 2;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Attempts {
    plugins: BTreeMap<PluginName, Attempt>,
    /// Why the last try of a rollback failed.
    #[serde(skip)]
    pub rollback_obstacle: Option<Failure>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Attempt {
    grant: Grant,
    /// Final for the grant.
    failure: Option<Failure>,
    /// Releases that passed the preflight, newest last; `None`: the list without the plugin passed. Keeps two, because
    /// the release to test and the release to run may differ.
    passed: Vec<Option<ReleaseRef>>,
    /// Those of `passed` with which a scratch Kong also started.
    #[serde(default)]
    booted: Vec<Option<ReleaseRef>>,
    /// The last preflight together with other plugins that passed.
    #[serde(skip)]
    shared: Option<SharedPass>,
    /// A preflight or reload together with other plugins failed. The next one has as few plugins as possible, to find the
    /// faulty one.
    #[serde(default)]
    alone: bool,
    /// The last try waited for a configuration that uses a plugin. Unlike `waiting`, this is stored, for the boot gate.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    in_use: bool,
    /// A preflight has passed under this grant.
    #[serde(skip)]
    is_tried: bool,
    #[serde(skip)]
    waiting: Option<Failure>,
    #[serde(skip)]
    pauses: u32,
    #[serde(skip)]
    not_before: Timestamp,
}

#[derive(Clone, Debug, PartialEq)]
struct SharedPass {
    how: Preflight,
    /// The changes that were tried; `None`: the list was without the plugin.
    releases: BTreeMap<PluginName, Option<ReleaseRef>>,
}

impl Attempt {
    fn passed_alone(&self, release: Option<&ReleaseRef>, how: Preflight) -> bool {
        let passed = if how == Preflight::Boot {
            &self.booted
        } else {
            &self.passed
        };
        passed.iter().any(|p| p.as_ref() == release)
    }

    fn shared_pass(
        &self,
        plugin: &PluginName,
        release: Option<&ReleaseRef>,
    ) -> Option<&SharedPass> {
        self.shared.as_ref().filter(|shared| {
            shared
                .releases
                .get(plugin)
                .is_some_and(|r| r.as_ref() == release)
        })
    }
}

impl Attempts {
    fn of(&self, plugin: &PluginName, grant: Grant) -> Option<&Attempt> {
        self.plugins.get(plugin).filter(|a| a.grant == grant)
    }

    /// The attempt to edit. A new grant resets everything except passed preflights.
    fn edit(&mut self, plugin: &PluginName, grant: Grant) -> &mut Attempt {
        let attempt = self.plugins.entry(plugin.clone()).or_default();
        if attempt.grant != grant {
            let Attempt {
                passed,
                booted,
                shared,
                ..
            } = std::mem::take(attempt);
            *attempt = Attempt {
                grant,
                passed,
                booted,
                shared,
                ..Attempt::default()
            };
        }
        attempt
    }

    pub fn failure(&self, plugin: &PluginName, grant: Grant) -> Option<&Failure> {
        self.of(plugin, grant)?.failure.as_ref()
    }

    pub fn waiting(&self, plugin: &PluginName, grant: Grant) -> Option<&Failure> {
        self.of(plugin, grant)?.waiting.as_ref()
    }

    /// The reason to wait, if more than one try has ended with a wait.
    pub fn repeated_wait(&self, plugin: &PluginName, grant: Grant) -> Option<&Failure> {
        self.of(plugin, grant)
            .filter(|a| a.pauses > 1)?
            .waiting
            .as_ref()
    }

    /// Whether the last try waited because Kong's configuration uses a plugin that it would have dropped.
    pub fn was_in_use(&self, plugin: &PluginName, grant: Grant) -> bool {
        self.of(plugin, grant).is_some_and(|a| a.in_use)
    }

    /// Whether the list with this release, or without the plugin, passed the preflight recently. The grant does not
    /// matter, because the files of a release do not change.
    pub fn has_passed(
        &self,
        plugin: &PluginName,
        release: Option<&ReleaseRef>,
        how: Preflight,
    ) -> bool {
        self.plugins.get(plugin).is_some_and(|a| {
            a.passed_alone(release, how)
                || a.shared_pass(plugin, release)
                    .is_some_and(|shared| shared.how >= how)
        })
    }

    /// The preflight to repeat, if the plugin passed it only together with changes that `wanted` lacks.
    pub fn passed_only_with_others(
        &self,
        plugin: &PluginName,
        wanted: &WantedPlugins,
    ) -> Option<Preflight> {
        let attempt = self.plugins.get(plugin)?;
        let release = wanted.listed.get(plugin);
        let shared = attempt
            .shared_pass(plugin, release)
            .filter(|s| !attempt.passed_alone(release, s.how))?;
        let lacks_one = shared
            .releases
            .iter()
            .any(|(other, tried)| wanted.listed.get(other) != tried.as_ref());
        lacks_one.then_some(shared.how)
    }

    /// Whether the preflight that a spec asks for has passed. An earlier one does not count, because the plugin's
    /// configurations may have changed, or were not checked then.
    pub fn has_passed_step(
        &self,
        plugin: &PluginName,
        grant: Grant,
        release: &ReleaseRef,
        how: Preflight,
    ) -> bool {
        self.of(plugin, grant).is_some_and(|a| a.is_tried)
            && self.has_passed(plugin, Some(release), how)
    }

    /// Whether the plugin may be worked on under this grant now.
    pub fn may_try(&self, plugin: &PluginName, grant: Grant, now: Timestamp) -> bool {
        self.of(plugin, grant)
            .is_none_or(|a| a.failure.is_none() && now >= a.not_before)
    }

    /// Whether the plugin waits for its next retry.
    pub fn is_pausing(&self, plugin: &PluginName, grant: Grant, now: Timestamp) -> bool {
        self.of(plugin, grant).is_some_and(|a| now < a.not_before)
    }

    pub fn must_go_alone(&self, plugin: &PluginName, grant: Grant) -> bool {
        self.of(plugin, grant).is_some_and(|a| a.alone)
    }

    /// Records that a change of these plugins failed for good. Returns whether all of them count as failed. If several
    /// plugins fail together, any of them may be the cause, so each is tried alone next, unless that has happened
    /// already.
    pub fn give_up(&mut self, plugins: &BTreeMap<PluginName, Grant>, failure: &Failure) -> bool {
        let parted = plugins
            .iter()
            .all(|(plugin, grant)| self.must_go_alone(plugin, *grant));
        let failed = parted || plugins.len() == 1;
        for (plugin, grant) in plugins {
            if failed {
                self.fail(plugin, *grant, failure.clone());
            } else {
                self.edit(plugin, *grant).alone = true;
            }
        }
        failed
    }

    /// As [`Self::give_up`], for a preflight. Only the plugins that Kong's message names go alone next, if it names any.
    pub fn reject(&mut self, plugins: &BTreeMap<PluginName, Grant>, failure: &Failure) -> bool {
        let mut suspects = plugins.clone();
        suspects.retain(|plugin, grant| {
            failure.message.contains(plugin.as_str()) && !self.must_go_alone(plugin, *grant)
        });
        if plugins.len() == 1 || suspects.is_empty() {
            return self.give_up(plugins, failure);
        }
        suspects
            .iter()
            .for_each(|(plugin, grant)| self.edit(plugin, *grant).alone = true);
        false
    }

    pub fn fail(&mut self, plugin: &PluginName, grant: Grant, failure: Failure) {
        let attempt = self.edit(plugin, grant);
        attempt.failure = Some(failure);
        attempt.waiting = None;
    }

    /// Records why the plugin waits, without a pause.
    pub fn note_obstacle(&mut self, plugin: &PluginName, grant: Grant, why: Failure) {
        self.edit(plugin, grant).waiting = Some(why);
    }

    pub fn wait(&mut self, plugin: &PluginName, grant: Grant, why: Failure, now: Timestamp) {
        let attempt = self.edit(plugin, grant);
        let longest = if why.code == Code::DATABASE_UNREACHABLE {
            DATABASE_PAUSE_MS
        } else {
            PAUSE_MS.1
        };
        attempt.in_use = why.code == Code::IN_USE_NOT_ENABLED;
        attempt.waiting = Some(why);
        let pause = (PAUSE_MS.0 << attempt.pauses.min(10)).min(longest);
        attempt.pauses += 1;
        attempt.not_before = now.plus_ms(pause);
    }

    /// Records a success and ends the pause.
    pub fn succeed(&mut self, plugin: &PluginName, grant: Grant) {
        let attempt = self.edit(plugin, grant);
        (attempt.waiting, attempt.pauses, attempt.not_before) = (None, 0, Timestamp(0));
        attempt.in_use = false;
    }

    /// Records that a scratch Kong loaded `wanted`, which changes `plugins`.
    pub fn pass_all(
        &mut self,
        plugins: &BTreeMap<PluginName, Grant>,
        wanted: &WantedPlugins,
        how: Preflight,
    ) {
        let release = |plugin: &PluginName| wanted.listed.get(plugin).cloned();
        if let Some((plugin, grant)) = plugins.first_key_value().filter(|_| plugins.len() == 1) {
            return self.pass(plugin, *grant, release(plugin), how);
        }

        let shared = SharedPass {
            how,
            releases: plugins.keys().map(|p| (p.clone(), release(p))).collect(),
        };
        for (plugin, grant) in plugins {
            self.succeed(plugin, *grant);
            let attempt = self.edit(plugin, *grant);
            (attempt.is_tried, attempt.shared) = (true, Some(shared.clone()));
        }
    }

    pub fn pass(
        &mut self,
        plugin: &PluginName,
        grant: Grant,
        release: Option<ReleaseRef>,
        how: Preflight,
    ) {
        self.succeed(plugin, grant);
        let attempt = self.edit(plugin, grant);
        attempt.is_tried = true;
        attempt.passed.retain(|p| *p != release);
        attempt.passed.push(release.clone());
        if attempt.passed.len() > KEPT_PASSES {
            attempt.passed.remove(0);
        }
        if how == Preflight::Boot {
            attempt.booted.retain(|b| *b != release);
            attempt.booted.push(release);
        }
        let Attempt { passed, booted, .. } = attempt;
        booted.retain(|b| passed.contains(b));
    }

    /// Records a success after which every release needs a new preflight.
    pub fn forget_passes(&mut self, plugin: &PluginName, grant: Grant) {
        self.plugins.insert(
            plugin.clone(),
            Attempt {
                grant,
                ..Attempt::default()
            },
        );
    }

    /// Drops plugins that the spec no longer names.
    pub fn retain(&mut self, keep: impl Fn(&PluginName) -> bool) {
        self.plugins.retain(|p, _| keep(p));
    }
}
