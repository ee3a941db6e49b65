//! The agent's memory of what it has tried for each plugin. It is part of its state file.
//!
//! A *grant* is the position in the Raft log that allowed the node to change a plugin. Under one
//! grant, a try ends in one of three ways:
//!
//! - It succeeds. For a preflight (the test in a scratch Kong), the release is kept as *passed*.
//! - It has to *wait*, and is retried with exponential backoff.
//! - It *fails*, and is not retried until a new grant arrives.
//!
//! Several plugins may share a preflight or a reload. If that fails, they are retried *alone*, to
//! find the faulty one.
//!
//! A preflight has one of two levels: `Parse` loads the plugins and starts a Kong only where
//! needed, such as for a stream listener. `Boot` always asks for that start. Wherever a tested
//! release is an `Option`, `None` stands for the plugin's removal.

use std::collections::BTreeMap;

use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::rehearsal::RehearsalReport;
use kctl_shared::rehearsal_text::describe_failure;
use kctl_shared::spec::{Failure, Grant, PreflightCheck, ReleaseRef};
use kctl_shared::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::gateway::Preflight;
use crate::wanted::WantedPlugins;

/// The pause before the first retry. It doubles with every further one.
const MIN_PAUSE_MS: u64 = 500;
const MAX_PAUSE_MS: u64 = 5_000;
/// Keeps the doubling from overflowing.
const MAX_DOUBLINGS: u32 = 10;
/// Longest pause while the database is unreachable. It is short, because the next try may be a
/// rollback.
const DATABASE_PAUSE_MS: u64 = 1_000;

/// How many passed preflights a plugin keeps. The release to test and the one to run may differ.
const KEPT_PASSES: usize = 2;
/// A `not_before` that has always passed.
const AT_ONCE: Timestamp = Timestamp(0);

/// The latest [`Attempt`] of each plugin. The field names are the disk format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Attempts {
    plugins: BTreeMap<PluginName, Attempt>,
    /// Why the last try of a rollback failed.
    #[serde(skip)]
    pub rollback_obstacle: Option<Failure>,
}

/// What happened to one plugin under its latest grant.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Attempt {
    grant: Grant,
    /// Why the agent has given up under this grant.
    failure: Option<Failure>,
    /// Releases that passed the preflight, newest last. `None` means that the list passed without
    /// the plugin.
    passed: Vec<Option<ReleaseRef>>,
    /// Those of `passed` with which a scratch Kong also started.
    #[serde(default)]
    booted: Vec<Option<ReleaseRef>>,
    /// The last preflight together with other plugins that passed.
    #[serde(skip)]
    shared: Option<SharedPass>,
    /// A preflight or reload together with other plugins failed. The next one has as few plugins as
    /// possible, to find the faulty one.
    #[serde(default)]
    alone: bool,
    /// The last try had to wait, because it would have dropped a plugin that Kong's entities use.
    /// Unlike `waiting`, this is written to the disk, so that Kong's next start keeps the plugin.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    in_use: bool,
    /// A preflight has passed under this grant.
    #[serde(skip)]
    has_passed_under_grant: bool,
    /// Which check the preflight of each release ran under this grant. The status shows it.
    #[serde(skip)]
    checks: BTreeMap<ReleaseRef, PreflightCheck>,
    /// The result of the rehearsal under this grant. It is stored, because it explains `failure`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rehearsal: Option<RehearsalReport>,
    /// Why the last try has to be repeated.
    #[serde(skip)]
    waiting: Option<Failure>,
    /// How many tries in a row have ended with a wait.
    #[serde(skip)]
    waits_in_a_row: u32,
    /// The earliest time of the next try.
    #[serde(skip)]
    not_before: Timestamp,
}

/// A passed preflight that tested changes of several plugins at once.
#[derive(Clone, Debug, PartialEq)]
struct SharedPass {
    level: Preflight,
    /// The changes that were tried; `None`: the list was without the plugin.
    releases: BTreeMap<PluginName, Option<ReleaseRef>>,
}

impl Attempt {
    fn has_passed_alone(&self, release: Option<&ReleaseRef>, level: Preflight) -> bool {
        let passed = if level == Preflight::Boot {
            &self.booted
        } else {
            &self.passed
        };
        passed.iter().any(|passed| passed.as_ref() == release)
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
    fn get(&self, plugin: &PluginName, grant: Grant) -> Option<&Attempt> {
        self.plugins
            .get(plugin)
            .filter(|attempt| attempt.grant == grant)
    }

    /// The attempt to edit. A new grant resets everything except passed preflights.
    fn attempt_for_grant(&mut self, plugin: &PluginName, grant: Grant) -> &mut Attempt {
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

    /// Why the agent has given up on the plugin under this grant.
    pub fn failure(&self, plugin: &PluginName, grant: Grant) -> Option<&Failure> {
        self.get(plugin, grant)?.failure.as_ref()
    }

    /// Why the last try under this grant has to be repeated.
    pub fn waiting(&self, plugin: &PluginName, grant: Grant) -> Option<&Failure> {
        self.get(plugin, grant)?.waiting.as_ref()
    }

    /// The reason to wait, if more than one try has ended with a wait.
    pub fn repeated_wait(&self, plugin: &PluginName, grant: Grant) -> Option<&Failure> {
        let attempt = self.get(plugin, grant)?;
        if attempt.waits_in_a_row > 1 {
            attempt.waiting.as_ref()
        } else {
            None
        }
    }

    /// Whether the last try waited because Kong's configuration uses a plugin that it would have
    /// dropped.
    pub fn was_in_use(&self, plugin: &PluginName, grant: Grant) -> bool {
        self.get(plugin, grant)
            .is_some_and(|attempt| attempt.in_use)
    }

    /// Whether the list with this release, or without the plugin, passed the preflight recently.
    /// The grant does not matter, because the files of a release do not change.
    pub fn has_passed(
        &self,
        plugin: &PluginName,
        release: Option<&ReleaseRef>,
        level: Preflight,
    ) -> bool {
        self.plugins.get(plugin).is_some_and(|attempt| {
            attempt.has_passed_alone(release, level)
                || attempt
                    .shared_pass(plugin, release)
                    .is_some_and(|shared| shared.level >= level)
        })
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

    /// Whether the plugin may be worked on under this grant now.
    pub fn may_try(&self, plugin: &PluginName, grant: Grant, now: Timestamp) -> bool {
        self.get(plugin, grant)
            .is_none_or(|attempt| attempt.failure.is_none() && now >= attempt.not_before)
    }

    /// Whether the plugin waits for its next retry.
    pub fn is_pausing(&self, plugin: &PluginName, grant: Grant, now: Timestamp) -> bool {
        self.get(plugin, grant)
            .is_some_and(|attempt| now < attempt.not_before)
    }

    /// Whether the plugin must not share a preflight or reload, because a shared one has failed.
    pub fn must_go_alone(&self, plugin: &PluginName, grant: Grant) -> bool {
        self.get(plugin, grant).is_some_and(|attempt| attempt.alone)
    }

    /// Records that a change of these plugins has failed. Returns whether the failure is final.
    ///
    /// The first failure of several plugins together is not final. Any of them may be the cause, so
    /// each is tried alone next.
    pub fn give_up(&mut self, plugins: &BTreeMap<PluginName, Grant>, failure: &Failure) -> bool {
        // Plugins may still share a try after they were marked `alone`. That failure is final.
        let were_tried_alone = plugins
            .iter()
            .all(|(plugin, grant)| self.must_go_alone(plugin, *grant));
        let is_final = were_tried_alone || plugins.len() == 1;
        for (plugin, grant) in plugins {
            if is_final {
                self.fail(plugin, *grant, failure.clone());
            } else {
                self.attempt_for_grant(plugin, *grant).alone = true;
            }
        }
        is_final
    }

    /// Like [`Self::give_up`], for a preflight. If Kong's message names some of the plugins, only
    /// these are tried alone next. Returns whether the failure is final.
    pub fn record_failed_preflight(
        &mut self,
        plugins: &BTreeMap<PluginName, Grant>,
        failure: &Failure,
    ) -> bool {
        let mut named_plugins = plugins.clone();
        named_plugins.retain(|plugin, grant| {
            failure.message.contains(plugin.as_str()) && !self.must_go_alone(plugin, *grant)
        });
        if plugins.len() == 1 || named_plugins.is_empty() {
            return self.give_up(plugins, failure);
        }
        for (plugin, grant) in &named_plugins {
            self.attempt_for_grant(plugin, *grant).alone = true;
        }
        false
    }

    /// Records a failure that is final for this grant.
    pub fn fail(&mut self, plugin: &PluginName, grant: Grant, failure: Failure) {
        let attempt = self.attempt_for_grant(plugin, grant);
        attempt.failure = Some(failure);
        attempt.waiting = None;
    }

    /// Records why the plugin waits, without a pause.
    pub fn note_obstacle(&mut self, plugin: &PluginName, grant: Grant, why: Failure) {
        self.attempt_for_grant(plugin, grant).waiting = Some(why);
    }

    /// Records why the plugin waits, and schedules its next try.
    pub fn retry_later(&mut self, plugin: &PluginName, grant: Grant, why: Failure, now: Timestamp) {
        let attempt = self.attempt_for_grant(plugin, grant);
        let max_pause = if why.code == Code::DATABASE_UNREACHABLE {
            DATABASE_PAUSE_MS
        } else {
            MAX_PAUSE_MS
        };
        attempt.in_use = why.code == Code::IN_USE_NOT_ENABLED;
        attempt.waiting = Some(why);
        let pause = (MIN_PAUSE_MS << attempt.waits_in_a_row.min(MAX_DOUBLINGS)).min(max_pause);
        attempt.waits_in_a_row += 1;
        attempt.not_before = now.plus_ms(pause);
    }

    /// Records a success and ends the pause.
    pub fn succeed(&mut self, plugin: &PluginName, grant: Grant) {
        let attempt = self.attempt_for_grant(plugin, grant);
        attempt.waiting = None;
        attempt.waits_in_a_row = 0;
        attempt.not_before = AT_ONCE;
        attempt.in_use = false;
    }

    /// Records that a scratch Kong loaded `wanted`, which changes `plugins`.
    pub fn record_passed_preflight(
        &mut self,
        plugins: &BTreeMap<PluginName, Grant>,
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
            self.succeed(plugin, *grant);
            let attempt = self.attempt_for_grant(plugin, *grant);
            attempt.has_passed_under_grant = true;
            attempt.shared = Some(shared.clone());
        }
    }

    /// Records which check a passed preflight of `wanted` really ran. Only the status uses this.
    pub fn record_check(
        &mut self,
        plugins: &BTreeMap<PluginName, Grant>,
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

    /// Records the reports of those of `plugins` that were rehearsed.
    pub fn record_rehearsals(
        &mut self,
        plugins: &BTreeMap<PluginName, Grant>,
        reports: &BTreeMap<PluginName, RehearsalReport>,
    ) {
        for (plugin, grant) in plugins {
            if let Some(report) = reports.get(plugin) {
                self.attempt_for_grant(plugin, *grant).rehearsal = Some(report.clone());
            }
        }
    }

    /// Fails each plugin whose report has a failure. It gets no try alone, because it may fail only
    /// beside another new release. The preflight of the other plugins stays due.
    pub fn record_failed_rehearsals(
        &mut self,
        plugins: &BTreeMap<PluginName, Grant>,
        reports: &BTreeMap<PluginName, RehearsalReport>,
    ) {
        for (plugin, grant) in plugins {
            if let Some(report) = reports.get(plugin)
                && let Some(failure) = describe_failure(plugin, report)
            {
                self.fail(plugin, *grant, failure);
                self.attempt_for_grant(plugin, *grant).rehearsal = Some(report.clone());
            }
        }
    }

    pub fn rehearsal(&self, plugin: &PluginName, grant: Grant) -> Option<&RehearsalReport> {
        self.get(plugin, grant)?.rehearsal.as_ref()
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

    /// Records that a preflight of this plugin alone has passed.
    pub fn pass(
        &mut self,
        plugin: &PluginName,
        grant: Grant,
        release: Option<ReleaseRef>,
        level: Preflight,
    ) {
        self.succeed(plugin, grant);
        let attempt = self.attempt_for_grant(plugin, grant);
        attempt.has_passed_under_grant = true;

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
        self.plugins.retain(|plugin, _| keep(plugin));
    }
}
