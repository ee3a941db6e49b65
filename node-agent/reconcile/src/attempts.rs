//! The agent's memory of what it has tried for each plugin. It is part of its state file.
//!
//! A grant is the position in the Raft log that allowed the node to change a plugin. Under one
//! grant, a try, such as a preflight or a reload, ends in one of three ways:
//!
//! - It succeeds.
//! - It has to wait, and is retried with exponential backoff.
//! - It fails, and is not retried until a new grant arrives.
//!
//! Several plugins may share a preflight or a reload. If that fails, they are retried alone, to
//! find the faulty one. [`Grants`] names such plugins, each with its grant.

mod preflights;

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::rehearsal_text::describe_failure;
use kctl_protocol::spec::{Failure, Grant, PreflightCheck, ReleaseRef};
use kctl_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::action::Grants;
use preflights::SharedPass;

/// The pause before the first retry. It doubles with every further one.
const MIN_PAUSE_MS: u64 = 500;
const MAX_PAUSE_MS: u64 = 5_000;
/// Keeps the doubling from overflowing.
const MAX_DOUBLINGS: u32 = 10;
/// The longest pause while Kong's database is unreachable. It is short, so that a rollback that
/// waits for the database continues soon.
const DATABASE_PAUSE_MS: u64 = 1_000;

/// A `not_before` that has always passed.
const AT_ONCE: Timestamp = Timestamp(0);

/// The latest [`Attempt`] of each plugin. The field names are the disk format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Attempts {
    plugins: BTreeMap<PluginName, Attempt>,
    /// Why the agent's last try to roll back a change failed. The node's status shows it.
    #[serde(skip)]
    pub rollback_obstacle: Option<Failure>,
}

/// What happened to one plugin under its latest grant.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Attempt {
    grant: Grant,
    /// Why the agent has given up under this grant.
    failure: Option<Failure>,
    /// The releases that have passed a preflight in which no other plugin changed, newest last.
    /// `None` stands for a removal: Kong passed without the plugin. Outlives the grant.
    passed: Vec<Option<ReleaseRef>>,
    /// Like `passed`, but only for preflights that were to start a temporary Kong (`Boot`), and not
    /// just to parse the files.
    #[serde(default)]
    booted: Vec<Option<ReleaseRef>>,
    /// The last passed preflight in which other plugins changed too. Outlives the grant.
    #[serde(skip)]
    shared: Option<SharedPass>,
    /// A preflight or reload together with other plugins failed. The next one has as few plugins as
    /// possible, to find the faulty one.
    #[serde(default)]
    alone: bool,
    /// The last try had to wait: it would have dropped a plugin from `plugins` in kong.conf that
    /// still has configurations. This is stored, so that Kong's next start keeps the plugin.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    in_use: bool,
    /// A preflight has passed under this grant, not only under an earlier one.
    #[serde(skip)]
    has_passed_under_grant: bool,
    /// How far the preflight of each release really went under this grant, for the status. A node
    /// that lacks the memory to start Kong, for example, only parses the files.
    #[serde(skip)]
    checks: BTreeMap<ReleaseRef, PreflightCheck>,
    /// The result of the rehearsal under this grant, which compares the responses of the former and
    /// the new release. It is stored, because it explains `failure`.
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

impl Attempts {
    fn get(&self, plugin: &PluginName, grant: Grant) -> Option<&Attempt> {
        self.plugins
            .get(plugin)
            .filter(|attempt| attempt.grant == grant)
    }

    /// The attempt to edit. A new grant resets everything except passed preflights, because the
    /// files of a release do not change.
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

    /// Whether the plugin may be worked on under this grant now.
    pub fn may_try(&self, plugin: &PluginName, grant: Grant, now: Timestamp) -> bool {
        self.failure(plugin, grant).is_none() && !self.is_pausing(plugin, grant, now)
    }

    /// Whether the plugin waits for its next retry.
    pub fn is_pausing(&self, plugin: &PluginName, grant: Grant, now: Timestamp) -> bool {
        self.get(plugin, grant)
            .is_some_and(|attempt| now < attempt.not_before)
    }

    /// Whether the plugin is to be tried alone where possible, because a shared try has failed.
    pub fn must_go_alone(&self, plugin: &PluginName, grant: Grant) -> bool {
        self.get(plugin, grant).is_some_and(|attempt| attempt.alone)
    }

    /// Gives up on a failed change of these plugins, and returns true. If several plugins have
    /// failed together for the first time, it returns false instead: any of them may be the cause,
    /// so each is tried alone next.
    pub fn give_up(&mut self, plugins: &Grants, failure: &Failure) -> bool {
        // Some plugins cannot be separated, such as two that ship the same Lua module. They share
        // the next try although they are marked `alone`, and its failure is final.
        let have_all_failed_before = plugins
            .iter()
            .all(|(plugin, grant)| self.must_go_alone(plugin, *grant));
        let is_final = have_all_failed_before || plugins.len() == 1;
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
    pub fn record_failed_preflight(&mut self, plugins: &Grants, failure: &Failure) -> bool {
        // A plugin that is marked `alone` already must not count, or the retries would never end.
        let mut new_suspects = plugins.clone();
        new_suspects.retain(|plugin, grant| {
            failure.message.contains(plugin.as_str()) && !self.must_go_alone(plugin, *grant)
        });
        if plugins.len() == 1 || new_suspects.is_empty() {
            return self.give_up(plugins, failure);
        }
        for (plugin, grant) in &new_suspects {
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

    /// Records why the plugin waits, without delaying its next try.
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
        let doublings = attempt.waits_in_a_row.min(MAX_DOUBLINGS);
        let pause = (MIN_PAUSE_MS << doublings).min(max_pause);
        attempt.waits_in_a_row += 1;
        attempt.not_before = now.plus_ms(pause);
    }

    /// Records a success, and resets the backoff.
    pub fn succeed(&mut self, plugin: &PluginName, grant: Grant) {
        let attempt = self.attempt_for_grant(plugin, grant);
        attempt.waiting = None;
        attempt.waits_in_a_row = 0;
        attempt.not_before = AT_ONCE;
        attempt.in_use = false;
    }

    /// Records the reports of those of `plugins` that were rehearsed.
    pub fn record_rehearsals(
        &mut self,
        plugins: &Grants,
        reports: &BTreeMap<PluginName, RehearsalReport>,
    ) {
        for (plugin, grant) in plugins {
            if let Some(report) = reports.get(plugin) {
                self.attempt_for_grant(plugin, *grant).rehearsal = Some(report.clone());
            }
        }
    }

    /// Gives up at once on each plugin whose rehearsal has failed, and records nothing for the
    /// others. A retry alone could hide a fault that shows only together with another new release.
    pub fn record_failed_rehearsals(
        &mut self,
        plugins: &Grants,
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

    /// Drops plugins that the spec no longer names.
    pub fn retain(&mut self, keep: impl Fn(&PluginName) -> bool) {
        self.plugins.retain(|plugin, _| keep(plugin));
    }
}
